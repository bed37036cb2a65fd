//! One connection: its first octet, and what serves the rest of it.
//!
//! **Invariant**: what a connection is for is known in bounded time, or it is closed and counted.
//! **Invariant**: each stream has a task, which ends with the stream and with its mux.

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
    /// Told where the mux of an agent, or the connection of a server, has ended.
    pub(super) ended: broadcast::Sender<IpAddr>,
    pub(super) counts: Counts,
    pub(super) tls: Option<Tls>,
    pub(super) tls_only: bool,
    pub(super) handshake_timeout: Duration,
    pub(super) mux: yamux::Settings,
    /// Memory for requests, over all connections.
    pub(super) requests: Shares,
    /// Memory for answers.
    pub(super) answers: Shares,
    /// Streams that may be open over all muxes.
    pub(super) streams: Shares,
    pub(super) tasks: Tasks,
    /// Whether subscriptions have been spoken of: once is enough.
    pub(super) told: AtomicBool,
}

impl Server {
    /// Serves a connection to its end.
    pub(super) async fn serve(
        self: &Arc<Self>,
        mut connection: impl Octets + 'static,
        peer: SocketAddr,
    ) {
        // One for all that comes before calls: a peer gains no time by speaking TLS.
        let deadline = clock::now() + self.handshake_timeout;
        let served = match first_octet(&mut connection, deadline).await {
            Ok(octet::TLS) => self.serve_tls(connection, peer, deadline).await,
            Ok(_) if self.tls_only => Err(Refusal::Plain),
            Ok(first) => self.serve_octet(first, connection, peer, false).await,
            Err(refusal) => Err(refusal),
        };
        if let Err(refusal) = served {
            tracing::debug!("closed a connection of {peer}: {refusal:?}");
            self.counts.refused.with([refusal.into()]).inc();
        }
    }

    /// TLS, with another first octet inside.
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
        // Clients have certificates of the same authorities, but no part in what servers decide.
        if first == octet::RAFT
            && let Err(error) = tls.check_server(&inner)
        {
            tracing::warn!("{peer} may not take part in Raft: {error}");
            return Err(Refusal::Role);
        }
        let verified = Tls::is_verified(&inner);
        self.serve_octet(first, inner, peer, verified).await
    }

    /// Whose calls they are, and what they may hold; `verified` says whether the peer has shown a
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
                    tracing::debug!("the snapshot connection of {peer} failed: {error}");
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

    /// A mux; its streams end with it.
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
        tracing::debug!("the session of {peer} ended: {end}");
        self.counts.muxes.with([end.into()]).inc();
    }

    /// A stream, in a task of its own: what becomes of it, even a panic, is its own matter.
    fn serve_stream(self: &Arc<Self>, stream: yamux::Stream, source: &Arc<Source>, places: &Share) {
        // One stream too many is reset by being dropped.
        let Some(place) = places.try_hold(1) else {
            self.counts.streams_refused.inc();
            return;
        };
        let held = (GaugeGuard::new(&self.counts.streams), place);
        let (server, source) = (Arc::clone(self), Arc::clone(source));
        // Boxed, since what is spawned is kept twice: most of the memory of a stream that waits.
        self.tasks.spawn(Box::pin(async move {
            // The task owns both until it ends.
            let _held = &held;
            // Also when the mux ends.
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

/// Reads the first octet, which selects the protocol.
async fn first_octet(connection: &mut impl Octets, deadline: Instant) -> Result<u8, Refusal> {
    let first = timeout_at(deadline, connection.read_u8()).await;
    first
        .map_err(|_| Refusal::Silent)?
        .map_err(|_| Refusal::Gone)
}
