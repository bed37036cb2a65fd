//! The buffers between the threads that send answers and the task that passes them on.
//!
//! A buffer holds copies of answers for the outlets, and counts of queries for the callers. Each
//! worker thread has a [`Shard`] of two buffers. The task locks only one of them at a time, and
//! only to swap it for an empty buffer, so the worker can always lock the other.

use std::hash::{BuildHasher as _, Hash, Hasher};
use std::net::IpAddr;
use std::ops::Range;

use hashbrown::{DefaultHashBuilder, HashTable};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::answer::{Answer, MAX_NAME_BYTES, question_name, rcode};

/// The limits of one buffer: the bytes of its messages and names, the number of its answers, and
/// the number of its counts. The task is woken once a buffer exceeds an eighth of any limit.
const MAX_BYTES: usize = 2 << 20;
const MAX_ANSWERS: usize = 16_384;
const MAX_COUNTS: usize = 7_168;

/// The RCODE of a name that does not exist.
const NXDOMAIN: u8 = 3;

/// What has been recorded since the last swap.
#[derive(Debug, Default)]
pub(crate) struct Buffer {
    /// The messages of `answers`, and the names of `counts`.
    bytes: Vec<u8>,
    /// Each answer without its message, and the position of that message in `bytes`.
    answers: Vec<(Range<usize>, Answer<'static>)>,
    /// The counts, hashed by their [`CountKey`]. A `HashMap` would need an allocated name in each
    /// key.
    counts: HashTable<Count>,
    hasher: DefaultHashBuilder,
    /// Answers that did not fit.
    pub(crate) lost: u64,
    /// Queries for existing names whose count did not fit.
    pub(crate) uncounted: u64,
}

/// How often one client has asked for one name.
#[derive(Debug)]
pub(crate) struct Count {
    /// The position of the name in the bytes of the buffer.
    name: Range<usize>,
    pub(crate) client: IpAddr,
    /// Whether the answer was NXDOMAIN.
    pub(crate) is_missing: bool,
    pub(crate) queries: u64,
}

/// What the queries of one [`Count`] have in common.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CountKey<'a> {
    /// In wire format and in lower case.
    name: &'a [u8],
    client: IpAddr,
    is_missing: bool,
}

/// A derived hash would also cover the length, the address family and the flag, at every query.
impl Hash for CountKey<'_> {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(self.name);
        state.write_u128(match self.client {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits(),
        });
    }
}

impl Count {
    /// Returns the key of this count. `bytes` is the field `bytes` of the buffer that holds the
    /// count.
    #[inline]
    fn key<'a>(&self, bytes: &'a [u8]) -> CountKey<'a> {
        let name = &bytes[self.name.clone()];
        CountKey { name, client: self.client, is_missing: self.is_missing }
    }
}

impl Buffer {
    pub(crate) fn answers(&self) -> impl Iterator<Item = Answer<'_>> {
        self.answers
            .iter()
            .map(|(range, answer)| Answer { message: &self.bytes[range.clone()], ..*answer })
    }

    /// Iterates over the counts, each with its name in wire format.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (&[u8], &Count)> {
        self.counts.iter().map(|count| (&self.bytes[count.name.clone()], count))
    }

    /// Appends `bytes` and returns their position, or `None` if they do not fit.
    fn store(&mut self, bytes: &[u8]) -> Option<Range<usize>> {
        let start = self.bytes.len();
        let end = start + bytes.len();
        if end > MAX_BYTES {
            return None;
        }
        // Only the first call allocates. The memory becomes resident as it is written.
        self.bytes.reserve_exact(MAX_BYTES - start);
        self.bytes.extend_from_slice(bytes);
        Some(start..end)
    }

    /// Copies `answer`, or counts it as lost. Signals `wake` if the buffer is filling up.
    pub(crate) fn copy(&mut self, answer: Answer<'_>, wake: &Notify) {
        // The last quarter of the bytes is reserved for the names of counts.
        let has_space = self.answers.len() < MAX_ANSWERS && self.bytes.len() < MAX_BYTES / 4 * 3;
        if has_space && let Some(range) = self.store(answer.message) {
            let Answer { client, transport, time, micros, .. } = answer;
            // Only the first answer of a buffer allocates.
            self.answers.reserve_exact(MAX_ANSWERS - self.answers.len());
            self.answers.push((range, Answer { message: &[], client, transport, time, micros }));
        } else {
            self.lost += 1;
        }
        self.wake_if_filling(wake);
    }

    /// Counts the query of `client` that `message` answers. Signals `wake` if the query needs a new
    /// count and the buffer is filling up.
    #[inline]
    pub(crate) fn count(&mut self, message: &[u8], client: IpAddr, wake: &Notify) {
        let key = CountKey {
            name: question_name(message),
            client: client.to_canonical(),
            is_missing: rcode(message) == NXDOMAIN,
        };
        // Most names are in lower case already, and converting them costs more than the lookup.
        if !self.increment(&key) {
            self.count_in_lower_case(&key, wake);
        }
    }

    /// Adds one to the count with `key`, and returns whether there is one.
    #[inline]
    fn increment(&mut self, key: &CountKey<'_>) -> bool {
        let hash = self.hasher.hash_one(key);
        let Some(count) = self.counts.find_mut(hash, |count| count.key(&self.bytes) == *key) else {
            return false;
        };
        count.queries += 1;
        true
    }

    /// Counts a client's first query for a name, or one from a resolver that randomizes the case.
    #[cold]
    fn count_in_lower_case(&mut self, as_asked: &CountKey<'_>, wake: &Notify) {
        let mut scratch = [0; MAX_NAME_BYTES];
        let Some(lower_case) = scratch.get_mut(..as_asked.name.len()) else {
            return;
        };
        lower_case.copy_from_slice(as_asked.name);
        lower_case.make_ascii_lowercase();
        let key = CountKey { name: lower_case, ..*as_asked };
        if self.increment(&key) {
            return;
        }

        let is_added = self.add_count(key);
        // Only a lost count for an existing name makes the report of callers incomplete.
        if !is_added && !key.is_missing {
            self.uncounted += 1;
        }
        self.wake_if_filling(wake);
    }

    /// Adds the count for the first query with `key`. Returns whether it fits.
    fn add_count(&mut self, key: CountKey<'_>) -> bool {
        // A flood of missing names must leave space for the callers of services.
        let limit = if key.is_missing { MAX_COUNTS / 2 } else { MAX_COUNTS };
        if self.counts.len() >= limit {
            return false;
        }
        let Some(name) = self.store(key.name) else {
            return false;
        };

        let rehash = |count: &Count| self.hasher.hash_one(count.key(&self.bytes));
        // Only the first count of a buffer allocates.
        self.counts.reserve(MAX_COUNTS - self.counts.len(), rehash);
        let count = Count { name, client: key.client, is_missing: key.is_missing, queries: 1 };
        self.counts.insert_unique(self.hasher.hash_one(key), count, rehash);
        true
    }

    /// Empties the buffer, but keeps its memory.
    fn clear(&mut self) {
        self.bytes.clear();
        self.answers.clear();
        self.counts.clear();
        self.lost = 0;
        self.uncounted = 0;
    }

    fn wake_if_filling(&self, wake: &Notify) {
        if self.is_filling() {
            wake.notify_one();
        }
    }

    fn is_filling(&self) -> bool {
        self.bytes.len() > MAX_BYTES / 8
            || self.answers.len() > MAX_ANSWERS / 8
            || self.counts.len() > MAX_COUNTS / 8
    }
}

/// The two buffers of one producer.
#[derive(Debug, Default)]
pub(crate) struct Shard(pub(crate) [Mutex<Buffer>; 2]);

impl Shard {
    /// Returns whether nothing has been or is being recorded. This does not wait.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|slot| slot.try_lock().is_some_and(|buffer| buffer.bytes.is_empty()))
    }

    /// Passes each buffer that is not empty to `read`. `spare` is empty before and afterwards.
    pub(crate) fn drain(&self, spare: &mut Buffer, read: impl Fn(&Buffer)) {
        for slot in &self.0 {
            let mut buffer = slot.lock();
            if buffer.bytes.is_empty() {
                continue;
            }
            std::mem::swap(&mut *buffer, spare);
            // Unlock before reading, so that the producer can go on.
            drop(buffer);

            read(spare);
            spare.clear();
        }
    }
}
