//! A pool of handlers and buffers, for queries that are answered outside the worker threads.

use std::sync::Mutex;

use super::udp::batch::OCTETS_MAX;
use crate::handler::{Handler, Handlers, QuerySummary, ReceivedQuery, Reply};
use crate::upstream::{LookupMiss, UpstreamFacts};

/// A pool of handlers. Answering never awaits, so the pool never grows beyond the number of runtime
/// threads, however many connections are open.
pub(crate) struct Desks<H> {
    make: Handlers<H>,
    free: Mutex<Vec<Desk<H>>>,
}

/// A handler and the buffer that it answers in.
struct Desk<H> {
    handler: H,
    buffer: Vec<u8>,
}

impl<H: Handler> Desks<H> {
    /// Creates a pool that calls `factory` whenever it needs another handler.
    pub(crate) fn new(make: Handlers<H>) -> Self {
        Self {
            make,
            free: Mutex::default(),
        }
    }

    /// Copies `query` into a pooled buffer, and calls `work` with the handler and the whole buffer.
    pub(crate) fn with<R>(&self, query: &[u8], work: impl FnOnce(&mut H, &mut [u8]) -> R) -> R {
        let mut desk = self.take();
        let places = desk.buffer.iter_mut().zip(query);
        places.for_each(|(place, octet)| *place = *octet);
        let result = work(&mut desk.handler, &mut desk.buffer);
        self.give(desk);
        result
    }

    fn take(&self) -> Desk<H> {
        let free = self.free.lock().expect("no holder of this lock panics");
        let desk = { free }.pop();
        desk.unwrap_or_else(|| Desk {
            handler: (self.make)(),
            buffer: vec![0; OCTETS_MAX],
        })
    }

    fn give(&self, desk: Desk<H>) {
        let mut free = self.free.lock().expect("no holder of this lock panics");
        free.push(desk);
    }
}

/// Answers queries from this agent's memory.
pub trait Memory: Send + Sync {
    /// Returns the next step, its message and a summary of the query, or `None` if there is no
    /// reply.
    ///
    /// # Errors
    /// [`LookupMiss`] if the answer needs more from the upstream than `results` holds.
    fn answer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
        known: &UpstreamFacts,
    ) -> Result<Option<(Reply, Vec<u8>, QuerySummary)>, LookupMiss>;
}

impl<H: Handler> Memory for Desks<H> {
    fn answer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
        known: &UpstreamFacts,
    ) -> Result<Option<(Reply, Vec<u8>, QuerySummary)>, LookupMiss> {
        self.with(query, |handler, buffer| {
            let answer = handler.attempt(received, buffer, known)?;
            Ok(answer.map(|(reply, message)| (reply, message, handler.asked())))
        })
    }
}
