//! Receives snapshots, one at a time, processing their messages in order.
//!
//! **Invariant**: an incomplete snapshot leaves nothing behind, and none is installed unless its
//! length and checksum match what was sent.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::message::{Envelope, Octets, Request, Response};
use crate::peer::Answers;
use crate::snapshots::{Image, PartialSnapshot};
use crate::types::{ServerId, SnapshotMeta, Vote};

/// Timeout for the next chunk of a snapshot, since a partial one blocks the receipt of others.
const PART_TIMEOUT: Duration = Duration::from_secs(30);

/// Any failure to receive a snapshot. Its message is sent to the sender.
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Receives the snapshots sent on one connection.
pub(super) struct Receiver {
    pub(super) answers: Arc<dyn Answers>,
    pub(super) from: ServerId,
    /// The cluster that this server joins by installing its first snapshot.
    pub(super) joining: Option<u128>,
}

impl Receiver {
    /// Receives snapshots until the connection closes.
    pub(super) async fn receive(
        self,
        mut requests: mpsc::Receiver<Envelope<Request>>,
        responses: mpsc::Sender<Envelope<Response>>,
    ) {
        let mut partial = None;
        while let Some(Envelope { number, body }) = self.next(&mut requests, &mut partial).await {
            let received = match body {
                Request::SnapshotBegin => self.begin(&mut partial),
                Request::SnapshotPart(octets) => add(&mut partial, octets).await,
                Request::SnapshotEnd {
                    vote,
                    meta,
                    octets,
                    checksum,
                } => {
                    let whole = (octets, checksum);
                    self.end(partial.take(), vote, meta, whole).await
                }
                _ => Err("no part of a snapshot".into()),
            };
            let body = received.unwrap_or_else(|text| {
                if partial.take().is_some() {
                    tracing::warn!("cannot receive the leader's snapshot: {text}");
                }
                Response::Failed(text.to_string())
            });
            if responses.send(Envelope { number, body }).await.is_err() {
                return;
            }
        }
    }

    /// Returns the next message, discarding a partial snapshot if the wait times out.
    async fn next(
        &self,
        requests: &mut mpsc::Receiver<Envelope<Request>>,
        partial: &mut Option<Partial>,
    ) -> Option<Envelope<Request>> {
        if partial.is_some() {
            if let Ok(next) = timeout(PART_TIMEOUT, requests.recv()).await {
                return next;
            }
            tracing::warn!("the leader's snapshot stalled for {PART_TIMEOUT:?}");
            *partial = None;
        }
        requests.recv().await
    }

    fn begin(&self, partial: &mut Option<Partial>) -> Result<Response, Failure> {
        // Drop any abandoned transfer first, to free its slot.
        *partial = None;
        *partial = Some(Partial {
            incoming: self.answers.incoming(self.from)?,
            octets: 0,
            checksum: 0,
        });
        Ok(Response::SnapshotPart)
    }

    async fn end(
        &self,
        partial: Option<Partial>,
        vote: Vote,
        meta: SnapshotMeta,
        whole: (u64, u32),
    ) -> Result<Response, Failure> {
        let partial = partial.ok_or("an end before the beginning")?;
        let have = (partial.octets, partial.checksum);
        if have != whole {
            let text = format!(
                "{} octets with checksum {:08x} came of {} with {:08x}",
                have.0, have.1, whole.0, whole.1
            );
            return Err(text.into());
        }
        let image: Image = spawn_blocking(move || partial.incoming.finish()).await??;
        let installed = self.answers.install(vote, meta, image).await?;
        // Join the sender's cluster only if its vote was accepted.
        if let Some(cluster) = self.joining.filter(|_| installed.vote == vote) {
            self.answers.enter(cluster).await?;
        }
        Ok(Response::SnapshotEnd(installed))
    }
}

/// A snapshot transfer in progress.
struct Partial {
    incoming: PartialSnapshot,
    octets: u64,
    checksum: u32,
}

async fn add(partial: &mut Option<Partial>, octets: Octets) -> Result<Response, Failure> {
    let mut taken = partial.take().ok_or("a part before the beginning")?;
    let write = move || {
        let Octets(octets) = octets;
        taken.incoming.write_all(&octets)?;
        taken.octets += octets.len() as u64;
        taken.checksum = crc32c::crc32c_append(taken.checksum, &octets);
        io::Result::Ok(taken)
    };
    *partial = Some(spawn_blocking(write).await??);
    Ok(Response::SnapshotPart)
}
