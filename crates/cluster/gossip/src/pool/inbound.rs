//! Serves the TCP streams that gossip peers open. Each carries one request and at most one
//! response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use tokio::time::timeout;

use herald_runtime::conn_limit::ConnectionLimiter;
use herald_runtime::listen::canonical;
use herald_runtime::net::{TcpListener, TcpStream};

use super::config::is_allowed;
use super::liveness::unresponsive_blockers;
use super::metrics::StreamOutcome;
use super::shared::{Command, RemoteState, Shared};
use crate::transport::StreamError;
use crate::wire::{Ack, StreamMessage};

/// Maximum concurrent streams from one address.
const MAX_STREAMS_PER_ADDRESS: usize = 8;

/// Delay after a failed accept. The process is probably out of file descriptors, so an immediate
/// retry would fail too.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Accepts streams until the pool closes, at most `max_streams` at a time.
pub(super) async fn accept(shared: Arc<Shared>, listener: TcpListener, max_streams: usize) {
    let per_address = Arc::new(AtomicUsize::new(MAX_STREAMS_PER_ADDRESS.min(max_streams)));
    let limiter = ConnectionLimiter::new(max_streams, per_address);
    loop {
        let (stream, from) = match listener.accept().await {
            Ok((stream, from)) => (stream, canonical(from)),
            Err(error) => {
                tracing::debug!("cannot accept a stream: {error}");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        // Check the allowed networks first, so that peers outside them cannot use up the stream
        // permits.
        if !is_allowed(&shared.allowed_networks, from.ip()) {
            shared.metrics.record_stream(StreamOutcome::Network);
            continue;
        }
        let Ok(permit) = limiter.try_acquire(from.ip()) else {
            shared.metrics.record_stream(StreamOutcome::TooMany);
            continue;
        };

        let task_shared = Arc::clone(&shared);
        shared.spawn(async move {
            // The timeout covers the whole exchange, so that a slow peer cannot hold its permit for
            // long.
            let serving = serve(&task_shared, stream, from);
            let served = timeout(task_shared.stream_timeout, serving).await;
            let outcome = served.unwrap_or(StreamOutcome::TimedOut);
            task_shared.metrics.record_stream(outcome);
            // Naming the permit here moves it into the task, which holds it until now.
            drop(permit);
        });
    }
}

/// Reads one request from `stream` and responds to it.
async fn serve(shared: &Shared, mut stream: TcpStream, from: SocketAddr) -> StreamOutcome {
    // `TCP_NODELAY` only reduces latency, so a failure to set it is harmless.
    stream.set_options(|socket| drop(socket.set_tcp_nodelay(true)));
    let content = match shared.stream_codec.read(&mut stream).await {
        Ok(content) => content,
        // The connection is broken, so an error message could not be delivered.
        Err(StreamError::Io(_)) => return StreamOutcome::Failed,
        Err(error) => return reject(shared, stream, from, &error.to_string()).await,
    };

    let response = match StreamMessage::decode(&content) {
        Ok(StreamMessage::PushPull(remote)) => {
            // A member that has just stopped may still be listed as alive, and must not block the
            // join. So ping the members that the admission rules would reject. Do that here, in the
            // stream's task, because the pool's driver task must never wait for the network.
            let unresponsive = if remote.join {
                unresponsive_blockers(shared, &remote.nodes).await
            } else {
                Vec::new()
            };
            let remote_state = RemoteState { from, content, unresponsive, ignore_old: false };
            let command = |reply| Command::Respond(remote_state, reply);
            let Some(response) = shared.call(command).await else {
                return StreamOutcome::Failed;
            };
            response
        }
        // The target's name is optional in memberlist's pings.
        Ok(StreamMessage::Ping(ping)) if ping.node.is_empty() || *ping.node == *shared.name => {
            let ack = Ack { sequence: ping.sequence, payload: &[] };
            StreamMessage::Ack(ack).to_bytes()
        }
        // As over UDP, a ping addressed to another node is ignored.
        Ok(StreamMessage::Ping(_)) => return StreamOutcome::Served,
        // A user message is for the serf layer, and gets no response.
        Ok(StreamMessage::User(_)) => {
            let _ = shared.commands.send(Command::SerfMessage(from, content)).await;
            return StreamOutcome::Served;
        }
        // Responses are only valid on streams that this node opened.
        Ok(StreamMessage::Ack(_) | StreamMessage::Error(_)) => return StreamOutcome::Unreadable,
        Err(malformed) => return reject(shared, stream, from, &malformed.to_string()).await,
    };

    match shared.stream_codec.write(&mut stream, &response).await {
        Ok(()) => StreamOutcome::Served,
        Err(_) => StreamOutcome::Failed,
    }
}

/// Sends the peer the reason why its message could not be read.
async fn reject(
    shared: &Shared,
    mut stream: TcpStream,
    from: SocketAddr,
    error: &str,
) -> StreamOutcome {
    tracing::debug!("stream from {from} could not be read: {error}");
    // Best effort: the outcome is the same if the peer is gone.
    let _ = shared.stream_codec.send_error(&mut stream, error).await;
    StreamOutcome::Unreadable
}
