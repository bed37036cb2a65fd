//! The connection to one server for one purpose, dialled on demand with one dial at a time.
//!
//! **Invariant**: a dial continues after its callers have timed out, so that their next attempt
//! finds the connection.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::sync::watch;
use tokio::time::timeout;

use herald_base::task::Tasks;
use herald_base::tls::Tls;
use herald_rpc::{dial, octet};

use super::counts::Counts;
use super::frame::{FrameReader, HELLO_OCTETS_MAX};
use super::identity::Challenge;
use super::link::{Link, LinkReader, LinkWriter, write_now};
use super::message::{self, First, Hello, Purpose, VERSION, Welcome};
use crate::peer::AskError;
use crate::types::{ClusterRelation, Identity, ServerId};
use crate::{Peers, lock};

/// Timeout for connecting, including TLS. It allows one retransmission of a lost SYN.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the handshake response.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(3);

/// Opens connections to servers.
pub(super) struct Dialler {
    /// The id of this server.
    pub(super) id: ServerId,
    /// This server's cluster id.
    pub(super) cluster: watch::Receiver<Option<u128>>,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) tls: Option<Tls>,
    pub(super) counts: Counts,
    pub(super) tasks: Tasks,
}

/// A connection that has completed the handshake.
pub(super) struct GreetedConnection {
    reading: LinkReader,
    writing: LinkWriter,
    hello: Hello,
    welcome: First<Welcome>,
}

impl Dialler {
    /// Connects and performs the handshake. Also returns whether the server has a log.
    ///
    /// # Errors
    /// [`AskError::NotSent`].
    pub(super) async fn meet(
        &self,
        address: SocketAddr,
        to: Option<ServerId>,
        purpose: Purpose,
    ) -> Result<(GreetedConnection, bool), AskError> {
        let met = self.greet(address, to, purpose).await.and_then(|greeted| {
            let initialized =
                accepted(&greeted.welcome, &greeted.hello).map_err(|text| failed(address, text))?;
            Ok((greeted, initialized))
        });
        if met.is_err() {
            self.counts.dials_failed.inc();
        }
        met
    }

    /// Requests the identity of the server at `address`, sending it neither this server's cluster
    /// id nor a proof.
    ///
    /// # Errors
    /// The server is unreachable or does not respond, or a different server is at that address.
    pub(super) async fn identify(
        &self,
        id: ServerId,
        address: SocketAddr,
    ) -> Result<Identity, AskError> {
        let challenge = Challenge::random();
        let purpose = Purpose::Identity(challenge);
        let greeted = self.greet(address, Some(id), purpose).await?;
        let (introduction, initialized, proof) = match greeted.welcome {
            First::Known(Welcome::Identity {
                introduction,
                initialized,
                proof,
            }) => (introduction, initialized, proof),
            other => {
                let refused = accepted(&other, &greeted.hello).err();
                let text = refused.unwrap_or_else(|| "the response has no identity".to_owned());
                return Err(failed(address, text));
            }
        };
        let ours = *self.cluster.borrow();
        let proven = ours
            .zip(proof.as_ref())
            .is_some_and(|(ours, proof)| challenge.confirms(proof, ours, id, &introduction));
        Ok(Identity {
            standing: match (proven, proof, initialized) {
                (true, ..) => ClusterRelation::Proven,
                (false, None, false) => ClusterRelation::Free,
                _ => ClusterRelation::Foreign,
            },
            leaving: introduction.leaving,
            peer: introduction.peer,
        })
    }

    async fn greet(
        &self,
        address: SocketAddr,
        to: Option<ServerId>,
        purpose: Purpose,
    ) -> Result<GreetedConnection, AskError> {
        let dialled = dial(address, octet::RAFT, self.tls.as_ref());
        let dialled = timeout(DIAL_TIMEOUT, dialled).await;
        let connection = dialled
            .map_err(|_| failed(address, format!("no connection within {DIAL_TIMEOUT:?}")))?
            .map_err(|error| failed(address, error))?;
        let (reading, mut writing) = tokio::io::split(connection);
        let mut reading = FrameReader::new(reading, HELLO_OCTETS_MAX);
        let ours = *self.cluster.borrow();
        let hello = Hello {
            cluster: ours.filter(|_| !purpose.ends_with_welcome()),
            from: self.id,
            to,
            purpose,
        };
        let exchange = async {
            write_now(&mut writing, &message::put_first(VERSION, &hello)?).await?;
            let frame = reading.next().await?;
            let frame = frame.ok_or_else(|| {
                message::invalid("the server closed the connection during the handshake")
            })?;
            message::read_first::<Welcome>(&frame)
        };
        let first = timeout(WELCOME_TIMEOUT, exchange).await;
        let welcome = first
            .map_err(|_| {
                failed(
                    address,
                    format!("no handshake response within {WELCOME_TIMEOUT:?}"),
                )
            })?
            .map_err(|error| failed(address, error))?;
        Ok(GreetedConnection {
            reading,
            writing,
            hello,
            welcome,
        })
    }
}

/// Checks the handshake response. Returns whether the server has a log, or why the handshake
/// failed.
fn accepted(first: &First<Welcome>, hello: &Hello) -> Result<bool, String> {
    match first {
        First::Other(version) => Err(format!(
            "that server speaks version {version} of the Raft messages, this one {VERSION}"
        )),
        First::Known(Welcome::Refused(reason)) => Err(format!("refused: {reason}")),
        First::Known(Welcome::Accepted {
            id,
            cluster,
            initialized,
        }) => match (hello.to, hello.cluster, cluster) {
            (Some(to), _, _) if to != *id => Err(format!("that is server {id}, not {to}")),
            (_, Some(ours), Some(theirs)) if ours != *theirs => Err(format!(
                "that server is in cluster {theirs:032x}, this one in {ours:032x}"
            )),
            _ => Ok(*initialized),
        },
        First::Known(Welcome::Identity { .. }) => {
            Err("the server sent an identity that was not requested".to_owned())
        }
    }
}

type DialOutcome = Result<Arc<Link>, AskError>;

#[derive(Debug)]
enum Slot {
    Idle,
    Dialling(watch::Receiver<Option<DialOutcome>>),
    Open(Arc<Link>),
}

/// The connection to one server for one purpose.
pub(super) struct Target {
    pub(super) dialler: Arc<Dialler>,
    pub(super) id: ServerId,
    purpose: Purpose,
    /// The server's address according to the log.
    known: Mutex<SocketAddr>,
    slot: Mutex<Slot>,
}

impl Target {
    pub(super) fn new(
        dialler: &Arc<Dialler>,
        id: ServerId,
        known: SocketAddr,
        purpose: Purpose,
    ) -> Arc<Self> {
        Arc::new(Self {
            dialler: Arc::clone(dialler),
            id,
            purpose,
            known: Mutex::new(known),
            slot: Mutex::new(Slot::Idle),
        })
    }

    /// Updates the server's address from the log.
    pub(super) fn set_known(&self, address: SocketAddr) {
        *lock(&self.known) = address;
    }

    /// Returns the connection, dialling if there is none.
    ///
    /// # Errors
    /// [`AskError::NotSent`].
    pub(super) async fn link(self: &Arc<Self>) -> DialOutcome {
        let mut dialling = {
            let mut slot = lock(&self.slot);
            match &*slot {
                Slot::Open(link) if link.is_open() => return Ok(Arc::clone(link)),
                Slot::Dialling(dialling) => dialling.clone(),
                Slot::Idle | Slot::Open(_) => {
                    let (done, dialling) = watch::channel(None);
                    *slot = Slot::Dialling(dialling.clone());
                    let target = Arc::clone(self);
                    self.dialler
                        .tasks
                        .spawn(async move { target.dial(&done).await });
                    dialling
                }
            }
        };
        let stopped = || AskError::NotSent("this server is shutting down".to_owned());
        let dialled = dialling.wait_for(Option::is_some).await;
        let dialled = dialled.map_err(|_| stopped())?.clone();
        dialled.ok_or_else(stopped)?
    }

    /// Closes the connection, if there is one, along with its requests in flight.
    pub(super) fn hang_up(&self) {
        let mut slot = lock(&self.slot);
        if let Slot::Open(_) = *slot {
            *slot = Slot::Idle;
        }
    }

    async fn dial(&self, done: &watch::Sender<Option<DialOutcome>>) {
        let dialler = &self.dialler;
        let met = self.meet().await;
        let made = met.map(|(met, _)| {
            let (counts, tasks) = (&dialler.counts, &dialler.tasks);
            let link = Link::start(met.reading, met.writing, self.purpose, counts, tasks);
            Arc::new(link)
        });
        *lock(&self.slot) = match &made {
            Ok(link) => Slot::Open(Arc::clone(link)),
            Err(_) => Slot::Idle,
        };
        done.send_replace(Some(made));
    }

    /// Connects to the server at its address in the log, while checking its address in gossip.
    ///
    /// **Invariant**: gossip is only a hint. The peer at that address must prove that it is the
    /// server before it is sent the cluster id.
    async fn meet(&self) -> Result<(GreetedConnection, bool), AskError> {
        let dialler = &self.dialler;
        let known = *lock(&self.known);
        let meet = |address| dialler.meet(address, Some(self.id), self.purpose);
        let told = dialler.peers.address(self.id);
        let Some(told) = told.filter(|told| *told != known) else {
            return meet(known).await;
        };
        let proven = async {
            let identity = dialler.identify(self.id, told).await.ok()?;
            let is_there =
                identity.standing == ClusterRelation::Proven && identity.peer.address == told;
            is_there.then_some(told)
        };
        match select(pin!(meet(known)), pin!(proven)).await {
            Either::Left((Ok(connection), _)) => Ok(connection),
            Either::Left((Err(error), proven)) => match proven.await {
                Some(told) => meet(told).await,
                None => Err(error),
            },
            Either::Right((Some(told), _)) => meet(told).await,
            Either::Right((None, at_known)) => at_known.await,
        }
    }
}

fn failed(address: SocketAddr, why: impl std::fmt::Display) -> AskError {
    AskError::NotSent(format!("{address}: {why}"))
}
