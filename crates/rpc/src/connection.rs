//! Reads the protocol byte of a connection and dispatches to its handler.
//!
//! **Invariant**: a connection identifies its protocol within the handshake timeout, or it is
//! closed and counted.
//! **Invariant**: each stream has its own task, which ends when the stream or its mux closes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::sync::broadcast;
use tokio::time::{Instant, timeout_at};

use herald_base::clock;
use herald_base::conn_limit::shares::{Share, Shares};
use herald_base::metrics::GaugeGuard;
use herald_base::task::Tasks;
use herald_base::tls::Tls;

use super::codec::Budget;
use super::counts::{Counts, Refusal};
use super::serve::{Calls, Carrier, Source};
use super::{ConnectionHandler, Octets, octet, snapshot, yamux};

/// Serves all connections of a listener.
pub(super) struct Server {
    pub(super) calls: Calls,
    pub(super) raft: Option<Arc<dyn ConnectionHandler>>,
    /// Receives the peer's address whenever an agent's mux or a server's connection closes.
    pub(super) ended: broadcast::Sender<IpAddr>,
    pub(super) counts: Counts,
    pub(super) tls: Option<Tls>,
    pub(super) tls_only: bool,
    pub(super) handshake_timeout: Duration,
    pub(super) mux: yamux::Settings,
    /// Memory quota for requests, across all connections.
    pub(super) requests: Shares,
    /// Memory quota for responses.
    pub(super) answers: Shares,
    /// Quota of open streams, across all muxes.
    pub(super) streams: Shares,
    pub(super) tasks: Tasks,
    /// Whether the warning about subscriptions has been logged. It is logged only once.
    pub(super) told: AtomicBool,
}

impl Server {
    /// Serves a connection until it closes.
    pub(super) async fn serve(
        self: &Arc<Self>,
        mut connection: impl Octets + 'static,
        peer: SocketAddr,
    ) {
        // One deadline covers the whole handshake, so a peer gains no time by using TLS.
        let deadline = clock::now() + self.handshake_timeout;
        let served = match first_octet(&mut connection, deadline).await {
            Ok(octet::TLS) => self.serve_tls(connection, peer, deadline).await,
            Ok(_) if self.tls_only => Err(Refusal::Plain),
            Ok(first) => self.serve_octet(first, connection, peer, false).await,
            Err(refusal) => Err(refusal),
        };
        if let Err(refusal) = served {
            tracing::debug!("closed connection from {peer}: {refusal:?}");
            self.counts.refused.with([refusal.into()]).inc();
        }
    }

    /// Completes the TLS handshake, then serves the protocol selected inside the session.
    async fn serve_tls(
        self: &Arc<Self>,
        connection: impl Octets + 'static,
        peer: SocketAddr,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let tls = self.tls.as_ref().ok_or(Refusal::Tls)?;
        let mut inner = match timeout_at(deadline, tls.accept(connection)).await {
            Ok(Ok(inner)) => inner,
            Ok(Err(error)) => {
                tracing::debug!("TLS with {peer} failed: {error}");
                return Err(Refusal::Tls);
            }
            Err(_) => return Err(Refusal::Silent),
        };
        let first = first_octet(&mut inner, deadline).await?;
        // Client agents have certificates from the same CAs, but must not take part in Raft.
        if first == octet::RAFT
            && let Err(error) = tls.check_server(&inner)
        {
            tracing::warn!("{peer} may not take part in Raft: {error}");
            return Err(Refusal::Role);
        }
        let verified = Tls::is_verified(&inner);
        self.serve_octet(first, inner, peer, verified).await
    }

    /// Returns the identity and memory quotas of a caller. `verified` says whether it presented a
    /// certificate.
    pub(super) fn source(&self, peer: SocketAddr, verified: bool) -> Source {
        let peer = peer.ip();
        Source {
            peer,
            verified,
            requests: Budget(self.requests.of(peer)),
            answers: self.answers.of(peer),
        }
    }

    async fn serve_octet(
        self: &Arc<Self>,
        first: u8,
        connection: impl Octets + 'static,
        peer: SocketAddr,
        verified: bool,
    ) -> Result<(), Refusal> {
        match first {
            octet::CALLS => {
                self.counts.accepted.with(["calls"]).inc();
                let (source, carrier) = (self.source(peer, verified), Carrier::Connection);
                self.calls.serve(connection, &source, carrier).await;
            }
            octet::MUX => {
                self.counts.accepted.with(["session"]).inc();
                self.serve_mux(connection, peer, verified).await;
                self.tell_of_end(peer);
            }
            octet::SNAPSHOT => {
                self.counts.accepted.with(["snapshot"]).inc();
                let (service, budget) =
                    (&*self.calls.service, self.source(peer, verified).requests);
                let served = snapshot::serve(connection, service, budget, self.handshake_timeout);
                if let Err(error) = served.await {
                    tracing::debug!("snapshot connection from {peer} failed: {error}");
                }
            }
            octet::RAFT => {
                let raft = self.raft.as_ref().ok_or(Refusal::Octet)?;
                self.counts.accepted.with(["raft"]).inc();
                raft.serve(Box::new(connection), peer).await;
                self.tell_of_end(peer);
            }
            octet::FOREIGN_RAFT => return Err(Refusal::ForeignRaft),
            octet::SUBSCRIBE => {
                self.tell_of_subscriptions(peer);
                return Err(Refusal::Subscribe);
            }
            _ => return Err(Refusal::Octet),
        }
        Ok(())
    }

    /// Serves a mux. Its streams close with it.
    async fn serve_mux<C: Octets>(
        self: &Arc<Self>,
        connection: C,
        peer: SocketAddr,
        verified: bool,
    ) {
        let source = Arc::new(self.source(peer, verified));
        let places = self.streams.of(peer.ip());
        let accept = |stream| self.serve_stream(stream, &source, &places);
        let end = yamux::serve(connection, self.mux.clone(), accept).await;
        tracing::debug!("session with {peer} ended: {end}");
        self.counts.muxes.with([end.into()]).inc();
    }

    /// Serves a stream in its own task, so that even a panic affects no other stream.
    fn serve_stream(self: &Arc<Self>, stream: yamux::Stream, source: &Arc<Source>, places: &Share) {
        // Dropping a stream that is over the limit resets it.
        let Some(place) = places.try_hold(1) else {
            self.counts.streams_refused.inc();
            return;
        };
        let held = (GaugeGuard::new(&self.counts.streams), place);
        let (server, source) = (Arc::clone(self), Arc::clone(source));
        // Boxed because a spawned future is stored twice, which would be most of an idle stream's
        // memory.
        self.tasks.spawn(Box::pin(async move {
            // Move both guards into the task.
            let _held = &held;
            // Also resolves when the mux closes.
            let broken = stream.broken();
            tokio::select! {
                () = server.calls.serve(stream, &source, Carrier::Stream) => {}
                () = broken => {}
            }
        }));
    }

    fn tell_of_end(&self, peer: SocketAddr) {
        // There may be no subscriber.
        let _ = self.ended.send(peer.ip());
    }

    fn tell_of_subscriptions(&self, peer: SocketAddr) {
        if !self.told.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "{peer} asks to subscribe to changes, which is not supported: set \
                 use_streaming_backend=false on agents from Consul 1.10 on"
            );
        }
    }
}

/// Reads the first byte, which selects the protocol.
async fn first_octet(connection: &mut impl Octets, deadline: Instant) -> Result<u8, Refusal> {
    let first = timeout_at(deadline, connection.read_u8()).await;
    first
        .map_err(|_| Refusal::Silent)?
        .map_err(|_| Refusal::Gone)
}
