//! Serves inbound streams, each of which carries one request and at most one response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use herald_base::conn_limit::Clients;

use super::config::is_allowed;
use super::counts::StreamEnd;
use super::presence::absent;
use super::shared::{Command, RemoteState, Shared};
use crate::transport::{StreamError, canonical};
use crate::wire::{Ack, StreamMessage};

/// Maximum concurrent streams from one address.
const STREAMS_OF_ONE_MAX: usize = 8;

/// Delay after a failed accept. The process is probably out of file descriptors, so an immediate
/// retry would fail too.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

/// Accepts streams until the pool closes, at most `streams_max` at a time.
pub(super) async fn accept(shared: Arc<Shared>, listener: TcpListener, streams_max: usize) {
    let of_one = Arc::new(AtomicUsize::new(STREAMS_OF_ONE_MAX.min(streams_max)));
    let clients = Clients::new(streams_max, of_one);
    loop {
        let (stream, from) = match listener.accept().await {
            Ok((stream, from)) => (stream, canonical(from)),
            Err(error) => {
                tracing::debug!("cannot accept a stream: {error}");
                tokio::time::sleep(REFUSED_PAUSE).await;
                continue;
            }
        };
        if !is_allowed(&shared.allowed, from.ip()) {
            shared.counts.stream(StreamEnd::Network);
            continue;
        }
        let Ok(place) = clients.enter(from.ip()) else {
            shared.counts.stream(StreamEnd::TooMany);
            continue;
        };
        let of_task = Arc::clone(&shared);
        shared.spawn(async move {
            let served = timeout(of_task.stream_deadline, serve(&of_task, stream, from));
            let end = served.await.unwrap_or(StreamEnd::TimedOut);
            of_task.counts.stream(end);
            drop(place);
        });
    }
}

async fn serve(shared: &Shared, mut stream: TcpStream, from: SocketAddr) -> StreamEnd {
    let _ = stream.set_nodelay(true);
    let content = match shared.streams.read(&mut stream).await {
        Ok(content) => content,
        Err(StreamError::Io(_)) => return StreamEnd::Failed,
        Err(error) => return refuse(shared, stream, from, &error.to_string()).await,
    };
    let answer = match StreamMessage::decode(&content) {
        Ok(StreamMessage::PushPull(remote)) => {
            let absent = if remote.join {
                absent(shared, &remote.nodes).await
            } else {
                Vec::new()
            };
            let theirs = RemoteState {
                from,
                content,
                absent,
                ignore_old: false,
            };
            match shared.ask(|reply| Command::Answer(theirs, reply)).await {
                Some(answer) => answer,
                None => return StreamEnd::Failed,
            }
        }
        Ok(StreamMessage::Ping(ping)) if ping.node.is_empty() || *ping.node == *shared.name => {
            let ack = Ack {
                sequence: ping.sequence,
                payload: &[],
            };
            StreamMessage::Ack(ack).to_octets()
        }
        // As over UDP, a ping addressed to another node is ignored.
        Ok(StreamMessage::Ping(_)) => return StreamEnd::Served,
        Ok(StreamMessage::User(_)) => {
            let _ = shared.commands.send(Command::User(from, content)).await;
            return StreamEnd::Served;
        }
        // Responses are only valid on streams that this node opened.
        Ok(StreamMessage::Ack(_) | StreamMessage::Error(_)) => return StreamEnd::Unreadable,
        Err(malformed) => return refuse(shared, stream, from, &malformed.to_string()).await,
    };
    match shared.streams.write(&mut stream, &answer).await {
        Ok(()) => StreamEnd::Served,
        Err(_) => StreamEnd::Failed,
    }
}

/// Sends the peer the reason why its message could not be read.
async fn refuse(
    shared: &Shared,
    mut stream: TcpStream,
    from: SocketAddr,
    error: &str,
) -> StreamEnd {
    tracing::debug!("stream from {from} could not be read: {error}");
    // Best effort: the outcome is the same if the peer is gone.
    let _ = shared.streams.refuse(&mut stream, error).await;
    StreamEnd::Unreadable
}
