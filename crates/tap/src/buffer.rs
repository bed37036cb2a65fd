//! The buffers between the threads that send answers and the task that passes them on.
//!
//! A shard has two buffers. The task holds the lock of only one at a time, and only to swap it, so a
//! worker always gets the other.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use arc_swap::Guard;
use parking_lot::{Mutex, MutexGuard};

use herald_client::Transport;

use crate::answer::{Answer, is_authoritative, question_name, rcode};
use crate::outlet::Outlet;
use crate::{Shared, Tap};

/// Maximum size of the messages and names in a buffer, and maximum number of its answers and counts. The
/// task is woken at an eighth of any of these.
const MAX_BYTES: usize = 2 << 20;
const MAX_ANSWERS: usize = 16_384;
const MAX_COUNTS: usize = 7_168;

/// The RCODE of a name that does not exist.
const NXDOMAIN: u8 = 3;

/// Keeps clients from choosing questions whose counts would be mixed up.
static SEED: LazyLock<u64> = LazyLock::new(rand::random);

/// What has been recorded since the last swap.
#[derive(Debug, Default)]
pub(crate) struct Buffer {
    /// The messages of `answers`, and the names of `counts`.
    bytes: Vec<u8>,
    answers: Vec<(Range<usize>, Answer<'static>)>,
    /// By the hash of the client, the name, and whether that exists.
    counts: HashMap<u64, Count, BuildHasherDefault<Identity>>,
    /// Answers that did not fit.
    pub(crate) lost: u64,
    /// Queries for existing names whose count did not fit.
    pub(crate) uncounted: u64,
}

/// How often one client has asked for one name.
#[derive(Debug)]
pub(crate) struct Count {
    name: Range<usize>,
    pub(crate) client: IpAddr,
    pub(crate) is_missing: bool,
    pub(crate) queries: u64,
}

/// The hasher for keys that are hashes already.
#[derive(Default)]
struct Identity(u64);

impl Hasher for Identity {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {}

    fn write_u64(&mut self, key: u64) {
        self.0 = key;
    }
}

impl Buffer {
    pub(crate) fn answers(&self) -> impl Iterator<Item = Answer<'_>> {
        self.answers.iter().map(|(range, it)| Answer {
            message: &self.bytes[range.clone()],
            ..*it
        })
    }

    /// Iterates over the counts, each with its name in wire format.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (&[u8], &Count)> {
        self.counts
            .values()
            .map(|it| (&self.bytes[it.name.clone()], it))
    }

    /// Stores `bytes`, if they fit. The memory is reserved at once, but used only as it is written.
    fn store(&mut self, bytes: &[u8]) -> Option<Range<usize>> {
        let range = self.bytes.len()..self.bytes.len() + bytes.len();
        (range.end <= MAX_BYTES).then(|| {
            self.bytes.reserve_exact(MAX_BYTES - range.start);
            self.bytes.extend_from_slice(bytes);
            range
        })
    }

    #[inline(never)]
    fn copy(&mut self, message: &[u8], answer: Answer<'static>) {
        // The last quarter of the bytes is reserved for the names of counts.
        match (self.answers.len() < MAX_ANSWERS && self.bytes.len() < MAX_BYTES / 4 * 3)
            .then(|| self.store(message))
            .flatten()
        {
            Some(range) => {
                self.answers.reserve_exact(MAX_ANSWERS - self.answers.len());
                self.answers.push((range, answer));
            }
            None => self.lost += 1,
        }
    }

    #[cold]
    fn add_count(&mut self, key: u64, name: &[u8], client: IpAddr, is_missing: bool) {
        // A flood of missing names must leave space for the callers of services.
        let limit = if is_missing {
            MAX_COUNTS / 2
        } else {
            MAX_COUNTS
        };
        match (self.counts.len() < limit)
            .then(|| self.store(name))
            .flatten()
        {
            Some(name) => {
                self.counts.reserve(MAX_COUNTS - self.counts.len());
                self.counts.insert(
                    key,
                    Count {
                        name,
                        client,
                        is_missing,
                        queries: 1,
                    },
                );
            }
            None => self.uncounted += u64::from(!is_missing),
        }
    }

    fn is_filling(&self) -> bool {
        self.bytes.len() > MAX_BYTES / 8
            || self.answers.len() > MAX_ANSWERS / 8
            || self.counts.len() > MAX_COUNTS / 8
    }
}

/// The buffers of one producer.
#[derive(Debug, Default)]
pub(crate) struct Shard([Mutex<Buffer>; 2]);

impl Shard {
    /// Passes each buffer that is not empty to `read`. `spare` is empty before and afterwards.
    pub(crate) fn drain(&self, spare: &mut Buffer, read: impl Fn(&Buffer)) {
        for buffer in &self.0 {
            let mut buffer = buffer.lock();
            if !buffer.bytes.is_empty() {
                std::mem::swap(&mut *buffer, spare);
                drop(buffer);
                read(spare);
                spare.bytes.clear();
                spare.answers.clear();
                spare.counts.clear();
                (spare.lost, spare.uncounted) = (0, 0);
            }
        }
    }
}

/// One thread's way into the tap.
#[derive(Debug)]
pub struct Producer {
    tap: Tap,
    shard: Arc<Shard>,
}

impl Producer {
    pub(crate) fn new(tap: Tap, shard: Arc<Shard>) -> Self {
        Self { tap, shard }
    }

    /// Starts to record some answers. Returns `None` if nobody listens.
    #[inline]
    pub fn batch(&self) -> Option<Batch<'_>> {
        if !self.tap.is_active() {
            return None;
        }
        // The task may move from the first buffer to the second between two attempts.
        let buffer = self
            .shard
            .0
            .iter()
            .cycle()
            .take(4)
            .find_map(Mutex::try_lock)?;
        Some(Batch::new(&self.tap.0, buffer))
    }
}

/// A buffer that is being written.
#[derive(Debug)]
pub struct Batch<'a> {
    tap: &'a Shared,
    buffer: MutexGuard<'a, Buffer>,
    outlets: Guard<Arc<Vec<Arc<Outlet>>>>,
    /// Set if callers are counted.
    seed: Option<u64>,
}

impl<'a> Batch<'a> {
    #[inline]
    fn new(tap: &'a Shared, buffer: MutexGuard<'a, Buffer>) -> Self {
        let seed = tap.is_counting.load(Ordering::Relaxed).then(|| *SEED);
        Self {
            tap,
            buffer,
            outlets: tap.outlets.load(),
            seed,
        }
    }

    pub(crate) fn wait_for(tap: &'a Shared, shard: &'a Shard) -> Self {
        Self::new(tap, shard.0[0].lock())
    }

    /// Records an answer. `times` returns when its query arrived and when it was sent, since the Unix epoch.
    #[inline]
    pub fn record(
        &mut self,
        message: &[u8],
        client: &SocketAddr,
        transport: Transport,
        times: impl FnOnce() -> (Duration, Duration),
    ) {
        if let Some(seed) = self.seed
            && is_authoritative(message)
        {
            let (name, is_missing) = (question_name(message), rcode(message) == NXDOMAIN);
            let key = hash(seed ^ u64::from(is_missing), client, name);
            match self.buffer.counts.get_mut(&key) {
                Some(count) => count.queries += 1,
                None => self
                    .buffer
                    .add_count(key, name, client.ip().to_canonical(), is_missing),
            }
        }
        if self
            .outlets
            .iter()
            .any(|it| it.filter.selects(message, client.ip()))
        {
            let (arrived, time) = times();
            let micros = time
                .saturating_sub(arrived)
                .as_micros()
                .try_into()
                .unwrap_or(u32::MAX);
            self.buffer.copy(
                message,
                Answer {
                    message: &[],
                    client: *client,
                    transport,
                    time,
                    micros,
                },
            );
        }
    }
}

impl Drop for Batch<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.buffer.is_filling() {
            self.tap.wake.notify_one();
        }
    }
}

/// Hashes a client's address and a name. Names that differ only in case hash alike, since some resolvers
/// randomize it.
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "both halves are used")]
fn hash(seed: u64, client: &SocketAddr, name: &[u8]) -> u64 {
    const LOWER_CASE: u64 = 0x2020_2020_2020_2020;
    let mix = |state: u64, word: u64| {
        // The multiplier is 2^64 divided by the golden ratio.
        let product = u128::from(state ^ word) * 0x9e37_79b9_7f4a_7c15;
        (product >> 64) as u64 ^ product as u64
    };
    let state = match client {
        SocketAddr::V4(it) => mix(seed, u32::from_ne_bytes(it.ip().octets()).into()),
        SocketAddr::V6(it) => mix(
            mix(!seed, it.ip().to_bits() as u64),
            (it.ip().to_bits() >> 64) as u64,
        ),
    };
    // The last word overlaps the one before, which is cheaper than a loop over the remaining bytes.
    let (words, _) = name.as_chunks();
    match name.last_chunk() {
        Some(last) => words.iter().chain([last]).fold(state, |state, word| {
            mix(state, u64::from_ne_bytes(*word) | LOWER_CASE)
        }),
        None => name.iter().fold(state, |state, byte| {
            mix(state, u64::from(*byte) | LOWER_CASE)
        }),
    }
}
