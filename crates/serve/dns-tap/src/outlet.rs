//! An outlet formats the answers that it selects, and queues them for its reader.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc;

use crate::answer::{Answer, Filter, Line, LossNotice};
use crate::dnstap::encoder::Encoder;

/// A chunk of formatted answers is complete once it reaches this size.
const CHUNK_BYTES: usize = 64 << 10;
/// The capacity of an outlet's queue.
const MAX_CHUNKS: usize = 64;

/// How an outlet writes an answer.
#[derive(Debug)]
pub(crate) enum Format {
    /// As a [`Line`]. Answers that were lost are reported as a [`LossNotice`].
    Json,
    /// As a frame of dnstap, with this identity.
    Dnstap(String),
}

/// Some formatted answers.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    pub(crate) bytes: Vec<u8>,
    pub(crate) answers: u64,
}

/// The writing end of an outlet. Only a drain uses its counters, and drains do not overlap.
#[derive(Debug)]
pub(crate) struct Outlet {
    pub(crate) filter: Filter,
    format: Format,
    /// One in this many selected answers is written.
    sample: u64,
    /// The number of answers that `filter` has selected.
    selected: AtomicU64,
    /// Lost answers that have not been reported to the reader.
    unreported: AtomicU64,
    queue: mpsc::Sender<Chunk>,
}

impl Outlet {
    /// Creates an outlet that writes one in `sample` of the selected answers. Also returns the reading
    /// end of its queue.
    pub(crate) fn new(
        filter: Filter,
        format: Format,
        sample: u64,
    ) -> (Self, mpsc::Receiver<Chunk>) {
        let (sender, receiver) = mpsc::channel(MAX_CHUNKS);
        let outlet = Self {
            filter,
            format,
            sample,
            selected: 0.into(),
            unreported: 0.into(),
            queue: sender,
        };
        (outlet, receiver)
    }

    /// Returns whether the reader has closed the queue.
    pub(crate) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Queues those of `answers` that the outlet selects. `lost` is the number of further answers
    /// that did not fit into their buffer. Those, and the answers that do not fit into the queue,
    /// are added to the metric `dropped`.
    pub(crate) fn send<'a>(
        &self,
        answers: impl Iterator<Item = Answer<'a>>,
        lost: u64,
        dropped: &Counter,
    ) {
        let mut admitted = answers.filter(|answer| self.admit(answer)).peekable();
        let mut encoder = Encoder::default();
        while admitted.peek().is_some() || self.has_loss_to_report() {
            // Reserve first, so that nothing is formatted for a queue that is full.
            let Ok(permit) = self.queue.try_reserve() else {
                break;
            };
            let mut chunk = self.start_chunk();
            while chunk.bytes.len() < CHUNK_BYTES
                && let Some(answer) = admitted.next()
            {
                self.append(answer, &mut encoder, &mut chunk);
            }
            permit.send(chunk);
        }

        // The remaining answers have found no space in the queue.
        let total_lost = lost + admitted.count() as u64;
        self.unreported.fetch_add(total_lost, Ordering::Relaxed);
        dropped.inc_by(total_lost);
    }

    /// Returns whether `answer` passes the filter and is in the sample. Each answer that passes the
    /// filter advances the sampling.
    fn admit(&self, answer: &Answer<'_>) -> bool {
        if !self.filter.selects(answer.message, answer.client.ip()) {
            return false;
        }
        let number = self.selected.fetch_add(1, Ordering::Relaxed);
        number.is_multiple_of(self.sample)
    }

    fn has_loss_to_report(&self) -> bool {
        matches!(self.format, Format::Json) && self.unreported.load(Ordering::Relaxed) > 0
    }

    /// Returns a new chunk. In JSON, its first line reports the answers that were lost, if any.
    fn start_chunk(&self) -> Chunk {
        let mut chunk = Chunk::default();
        let lost = self.unreported.swap(0, Ordering::Relaxed);
        if lost > 0 && matches!(self.format, Format::Json) {
            // Writing to a vector cannot fail.
            drop(serde_json::to_writer(&mut chunk.bytes, &LossNotice { lost }));
            chunk.bytes.push(b'\n');
        }
        chunk
    }

    fn append(&self, answer: Answer<'_>, encoder: &mut Encoder, chunk: &mut Chunk) {
        chunk.answers += 1;
        match &self.format {
            Format::Json => {
                // Writing to a vector cannot fail.
                drop(serde_json::to_writer(&mut chunk.bytes, &Line::from(answer)));
                chunk.bytes.push(b'\n');
            }
            Format::Dnstap(identity) => encoder.write(identity, answer, &mut chunk.bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::{empty, once, repeat_n};
    use std::sync::Arc;

    use super::*;
    use crate::Tail;
    use crate::fixtures::{FOUND, answer, response, take_chunks, take_names, unfiltered};

    fn send(outlet: &Outlet, name: &str, dropped: &Counter) {
        outlet.send(once(answer(&response(FOUND, name))), 0, dropped);
    }

    #[test]
    fn sample_is_taken_from_the_selected_answers_across_buffers() {
        let filter = Filter::parse("web*", "", "").unwrap();
        let (outlet, queue) = Outlet::new(filter, Format::Json, 3);
        let mut tail = Tail::new(Arc::default(), queue);
        let dropped = Counter::default();
        for name in ["web1", "db", "web2", "web3", "db", "web4", "web5"] {
            send(&outlet, name, &dropped);
        }
        assert_eq!(take_names(&mut tail), ["web1", "web4"]);
        assert_eq!(dropped.get(), 0);
    }

    #[test]
    fn full_queue_drops_answers_and_reports_them_once_before_the_next() {
        let (outlet, mut tail) = unfiltered(Format::Json);
        let dropped = Counter::default();
        // Each call makes one chunk, and the queue holds 64.
        for _ in 0..66 {
            send(&outlet, "web", &dropped);
        }
        assert_eq!(take_names(&mut tail), ["web"; 64]);
        send(&outlet, "db", &dropped);
        send(&outlet, "cache", &dropped);
        assert_eq!(take_names(&mut tail), [r#"{"Lost":2}"#, "db", "cache"]);
        assert_eq!(dropped.get(), 2);
    }

    #[test]
    fn loss_is_reported_without_a_later_answer_but_not_in_dnstap() {
        for (format, expected) in
            [(Format::Json, "{\"Lost\":5}\n"), (Format::Dnstap("n1".into()), "")]
        {
            let (outlet, mut tail) = unfiltered(format);
            let dropped = Counter::default();
            outlet.send(empty(), 5, &dropped);
            outlet.send(empty(), 0, &dropped);
            let chunks = take_chunks(&mut tail);
            assert_eq!(chunks.len(), expected.lines().count());
            assert_eq!(chunks.concat(), expected.as_bytes());
            assert_eq!(dropped.get(), 5);
        }
    }

    #[test]
    fn chunk_ends_with_the_answer_that_reaches_64_kibibytes() {
        let (outlet, mut queue) = Outlet::new(Filter::default(), Format::Dnstap("n1".into()), 1);
        let message = vec![0; 20_000];
        outlet.send(repeat_n(answer(&message), 5), 0, &Counter::default());
        assert_eq!(queue.try_recv().unwrap().answers, 4);
        assert_eq!(queue.try_recv().unwrap().answers, 1);
        assert!(queue.is_empty());
    }
}
