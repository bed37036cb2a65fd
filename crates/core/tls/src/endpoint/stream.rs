//! The client's side of a connection to a server, which reports when the server refuses the
//! client's certificate.
//!
//! In TLS 1.3, the client's handshake ends before the server has verified it. A refusal therefore
//! shows only later, as the failure of a connection on which no data has arrived.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio_rustls::client::TlsStream;

/// A TLS connection to a server.
#[derive(Debug)]
pub struct ClientStream<C> {
    inner: TlsStream<C>,
    /// Notified if the connection fails. `None` once a read has succeeded, because a later failure
    /// is not a refusal of the certificate.
    refusal: Option<Arc<Notify>>,
}

impl<C> ClientStream<C> {
    pub(super) fn new(inner: TlsStream<C>, refusal: Arc<Notify>) -> Self {
        Self { inner, refusal: Some(refusal) }
    }

    /// Notifies `refusal` if `poll` is an error that may be a refusal. Returns `poll` unchanged.
    fn report_refusal<T>(&self, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        // A server refuses with an alert, which a read receives. But a write may fail first, on the
        // closed socket, so other errors count too. The exception is `UnexpectedEof`: the server
        // has closed the connection without sending an alert.
        if let Poll::Ready(Err(error)) = &poll
            && error.kind() != io::ErrorKind::UnexpectedEof
            && let Some(refusal) = &self.refusal
        {
            refusal.notify_one();
        }
        poll
    }
}

impl<C: AsyncRead + AsyncWrite + Unpin> AsyncRead for ClientStream<C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.inner).poll_read(context, buffer);
        if matches!(poll, Poll::Ready(Ok(()))) {
            self.refusal = None;
        }
        self.report_refusal(poll)
    }
}

impl<C: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<C> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.inner).poll_write(context, bytes);
        self.report_refusal(poll)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.inner).poll_write_vectored(context, slices);
        self.report_refusal(poll)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.inner).poll_flush(context);
        self.report_refusal(poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
