//! The handle through which a DNS worker records its answers without waiting.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;

use herald_types::Transport;

use crate::answer::Sent;
use crate::buffer::{Buffer, Shard};
use crate::shared::Shared;

/// The handle through which one thread records its answers.
#[derive(Debug)]
pub struct Producer {
    shared: Arc<Shared>,
    shard: Arc<Shard>,
}

impl Producer {
    pub(crate) fn new(shared: Arc<Shared>, own_shard: Arc<Shard>) -> Self {
        Self { shared, shard: own_shard }
    }

    /// Starts to record some answers. Returns `None` if the tap is inactive, or no buffer is free.
    #[inline]
    pub fn batch(&self) -> Option<Batch<'_>> {
        if !self.shared.is_active() {
            return None;
        }
        let buffer = self.shard.0[0].try_lock().or_else(|| self.lock_any())?;
        Some(Batch { shared: &self.shared, buffer })
    }

    /// Locks whichever buffer is free, after an attempt on buffer 0 has failed.
    #[cold]
    fn lock_any(&self) -> Option<MutexGuard<'_, Buffer>> {
        // The draining task may move from one buffer to the other between two attempts, so each
        // buffer gets a second attempt.
        [1, 0, 1].into_iter().find_map(|index| self.shard.0[index].try_lock())
    }
}

/// A locked buffer, into which a worker records the answers of one batch.
#[derive(Debug)]
pub struct Batch<'a> {
    shared: &'a Shared,
    buffer: MutexGuard<'a, Buffer>,
}

impl Batch<'_> {
    /// Records an answer that was sent over UDP at `time`. Times are since the Unix epoch.
    #[inline]
    pub fn record(&mut self, sent: Sent<'_>, time: Duration) {
        self.shared.record(&mut self.buffer, sent, Transport::Udp, time);
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::ops::Range;
    use std::pin::pin;

    use parking_lot::Mutex;

    use super::*;
    use crate::answer::escape_name;
    use crate::fixtures::{CLIENT, FOUND, MISSING, RECURSED, response};
    use crate::{Filter, Tap};

    #[test]
    fn counts_are_exact_for_many_clients() {
        let producer = counting_producer();
        let message = response(FOUND, "web.consul");
        // The second pass shows that a drain leaves no counts behind.
        for _ in 0..2 {
            // Each client asks twice in a row, three times over.
            for client in (0..1_000).cycle().take(3_000) {
                record(&producer, &message, client..client + 1);
                record(&producer, &message, client..client + 1);
            }

            let counts = Mutex::new(Vec::new());
            producer.shard.drain(&mut Buffer::default(), |buffer| {
                counts.lock().extend(buffer.counts().map(|(_, count)| count.queries));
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
        tap.set_counting(true);
        tap.producer()
    }

    /// Records `message` once for each of `clients`, which are IPv4 addresses as numbers.
    fn record(producer: &Producer, message: &[u8], clients: Range<u32>) {
        let mut batch = producer.batch().unwrap();
        for number in clients {
            let client = SocketAddr::from((number.to_be_bytes(), 53));
            batch
                .record(Sent { message, client: &client, arrived: Duration::ZERO }, Duration::ZERO);
        }
    }

    /// Returns whether the tap's task has been woken since the last call.
    fn take_wake(producer: &Producer) -> bool {
        let notified = pin!(producer.shared.wake.notified());
        notified.enable()
    }

    #[test]
    fn count_ignores_the_case_of_the_name_the_port_and_the_records() {
        let producer = counting_producer();
        let mut other = response(FOUND, "WEB.Consul");
        // These bytes stand for a further record.
        other.extend([7; 16]);
        for (message, port) in [(response(FOUND, "web.consul"), 1), (other, 2)] {
            let client = SocketAddr::new(CLIENT.ip(), port);
            let sent = Sent { message: &message, client: &client, arrived: Duration::ZERO };
            producer.batch().unwrap().record(sent, Duration::ZERO);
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
    fn names_that_differ_in_their_last_byte_are_counted_apart_without_records() {
        let producer = counting_producer();
        for name in ["a", "b"] {
            // The header, the name, the type and the class.
            record(&producer, &response(MISSING, name)[..12 + 3 + 4], 1..2);
        }
        assert_eq!(drain(&producer).counts, ["0.0.0.1 a missing 1", "0.0.0.1 b missing 1"]);
    }

    #[test]
    fn ipv6_clients_are_counted_apart_and_a_mapped_one_as_ipv4() {
        let producer = counting_producer();
        let message = response(FOUND, "web");
        for address in ["::ffff:10.0.0.1", "fd00::1", "fd00::2", "fd01::1"] {
            let client = SocketAddr::new(address.parse().unwrap(), 53);
            let sent = Sent { message: &message, client: &client, arrived: Duration::ZERO };
            producer.batch().unwrap().record(sent, Duration::ZERO);
        }
        let clients = ["10.0.0.1", "fd00::1", "fd00::2", "fd01::1"];
        assert_eq!(drain(&producer).counts, clients.map(|client| format!("{client} web found 1")));
    }

    #[test]
    fn only_authoritative_answers_are_counted() {
        let producer = counting_producer();
        record(&producer, &response(RECURSED, "example.com"), 0..1);
        // This has the flag AA, but is one byte shorter than a header.
        record(&producer, &response(FOUND, "web")[..11], 0..1);
        assert!(drain(&producer).counts.is_empty());
    }

    #[test]
    fn missing_names_leave_half_of_the_counts_to_services() {
        let producer = counting_producer();
        // A buffer holds 7,168 counts. The flood gets half of them, and `web` has two clients more
        // than the other half.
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
        // The third answer was sent before its query arrived, and the latency of the fourth exceeds
        // 32 bits.
        for (name, sent_micros) in [("web", 130), ("db", 140), ("web", 50), ("web", 1 << 40)] {
            let time = Duration::from_micros(sent_micros);
            let sent = Sent { message: &response(FOUND, name), client: &CLIENT, arrived };
            producer.batch().unwrap().record(sent, time);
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
        let _tail = Tap(Arc::clone(&producer.shared)).tail(Filter::default());
        // 48 answers of 32 KiB fill three quarters of the buffer. The 49th and the answer for `web`
        // are lost, but `web` is still counted.
        record(&producer, &vec![0; 32 << 10], 0..49);
        record(&producer, &response(FOUND, "web"), 1..2);
        let drained = drain(&producer);
        assert_eq!(drained.micros.len(), 48);
        assert_eq!(drained.lost, 2);
        assert_eq!(drained.counts, ["0.0.0.1 web found 1"]);
    }

    #[test]
    fn task_is_woken_above_an_eighth_of_the_answers_or_bytes() {
        // 2,048 answers are an eighth of 16,384, and 8 answers of 32 KiB are an eighth of 2 MiB.
        for (bytes, answers) in [(16, 2_048), (32 << 10, 8)] {
            let tap = Tap::default();
            let _tail = tap.tail(Filter::default());
            let producer = tap.producer();
            // Opening the tail has woken the task.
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
        // Starting to count has woken the task.
        assert!(take_wake(&producer));
        // 896 counts are an eighth of 7,168.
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
