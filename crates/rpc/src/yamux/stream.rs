//! One stream of a mux, as its holder sees it.
//!
//! **Invariant**: a stream has no task of its own; what it holds is in the state of its mux.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::entry::Entry;
use super::shared::Shared;

/// One stream. Reading ends with the peer's FIN; shutting down sends one; dropping it before that
/// resets it.
///
/// Written octets are sent without a flush; flushing and shutting down wait until the peer's window
/// has let everything go. One task may read while another one writes.
#[derive(Debug)]
pub struct Stream {
    shared: Arc<Shared>,
    number: u32,
}

impl Stream {
    /// Makes the only handle of the stream with this number.
    pub(super) fn new(shared: Arc<Shared>, number: u32) -> Self {
        Self { shared, number }
    }

    /// Ends when the stream is of no use any more: it was reset or dropped, or its mux has
    /// ended. Not when the peer has only finished sending. Cancel-safe.
    pub fn broken(&self) -> impl Future<Output = ()> + Send + use<> {
        let token = self.shared.with(|state| state.broken(self.number));
        token.cancelled_owned()
    }

    /// Calls `act` with this stream's entry, and with whether the mux has ended.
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
