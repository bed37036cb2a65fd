//! Relays an archive that a server sends.
//!
//! On the server port, an archive has no length and simply ends with its connection. So a download
//! from a server that is killed looks complete, unless the archive itself is checked.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use herald_rpc::Archive;
use herald_store::archive::CompletenessCheck;

/// Maximum size of one read from the server.
const PIECE_BYTES: usize = 64 << 10;
/// How long the server may send nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a reader of `archive` that fails, instead of ending, if the archive is cut short.
pub(super) fn checked(archive: Archive) -> Archive {
    let pieces = stream::try_unfold((archive, CompletenessCheck::default()), |(archive, check)| {
        next_piece(archive, check)
    });
    Box::new(StreamReader::new(Box::pin(pieces)))
}

/// Reads the next piece, and hands back the reader and the check for the one after it. Returns
/// `None` at the end of a complete archive.
async fn next_piece(
    mut archive: Archive,
    mut check: CompletenessCheck,
) -> io::Result<Option<(Bytes, (Archive, CompletenessCheck))>> {
    let mut piece = BytesMut::with_capacity(PIECE_BYTES);
    let read_bytes = timeout(STALL_TIMEOUT, archive.read_buf(&mut piece)).await??;
    if read_bytes == 0 {
        if check.finish().is_err() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the snapshot is cut short"));
        }
        return Ok(None);
    }
    check.update(&piece)?;
    Ok(Some((piece.freeze(), (archive, check))))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use herald_store::State;

    use super::*;

    async fn download(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut received = Vec::new();
        let mut archive = checked(Box::new(Cursor::new(bytes.to_vec())));
        archive.read_to_end(&mut received).await?;
        Ok(received)
    }

    #[tokio::test]
    async fn only_a_whole_archive_ends_without_an_error() {
        let mut whole = Vec::new();
        herald_store::archive::write(&State::default(), 1, &mut whole).unwrap();
        assert_eq!(download(&whole).await.unwrap(), whole);
        for length in 0..whole.len() {
            assert!(download(&whole[..length]).await.is_err(), "{length} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_server_ends_the_download() {
        // The server's end stays open, so the download sees silence rather than an end.
        let (_server, connection) = tokio::io::duplex(1);
        let error = checked(Box::new(connection)).read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
