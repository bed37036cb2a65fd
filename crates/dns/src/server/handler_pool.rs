//! A pool of handlers and buffers, for queries that are answered outside the worker threads.

use crate::handler::MAX_MESSAGE_BYTES;
use crate::handler::{Handler, HandlerFactory, QuerySummary, ReceivedQuery, Reply};
use crate::upstream::{LookupMiss, UpstreamResults};
use parking_lot::Mutex;

/// A pool of handlers. Answering never awaits, so the pool never grows beyond the number of runtime
/// threads, however many connections are open.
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
        Self {
            factory,
            free: Mutex::default(),
        }
    }

    /// Copies `query` into a pooled buffer, and calls `work` with the handler and the whole buffer.
    pub(crate) fn with_handler<R>(
        &self,
        query: &[u8],
        work: impl FnOnce(&mut H, &mut [u8]) -> R,
    ) -> R {
        let mut pooled = self.acquire();
        let pairs = pooled.buffer.iter_mut().zip(query);
        pairs.for_each(|(target, byte)| *target = *byte);
        let result = work(&mut pooled.handler, &mut pooled.buffer);
        self.release(pooled);
        result
    }

    fn acquire(&self) -> PooledHandler<H> {
        let free = self.free.lock();
        // Moving the guard into the block releases the lock before a new handler is built.
        let pooled = { free }.pop();
        pooled.unwrap_or_else(|| PooledHandler {
            handler: (self.factory)(),
            buffer: vec![0; MAX_MESSAGE_BYTES],
        })
    }

    fn release(&self, pooled: PooledHandler<H>) {
        let mut free = self.free.lock();
        free.push(pooled);
    }
}

/// Answers queries from this agent's memory.
pub trait InMemoryResolver: Send + Sync {
    /// Returns the next action, the DNS message that the action applies to, and a summary for the
    /// metrics. Returns `None` if the query gets no response.
    ///
    /// # Errors
    /// [`LookupMiss`] if the answer needs more from the upstream than `results` holds.
    fn answer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
        results: &UpstreamResults,
    ) -> Result<Option<(Reply, Vec<u8>, QuerySummary)>, LookupMiss>;
}

impl<H: Handler> InMemoryResolver for HandlerPool<H> {
    fn answer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
        results: &UpstreamResults,
    ) -> Result<Option<(Reply, Vec<u8>, QuerySummary)>, LookupMiss> {
        self.with_handler(query, |handler, buffer| {
            let answer = handler.try_answer(received, buffer, results)?;
            Ok(answer.map(|(reply, message)| (reply, message, handler.summary())))
        })
    }
}
