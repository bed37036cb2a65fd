//! The trait that lets one piece of code serve connections of any transport.

use tokio::io::{AsyncRead, AsyncWrite};

/// A bidirectional byte stream, such as a connection over TCP, TLS or a Unix socket.
///
/// A trait object can name only one of `AsyncRead` and `AsyncWrite`, so this trait combines them.
pub trait IoStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> IoStream for T {}
