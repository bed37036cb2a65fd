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

/// A connection that the other server has accepted.
pub(super) struct AcceptedConnection {
    reader: LinkReader,
    writer: LinkWriter,
    /// Whether the server belongs to a cluster: it has a Raft log, or has just voted in a bootstrap
    /// election.
    pub(super) initialized: bool,
}

/// A connection on which both handshake messages have been sent. The response is not checked yet.
struct HandshakenConnection {
    reader: LinkReader,
    writer: LinkWriter,
    hello: Hello,
    welcome: Handshake<Welcome>,
}

impl Dialler {
    /// Connects and performs the handshake. `to` is the server that is expected at `address`;
    /// `None` accepts any server.
    ///
    /// # Errors
    /// [`PeerError::NotSent`].
    pub(super) async fn connect(
        &self,
        address: SocketAddr,
        to: Option<ServerId>,
        purpose: Purpose,
    ) -> Result<AcceptedConnection, PeerError> {
        let handshaken = self.handshake(address, to, purpose).await;
        let connected = handshaken.and_then(|connection| {
            let HandshakenConnection { reader, writer, hello, welcome } = connection;
            let initialized = check_welcome(address, &hello, &welcome)?;
            Ok(AcceptedConnection { reader, writer, initialized })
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
        let HandshakenConnection { hello, welcome, .. } = handshaken;
        let Handshake::Supported(Welcome::Identity { info, initialized, proof }) = welcome else {
            // If the server has rejected the request or uses another version, report that instead.
            check_welcome(address, &hello, &welcome)?;
            return Err(dial_error(address, "the response has no identity"));
        };

        let our_cluster = *self.cluster.borrow();
        let relation = match (our_cluster, proof) {
            (Some(cluster), Some(proof)) if challenge.verify(&proof, cluster, id, &info) => {
                ClusterRelation::SameCluster
            }
            // A server is in no cluster only if it has neither a cluster id nor a log.
            (_, None) if !initialized => ClusterRelation::NoCluster,
            _ => ClusterRelation::OtherCluster,
        };
        Ok(Identity { peer: info.peer, relation, leaving: info.leaving })
    }

    async fn handshake(
        &self,
        address: SocketAddr,
        to: Option<ServerId>,
        purpose: Purpose,
    ) -> Result<HandshakenConnection, PeerError> {
        let dial = dial_from(self.source, address, protocol::RAFT, self.tls.as_ref());
        let Ok(dialled) = timeout(DIAL_TIMEOUT, dial).await else {
            return Err(dial_error(address, format!("no connection within {DIAL_TIMEOUT:?}")));
        };
        let connection = dialled.map_err(|error| dial_error(address, error))?;
        let (reader, mut writer) = tokio::io::split(connection);
        let mut reader = FrameReader::new(reader, MAX_HELLO_BYTES);

        // An inquiry or identity request, which consists of only the handshake, goes to an
        // unverified peer. That peer must not learn the cluster id, which is a secret.
        let cluster = if purpose.is_handshake_only() { None } else { *self.cluster.borrow() };
        let hello = Hello { cluster, from: self.id, to, purpose };

        let exchange = async {
            let encoded_hello = message::encode_handshake(VERSION, &hello)?;
            write_and_flush(&mut writer, &encoded_hello).await?;
            let Some(frame) = reader.next_frame().await? else {
                let reason = "the server closed the connection during the handshake";
                return Err(message::invalid_data(reason));
            };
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

/// Checks how the server at `address` has responded to `hello`. Fails unless the expected server
/// has accepted the connection. Returns [`AcceptedConnection::initialized`].
fn check_welcome(
    address: SocketAddr,
    hello: &Hello,
    welcome: &Handshake<Welcome>,
) -> Result<bool, PeerError> {
    let reason = match welcome {
        Handshake::OtherVersion(version) => {
            format!("that server uses Raft protocol version {version}, this one {VERSION}")
        }
        Handshake::Supported(Welcome::Rejected(reason)) => format!("rejected: {reason}"),
        Handshake::Supported(Welcome::Identity { .. }) => {
            "the server sent an identity that was not requested".to_owned()
        }
        Handshake::Supported(Welcome::Accepted { id, cluster, initialized }) => {
            if let Some(to) = hello.to
                && to != *id
            {
                format!("that is server {id}, not {to}")
            } else if let Some(ours) = hello.cluster
                && let Some(theirs) = *cluster
                && ours != theirs
            {
                format!("that server is in cluster {theirs:032x}, this one in {ours:032x}")
            } else {
                return Ok(*initialized);
            }
        }
    };
    Err(dial_error(address, reason))
}

type DialOutcome = Result<Arc<Link>, PeerError>;

#[derive(Debug)]
enum LinkState {
    /// There is no connection, and no dial in progress.
    Idle,
    /// The channel holds `None` until the dial has finished.
    Dialling(watch::Receiver<Option<DialOutcome>>),
    /// The last dial has succeeded. The connection may have closed since then.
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

        // The dial task ends without an outcome only if it is cancelled at shutdown.
        let stopped = || PeerError::NotSent("this server is shutting down".to_owned());
        let outcome = dialling.wait_for(Option::is_some).await.map_err(|_| stopped())?.clone();
        outcome.ok_or_else(stopped)?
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
        let Dialler { metrics, tasks, .. } = &*self.dialler;
        let outcome = self.connect().await.map(|connection| {
            let AcceptedConnection { reader, writer, .. } = connection;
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
    /// address, checks that address concurrently.
    ///
    /// **Invariant**: gossip is only a hint. The peer at the address from gossip must prove that it
    /// is the expected server before it is sent the cluster id.
    async fn connect(&self) -> Result<AcceptedConnection, PeerError> {
        let dialler = &self.dialler;
        let address_in_log = *self.address_in_log.lock();
        let connect_to = |address| dialler.connect(address, Some(self.id), self.purpose);
        let hinted = match dialler.hints.address(self.id) {
            Some(address) if address != address_in_log => address,
            _ => return connect_to(address_in_log).await,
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
        // a dial timeout. `Left` means that the dial to the address in the log has finished first,
        // `Right` that the check of the address from gossip has. Each comes with the other,
        // unfinished future.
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
