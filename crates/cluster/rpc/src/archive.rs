//! The archives that a snapshot call sends and receives.

use tokio::io::AsyncRead;

/// The bytes of an archive.
pub type Archive = Box<dyn AsyncRead + Send + Unpin>;

/// An archive that is being received, and is read while its request is handled.
pub type Upload<'a> = &'a mut (dyn AsyncRead + Send + Unpin);
