//! Accepts connections from other servers and performs the handshake.
//!
//! **Invariant**: a connection that does not send its handshake, or its first request, in time is
//! closed and counted. Until the handshake is complete, at most one short message is buffered for
//! it.
//! **Invariant**: connection limits are per address. The addresses of cluster members have separate
//! limits. A peer at another address cannot use those limits by claiming a member's id.
//! **Invariant**: this server's cluster id is sent only to callers that already know it.

use std::collections::HashSet;
use std::fmt::Display;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use herald_rpc::{BoxFuture, ConnectionHandler, IoStream};
use herald_runtime::conn_limit::ConnectionLimiter;
use herald_runtime::conn_limit::quota::QuotaPool;
use herald_runtime::task::Tasks;

use super::connection::Connection;
use super::frame::{FrameReader, MAX_FRAME_BYTES, MAX_HELLO_BYTES, non_member_quota};
use super::inbound::{InboundPeer, VotedCluster};
use super::link::{LinkReader, LinkWriter, write_and_flush};
use super::message::{self, Handshake, Hello, Purpose, VERSION, Welcome};
use super::metrics::{NetworkMetrics, RejectReason};
use super::rejection::Rejection;
use crate::peer::PeerService;
use crate::proposer::MAX_COMMAND_BYTES;
use crate::types::ServerId;

/// Timeout for reading the caller's handshake message, and for writing the response to it.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum connections that have not completed the handshake.
const MAX_HANDSHAKES: usize = 128;
/// Like `MAX_HANDSHAKES`, but per address.
const MAX_HANDSHAKES_PER_ADDRESS: usize = 32;
/// Maximum connections from peers that are not, or not yet, members of the cluster.
const MAX_NON_MEMBER_CONNS: usize = 128;
/// Like `MAX_NON_MEMBER_CONNS`, but per address.
const MAX_NON_MEMBER_CONNS_PER_ADDRESS: usize = 32;
/// Maximum connections from the addresses of cluster members.
const MAX_MEMBER_CONNS: usize = 512;
/// Like `MAX_MEMBER_CONNS`, but per address. Each server at an address needs up to five
/// connections, and may have abandoned others that are not closed yet.
const MAX_MEMBER_CONNS_PER_ADDRESS: usize = 128;
/// Maximum message size on connections that carry no large messages.
const MAX_SHORT_MESSAGE_BYTES: usize = 1 << 20;
/// Maximum message size on forwarding connections: the largest command plus its envelope.
const MAX_FORWARDED_MESSAGE_BYTES: usize = MAX_COMMAND_BYTES + (64 << 10);
/// Maximum size of the set of addresses whose rejection has been logged as a warning. When the set
/// is full, it is cleared.
const MAX_LOGGED_ADDRESSES: usize = 1_024;

/// Serves other servers' connections.
pub(super) struct Server {
    id: ServerId,
    service: Arc<dyn PeerService>,
    metrics: NetworkMetrics,
    tasks: Tasks,
    /// The runtime that created this server, which is openraft's.
    runtime: Handle,
    handshakes: Arc<ConnectionLimiter>,
    non_members: Arc<ConnectionLimiter>,
    members: Arc<ConnectionLimiter>,
    /// The memory quota for partly received messages from peers outside the cluster.
    non_member_memory: QuotaPool,
    voted_cluster: Arc<VotedCluster>,
    /// The addresses whose rejection has already been logged as a warning.
    logged: Mutex<HashSet<IpAddr>>,
}

impl Server {
    pub(super) fn new(
        id: ServerId,
        service: Arc<dyn PeerService>,
        metrics: NetworkMetrics,
        tasks: &Tasks,
    ) -> Self {
        let limiter =
            |all, per_address| ConnectionLimiter::new(all, Arc::new(AtomicUsize::new(per_address)));
        Self {
            id,
            service,
            metrics,
            tasks: tasks.clone(),
            runtime: Handle::current(),
            handshakes: limiter(MAX_HANDSHAKES, MAX_HANDSHAKES_PER_ADDRESS),
            non_members: limiter(MAX_NON_MEMBER_CONNS, MAX_NON_MEMBER_CONNS_PER_ADDRESS),
            members: limiter(MAX_MEMBER_CONNS, MAX_MEMBER_CONNS_PER_ADDRESS),
            non_member_memory: non_member_quota(),
            voted_cluster: Arc::default(),
            logged: Mutex::default(),
        }
    }

    /// Performs the handshake, then serves the connection until it closes.
    async fn run(&self, connection: Box<dyn IoStream>, peer: SocketAddr) -> Result<(), Rejection> {
        // The permit is taken before reading, so that silent peers cannot hold an unbounded number
        // of tasks.
        let Ok(handshake_permit) = self.handshakes.try_acquire(peer.ip()) else {
            return Err(Rejection::TooManyHandshakes);
        };

        let (reader, mut writer) = tokio::io::split(connection);
        let mut reader = FrameReader::new(reader, MAX_HELLO_BYTES);
        let hello = read_hello(&mut reader).await?;
        let accepted = match hello {
            Handshake::Supported(hello) => self.accept_caller(&hello, peer.ip()),
            Handshake::OtherVersion(version) => Err(Rejection::OtherVersion(version)),
        };
        // Send the reason, so that the caller can log why it was rejected.
        if let Err(rejection) = &accepted {
            send_welcome(&mut writer, &Welcome::Rejected(rejection.to_string())).await?;
        }
        let inbound = accepted?;

        let welcome = self.build_welcome(inbound.purpose).map_err(Rejection::Io)?;
        send_welcome(&mut writer, &welcome).await?;
        // The peer now holds a member or non-member permit instead.
        drop(handshake_permit);
        if inbound.purpose.is_handshake_only() {
            return Ok(());
        }

        // Only an accepted peer may send large messages.
        reader.max_bytes = max_message_bytes(inbound.purpose);
        if !inbound.is_member {
            reader.quota = Some(self.non_member_memory.for_address(inbound.address));
        }
        self.serve_requests(inbound, reader, writer, peer).await;
        Ok(())
    }

    /// Builds the handshake response for an accepted caller.
    fn build_welcome(&self, purpose: Purpose) -> std::io::Result<Welcome> {
        let cluster = self.service.cluster_id();
        // A server that has just voted in a bootstrap election has no log yet. It still reports
        // that it is initialized (belongs to a cluster), so that no other cluster tries to add it.
        let initialized = self.service.is_initialized() || self.voted_cluster.is_bound();

        if let Purpose::Identity(challenge) = purpose {
            let info = self.service.server_info();
            let proof = match cluster {
                Some(cluster) => Some(challenge.sign(cluster, self.id, &info)?),
                None => None,
            };
            return Ok(Welcome::Identity { info, initialized, proof });
        }

        // A handshake-only caller has not shown that it knows the cluster id.
        let revealed_cluster = if purpose.is_handshake_only() { None } else { cluster };
        Ok(Welcome::Accepted { id: self.id, cluster: revealed_cluster, initialized })
    }

    async fn serve_requests(
        &self,
        inbound: InboundPeer,
        reader: LinkReader,
        writer: LinkWriter,
        peer: SocketAddr,
    ) {
        let _open = self.metrics.track_open(inbound.purpose);
        let connection = Connection::new(inbound, &self.service, &self.metrics, &self.tasks);
        if let Err(error) = connection.serve(reader, writer).await {
            match error.kind() {
                ErrorKind::InvalidData => {
                    self.metrics.violations.inc();
                    self.log_rejection(peer, &error);
                }
                ErrorKind::TimedOut => self.metrics.record_rejected(RejectReason::Silent),
                ErrorKind::QuotaExceeded => self.metrics.record_rejected(RejectReason::Crowded),
                _ => {}
            }
            tracing::debug!("the connection from the server at {peer} ended: {error}");
        }
    }

    /// Validates the caller's handshake message and acquires a connection permit for the caller.
    fn accept_caller(&self, hello: &Hello, address: IpAddr) -> Result<InboundPeer, Rejection> {
        let Hello { from, purpose, .. } = *hello;
        // An address may have been reused by another server since the caller learned it.
        if let Some(to) = hello.to
            && to != self.id
        {
            return Err(Rejection::OtherTarget { ours: self.id, expected: to });
        }
        if from == self.id {
            return Err(Rejection::OwnId(from));
        }

        // Membership is checked by address, not by the claimed id, so that a peer outside the
        // cluster cannot use up the members' permits.
        let is_member = self.service.is_member(address);
        let limiter = if is_member { &self.members } else { &self.non_members };
        let Ok(permit) = limiter.try_acquire(address) else {
            return Err(Rejection::TooManyConnections(address));
        };

        Ok(InboundPeer {
            purpose,
            from,
            address,
            joining: self.cluster_to_join(hello)?,
            voted_cluster: Arc::clone(&self.voted_cluster),
            is_member,
            _permit: permit,
        })
    }

    /// Checks the caller's cluster id. Returns that id if this server has not joined a cluster yet,
    /// and so may join the caller's. Returns `None` if both are in the same cluster, or if the
    /// connection ends with the handshake.
    ///
    /// A caller without a cluster id may only make an inquiry or an identity request, which end
    /// with the handshake. This does not hinder bootstrap, since a bootstrapping server creates its
    /// cluster id before it requests votes.
    fn cluster_to_join(&self, hello: &Hello) -> Result<Option<u128>, Rejection> {
        if hello.purpose.is_handshake_only() {
            return Ok(None);
        }
        let Some(theirs) = hello.cluster else {
            return Err(Rejection::NoCluster(hello.from));
        };
        match self.service.cluster_id() {
            None => Ok(Some(theirs)),
            Some(ours) if ours == theirs => Ok(None),
            Some(_) => Err(Rejection::OtherCluster(theirs)),
        }
    }

    /// Logs a rejection, as a warning the first time for an address and at debug level after that.
    fn log_rejection(&self, peer: SocketAddr, cause: &dyn Display) {
        let mut logged = self.logged.lock();
        if logged.len() >= MAX_LOGGED_ADDRESSES {
            logged.clear();
        }
        let is_first = logged.insert(peer.ip());
        if is_first {
            tracing::warn!("rejected a Raft connection from {peer}: {cause}");
        } else {
            tracing::debug!("rejected a Raft connection from {peer}: {cause}");
        }
    }
}

impl ConnectionHandler for Server {
    fn serve(&self, connection: Box<dyn IoStream>, peer: SocketAddr) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Err(rejection) = self.run(connection, peer).await else {
                return;
            };
            self.metrics.record_rejected(rejection.reason());
            if let Rejection::NoCluster(_) = rejection {
                // During bootstrap, a server can connect before it has the cluster id. It retries
                // by itself, so this is not worth a warning.
                tracing::debug!("rejected a Raft connection from {peer}: {rejection}");
            } else {
                self.log_rejection(peer, &rejection);
            }
        })
    }

    /// Serves the connections on openraft's runtime, so that messages reach openraft without a
    /// hand-off between threads, and never queue behind HTTP.
    fn runtime(&self) -> Option<Handle> {
        Some(self.runtime.clone())
    }
}

/// Returns the maximum message size on a connection with this purpose.
fn max_message_bytes(purpose: Purpose) -> usize {
    match purpose {
        Purpose::Log => MAX_FRAME_BYTES,
        Purpose::Forwarding => MAX_FORWARDED_MESSAGE_BYTES,
        Purpose::Heartbeats | Purpose::Snapshot | Purpose::Inquiry | Purpose::Identity(_) => {
            MAX_SHORT_MESSAGE_BYTES
        }
    }
}

async fn read_hello(reader: &mut LinkReader) -> Result<Handshake<Hello>, Rejection> {
    let frame = match timeout(HELLO_TIMEOUT, reader.next_frame()).await {
        Ok(Ok(Some(frame))) => frame,
        Ok(Ok(None)) => return Err(Rejection::Disconnected),
        Ok(Err(error)) if error.kind() == ErrorKind::InvalidData => {
            return Err(Rejection::Malformed(error));
        }
        Ok(Err(error)) => return Err(Rejection::Io(error)),
        Err(_) => return Err(Rejection::ReadTimeout(HELLO_TIMEOUT)),
    };
    message::decode_handshake(&frame).map_err(Rejection::Malformed)
}

async fn send_welcome(writer: &mut LinkWriter, welcome: &Welcome) -> Result<(), Rejection> {
    let bytes = message::encode_handshake(VERSION, welcome).map_err(Rejection::Io)?;
    match timeout(HELLO_TIMEOUT, write_and_flush(writer, &bytes)).await {
        Ok(written) => written.map_err(Rejection::Io),
        Err(_) => Err(Rejection::WriteTimeout),
    }
}
