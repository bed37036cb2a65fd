//! Accepts the connections of other servers, if they belong here.
//!
//! **Invariant**: a connection without a hello or a first request in time is closed and counted, and
//! has held no more than one short message.
//! **Invariant**: places go by address, and those of servers of the cluster are their own: a false id
//! takes none of them.
//! **Invariant**: the id of this server's cluster is told only to callers that know it.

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

/// Longest wait for the first message, and until the answer to it is written.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections that have not sent their hello.
const STRANGERS_MAX: usize = 128;
/// Of which one address may have so many.
const STRANGERS_OF_ADDRESS_MAX: usize = 32;
/// Connections of peers that are no servers of the cluster, or not yet.
const GUESTS_MAX: usize = 128;
/// Of which one address may have so many.
const GUESTS_OF_ADDRESS_MAX: usize = 32;
/// Connections from where servers of the cluster are.
const MEMBERS_MAX: usize = 512;
/// Of which one address may have so many: four for each server there, and those that it has left.
const MEMBERS_OF_ADDRESS_MAX: usize = 128;
/// Longest message where none is long, in octets.
const SHORT_OCTETS_MAX: usize = 1 << 20;
/// Addresses that were logged, at most; after that all may be logged again.
const TOLD_MAX: usize = 1_024;

/// End of the reason for refusing a caller that has no cluster id.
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

/// The reason to close a connection, with the text that both sides get.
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

    /// Makes the welcome for a caller that is admitted for this purpose.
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
            tracing::debug!("the connection of the server at {peer} ended: {error}");
        }
    }

    /// Gives the caller a place, if it belongs here.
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

    /// Gives the caller's cluster, if this server has yet to enter it. A founder has an id for its
    /// cluster before it asks for a vote, so a caller without one may only ask whether there is a
    /// cluster.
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

    /// Tells of it once for an address, and again after many others.
    fn tell(&self, peer: SocketAddr, text: &str) {
        let mut told = lock(&self.told);
        if told.len() >= TOLD_MAX {
            told.clear();
        }
        // During a bootstrap a server can call before it has the cluster's id. It retries by itself.
        if !text.ends_with(NO_CLUSTER_YET) && told.insert(peer.ip()) {
            tracing::warn!("refused a connection for Raft of {peer}: {text}");
        } else {
            tracing::debug!("refused a connection for Raft of {peer}: {text}");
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

/// Longest message of such a connection, in octets.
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
        Ok(Ok(None)) => return Err(gone("it went away before it said who it is")),
        Ok(Err(error)) if error.kind() == ErrorKind::InvalidData => {
            return Err(Rejection(Refusal::Garbage, error.to_string()));
        }
        Ok(Err(error)) => return Err(gone(error)),
        Err(_) => {
            let text = format!("it did not say who it is within {HELLO_TIMEOUT:?}");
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
        Err(_) => Err(gone("it does not take the answer")),
    }
}

fn gone(why: impl std::fmt::Display) -> Rejection {
    Rejection(Refusal::Gone, why.to_string())
}
