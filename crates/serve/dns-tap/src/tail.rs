//! The reading end of an outlet.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::sync::mpsc;

use crate::outlet::Chunk;
use crate::shared::Shared;

/// The reading end of an outlet, which closes when this is dropped.
#[derive(Debug)]
pub struct Tail {
    shared: Arc<Shared>,
    queue: mpsc::Receiver<Chunk>,
}

impl Tail {
    pub(crate) fn new(shared: Arc<Shared>, queue: mpsc::Receiver<Chunk>) -> Self {
        Self { shared, queue }
    }

    /// Polls for the next lines.
    pub fn poll_lines(&mut self, context: &mut Context<'_>) -> Poll<Option<Vec<u8>>> {
        let chunk = ready!(self.queue.poll_recv(context));
        Poll::Ready(chunk.map(|chunk| chunk.bytes))
    }

    /// Waits for the next chunk.
    pub(crate) async fn next(&mut self) -> Chunk {
        // `recv` never returns `None`, because the tap keeps the sender for as long as this tail
        // exists.
        self.queue.recv().await.unwrap_or_default()
    }

    /// Counts answers that were taken from the queue, but could not be delivered.
    pub(crate) fn count_lost(&self, answers: u64) {
        self.shared.dropped.inc_by(answers);
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        // Closing the queue marks this tail's outlet as the one to remove.
        self.queue.close();
        self.shared.change_outlets(|outlets| outlets.retain(|outlet| !outlet.is_closed()));
    }
}
