//! Reads the first byte of a connection, which selects its protocol, and dispatches to that
//! protocol's handler. A mux is a yamux session: one connection with many streams.
//!
//! **Invariant**: a connection identifies its protocol within the handshake timeout, or it is
//! closed and counted.
//! **Invariant**: each stream has its own task, which ends when the stream or its mux closes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::sync::broadcast;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use herald_runtime::clock;
use herald_runtime::conn_limit::quota::{Quota, QuotaPool};
use herald_runtime::log::OncePerAddress;
use herald_runtime::metrics::GaugeGuard;
use herald_runtime::net::TcpStream;
use herald_runtime::task::Tasks;
use herald_tls::{ServerStream, Tls};

use super::admission::Admission;
use super::codec::MemoryBudget;
use super::drain::Drain;
use super::metrics::{RejectReason, RpcMetrics};
use super::serve::{CallServer, CallTransport, PeerContext, StreamPermit};
use super::{AUTO_ENCRYPT_SIGN, ConnectionHandler, IoStream, protocol, snapshot, yamux};

/// Maximum size of a Consul agent's request for a certificate, in bytes.
const MAX_AUTO_ENCRYPT_BYTES: usize = 32_768;
/// Maximum time to read and answer a Consul agent's request for a certificate.
const AUTO_ENCRYPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a peer presented a certificate signed by a configured CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Identity {
    Verified,
    Unverified,
}

/// An accepted connection.
pub(super) trait Transport: IoStream + 'static {
    /// Returns the underlying socket, if there is one.
    fn socket(&mut self) -> Option<&mut TcpStream>;
}

impl Transport for TcpStream {
    fn socket(&mut self) -> Option<&mut TcpStream> {
        Some(self)
    }
}

impl<C: Transport> Transport for ServerStream<C> {
    fn socket(&mut self) -> Option<&mut TcpStream> {
        self.get_mut().0.socket()
    }
}

/// Serves `connection` with `handler`, on the handler's runtime if it has one.
async fn hand_over(
    handler: Arc<dyn ConnectionHandler>,
    mut connection: impl Transport,
    peer: SocketAddr,
) {
    let Some(runtime) = handler.runtime() else {
        return handler.serve(Box::new(connection), peer).await;
    };
    let served = runtime.spawn(async move {
        if let Some(socket) = connection.socket() {
            socket.move_to_current_runtime();
        }
        handler.serve(Box::new(connection), peer).await;
    });
    // If this future is dropped, the handle aborts the task on the other runtime too.
    drop(AbortOnDropHandle::new(served).await);
}

/// Serves all connections of a listener.
pub(super) struct Server {
    pub(super) calls: CallServer,
    pub(super) raft: Option<Arc<dyn ConnectionHandler>>,
    pub(super) enrolment: Option<Arc<dyn ConnectionHandler>>,
    pub(super) subscriptions: Option<Arc<dyn ConnectionHandler>>,
    /// Announces the peer's address whenever an agent's mux or a server's Raft connection closes.
    pub(super) disconnects: broadcast::Sender<IpAddr>,
    pub(super) metrics: RpcMetrics,
    pub(super) tls: Option<Tls>,
    /// Whether plaintext connections are rejected.
    pub(super) tls_only: bool,
    pub(super) rejection_log: OncePerAddress,
    pub(super) handshake_timeout: Duration,
    pub(super) mux: yamux::Settings,
    /// Memory quota for requests, across all connections.
    pub(super) request_memory: QuotaPool,
    /// Memory quota for the requests of blocking queries, while they wait.
    pub(super) query_memory: QuotaPool,
    /// Memory quota for responses.
    pub(super) response_memory: QuotaPool,
    /// Quota of open streams, across all muxes.
    pub(super) streams: QuotaPool,
    /// The reserve: further streams for when `streams` is used up. Each peer has a small share.
    pub(super) reserved_streams: QuotaPool,
    pub(super) tasks: Tasks,
    pub(super) drain: Drain,
}

impl Server {
    /// Serves a connection until it closes.
    pub(super) async fn serve(
        self: &Arc<Self>,
        connection: impl Transport,
        peer: SocketAddr,
        mut admission: Admission,
    ) {
        // If too many handshakes are unfinished, a newer connection may displace this one.
        let displaced = admission.displaced.clone();
        let result = tokio::select! {
            biased;
            result = self.try_serve(connection, peer, &mut admission) => result,
            () = displaced.cancelled() => Err(RejectReason::Displaced),
        };
        if let Err(reason) = result {
            tracing::debug!("closed connection from {peer}: {reason:?}");
            self.metrics.rejected.with([reason.into()]).inc();
        }
    }

    async fn try_serve(
        self: &Arc<Self>,
        mut connection: impl Transport,
        peer: SocketAddr,
        admission: &mut Admission,
    ) -> Result<(), RejectReason> {
        // One deadline covers the whole handshake, so a peer gains no time by using TLS.
        let deadline = clock::now() + self.handshake_timeout;
        match read_protocol_byte(&mut connection, deadline).await? {
            protocol::TLS => self.serve_tls(connection, peer, deadline, admission).await,
            // The callers of the next two protocols are not authenticated. `finish_handshake` is
            // never called for them, so a newer connection can displace them at any time.
            protocol::ENROLMENT => self.serve_enrolment(connection, peer, deadline).await,
            protocol::AUTO_ENCRYPT => {
                // Boxed, so that it does not enlarge the future of every other connection.
                Box::pin(self.serve_auto_encrypt(connection, peer, deadline)).await
            }
            _ if self.tls_only => {
                let reason = "it does not use TLS, which verify_incoming requires; that agent \
                              needs the join secret, or verify_outgoing, cert_file and key_file";
                self.warn_rejected(peer, reason);
                Err(RejectReason::Plain)
            }
            protocol_byte => {
                self.finish_handshake(admission, protocol_byte, peer)?;
                self.dispatch(protocol_byte, connection, peer, Identity::Unverified).await
            }
        }
    }

    /// Applies the limit on the total number of connections. This has to wait for the protocol
    /// byte, because Raft may exceed the limit.
    fn finish_handshake(
        &self,
        admission: &mut Admission,
        protocol_byte: u8,
        peer: SocketAddr,
    ) -> Result<(), RejectReason> {
        if admission.finish_handshake(protocol_byte == protocol::RAFT) {
            return Ok(());
        }
        let reason = "the total connection limit is reached (a quarter of ulimit -n, at most 16,384; \
                      LimitNOFILE in its systemd unit raises that)";
        self.warn_rejected(peer, reason);
        Err(RejectReason::Connections)
    }

    /// Completes the TLS handshake, then serves the protocol selected inside the session.
    async fn serve_tls(
        self: &Arc<Self>,
        connection: impl Transport,
        peer: SocketAddr,
        deadline: Instant,
        admission: &mut Admission,
    ) -> Result<(), RejectReason> {
        let Some(tls) = &self.tls else {
            let reason = "it requests TLS, but this server has no cert_file and key_file";
            self.warn_rejected(peer, reason);
            return Err(RejectReason::Tls);
        };

        let (protocol_byte, tls_stream) = self.handshake(tls, connection, peer, deadline).await?;
        // Client agents have certificates from the same CAs, but must not take part in Raft.
        if protocol_byte == protocol::RAFT
            && let Err(error) = tls.verify_peer_is_server(&tls_stream)
        {
            self.warn_rejected(peer, &format!("it may not take part in Raft: {error}"));
            return Err(RejectReason::Role);
        }

        self.finish_handshake(admission, protocol_byte, peer)?;
        let identity =
            if tls.is_verified(&tls_stream) { Identity::Verified } else { Identity::Unverified };
        let revoked = tls.wait_until_revoked(&tls_stream);
        tokio::select! {
            // A peer that is locked out already must not be served at all.
            biased;
            () = revoked => {
                self.warn_rejected(peer, "that machine has been locked out");
                Err(RejectReason::Tls)
            }
            result = self.dispatch(protocol_byte, tls_stream, peer, identity) => result,
        }
    }

    /// Serves a request for a certificate. The caller has none yet, so this connection reaches no
    /// other handler.
    async fn serve_enrolment(
        &self,
        connection: impl IoStream + 'static,
        peer: SocketAddr,
        deadline: Instant,
    ) -> Result<(), RejectReason> {
        let Some(tls) = &self.tls else {
            return Err(self.reject_enrolment(peer));
        };
        let Some(handler) = &self.enrolment else {
            return Err(self.reject_enrolment(peer));
        };

        let tls = tls.for_enrolment();
        // Boxed, so that it does not enlarge the future of every other connection.
        let handshake = Box::pin(self.handshake(&tls, connection, peer, deadline));
        let (protocol_byte, tls_stream) = handshake.await?;
        if protocol_byte != protocol::ENROLMENT {
            return Err(RejectReason::ProtocolByte);
        }

        self.metrics.accepted.with(["enrolment"]).inc();
        handler.serve(Box::new(tls_stream), peer).await;
        Ok(())
    }

    /// Serves a Consul agent's request for a certificate. The caller has none yet, so this connection
    /// reaches no other method.
    async fn serve_auto_encrypt(
        &self,
        connection: impl IoStream,
        peer: SocketAddr,
        deadline: Instant,
    ) -> Result<(), RejectReason> {
        let Some(tls) = &self.tls else {
            return Err(self.reject_enrolment(peer));
        };
        // The `Service` answers this request. The enrolment handler is not called: its presence
        // only shows that this server issues certificates.
        if self.enrolment.is_none() {
            return Err(self.reject_enrolment(peer));
        }

        let tls = tls.for_enrolment();
        let stream = self.accept_tls(&tls, connection, peer, deadline).await?;
        self.metrics.accepted.with(["enrolment"]).inc();

        let calls = CallServer { max_request_bytes: MAX_AUTO_ENCRYPT_BYTES, ..self.calls.clone() };
        let context = self.peer_context(peer, Identity::Unverified);
        let serving = calls.serve_only(AUTO_ENCRYPT_SIGN, stream, &context);
        let result = match timeout(AUTO_ENCRYPT_TIMEOUT, serving).await {
            Ok(result) => result,
            Err(elapsed) => Err(elapsed.into()),
        };
        if let Err(error) = result {
            tracing::debug!("enrolment of {peer} failed: {error}");
        }
        Ok(())
    }

    fn reject_enrolment(&self, peer: SocketAddr) -> RejectReason {
        let reason = "it asks for a certificate, but this server has neither a join secret nor \
                      auto_encrypt.allow_tls";
        self.warn_rejected(peer, reason);
        RejectReason::ProtocolByte
    }

    /// Completes a TLS handshake, and reads the protocol byte inside the session.
    async fn handshake<C: IoStream>(
        &self,
        tls: &Tls,
        connection: C,
        peer: SocketAddr,
        deadline: Instant,
    ) -> Result<(u8, ServerStream<C>), RejectReason> {
        let mut stream = self.accept_tls(tls, connection, peer, deadline).await?;
        let protocol_byte = read_protocol_byte(&mut stream, deadline).await?;
        Ok((protocol_byte, stream))
    }

    async fn accept_tls<C: IoStream>(
        &self,
        tls: &Tls,
        connection: C,
        peer: SocketAddr,
        deadline: Instant,
    ) -> Result<ServerStream<C>, RejectReason> {
        match timeout_at(deadline, tls.accept(connection)).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => {
                self.warn_rejected(peer, &format!("the TLS handshake failed: {error}"));
                Err(RejectReason::Tls)
            }
            Err(_elapsed) => Err(RejectReason::Silent),
        }
    }

    /// Returns the identity and quotas of a caller.
    pub(super) fn peer_context(&self, peer: SocketAddr, identity: Identity) -> PeerContext {
        let peer = peer.ip();
        PeerContext {
            peer,
            verified: identity == Identity::Verified,
            request_memory: MemoryBudget(self.request_memory.for_address(peer)),
            query_memory: self.query_memory.for_address(peer),
            response_memory: self.response_memory.for_address(peer),
            streams: self.streams.for_address(peer),
        }
    }

    /// Serves the connection with the handler that `protocol_byte` selects.
    async fn dispatch(
        self: &Arc<Self>,
        protocol_byte: u8,
        connection: impl Transport,
        peer: SocketAddr,
        identity: Identity,
    ) -> Result<(), RejectReason> {
        if matches!(protocol_byte, protocol::MUX | protocol::SUBSCRIBE) {
            self.calls.service.agent_connected(peer.ip()).await;
        }

        match protocol_byte {
            protocol::RPC => {
                self.metrics.accepted.with(["calls"]).inc();
                let context = self.peer_context(peer, identity);
                let mut transport = CallTransport::Connection;
                self.calls.serve(connection, &context, &mut transport).await;
            }
            protocol::MUX => {
                self.metrics.accepted.with(["session"]).inc();
                self.serve_mux(connection, peer, identity).await;
                // A closed mux suggests that the agent is down, before gossip detects it.
                self.notify_disconnect(peer);
            }
            protocol::SNAPSHOT => {
                self.metrics.accepted.with(["snapshot"]).inc();
                let service = &*self.calls.service;
                let context = self.peer_context(peer, identity);
                let serving = snapshot::serve(connection, service, context, self.handshake_timeout);
                if let Err(error) = serving.await {
                    tracing::debug!("snapshot connection from {peer} failed: {error}");
                }
            }
            protocol::RAFT => {
                // Without a handler, Raft is treated like any unknown protocol.
                let raft = self.raft.as_ref().ok_or(RejectReason::ProtocolByte)?;
                self.metrics.accepted.with(["raft"]).inc();
                hand_over(Arc::clone(raft), connection, peer).await;
                self.notify_disconnect(peer);
            }
            protocol::CONSUL_RAFT => return Err(RejectReason::ForeignRaft),
            protocol::SUBSCRIBE => {
                let handler = self.subscriptions.as_ref().ok_or(RejectReason::ProtocolByte)?;
                self.metrics.accepted.with(["subscriptions"]).inc();
                handler.serve(Box::new(connection), peer).await;
            }
            _ => return Err(RejectReason::ProtocolByte),
        }
        Ok(())
    }

    /// Serves a mux until it closes, which also closes its streams.
    async fn serve_mux<C: IoStream>(
        self: &Arc<Self>,
        connection: C,
        peer: SocketAddr,
        identity: Identity,
    ) {
        // The quotas are per address, so a peer gains nothing by opening more muxes.
        let context = Arc::new(self.peer_context(peer, identity));
        let reserve = self.reserved_streams.for_address(peer.ip());
        let accept = |stream| self.serve_stream(stream, &context, &reserve);

        // A drain waits until the tokens of all muxes are dropped.
        let _open = self.drain.muxes.token();
        let draining = self.drain.port_closed.cancelled();
        let close_reason = yamux::serve_until(connection, self.mux.clone(), draining, accept).await;
        tracing::debug!("session with {peer} ended: {close_reason}");
        self.metrics.muxes.with([close_reason.into()]).inc();
    }

    /// Serves a stream in its own task, so that even a panic affects no other stream.
    fn serve_stream(
        self: &Arc<Self>,
        stream: yamux::Stream,
        context: &Arc<PeerContext>,
        reserve: &Quota,
    ) {
        // Dropping a stream that is over the limit resets it.
        let Some(permit) = StreamPermit::acquire(&context.streams, reserve) else {
            self.metrics.streams_rejected.inc();
            return;
        };

        let gauge = GaugeGuard::new(&self.metrics.streams);
        let mut transport = CallTransport::Stream(permit);
        let server = Arc::clone(self);
        let context = Arc::clone(context);
        // The future is boxed because spawning stores it twice. Unboxed, the two copies would be
        // most of an idle stream's memory.
        self.tasks.spawn(Box::pin(async move {
            // This reference moves the guard into the task, so that the stream is counted until the
            // task ends.
            let _gauge = &gauge;
            // This future resolves when the stream is reset or the mux closes.
            let broken = stream.broken();
            tokio::select! {
                () = server.calls.serve(stream, &context, &mut transport) => {}
                () = broken => {}
            }
        }));
    }

    /// Logs a rejection that only the operator can resolve, at most once a minute for each address.
    pub(super) fn warn_rejected(&self, peer: SocketAddr, reason: &str) {
        // An IPv4 peer of a dual-stack socket appears as an IPv4-mapped address.
        let address = peer.ip().to_canonical();
        if self.rejection_log.should_log(address) {
            tracing::warn!("rejected an RPC connection from {address}: {reason}");
        }
    }

    fn notify_disconnect(&self, peer: SocketAddr) {
        // There may be no subscriber.
        let _ = self.disconnects.send(peer.ip());
    }
}

/// Reads the first byte, which selects the protocol.
async fn read_protocol_byte(
    connection: &mut impl IoStream,
    deadline: Instant,
) -> Result<u8, RejectReason> {
    match timeout_at(deadline, connection.read_u8()).await {
        Ok(Ok(protocol_byte)) => Ok(protocol_byte),
        Ok(Err(_)) => Err(RejectReason::Gone),
        Err(_elapsed) => Err(RejectReason::Silent),
    }
}
