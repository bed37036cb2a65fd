//! The handle to one stream of a mux.
//!
//! **Invariant**: a stream has no task of its own. Its buffers live in the state of its mux.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::entry::Entry;
use super::shared::Shared;

/// A yamux stream. Reads return EOF after the peer's FIN. Shutting down sends FIN, and dropping the
/// stream before that resets it.
///
/// Written bytes are sent without a flush. Flush and shutdown wait until the peer's window has
/// admitted all of them. One task may read while another writes.
#[derive(Debug)]
pub struct Stream {
    shared: Arc<Shared>,
    number: u32,
}

impl Stream {
    /// Creates the only handle to the stream with this ID.
    pub(super) fn new(shared: Arc<Shared>, number: u32) -> Self {
        Self { shared, number }
    }

    /// Resolves when the stream becomes unusable: it was reset or dropped, or its mux closed. The
    /// peer's FIN alone does not resolve it. Cancel-safe.
    pub fn broken(&self) -> impl Future<Output = ()> + Send + use<> {
        let token = self.shared.with(|state| state.broken(self.number));
        token.cancelled_owned()
    }

    /// Calls `act` with this stream's state and whether the mux has closed.
    fn with<T>(
        &self,
        act: impl FnOnce(&mut Entry, bool) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.shared.with(|state| state.hold(self.number, act))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.with(|entry, ended| entry.poll_read(cx, buf, ended))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.with(|entry, ended| entry.poll_write(cx, buf, ended))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|entry, ended| entry.poll_flush(cx, ended))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|entry, ended| entry.poll_shutdown(cx, ended))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let number = self.number;
        self.shared.with(|state| state.release(number));
    }
}
