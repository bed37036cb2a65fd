//! Accepts connections from other servers and performs the handshake.
//!
//! **Invariant**: a connection that sends no hello, or no first request, in time is closed and
//! counted, and has held at most one short message.
//! **Invariant**: connection limits are per address, and cluster members have their own, which a
//! peer with a false id cannot use.
//! **Invariant**: this server's cluster id is sent only to callers that already know it.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::timeout;

use herald_base::conn_limit::Clients;
use herald_base::conn_limit::shares::Shares;
use herald_base::task::Tasks;
use herald_rpc::{BoxFuture, ConnectionHandler, Octets};

use super::connection::Connection;
use super::counts::{Counts, Refusal};
use super::frame::{FRAME_OCTETS_MAX, FrameReader, HELLO_OCTETS_MAX, strangers_room};
use super::guest::{Guest, VotedCluster};
use super::link::{LinkReader, LinkWriter, write_now};
use super::message::{self, First, Hello, Purpose, VERSION, Welcome};
use crate::lock;
use crate::peer::Answers;
use crate::proposer::COMMAND_OCTETS_MAX;
use crate::types::ServerId;

/// Timeout for reading the hello, and for writing the response to it.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum connections that have not completed the handshake.
const STRANGERS_MAX: usize = 128;
/// The same limit per address.
const STRANGERS_OF_ADDRESS_MAX: usize = 32;
/// Maximum connections from peers that are not, or not yet, members of the cluster.
const GUESTS_MAX: usize = 128;
/// The same limit per address.
const GUESTS_OF_ADDRESS_MAX: usize = 32;
/// Maximum connections from the addresses of cluster members.
const MEMBERS_MAX: usize = 512;
/// The same limit per address: four for each server there, plus those that it has abandoned.
const MEMBERS_OF_ADDRESS_MAX: usize = 128;
/// Maximum message size on connections that carry no large messages.
const SHORT_OCTETS_MAX: usize = 1 << 20;
/// Maximum addresses remembered as logged. At the limit, all are forgotten.
const TOLD_MAX: usize = 1_024;

/// The end of the message that rejects a caller without a cluster id.
const NO_CLUSTER_YET: &str = "is in no cluster yet";

/// Serves other servers' connections.
pub(super) struct Server {
    id: ServerId,
    answers: Arc<dyn Answers>,
    counts: Counts,
    tasks: Tasks,
    strangers: Arc<Clients>,
    guests: Arc<Clients>,
    members: Arc<Clients>,
    room: Shares,
    courted: Arc<VotedCluster>,
    told: Mutex<HashSet<IpAddr>>,
}

/// Why a connection is rejected, with the message that is both logged and sent to the peer.
struct Rejection(Refusal, String);

impl Server {
    pub(super) fn new(
        id: ServerId,
        answers: Arc<dyn Answers>,
        counts: Counts,
        tasks: &Tasks,
    ) -> Self {
        let clients = |all, of_address| Clients::new(all, Arc::new(AtomicUsize::new(of_address)));
        Self {
            id,
            answers,
            counts,
            tasks: tasks.clone(),
            strangers: clients(STRANGERS_MAX, STRANGERS_OF_ADDRESS_MAX),
            guests: clients(GUESTS_MAX, GUESTS_OF_ADDRESS_MAX),
            members: clients(MEMBERS_MAX, MEMBERS_OF_ADDRESS_MAX),
            room: strangers_room(),
            courted: Arc::default(),
            told: Mutex::default(),
        }
    }

    async fn run(&self, connection: Box<dyn Octets>, peer: SocketAddr) -> Result<(), Rejection> {
        let stranger = self.strangers.enter(peer.ip());
        let full = |_| Rejection(Refusal::Crowded, "too many connections".to_owned());
        let stranger = stranger.map_err(full)?;
        let (reading, mut writing) = tokio::io::split(connection);
        let mut reading = FrameReader::new(reading, HELLO_OCTETS_MAX);
        let hello = read_hello(&mut reading).await?;
        let admitted = match hello {
            First::Known(hello) => self.admit(&hello, peer.ip()),
            First::Other(version) => Err(Rejection(
                Refusal::Version,
                format!("version {version} of the Raft messages; this server speaks {VERSION}"),
            )),
        };
        if let Err(Rejection(_, text)) = &admitted {
            welcome(&mut writing, &Welcome::Refused(text.clone())).await?;
        }
        let guest = admitted?;
        let accepted = self.accept(guest.purpose).map_err(gone)?;
        welcome(&mut writing, &accepted).await?;
        // The peer now holds a member or non-member permit instead.
        drop(stranger);
        if guest.purpose.ends_with_welcome() {
            return Ok(());
        }
        reading.octets_max = message_octets_max(guest.purpose);
        if !guest.is_member {
            reading.share = Some(self.room.of(guest.address));
        }
        self.entertain(guest, reading, writing, peer).await;
        Ok(())
    }

    /// Builds the handshake response for an admitted caller.
    fn accept(&self, purpose: Purpose) -> std::io::Result<Welcome> {
        let cluster = self.answers.cluster();
        let initialized = self.answers.is_initialized() || self.courted.is_bound();
        let Purpose::Identity(challenge) = purpose else {
            return Ok(Welcome::Accepted {
                id: self.id,
                cluster: cluster.filter(|_| !purpose.ends_with_welcome()),
                initialized,
            });
        };
        let introduction = self.answers.introduction();
        let sign = |cluster| challenge.sign(cluster, self.id, &introduction);
        Ok(Welcome::Identity {
            proof: cluster.map(sign).transpose()?,
            introduction,
            initialized,
        })
    }

    async fn entertain(
        &self,
        guest: Guest,
        reading: LinkReader,
        writing: LinkWriter,
        peer: SocketAddr,
    ) {
        let _open = self.counts.open(guest.purpose);
        let connection = Connection::new(guest, &self.answers, &self.counts, &self.tasks);
        if let Err(error) = connection.serve(reading, writing).await {
            match error.kind() {
                ErrorKind::InvalidData => {
                    self.counts.violations.inc();
                    self.tell(peer, &error.to_string());
                }
                ErrorKind::TimedOut => self.counts.refused(Refusal::Silent),
                ErrorKind::QuotaExceeded => self.counts.refused(Refusal::Crowded),
                _ => {}
            }
            tracing::debug!("the connection from the server at {peer} ended: {error}");
        }
    }

    /// Validates the hello and acquires a connection permit for the caller.
    fn admit(&self, hello: &Hello, address: IpAddr) -> Result<Guest, Rejection> {
        let Hello { from, purpose, .. } = *hello;
        if let Some(to) = hello.to.filter(|to| *to != self.id) {
            let text = format!("this is server {}, not {to}", self.id);
            return Err(Rejection(Refusal::Target, text));
        }
        if from == self.id {
            let text = format!("{from} is this server, and no other one");
            return Err(Rejection(Refusal::Target, text));
        }
        let is_member = self.answers.is_member(address);
        let places = if is_member {
            &self.members
        } else {
            &self.guests
        };
        let full = |_| {
            let text = format!("too many connections of {address}");
            Rejection(Refusal::Crowded, text)
        };
        let place = places.enter(address).map_err(full)?;
        Ok(Guest {
            purpose,
            from,
            address,
            joining: self.joining(hello)?,
            courted: Arc::clone(&self.courted),
            is_member,
            _place: place,
        })
    }

    /// Returns the caller's cluster id if this server has not joined a cluster yet. A bootstrapping
    /// server has a cluster id before it requests votes, so a caller without one may only make
    /// handshake-only requests.
    fn joining(&self, hello: &Hello) -> Result<Option<u128>, Rejection> {
        let (from, purpose) = (hello.from, hello.purpose);
        match (hello.cluster, self.answers.cluster()) {
            _ if purpose.ends_with_welcome() => Ok(None),
            (Some(theirs), Some(ours)) if theirs != ours => {
                let text = format!("this server is in another cluster than {theirs:032x}");
                Err(Rejection(Refusal::Cluster, text))
            }
            (Some(theirs), None) => Ok(Some(theirs)),
            (None, _) => {
                let text = format!("{from} {NO_CLUSTER_YET}");
                Err(Rejection(Refusal::Cluster, text))
            }
            (Some(_), Some(_)) => Ok(None),
        }
    }

    /// Logs a rejection, as a warning the first time for an address and at debug level after that.
    fn tell(&self, peer: SocketAddr, text: &str) {
        let mut told = lock(&self.told);
        if told.len() >= TOLD_MAX {
            told.clear();
        }
        // During bootstrap, a server can call before it has the cluster id. It retries by itself.
        if !text.ends_with(NO_CLUSTER_YET) && told.insert(peer.ip()) {
            tracing::warn!("rejected a Raft connection from {peer}: {text}");
        } else {
            tracing::debug!("rejected a Raft connection from {peer}: {text}");
        }
    }
}

impl ConnectionHandler for Server {
    fn serve(&self, connection: Box<dyn Octets>, peer: SocketAddr) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(Rejection(refusal, text)) = self.run(connection, peer).await {
                self.counts.refused(refusal);
                self.tell(peer, &text);
            }
        })
    }
}

/// Returns the maximum message size on a connection with this purpose.
fn message_octets_max(purpose: Purpose) -> usize {
    match purpose {
        Purpose::Log => FRAME_OCTETS_MAX,
        Purpose::Asks => COMMAND_OCTETS_MAX + (64 << 10),
        Purpose::Heartbeats | Purpose::Snapshot | Purpose::Inquiry | Purpose::Identity(_) => {
            SHORT_OCTETS_MAX
        }
    }
}

async fn read_hello(reading: &mut LinkReader) -> Result<First<Hello>, Rejection> {
    let frame = match timeout(HELLO_TIMEOUT, reading.next()).await {
        Ok(Ok(Some(frame))) => frame,
        Ok(Ok(None)) => return Err(gone("the peer disconnected before the handshake")),
        Ok(Err(error)) if error.kind() == ErrorKind::InvalidData => {
            return Err(Rejection(Refusal::Garbage, error.to_string()));
        }
        Ok(Err(error)) => return Err(gone(error)),
        Err(_) => {
            let text = format!("no handshake within {HELLO_TIMEOUT:?}");
            return Err(Rejection(Refusal::Silent, text));
        }
    };
    let first = message::read_first(&frame);
    first.map_err(|error| Rejection(Refusal::Garbage, error.to_string()))
}

async fn welcome(writing: &mut LinkWriter, welcome: &Welcome) -> Result<(), Rejection> {
    let octets = message::put_first(VERSION, welcome).map_err(gone)?;
    match timeout(HELLO_TIMEOUT, write_now(writing, &octets)).await {
        Ok(written) => written.map_err(gone),
        Err(_) => Err(gone("timed out writing the handshake response")),
    }
}

fn gone(why: impl std::fmt::Display) -> Rejection {
    Rejection(Refusal::Gone, why.to_string())
}
