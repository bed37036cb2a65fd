//! Sends a snapshot in chunks, several of which are in flight at a time.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use openraft::alias::SnapshotOf;
use openraft::errors::StreamingError;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::failure::{broken, unexpected, unreachable};
use super::link::{Answer, Link};
use super::message::{Octets, PART_OCTETS, PARTS_IN_FLIGHT_MAX, Request, Response};
use crate::snapshots::Image;
use crate::types::{SnapshotResponse, Types, Vote};

/// Timeout for the acknowledgement of a chunk.
const PART_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for installing the complete snapshot.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);

type Reader = Box<dyn Read + Send>;
type Failure = StreamingError<Types>;

/// Sends `snapshot` from the start and waits until it is installed.
///
/// # Errors
/// [`StreamingError`]. The receiver discards what it has.
pub(super) async fn send_over(
    link: &Link,
    vote: Vote,
    snapshot: SnapshotOf<Types, Image>,
) -> Result<SnapshotResponse, Failure> {
    let begun = link.send(&Request::SnapshotBegin).await.map_err(broken)?;
    let mut in_flight = VecDeque::from([begun.1]);
    // If a newer snapshot has replaced this one, openraft retries.
    let unread = |error| unreachable(format!("cannot read the snapshot: {error}"));
    let open = async { spawn_blocking(move || snapshot.snapshot.open()).await? };
    let mut reader = open.await.map_err(unread)?;
    let (mut octets, mut checksum) = (0, 0);
    loop {
        let part;
        (reader, checksum, part) = read_part(reader, checksum).await.map_err(unread)?;
        octets += part.len() as u64;
        if part.is_empty() {
            break;
        }
        let sent = link.send(&Request::SnapshotPart(Octets(part))).await;
        in_flight.push_back(sent.map_err(broken)?.1);
        if in_flight.len() >= PARTS_IN_FLIGHT_MAX
            && let Some(oldest) = in_flight.pop_front()
        {
            kept(oldest).await?;
        }
    }
    for part in in_flight {
        kept(part).await?;
    }
    let end = Request::SnapshotEnd {
        vote,
        meta: snapshot.meta,
        octets,
        checksum,
    };
    let installed = timeout(INSTALL_TIMEOUT, link.call(&end)).await;
    let installed =
        installed.map_err(|_| broken("timed out waiting for the snapshot to be installed"))?;
    match installed.map_err(broken)? {
        Response::SnapshotEnd(response) => Ok(response),
        other => Err(unexpected(&other).into()),
    }
}

async fn kept(mut part: Answer) -> Result<(), Failure> {
    let answer = timeout(PART_TIMEOUT, part.wait()).await;
    let answer =
        answer.map_err(|_| broken("timed out waiting for a snapshot chunk to be stored"))?;
    match answer.map_err(broken)? {
        Response::SnapshotPart => Ok(()),
        other => Err(unexpected(&other).into()),
    }
}

/// Reads the next chunk on a blocking thread and adds it to `checksum`. An empty chunk marks the
/// end.
async fn read_part(mut reader: Reader, checksum: u32) -> io::Result<(Reader, u32, Bytes)> {
    let read = move || {
        let mut part = Vec::with_capacity(PART_OCTETS);
        let limit = PART_OCTETS as u64;
        reader.by_ref().take(limit).read_to_end(&mut part)?;
        Ok((reader, crc32c::crc32c_append(checksum, &part), part.into()))
    };
    spawn_blocking(read).await?
}
