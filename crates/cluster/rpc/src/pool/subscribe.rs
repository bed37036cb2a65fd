//! Takes a stream out of the pool for a subscription.

use std::net::SocketAddr;

use tokio::time::{Instant, timeout_at};

use herald_runtime::clock;

use super::mux::InFlightGuard;
use super::{CallError, Pool, evicted_error};
use crate::{BoxFuture, MessageStream};

/// A subscription that a server has accepted.
pub struct Subscribed {
    /// Carries its messages.
    pub stream: MessageStream<'static>,
    /// Completes when [`Pool::evict`] is called for the server. Until this is dropped, the pool
    /// does not count the connection as idle.
    pub evicted: BoxFuture<'static, ()>,
}

impl Pool {
    /// Calls `method` on `address`, and keeps the stream of the call. The method is
    /// [`SUBSCRIBE`](crate::SUBSCRIBE) or [`PRESENCE`](crate::PRESENCE).
    ///
    /// # Errors
    /// [`CallError`]. A retry is safe.
    pub async fn subscribe(
        &self,
        address: SocketAddr,
        method: &str,
        request: &[u8],
        deadline: Instant,
    ) -> Result<Subscribed, CallError> {
        let allowed_time = deadline.saturating_duration_since(clock::now());
        let max_bytes = self.inner.config.max_response_bytes;
        let server = self.inner.server_state(address);
        let call = async {
            let mut checkout = self.inner.checkout(&server, &self.limits, deadline).await?;
            let class = self.limits.class;
            let exchange =
                checkout.mux.exchange(&mut checkout.stream, class, method, request, max_bytes);
            timeout_at(deadline, exchange)
                .await
                .map_err(|_| CallError::Deadline(allowed_time))??;
            Ok::<_, CallError>(checkout)
        };
        let Some(result) = server.evicted.run_until_cancelled(call).await else {
            return Err(server.connect_error(evicted_error()));
        };
        let checkout = result?;

        // Nothing has been read ahead, because the server waits for the first message.
        let (_, stream) = checkout.stream.reader.into_parts();
        let in_flight = InFlightGuard::new(&checkout.mux);
        Ok(Subscribed {
            stream: MessageStream::new(Box::new(stream), max_bytes),
            evicted: Box::pin(async move {
                server.evicted.cancelled().await;
                drop(in_flight);
            }),
        })
    }
}
