//! The buffers between the threads that send answers and the task that passes them on.
//!
//! A shard has two buffers. The task holds the lock of only one at a time, and only to swap it, so a
//! worker always gets the other.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use herald_types::Transport;

use crate::answer::{Answer, HEADER_BYTES, is_authoritative, question_name, rcode};
use crate::{Shared, Tap};

/// Maximum size of the messages and names in a buffer, and maximum number of its answers and counts. The
/// task is woken at an eighth of any of these.
const MAX_BYTES: usize = 2 << 20;
const MAX_ANSWERS: usize = 16_384;
const MAX_COUNTS: usize = 7_168;

const RECENT: usize = 256;
/// The RCODE of a name that does not exist.
const NXDOMAIN: u8 = 3;

/// Keeps clients from choosing questions whose counts would be mixed up.
#[derive(Debug)]
pub(crate) struct Seed(u64);

impl Default for Seed {
    fn default() -> Self {
        Self(rand::random())
    }
}

/// What has been recorded since the last swap.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct Buffer {
    /// The messages of `answers`, and the names of `counts`.
    bytes: Vec<u8>,
    answers: Vec<(Range<usize>, Answer<'static>)>,
    /// By the hash of the client, the name, and whether that exists.
    counts: HashMap<u64, Count, BuildHasherDefault<Identity>>,
    /// Recent keys of `counts`, at the position of their top bits, each with the queries that are yet to be
    /// added there. A lookup here costs a quarter of one in the map.
    #[default([(0, 0); RECENT])]
    recent: [(u64, u64); RECENT],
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
        self.answers.iter().map(|(range, it)| Answer { message: &self.bytes[range.clone()], ..*it })
    }

    /// Iterates over the counts, each with its name in wire format.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (&[u8], &Count)> {
        self.counts.values().map(|it| (&self.bytes[it.name.clone()], it))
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
    fn copy(
        &mut self,
        tap: &Shared,
        message: &[u8],
        client: &SocketAddr,
        transport: Transport,
        arrived: Duration,
        time: Duration,
    ) {
        if !tap.outlets.load().iter().any(|it| it.filter.selects(message, client.ip())) {
            return;
        }
        let micros = time.saturating_sub(arrived).as_micros().try_into().unwrap_or(u32::MAX);
        let answer = Answer { message: &[], client: *client, transport, time, micros };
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
        self.wake_if_filling(tap);
    }

    /// Counts a query whose key is not among the recent ones, and makes it one of them.
    #[inline(never)]
    fn count_other(&mut self, tap: &Shared, key: u64, message: &[u8], client: &SocketAddr) {
        match self.counts.get_mut(&key) {
            Some(count) => count.queries += 1,
            None => self.add_count(tap, key, message, client),
        }
        if self.counts.contains_key(&key) {
            self.settle(position(key), key);
        }
    }

    /// Moves the queries at a position of `recent` to their count, and gives the position to `key`.
    fn settle(&mut self, position: usize, key: u64) {
        let (old, queries) = std::mem::replace(&mut self.recent[position], (key, 0));
        if let Some(count) = self.counts.get_mut(&old) {
            count.queries += queries;
        }
    }

    #[cold]
    fn add_count(&mut self, tap: &Shared, key: u64, message: &[u8], client: &SocketAddr) {
        let is_missing = rcode(message) == NXDOMAIN;
        let (name, client) = (question_name(message), client.ip().to_canonical());
        // A flood of missing names must leave space for the callers of services.
        let limit = if is_missing { MAX_COUNTS / 2 } else { MAX_COUNTS };
        match (self.counts.len() < limit).then(|| self.store(name)).flatten() {
            Some(name) => {
                self.counts.reserve(MAX_COUNTS - self.counts.len());
                self.counts.insert(key, Count { name, client, is_missing, queries: 1 });
            }
            None => self.uncounted += u64::from(!is_missing),
        }
        self.wake_if_filling(tap);
    }

    /// Counts an answer that was sent at `time`, and copies it if an outlet wants it.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call would add a third to the cost of counting")]
    pub(crate) fn record(
        &mut self,
        tap: &Shared,
        sent: Sent<'_>,
        transport: Transport,
        time: Duration,
    ) {
        let (message, client, arrived) = sent;
        if tap.is_counting.load(Ordering::Relaxed)
            && let Some((header, question)) = message.split_first_chunk::<HEADER_BYTES>()
            && is_authoritative(header)
        {
            let key = hash(tap.seed.0 ^ u64::from(rcode(header) == NXDOMAIN), client, question);
            match &mut self.recent[position(key)] {
                (recent, queries) if *recent == key => *queries += 1,
                _ => self.count_other(tap, key, message, client),
            }
        }
        if tap.has_outlets.load(Ordering::Relaxed) {
            self.copy(tap, message, client, transport, arrived, time);
        }
    }

    fn wake_if_filling(&self, tap: &Shared) {
        if self.is_filling() {
            tap.wake.notify_one();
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
pub(crate) struct Shard(pub(crate) [Mutex<Buffer>; 2]);

impl Shard {
    /// Passes each buffer that is not empty to `read`. `spare` is empty before and afterwards.
    pub(crate) fn drain(&self, spare: &mut Buffer, read: impl Fn(&Buffer)) {
        for buffer in &self.0 {
            let mut buffer = buffer.lock();
            if !buffer.bytes.is_empty() {
                std::mem::swap(&mut *buffer, spare);
                drop(buffer);
                (0..RECENT).for_each(|it| spare.settle(it, 0));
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
        let buffer = self.shard.0[0].try_lock().or_else(|| self.lock_any())?;
        Some(Batch { tap: &self.tap.0, buffer })
    }

    #[cold]
    fn lock_any(&self) -> Option<MutexGuard<'_, Buffer>> {
        // The task may move from one buffer to the other between two attempts.
        [1, 0, 1].into_iter().find_map(|it| self.shard.0[it].try_lock())
    }
}

/// A buffer that is being written.
#[derive(Debug)]
pub struct Batch<'a> {
    tap: &'a Shared,
    buffer: MutexGuard<'a, Buffer>,
}

impl Batch<'_> {
    /// Records an answer that was sent over UDP at `time`. Times are since the Unix epoch.
    #[inline]
    pub fn record(&mut self, sent: Sent<'_>, time: Duration) {
        self.buffer.record(self.tap, sent, Transport::Udp, time);
    }
}

/// An answer, its client, and when its query arrived.
pub type Sent<'a> = (&'a [u8], &'a SocketAddr, Duration);

/// Returns the position of a key among the recent ones.
#[inline]
fn position(key: u64) -> usize {
    usize::from(key.to_be_bytes()[0])
}

/// Hashes a client's address and the name in a question. Names that differ only in case hash alike, since some resolvers
/// randomize it.
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "both halves are used")]
fn hash(seed: u64, client: &SocketAddr, question: &[u8]) -> u64 {
    const ONES: u64 = u64::from_ne_bytes([1; 8]);
    const LOWER_CASE: u64 = 0x20 * ONES;
    let mix = |state: u64, word: u64| {
        // The multiplier is 2^64 divided by the golden ratio.
        let product = u128::from(state ^ word) * 0x9e37_79b9_7f4a_7c15;
        (product >> 64) as u64 ^ product as u64
    };
    let state = match client {
        SocketAddr::V4(it) => mix(seed, u32::from_ne_bytes(it.ip().octets()).into()),
        SocketAddr::V6(it) => {
            mix(mix(!seed, it.ip().to_bits() as u64), (it.ip().to_bits() >> 64) as u64)
        }
    };
    // The name ends at the first zero byte. One with such a byte in a label does not exist anyway.
    let (mut state, (words, _)) = (state, question.as_chunks());
    for word in words.iter().map(|it| u64::from_le_bytes(*it)) {
        // The lowest set bit of this is the top bit of the word's first zero byte.
        let zeros = word.wrapping_sub(ONES) & !word & (ONES << 7);
        if zeros != 0 {
            return mix(state, word & (zeros ^ (zeros - 1)) | LOWER_CASE);
        }
        state = mix(state, word | LOWER_CASE);
    }
    state
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use crate::Filter;
    use crate::answer::escape_name;
    use crate::fixtures::{CLIENT, FOUND, MISSING, RECURSED, response};

    #[test]
    fn counts_are_exact_with_more_clients_than_recent_keys() {
        let (tap, answer) =
            (Tap::default(), *b"\0\0\x84\0\0\x01\0\0\0\0\0\0\x03web\x06consul\0\0\x01\0\x01");
        tap.count_callers();
        let producer = tap.producer();
        for _ in 0..2 {
            for client in (0..1_000).cycle().take(3_000).flat_map(|it| [it; 2]) {
                let client = (std::net::Ipv4Addr::from_bits(client), 53).into();
                producer
                    .batch()
                    .unwrap()
                    .record((&answer, &client, Duration::ZERO), Duration::ZERO);
            }

            let counts = Mutex::new(Vec::new());
            producer.shard.drain(&mut Buffer::default(), |it| {
                counts.lock().extend(it.counts().map(|(_, it)| it.queries));
            });
            assert_eq!(counts.into_inner(), [6; 1_000]);
        }
    }

    /// What a producer's buffers held.
    #[derive(Default)]
    struct Drained {
        /// The latency of each copied answer.
        micros: Vec<u32>,
        /// Each count as its client, name, existence and queries, sorted.
        counts: Vec<String>,
        lost: u64,
        uncounted: u64,
    }

    fn drain(producer: &Producer) -> Drained {
        let result = Mutex::new(Drained::default());
        producer.shard.drain(&mut Buffer::default(), |buffer| {
            let mut drained = result.lock();
            drained.micros.extend(buffer.answers().map(|answer| answer.micros));
            for (name, count) in buffer.counts() {
                let existence = if count.is_missing { "missing" } else { "found" };
                let text =
                    format!("{} {} {existence} {}", count.client, escape_name(name), count.queries);
                drained.counts.push(text);
            }
            drained.counts.sort_unstable();
            drained.lost += buffer.lost;
            drained.uncounted += buffer.uncounted;
        });
        result.into_inner()
    }

    fn counting_producer() -> Producer {
        let tap = Tap::default();
        tap.count_callers();
        tap.producer()
    }

    /// Records `message` once for each of the IPv4 addresses `clients`.
    fn record(producer: &Producer, message: &[u8], clients: Range<u32>) {
        let mut batch = producer.batch().unwrap();
        for number in clients {
            let client = SocketAddr::from((number.to_be_bytes(), 53));
            batch.record((message, &client, Duration::ZERO), Duration::ZERO);
        }
    }

    /// Returns whether the tap's task has been woken since the last call.
    fn take_wake(producer: &Producer) -> bool {
        let notified = pin!(producer.tap.0.wake.notified());
        notified.enable()
    }

    #[test]
    fn count_ignores_the_case_of_the_name_the_port_and_the_records() {
        let producer = counting_producer();
        let mut other = response(FOUND, "WEB.Consul");
        other.extend([7; 16]);
        for (message, port) in [(response(FOUND, "web.consul"), 1), (other, 2)] {
            let client = SocketAddr::new(CLIENT.ip(), port);
            producer.batch().unwrap().record((&message, &client, Duration::ZERO), Duration::ZERO);
        }
        assert_eq!(drain(&producer).counts, ["10.0.0.1 web.consul found 2"]);
    }

    #[test]
    fn names_and_their_existence_are_counted_apart() {
        let producer = counting_producer();
        record(&producer, &response(FOUND, "web.service.dc1"), 1..2);
        record(&producer, &response(FOUND, "web.service.dc2"), 1..2);
        record(&producer, &response(MISSING, "web.service.dc2"), 1..2);
        let expected = [
            "0.0.0.1 web.service.dc1 found 1",
            "0.0.0.1 web.service.dc2 found 1",
            "0.0.0.1 web.service.dc2 missing 1",
        ];
        assert_eq!(drain(&producer).counts, expected);
    }

    #[test]
    fn ipv6_clients_are_counted_apart_and_a_mapped_one_as_ipv4() {
        let producer = counting_producer();
        let message = response(FOUND, "web");
        for address in ["::ffff:10.0.0.1", "fd00::1", "fd00::2", "fd01::1"] {
            let client = SocketAddr::new(address.parse().unwrap(), 53);
            producer.batch().unwrap().record((&message, &client, Duration::ZERO), Duration::ZERO);
        }
        let clients = ["10.0.0.1", "fd00::1", "fd00::2", "fd01::1"];
        assert_eq!(drain(&producer).counts, clients.map(|client| format!("{client} web found 1")));
    }

    #[test]
    fn only_authoritative_answers_are_counted() {
        let producer = counting_producer();
        record(&producer, &response(RECURSED, "example.com"), 0..1);
        record(&producer, &response(FOUND, "web")[..11], 0..1);
        assert!(drain(&producer).counts.is_empty());
    }

    #[test]
    fn missing_names_leave_half_of_the_counts_to_services() {
        let producer = counting_producer();
        record(&producer, &response(MISSING, "flood"), 0..5_000);
        record(&producer, &response(FOUND, "web"), 0..3_586);
        let drained = drain(&producer);
        let missing = drained.counts.iter().filter(|count| count.contains("missing"));
        assert_eq!(missing.count(), 3_584);
        assert_eq!(drained.counts.len(), 7_168);
        assert_eq!(drained.uncounted, 2);
    }

    #[test]
    fn only_selected_answers_are_copied_with_their_latency() {
        let tap = Tap::default();
        let _tail = tap.tail(Filter::parse("web", "", "").unwrap());
        let producer = tap.producer();
        let arrived = Duration::from_micros(100);
        for (name, sent_micros) in [("web", 130), ("db", 140), ("web", 50), ("web", 1 << 40)] {
            let time = Duration::from_micros(sent_micros);
            producer.batch().unwrap().record((&response(FOUND, name), &CLIENT, arrived), time);
        }
        let drained = drain(&producer);
        assert_eq!(drained.micros, [30, 0, u32::MAX]);
        assert!(drained.counts.is_empty());
        assert!(drain(&producer).micros.is_empty());
    }

    #[test]
    fn answers_beyond_16384_are_lost() {
        let tap = Tap::default();
        let _tail = tap.tail(Filter::default());
        let producer = tap.producer();
        record(&producer, &response(FOUND, "web"), 0..16_386);
        let drained = drain(&producer);
        assert_eq!(drained.micros.len(), 16_384);
        assert_eq!(drained.lost, 2);
    }

    #[test]
    fn large_answers_leave_a_quarter_of_the_buffer_to_counts() {
        let producer = counting_producer();
        let _tail = producer.tap.tail(Filter::default());
        record(&producer, &vec![0; 32 << 10], 0..49);
        record(&producer, &response(FOUND, "web"), 1..2);
        let drained = drain(&producer);
        assert_eq!(drained.micros.len(), 48);
        assert_eq!(drained.lost, 2);
        assert_eq!(drained.counts, ["0.0.0.1 web found 1"]);
    }

    #[test]
    fn task_is_woken_above_an_eighth_of_the_answers_or_bytes() {
        for (bytes, answers) in [(16, 2_048), (32 << 10, 8)] {
            let tap = Tap::default();
            let _tail = tap.tail(Filter::default());
            let producer = tap.producer();
            assert!(take_wake(&producer));
            let message = vec![0; bytes];
            record(&producer, &message, 0..answers);
            assert!(!take_wake(&producer), "{bytes}");
            record(&producer, &message, 0..1);
            assert!(take_wake(&producer), "{bytes}");
        }
    }

    #[test]
    fn task_is_woken_above_an_eighth_of_the_counts() {
        let producer = counting_producer();
        assert!(take_wake(&producer));
        record(&producer, &response(FOUND, "web"), 0..896);
        assert!(!take_wake(&producer));
        record(&producer, &response(FOUND, "web"), 896..897);
        assert!(take_wake(&producer));
    }

    #[test]
    fn worker_takes_the_other_buffer_and_never_waits() {
        let producer = counting_producer();
        let first = producer.batch().unwrap();
        record(&producer, &response(FOUND, "web"), 1..2);
        let second = producer.batch().unwrap();
        assert!(producer.batch().is_none());
        drop([first, second]);
        assert_eq!(drain(&producer).counts, ["0.0.0.1 web found 1"]);
    }
}
