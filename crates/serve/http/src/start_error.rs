//! Why the HTTP server did not start.

use std::net::SocketAddr;
use std::path::PathBuf;

/// The HTTP server failed to start. No listener is left open.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address could not be bound, possibly because another program is using it.
    #[error("http cannot listen on {address} (tcp): {source}")]
    Listen {
        /// The requested address and port.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A Unix socket could not be created.
    #[error("http cannot listen on {} (unix): {source}", path.display())]
    ListenUnix {
        /// The socket.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
}
