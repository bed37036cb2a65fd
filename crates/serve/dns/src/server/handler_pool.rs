//! A pool of DNS query handlers and their buffers, for queries that are answered outside the UDP
//! worker threads.

use crate::handler::{
    Action, Handler, HandlerFactory, MAX_MESSAGE_BYTES, QuerySummary, ReceivedQuery,
};
use crate::upstream::{LookupMiss, UpstreamResults};
use parking_lot::Mutex;

/// A pool of handlers. A handler is borrowed only for one synchronous call, so the pool never grows
/// beyond the number of runtime threads, however many connections are open.
pub(crate) struct HandlerPool<H> {
    factory: HandlerFactory<H>,
    free: Mutex<Vec<PooledHandler<H>>>,
}

/// A handler and the buffer it writes its response to.
struct PooledHandler<H> {
    handler: H,
    buffer: Vec<u8>,
}

impl<H: Handler> HandlerPool<H> {
    /// Creates a pool that calls `factory` whenever it needs another handler.
    pub(crate) fn new(factory: HandlerFactory<H>) -> Self {
        Self { factory, free: Mutex::default() }
    }

    /// Copies `query` into a pooled buffer, and calls `work` with the handler and the whole buffer.
    pub(crate) fn with_handler<R>(
        &self,
        query: &[u8],
        work: impl FnOnce(&mut H, &mut [u8]) -> R,
    ) -> R {
        // The lock is released at the end of this statement, before a new handler is built.
        let free = self.free.lock().pop();
        let mut pooled = free.unwrap_or_else(|| PooledHandler {
            handler: (self.factory)(),
            buffer: vec![0; MAX_MESSAGE_BYTES],
        });
        let length = query.len().min(MAX_MESSAGE_BYTES);
        pooled.buffer[..length].copy_from_slice(&query[..length]);

        let result = work(&mut pooled.handler, &mut pooled.buffer);
        self.free.lock().push(pooled);
        result
    }
}

/// The result of answering a query from memory.
#[derive(Debug)]
pub struct MemoryAnswer {
    /// What the engine should do next.
    pub action: Action,
    /// The DNS message that the action applies to.
    pub message: Vec<u8>,
    /// The properties that are recorded in metrics.
    pub summary: QuerySummary,
}

/// Answers queries from this agent's memory.
pub trait InMemoryResolver: Send + Sync {
    /// Answers `query`, or returns `None` if it gets no response. `results` holds what has been
    /// fetched from the servers for this query so far.
    ///
    /// # Errors
    /// [`LookupMiss`] if the answer needs data that is neither in memory nor in `results`.
    fn answer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
        results: &UpstreamResults,
    ) -> Result<Option<MemoryAnswer>, LookupMiss>;
}

impl<H: Handler> InMemoryResolver for HandlerPool<H> {
    fn answer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
        results: &UpstreamResults,
    ) -> Result<Option<MemoryAnswer>, LookupMiss> {
        self.with_handler(query, |handler, buffer| {
            let Some((action, message)) = handler.try_answer(received, buffer, results)? else {
                return Ok(None);
            };
            Ok(Some(MemoryAnswer { action, message, summary: handler.summary() }))
        })
    }
}
