//! Snapshot connections, for both server and client. Each carries one request and one response.
//!
//! The request and the response each consist of a header, which is one msgpack value, followed by
//! an archive. The archive may be empty, and ends where its sender shuts down its side of the
//! connection. No transfer has a deadline; it fails only if it stalls.

use std::io::{self, Cursor};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use herald_runtime::log::in_span;

use super::archive::{Archive, Upload};
use super::codec::{FrameError, MemoryBudget, ValueReader};
use super::serve::{PeerContext, linger};
use super::span::served_span;
use super::{Call, IoStream, Service};

/// Maximum size of a request or a response, without its archive.
const MAX_HEADER_BYTES: usize = 16 << 10;
/// How long a transfer may go without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for the response after a complete upload. A large state takes a while to verify and
/// apply.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum wait for the response after a failed upload. The upload may have failed because the
/// server rejected the request, and then the response says why.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(100);
/// Bytes copied at a time.
const COPY_BUFFER_BYTES: usize = 64 << 10;

/// A snapshot connection to a server, on which nothing has been requested yet.
pub struct SnapshotClient(pub(super) Box<dyn IoStream>);

/// Serves one snapshot connection. The header of the request must arrive within `header_timeout`.
pub(super) async fn serve(
    connection: impl IoStream,
    service: &dyn Service,
    context: PeerContext,
    header_timeout: Duration,
) -> Result<(), FrameError> {
    let mut reader = ValueReader::new(connection, context.request_memory);
    let request = timeout(header_timeout, reader.next_value(MAX_HEADER_BYTES));
    // `None` means that the peer closed the connection without sending a request.
    let Some(body) = request.await.map_err(io::Error::from)?? else {
        return Ok(());
    };

    let call =
        Call { method: "Snapshot", body: &body, peer: context.peer, verified: context.verified };
    let (buffered, mut stream) = reader.into_parts();
    // The reader may have read past the header, into the start of the archive.
    let mut upload = Cursor::new(buffered).chain(&mut stream);
    let span = served_span(call.method, call.peer);
    let serving = service.snapshot(call, &mut upload);
    let (header, archive) = in_span(span, serving, |_| tracing::debug!("served a call")).await;

    copy(&mut Cursor::new(header).chain(archive), &mut stream).await?;
    // A rejected restore leaves its archive unread, and closing would then reset the connection.
    linger(&mut stream).await;
    Ok(())
}

impl SnapshotClient {
    /// Sends `request` and `upload`, and returns the header and the archive of the response.
    ///
    /// # Errors
    /// The connection or `upload` failed. If the whole upload was sent, it may have been restored.
    pub async fn exchange(
        self,
        request: &[u8],
        upload: Upload<'_>,
    ) -> io::Result<(Vec<u8>, Archive)> {
        let (input, mut output) = tokio::io::split(self.0);
        let mut reader = ValueReader::new(input, MemoryBudget::new(4 * MAX_HEADER_BYTES));
        let mut message = request.chain(upload);

        // The server may reject the request at any time, and then stops reading.
        let response = tokio::select! {
            biased;
            response = reader.next_value(MAX_HEADER_BYTES) => response,
            sent = copy(&mut message, &mut output) => {
                let limit = if sent.is_ok() { RESPONSE_TIMEOUT } else { REJECTION_TIMEOUT };
                let response = timeout(limit, reader.next_value(MAX_HEADER_BYTES)).await;
                // An error of the upload is reported only if the server has not responded.
                let has_responded = matches!(response, Ok(Ok(Some(_))));
                if !has_responded {
                    sent?;
                }
                response?
            }
        };

        let header = response.map_err(io::Error::other)?.ok_or(io::ErrorKind::UnexpectedEof)?;
        let (buffered, input) = reader.into_parts();
        Ok((header, Box::new(Cursor::new(buffered).chain(input))))
    }
}

/// Copies all of `input` to `output`, and then shuts `output` down.
///
/// # Errors
/// Either side failed, or stalled for 30 s.
pub async fn copy(
    input: &mut (impl AsyncRead + Unpin + ?Sized),
    output: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    loop {
        let count = timeout(STALL_TIMEOUT, input.read(&mut buffer)).await??;
        if count == 0 {
            break;
        }
        timeout(STALL_TIMEOUT, output.write_all(&buffer[..count])).await??;
        // TLS buffers what is written, and the peer may be waiting for it.
        timeout(STALL_TIMEOUT, output.flush()).await??;
    }
    timeout(STALL_TIMEOUT, output.shutdown()).await?
}
