//! Sends a snapshot in chunks, several of which are in flight at a time.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::StreamingError;

use herald_runtime::task::spawn_blocking;

use super::failure::{await_response, network_error, unexpected_response, unreachable_error};
use super::link::{Link, PendingResponse};
use super::message::{ByteString, MAX_CHUNKS_IN_FLIGHT, Request, Response, SNAPSHOT_CHUNK_BYTES};
use crate::snapshots::SnapshotWithMeta;
use crate::types::{SnapshotResponse, Types, Vote};

/// Timeout for the acknowledgement of a chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for installing the complete snapshot.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);

type Reader = Box<dyn Read + Send>;
type SendError = StreamingError<Types>;

/// Sends `snapshot` from the start and waits until it is installed.
///
/// # Errors
/// [`StreamingError`]. The receiver then discards the part that it has received.
pub(super) async fn send_snapshot(
    link: &Link,
    vote: Vote,
    snapshot: SnapshotWithMeta,
) -> Result<SnapshotResponse, SendError> {
    let begin_ack = link.send(&Request::SnapshotBegin).await.map_err(network_error)?;
    let mut in_flight = VecDeque::from([begin_ack]);

    // The snapshot file may be gone because a newer snapshot has replaced it. openraft retries
    // after this error.
    let read_error = |error| unreachable_error(format!("cannot read the snapshot: {error}"));
    let open = async { spawn_blocking(move || snapshot.snapshot.open()).await? };
    let mut reader = open.await.map_err(read_error)?;

    let mut bytes = 0;
    let mut checksum = 0;
    loop {
        let read = read_chunk(reader, checksum).await.map_err(read_error)?;
        reader = read.reader;
        if read.chunk.is_empty() {
            break;
        }
        bytes += read.chunk.len() as u64;
        checksum = read.checksum;

        let sent = link.send(&Request::SnapshotChunk(ByteString(read.chunk))).await;
        in_flight.push_back(sent.map_err(network_error)?);
        // The receiver's queue is bounded, and the receiver closes the connection if that queue
        // overflows.
        if in_flight.len() >= MAX_CHUNKS_IN_FLIGHT
            && let Some(oldest) = in_flight.pop_front()
        {
            wait_for_ack(oldest).await?;
        }
    }

    // Wait for all chunks first, so that a failed one is reported with its own error.
    for pending_ack in in_flight {
        wait_for_ack(pending_ack).await?;
    }
    let end = Request::SnapshotEnd { vote, meta: snapshot.meta, bytes, checksum };
    let timed_out = "timed out waiting for the snapshot to be installed";
    match await_response(link.call(&end), INSTALL_TIMEOUT, timed_out).await? {
        Response::SnapshotEnd(response) => Ok(response),
        other => Err(unexpected_response(&other).into()),
    }
}

async fn wait_for_ack(mut pending_ack: PendingResponse) -> Result<(), SendError> {
    let timed_out = "timed out waiting for a snapshot chunk to be stored";
    match await_response(pending_ack.wait(), CHUNK_TIMEOUT, timed_out).await? {
        Response::SnapshotAck => Ok(()),
        other => Err(unexpected_response(&other).into()),
    }
}

/// The result of [`read_chunk`].
struct ChunkRead {
    /// The reader, returned from the blocking thread.
    reader: Reader,
    /// Empty at the end of the snapshot.
    chunk: Bytes,
    /// The checksum of the snapshot up to the end of the chunk.
    checksum: u32,
}

/// Reads the next chunk on a blocking thread. `checksum` covers the chunks before it.
async fn read_chunk(mut reader: Reader, checksum: u32) -> io::Result<ChunkRead> {
    let read = move || {
        let mut chunk = Vec::with_capacity(SNAPSHOT_CHUNK_BYTES);
        let limit = SNAPSHOT_CHUNK_BYTES as u64;
        reader.by_ref().take(limit).read_to_end(&mut chunk)?;
        let checksum = crc32c::crc32c_append(checksum, &chunk);
        Ok(ChunkRead { reader, chunk: chunk.into(), checksum })
    };
    spawn_blocking(read).await?
}
