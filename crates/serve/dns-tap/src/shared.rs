//! The state that the tap shares with its producers and tails.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;

use herald_store::Reader;
use herald_types::Transport;

use crate::answer::{Answer, HEADER_BYTES, Sent, is_authoritative};
use crate::buffer::{Buffer, Shard};
use crate::callers::Callers;
use crate::outlet::Outlet;

/// The buffers of one agent's tap, and the readers to which their content goes.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// Whether there is an outlet, or callers are counted.
    pub(crate) is_active: AtomicBool,
    /// Whether callers are counted.
    pub(crate) is_counting: AtomicBool,
    /// Whether there is an outlet. Reading this costs a worker less than loading `outlets`.
    pub(crate) has_outlets: AtomicBool,
    pub(crate) outlets: ArcSwap<Vec<Arc<Outlet>>>,
    /// One for each UDP worker.
    pub(crate) shards: Mutex<Vec<Arc<Shard>>>,
    /// The shard that all async tasks share, for their answers over TCP and for those that needed
    /// another server. Tasks may wait for a lock, so they use only its first buffer.
    pub(crate) common: Shard,
    /// The empty buffer for the next swap. Its lock is held while buffers are drained.
    pub(crate) spare: Mutex<Buffer>,
    /// Signalled when a buffer is filling up, or the outlets have changed.
    pub(crate) wake: Notify,
    /// `None` until the tap is started.
    pub(crate) callers: Mutex<Option<Arc<Callers>>>,
    /// Gives access to the kernel's table of answers, which `change_outlets` empties. `None` in a
    /// default tap.
    pub(crate) catalog: Option<Reader>,
    /// Answers that an outlet has missed.
    pub(crate) dropped: Counter,
    /// Queries whose caller was not counted.
    pub(crate) uncounted: Counter,
}

impl Shared {
    /// Returns whether anything must see each answer.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Counts an answer that was sent at `time`, and copies it if an outlet wants it.
    #[inline]
    pub(crate) fn record(
        &self,
        buffer: &mut Buffer,
        sent: Sent<'_>,
        transport: Transport,
        time: Duration,
    ) {
        let Sent { message, client, arrived } = sent;
        // Only answers from herald's own zones, which have the flag AA, can be about a service.
        if self.is_counting.load(Ordering::Relaxed)
            && message.len() >= HEADER_BYTES
            && is_authoritative(message)
        {
            buffer.count(message, client.ip(), &self.wake);
        }
        if self.has_outlets.load(Ordering::Relaxed) && self.is_selected(message, client.ip()) {
            let latency = time.saturating_sub(arrived);
            let micros = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX);
            buffer.copy(Answer { message, client: *client, transport, time, micros }, &self.wake);
        }
    }

    /// Returns whether any outlet selects this answer.
    fn is_selected(&self, message: &[u8], client: IpAddr) -> bool {
        self.outlets.load().iter().any(|outlet| outlet.filter.selects(message, client))
    }

    /// Applies `change` to the list of outlets, and updates the flags that the workers read.
    pub(crate) fn change_outlets(&self, change: impl FnOnce(&mut Vec<Arc<Outlet>>)) {
        let apply = || {
            // The list of shards is not used here. Its lock is held to serialize changes of the
            // outlets.
            let _shards = self.shards.lock();
            let mut outlets = Vec::clone(&self.outlets.load());
            change(&mut outlets);
            let is_active = !outlets.is_empty() || self.is_counting.load(Ordering::Relaxed);
            self.has_outlets.store(!outlets.is_empty(), Ordering::Relaxed);
            self.outlets.store(Arc::new(outlets));
            self.is_active.store(is_active, Ordering::Relaxed);
        };
        // The tap does not see the answers that the kernel sends, so remove all of them (`None`)
        // from the kernel's table.
        match self.catalog.as_ref().and_then(|catalog| catalog.dns().copies.get()) {
            Some(copies) => copies.invalidate(None, Box::new(apply)),
            None => apply(),
        }
        self.wake.notify_one();
    }

    /// Returns whether a drain would find anything.
    pub(crate) fn has_records(&self) -> bool {
        !self.common.is_empty() || self.shards.lock().iter().any(|shard| !shard.is_empty())
    }

    /// Passes everything that has been recorded to the outlets and the callers. This blocks.
    pub(crate) fn drain(&self) {
        let mut spare = self.spare.lock();
        let shards = self.shards.lock().clone();
        let callers = self.callers.lock().clone();
        for shard in shards.iter().map(Arc::as_ref).chain([&self.common]) {
            shard.drain(&mut spare, |buffer| {
                for outlet in self.outlets.load().iter() {
                    outlet.send(buffer.answers(), buffer.lost, &self.dropped);
                }
                if let Some(callers) = &callers {
                    callers.add(buffer.counts());
                }
                self.uncounted.inc_by(buffer.uncounted);
            });
        }

        // A loss is reported even if no answer follows it.
        for outlet in self.outlets.load().iter() {
            outlet.send(std::iter::empty(), 0, &self.dropped);
        }
    }
}
