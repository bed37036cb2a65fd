//! Serves a snapshot connection: one request and one response.
//!
//! The service interprets the request. Any bytes after it are discarded.

use std::time::Duration;

use tokio::io::AsyncWriteExt;

use super::codec::{Budget, FrameError, ValueReader};
use super::serve::linger;
use super::{Octets, Service};

/// Maximum size of a request, which holds a datacenter and a token.
const REQUEST_OCTETS_MAX: usize = 4_096;

/// Reads the request and sends the response, each within `timeout`.
pub(super) async fn serve(
    connection: impl Octets,
    service: &dyn Service,
    budget: Budget,
    timeout: Duration,
) -> Result<(), FrameError> {
    let mut incoming = ValueReader::new(connection, budget);
    let slow = |_| std::io::Error::from(std::io::ErrorKind::TimedOut);
    let request = tokio::time::timeout(timeout, incoming.value(REQUEST_OCTETS_MAX));
    let Some(request) = request.await.map_err(slow)?? else {
        return Ok(());
    };
    let answer = service.snapshot(&request).await;
    let stream = incoming.stream();
    let sent = tokio::time::timeout(timeout, async {
        stream.write_all(&answer).await?;
        stream.shutdown().await
    });
    sent.await.map_err(slow)??;
    // A restore request is followed by the snapshot data.
    linger(stream).await;
    Ok(())
}
