//! The outbound connection to one server for one purpose. It is dialled on demand, with at most one
//! dial in flight.
//!
//! **Invariant**: a dial continues after its callers have timed out, so that their next attempt
//! finds the connection.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use herald_rpc::{dial_from, protocol};
use herald_runtime::task::Tasks;
use herald_tls::Tls;

use super::frame::{FrameReader, MAX_HELLO_BYTES};
use super::identity::Challenge;
use super::link::{Link, LinkReader, LinkWriter, write_and_flush};
use super::message::{self, Handshake, Hello, Purpose, VERSION, Welcome};
use super::metrics::NetworkMetrics;
use crate::AddressHints;
use crate::peer::PeerError;
use crate::types::{ClusterRelation, Identity, ServerId};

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
    /// The addresses of servers according to gossip, which may be newer than those in the Raft log.
    pub(super) hints: Arc<dyn AddressHints>,
    pub(super) tls: Option<Tls>,
    /// The local address to connect from. `None` lets the OS choose.
    pub(super) source: Option<IpAddr>,
    pub(super) metrics: NetworkMetrics,
    pub(super) tasks: Tasks,
}

/// A connection that has completed the handshake.
pub(super) struct HandshakenConnection {
    reader: LinkReader,
    writer: LinkWriter,
    hello: Hello,
    welcome: Handshake<Welcome>,
}

impl Dialler {
    /// Connects and performs the handshake. Also returns whether the server is initialized, which
    /// means that it has a Raft log and so belongs to a cluster.
    ///
    /// # Errors
    /// [`PeerError::NotSent`].
    pub(super) async fn connect(
        &self,
        address: SocketAddr,
        to: Option<ServerId>,
        purpose: Purpose,
    ) -> Result<(HandshakenConnection, bool), PeerError> {
        let handshaken = self.handshake(address, to, purpose).await;
        let connected = handshaken.and_then(|handshaken| {
            let checked = check_welcome(&handshaken.welcome, &handshaken.hello);
            let initialized = checked.map_err(|text| dial_error(address, text))?;
            Ok((handshaken, initialized))
        });
        if connected.is_err() {
            self.metrics.dials_failed.inc();
        }
        connected
    }

    /// Requests the identity of the server at `address`. That server can prove that it knows this
    /// cluster's id by signing a random challenge. This server sends neither the cluster id nor a
    /// proof of its own.
    ///
    /// # Errors
    /// The server is unreachable or does not respond, or a different server is at that address.
    pub(super) async fn identify(
        &self,
        id: ServerId,
        address: SocketAddr,
    ) -> Result<Identity, PeerError> {
        let challenge = Challenge::random();
        let purpose = Purpose::Identity(challenge);
        let handshaken = self.handshake(address, Some(id), purpose).await?;
        let (info, initialized, proof) = match handshaken.welcome {
            Handshake::Supported(Welcome::Identity { info, initialized, proof }) => {
                (info, initialized, proof)
            }
            other => {
                let rejected = check_welcome(&other, &handshaken.hello).err();
                let text = rejected.unwrap_or_else(|| "the response has no identity".to_owned());
                return Err(dial_error(address, text));
            }
        };
        let our_cluster = *self.cluster.borrow();
        let is_proven = our_cluster
            .zip(proof.as_ref())
            .is_some_and(|(our_cluster, proof)| challenge.verify(proof, our_cluster, id, &info));
        Ok(Identity {
            relation: match (is_proven, proof, initialized) {
                (true, ..) => ClusterRelation::SameCluster,
                // A server is in no cluster only if it has neither a cluster id nor a log.
                (false, None, false) => ClusterRelation::NoCluster,
                _ => ClusterRelation::OtherCluster,
            },
            leaving: info.leaving,
            peer: info.peer,
        })
    }

    async fn handshake(
        &self,
        address: SocketAddr,
        to: Option<ServerId>,
        purpose: Purpose,
    ) -> Result<HandshakenConnection, PeerError> {
        let dialled = dial_from(self.source, address, protocol::RAFT, self.tls.as_ref());
        let dialled = timeout(DIAL_TIMEOUT, dialled).await;
        let connection = dialled
            .map_err(|_| dial_error(address, format!("no connection within {DIAL_TIMEOUT:?}")))?
            .map_err(|error| dial_error(address, error))?;
        let (reader, mut writer) = tokio::io::split(connection);
        let mut reader = FrameReader::new(reader, MAX_HELLO_BYTES);
        let our_cluster = *self.cluster.borrow();
        let hello = Hello {
            // An inquiry or identity request, which consists of only the handshake, goes to an
            // unverified peer. That peer must not learn the cluster id, which is a secret.
            cluster: our_cluster.filter(|_| !purpose.is_handshake_only()),
            from: self.id,
            to,
            purpose,
        };
        let exchange = async {
            write_and_flush(&mut writer, &message::encode_handshake(VERSION, &hello)?).await?;
            let closed = "the server closed the connection during the handshake";
            let frame = reader.next_frame().await?;
            let frame = frame.ok_or_else(|| message::invalid_data(closed))?;
            message::decode_handshake::<Welcome>(&frame)
        };
        let Ok(response) = timeout(WELCOME_TIMEOUT, exchange).await else {
            let text = format!("no handshake response within {WELCOME_TIMEOUT:?}");
            return Err(dial_error(address, text));
        };
        let welcome = response.map_err(|error| dial_error(address, error))?;
        Ok(HandshakenConnection { reader, writer, hello, welcome })
    }
}

/// Checks the handshake response. Returns whether the server has a log, or why the handshake
/// failed.
fn check_welcome(handshake_response: &Handshake<Welcome>, hello: &Hello) -> Result<bool, String> {
    match handshake_response {
        Handshake::OtherVersion(version) => {
            Err(format!("that server uses Raft protocol version {version}, this one {VERSION}"))
        }
        Handshake::Supported(Welcome::Rejected(reason)) => Err(format!("rejected: {reason}")),
        Handshake::Supported(Welcome::Accepted { id, cluster, initialized }) => {
            match (hello.to, hello.cluster, cluster) {
                (Some(to), _, _) if to != *id => Err(format!("that is server {id}, not {to}")),
                (_, Some(ours), Some(theirs)) if ours != *theirs => {
                    Err(format!("that server is in cluster {theirs:032x}, this one in {ours:032x}"))
                }
                _ => Ok(*initialized),
            }
        }
        Handshake::Supported(Welcome::Identity { .. }) => {
            Err("the server sent an identity that was not requested".to_owned())
        }
    }
}

type DialOutcome = Result<Arc<Link>, PeerError>;

#[derive(Debug)]
enum LinkState {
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
    address_in_log: Mutex<SocketAddr>,
    state: Mutex<LinkState>,
}

impl Target {
    pub(super) fn new(
        dialler: &Arc<Dialler>,
        id: ServerId,
        address: SocketAddr,
        purpose: Purpose,
    ) -> Arc<Self> {
        Arc::new(Self {
            dialler: Arc::clone(dialler),
            id,
            purpose,
            address_in_log: Mutex::new(address),
            state: Mutex::new(LinkState::Idle),
        })
    }

    /// Updates the server's address to the one that the Raft log now records.
    pub(super) fn set_address(&self, address: SocketAddr) {
        *self.address_in_log.lock() = address;
    }

    /// Returns the connection, dialling if there is none.
    ///
    /// # Errors
    /// [`PeerError::NotSent`].
    pub(super) async fn link(self: &Arc<Self>) -> DialOutcome {
        // The block releases the lock before the await.
        let mut dialling = {
            let mut slot = self.state.lock();
            match &*slot {
                LinkState::Open(link) if link.is_open() => return Ok(Arc::clone(link)),
                LinkState::Dialling(dialling) => dialling.clone(),
                LinkState::Idle | LinkState::Open(_) => {
                    let (done, dialling) = watch::channel(None);
                    *slot = LinkState::Dialling(dialling.clone());
                    let target = Arc::clone(self);
                    // Dial in a separate task, since the caller's timeout may be shorter than a
                    // dial.
                    let dial = async move { target.dial(&done).await };
                    self.dialler.tasks.spawn(dial);
                    dialling
                }
            }
        };
        let stopped = || PeerError::NotSent("this server is shutting down".to_owned());
        let dialled = dialling.wait_for(Option::is_some).await;
        let dialled = dialled.map_err(|_| stopped())?.clone();
        dialled.ok_or_else(stopped)?
    }

    /// Closes the connection, if there is one, along with its requests in flight.
    pub(super) fn disconnect(&self) {
        let mut slot = self.state.lock();
        // A dial in progress is left alone: its callers are waiting for it.
        if let LinkState::Open(_) = *slot {
            *slot = LinkState::Idle;
        }
    }

    /// Connects, stores the new state, and publishes the outcome on `done`.
    async fn dial(&self, done: &watch::Sender<Option<DialOutcome>>) {
        let (metrics, tasks) = (&self.dialler.metrics, &self.dialler.tasks);
        let outcome = self.connect().await.map(|(connection, _)| {
            let HandshakenConnection { reader, writer, .. } = connection;
            Arc::new(Link::start(reader, writer, self.purpose, metrics, tasks))
        });
        // Update the state before waking the callers, so that a retry sees it.
        *self.state.lock() = match &outcome {
            Ok(link) => LinkState::Open(Arc::clone(link)),
            Err(_) => LinkState::Idle,
        };
        done.send_replace(Some(outcome));
    }

    /// Connects to the server at the address that the log records. If gossip has a different
    /// address, checks that address concurrently. Also returns whether the server has a log.
    ///
    /// **Invariant**: gossip is only a hint. The peer at the address from gossip must prove that it
    /// is the expected server before it is sent the cluster id.
    async fn connect(&self) -> Result<(HandshakenConnection, bool), PeerError> {
        let dialler = &self.dialler;
        let address_in_log = *self.address_in_log.lock();
        let connect_to = |address| dialler.connect(address, Some(self.id), self.purpose);
        let hinted = dialler.hints.address(self.id);
        let Some(hinted) = hinted.filter(|hinted| *hinted != address_in_log) else {
            return connect_to(address_in_log).await;
        };
        let proven_address = async {
            let identity = dialler.identify(self.id, hinted).await.ok()?;
            // The proof covers the server's address, so an attacker cannot relay the real server's
            // proof from another address.
            let is_proven = identity.relation == ClusterRelation::SameCluster
                && identity.peer.address == hinted;
            is_proven.then_some(hinted)
        };
        // Try both addresses at once, so that a server that has moved is found without waiting for
        // a dial timeout.
        match select(pin!(connect_to(address_in_log)), pin!(proven_address)).await {
            Either::Left((Ok(connection), _)) => Ok(connection),
            Either::Left((Err(error), proven_address)) => match proven_address.await {
                Some(hinted) => connect_to(hinted).await,
                None => Err(error),
            },
            Either::Right((Some(hinted), _)) => connect_to(hinted).await,
            Either::Right((None, connecting)) => connecting.await,
        }
    }
}

fn dial_error(address: SocketAddr, reason: impl std::fmt::Display) -> PeerError {
    PeerError::NotSent(format!("{address}: {reason}"))
}
