//! Serves the streaming backend, with which client agents of Consul 1.10 and later follow the
//! instances of services. The backend is one gRPC method, on an HTTP/2 connection to the server
//! port.
//!
//! # A subscription
//!
//! 1. `grpc` accepts the stream and reads the request.
//! 2. `subscriber` authorizes the request, and joins the service's `Topic`: the feed that all
//!    subscribers of that service share. The first subscriber starts the topic.
//! 3. The topic's task watches the service. After each change, the task encodes the instances that
//!    the change log names (`messages`) once for all subscribers, and broadcasts them.
//! 4. The subscriber sends a snapshot of the instances, and then the changes that its token may
//!    see.
//!
//! # Invariants
//!
//! - A change wakes only the subscribers of its service.
//! - No subscriber delays another, or has a queue of its own. A subscription ends with the status
//!   `Aborted` if it falls too far behind, if its permissions change, or if the server's state is
//!   restored from a backup. That status makes the agent subscribe again.
//! - A server that is cut off from its leader closes its connections, so that agents switch to
//!   another server.
//!
//! Source: the recorded connections in `tests/vectors/streaming`.

#[cfg(test)]
mod fixtures;
mod grpc;
pub mod messages;
mod server;
mod subscriber;
mod topic;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt as _;

use herald_api::Api;
use herald_raft::Raft;
use herald_rpc::{BoxFuture, ConnectionHandler, IoStream, served_span};
use herald_runtime::conn_limit::quota::QuotaPool;
use herald_runtime::log::in_span;
use herald_runtime::metrics::Metrics;
use herald_runtime::rate_limit::RequestLimiter;
use herald_runtime::task::Tasks;
use herald_store::Reader;

use self::grpc::{Code, MAX_REQUEST_BYTES, REQUEST_TIMEOUT, Responder, Status};
use self::server::{Server, StreamingMetrics};
use self::topic::Topics;

/// The path of the method.
pub const SUBSCRIBE_PATH: &str = "/subscribe.StateChangeSubscription/Subscribe";

/// Maximum subscriptions in total, and from one address. Blocking queries have the same limits.
const MAX_SUBSCRIPTIONS: usize = 65_536;
const MAX_SUBSCRIPTIONS_PER_PEER: u16 = 16_384;

/// Maximum total size of the buffers for the snapshots that are being sent: 256 MiB. One address
/// may use a quarter.
const MAX_SNAPSHOT_BYTES: usize = 256 << 20;

/// The parts of a server that subscriptions use.
#[derive(Debug)]
pub struct Dependencies {
    /// The server's API.
    pub api: Api,
    /// The state that subscribers follow.
    pub reader: Reader,
    /// The server's Raft node.
    pub raft: Raft,
    /// Tells which instances have changed, as it does for herald's agents.
    pub changes: Arc<herald_subscription::Server>,
}

struct Handler(Arc<Server>);

/// Returns the handler for those connections to the server port whose first byte selects the
/// streaming protocol.
pub fn handler(
    dependencies: Dependencies,
    limiter: Arc<RequestLimiter>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Arc<dyn ConnectionHandler> {
    let Dependencies { api, reader, raft, changes } = dependencies;
    let server = Server {
        topics: Topics::new(api.clone(), reader, changes, tasks.clone()),
        api,
        raft,
        limiter,
        snapshot_bytes: QuotaPool::new(MAX_SNAPSHOT_BYTES, MAX_SNAPSHOT_BYTES / 4),
        quota: QuotaPool::new(MAX_SUBSCRIPTIONS, MAX_SUBSCRIPTIONS_PER_PEER.into()),
        metrics: StreamingMetrics::new(metrics),
        tasks: tasks.clone(),
    };
    Arc::new(Handler(Arc::new(server)))
}

impl ConnectionHandler for Handler {
    fn serve(&self, connection: Box<dyn IoStream>, peer: SocketAddr) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let handshake = h2::server::Builder::new()
                .max_concurrent_streams(MAX_SUBSCRIPTIONS_PER_PEER.into())
                .max_header_list_size(MAX_REQUEST_BYTES.into())
                .handshake(connection);
            let Ok(Ok(mut connection)) = tokio::time::timeout(REQUEST_TIMEOUT, handshake).await
            else {
                return;
            };

            let server = &self.0;
            let quota = server.quota.for_address(peer.ip());
            let mut cut_off = pin!(server.cut_off());
            loop {
                // Accepting also drives the connection. Returning drops the connection, which ends
                // all its streams.
                let accepted = tokio::select! {
                    accepted = connection.accept() => accepted,
                    () = &mut cut_off => return,
                };
                let Some(Ok((request, respond))) = accepted else {
                    return;
                };

                let responder = Responder::new(respond);
                if request.uri().path() != SUBSCRIBE_PATH {
                    let message = "herald serves no other gRPC method than subscriptions";
                    responder.finish(&Status::new(Code::Unimplemented, message));
                    continue;
                }
                let Some(permit) = quota.try_reserve(1) else {
                    let message = "too many subscriptions";
                    responder.finish(&Status::new(Code::ResourceExhausted, message));
                    continue;
                };

                let body = request.into_body();
                let subscription =
                    subscriber::serve(Arc::clone(server), body, responder, peer.ip(), permit);
                let span = served_span("Subscribe", peer.ip());
                let traced = in_span(span, subscription, |code| {
                    tracing::debug!(?code, "ended a subscription");
                });
                // Spawning stores the future twice, so it is boxed.
                server.tasks.spawn(Box::pin(traced.map(drop)));
            }
        })
    }
}

/// Decodes and validates the body of a request, and encodes it again, for `fuzz/`.
#[cfg(fuzzing)]
pub fn reencode_request(body: &[u8]) -> Option<Vec<u8>> {
    let request: messages::SubscribeRequest = grpc::unframe(body).ok()?;
    subscriber::Target::new(&request, std::net::Ipv4Addr::LOCALHOST.into()).ok()?;
    let mut out = Vec::new();
    grpc::frame(&request, &mut out);
    Some(out)
}
