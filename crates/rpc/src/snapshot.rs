//! Serves a snapshot connection: one request and one response.
//!
//! The service interprets the request. Any bytes after it are discarded.

use std::time::Duration;

use tokio::io::AsyncWriteExt;

use super::codec::{FrameError, MemoryBudget, ValueReader};
use super::serve::linger;
use super::{IoStream, Service};

/// Maximum size of a request, which holds a datacenter and a token.
const MAX_REQUEST_BYTES: usize = 4_096;

/// Reads the request and sends the response, each within `timeout`.
pub(super) async fn serve(
    connection: impl IoStream,
    service: &dyn Service,
    budget: MemoryBudget,
    timeout: Duration,
) -> Result<(), FrameError> {
    let mut reader = ValueReader::new(connection, budget);
    let timed_out = |_| std::io::Error::from(std::io::ErrorKind::TimedOut);
    let request = tokio::time::timeout(timeout, reader.next_value(MAX_REQUEST_BYTES));
    let Some(request) = request.await.map_err(timed_out)?? else {
        return Ok(());
    };
    let response = service.snapshot(&request).await;
    let stream = reader.stream();
    let sent = tokio::time::timeout(timeout, async {
        stream.write_all(&response).await?;
        stream.shutdown().await
    });
    sent.await.map_err(timed_out)??;
    // A restore request is followed by the snapshot data, which must be drained before closing.
    linger(stream).await;
    Ok(())
}
