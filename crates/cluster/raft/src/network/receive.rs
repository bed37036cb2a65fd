//! Receives snapshots, one at a time, processing their messages in order.
//!
//! **Invariant**: an incomplete snapshot leaves nothing behind, and none is installed unless its
//! length and checksum match what was sent.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio::time::timeout;

use herald_runtime::task::spawn_blocking;

use super::message::{ByteString, Envelope, Request, Response};
use crate::peer::{NodeFailure, PeerService};
use crate::snapshots::{PartialSnapshot, SnapshotImage};
use crate::types::{ServerId, SnapshotMeta, Vote};

/// Timeout for the next chunk of a snapshot. A stalled transfer must end, because only one snapshot
/// can be received at a time.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Any failure to receive a snapshot. Its message is returned to the server that sent the snapshot.
#[derive(Debug, thiserror::Error)]
enum ReceiveError {
    #[error("not a snapshot message")]
    UnexpectedRequest,
    #[error("snapshot chunk without a transfer in progress")]
    StrayChunk,
    #[error("snapshot end without a transfer in progress")]
    StrayEnd,
    #[error(
        "received {} bytes with checksum {:08x}, expected {} with {:08x}",
        .actual.bytes,
        .actual.checksum,
        .expected.bytes,
        .expected.checksum
    )]
    Mismatch { actual: Digest, expected: Digest },
    #[error(transparent)]
    Write(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error(transparent)]
    Node(#[from] NodeFailure),
}

/// Receives the snapshots sent on one connection.
pub(super) struct SnapshotReceiver {
    pub(super) service: Arc<dyn PeerService>,
    pub(super) from: ServerId,
    /// The sender's cluster id, if this server was in no cluster when the connection was opened.
    /// This server joins that cluster by installing the sender's snapshot.
    pub(super) joining: Option<u128>,
}

impl SnapshotReceiver {
    /// Receives snapshots until the connection closes.
    pub(super) async fn run(
        self,
        mut requests: mpsc::Receiver<Envelope<Request>>,
        responses: mpsc::Sender<Envelope<Response>>,
    ) {
        let mut partial = None;
        while let Some(Envelope { number, body }) =
            self.next_request(&mut requests, &mut partial).await
        {
            // After a failure, the chunks that are still in flight fail too. Only the first failure
            // is reported: the later chunks find no transfer in progress.
            let is_in_transfer = partial.is_some() || matches!(body, Request::SnapshotBegin);
            let result = match body {
                Request::SnapshotBegin => self.begin(&mut partial),
                Request::SnapshotChunk(bytes) => append_chunk(&mut partial, bytes).await,
                Request::SnapshotEnd { vote, meta, bytes, checksum } => {
                    let expected = Digest { bytes, checksum };
                    self.finish(partial.take(), vote, meta, expected).await
                }
                _ => Err(ReceiveError::UnexpectedRequest),
            };
            let response = match result {
                Ok(response) => response,
                Err(error) => {
                    // After any failure the sender starts over, so the partial snapshot is useless.
                    partial = None;
                    if is_in_transfer {
                        self.service.report_rejection(&error);
                    }
                    Response::Failed(error.to_string())
                }
            };
            if responses.send(Envelope { number, body: response }).await.is_err() {
                return;
            }
        }
    }

    /// Returns the next message, or `None` once the connection has closed. If a transfer is in
    /// progress and no message arrives in time, discards that transfer and keeps waiting.
    async fn next_request(
        &self,
        requests: &mut mpsc::Receiver<Envelope<Request>>,
        partial: &mut Option<Transfer>,
    ) -> Option<Envelope<Request>> {
        if partial.is_some() {
            if let Ok(next) = timeout(CHUNK_TIMEOUT, requests.recv()).await {
                return next;
            }
            tracing::warn!("the leader's snapshot stalled for {CHUNK_TIMEOUT:?}");
            *partial = None;
        }
        requests.recv().await
    }

    fn begin(&self, partial: &mut Option<Transfer>) -> Result<Response, ReceiveError> {
        // Drop any abandoned transfer first, since only one snapshot can be received at a time.
        *partial = None;
        let incoming = self.service.begin_snapshot(self.from)?;
        *partial = Some(Transfer { incoming, digest: Digest::default() });
        Ok(Response::SnapshotAck)
    }

    /// Verifies and installs a received snapshot. `expected` comes from the sender.
    async fn finish(
        &self,
        partial: Option<Transfer>,
        vote: Vote,
        meta: SnapshotMeta,
        expected: Digest,
    ) -> Result<Response, ReceiveError> {
        let partial = partial.ok_or(ReceiveError::StrayEnd)?;
        let actual = partial.digest;
        if actual != expected {
            return Err(ReceiveError::Mismatch { actual, expected });
        }

        let image: SnapshotImage = spawn_blocking(move || partial.incoming.finish()).await??;
        let installed = self.service.install_snapshot(vote, meta, image).await?;
        // Join the sender's cluster only if this server has accepted the sender as its leader, in
        // which case this server's vote in the response equals the sender's.
        if let Some(cluster) = self.joining
            && installed.vote == vote
        {
            self.service.join_cluster(cluster).await?;
        }
        Ok(Response::SnapshotEnd(installed))
    }
}

/// A snapshot transfer in progress.
struct Transfer {
    incoming: PartialSnapshot,
    /// Covers the chunks that have been stored so far.
    digest: Digest,
}

/// The size and the CRC-32C of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Digest {
    bytes: u64,
    checksum: u32,
}

async fn append_chunk(
    partial: &mut Option<Transfer>,
    bytes: ByteString,
) -> Result<Response, ReceiveError> {
    // The transfer is moved to the blocking thread, and put back only if the write succeeds.
    let mut transfer = partial.take().ok_or(ReceiveError::StrayChunk)?;
    let write = move || {
        let ByteString(bytes) = bytes;
        transfer.incoming.write_all(&bytes)?;
        transfer.digest.bytes += bytes.len() as u64;
        transfer.digest.checksum = crc32c::crc32c_append(transfer.digest.checksum, &bytes);
        io::Result::Ok(transfer)
    };
    *partial = Some(spawn_blocking(write).await??);
    Ok(Response::SnapshotAck)
}
