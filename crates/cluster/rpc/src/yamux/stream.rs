//! The handle to one stream of a yamux session (a mux).
//!
//! **Invariant**: a stream has no task of its own. Its buffers live in the state of its mux.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::shared::Shared;
use super::stream_state::StreamState;

/// A yamux stream. Reads return EOF after the peer's FIN. Shutting down sends FIN, and dropping the
/// stream before that resets it.
///
/// Written bytes are sent even without a flush. Flush and shutdown wait until all written bytes
/// have fitted into the peer's receive window. One task may read while another writes.
#[derive(Debug)]
pub struct Stream {
    shared: Arc<Shared>,
    id: u32,
}

impl Stream {
    /// Creates the only handle to the stream with this ID.
    pub(super) fn new(shared: Arc<Shared>, id: u32) -> Self {
        Self { shared, id }
    }

    /// Resolves when the stream becomes unusable: it was reset or dropped, or its mux closed. The
    /// peer's FIN alone does not resolve it. Cancel-safe.
    pub fn broken(&self) -> impl Future<Output = ()> + Send + use<> {
        let token = self.shared.with(|state| state.broken(self.id));
        token.cancelled_owned()
    }

    /// Waits until the peer has accepted this stream, or never will. Write to the stream before
    /// calling this, because the peer learns of a stream only with its first bytes.
    pub(crate) async fn accepted(&mut self) {
        let accepted = std::future::poll_fn(|cx| {
            self.with(|entry, mux_closed| entry.poll_accepted(cx, mux_closed).map(Ok))
        });
        // The next read reports any error.
        drop(accepted.await);
    }

    /// Calls `operation` with this stream's state and whether the mux has closed.
    fn with<T>(
        &self,
        operation: impl FnOnce(&mut StreamState, bool) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.shared.with(|state| state.with_stream(self.id, operation))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.with(|entry, mux_closed| entry.poll_read(cx, buf, mux_closed))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.with(|entry, mux_closed| entry.poll_write(cx, buf, mux_closed))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|entry, mux_closed| entry.poll_flush(cx, mux_closed))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|entry, mux_closed| entry.poll_shutdown(cx, mux_closed))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let id = self.id;
        self.shared.with(|state| state.release(id));
    }
}
