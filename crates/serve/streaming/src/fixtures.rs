//! A gRPC call in memory, and instances, for the tests.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use hyper::Request;
use prost::Message as _;

use herald_runtime::task::Tasks;
use herald_wire::{CheckServiceNode, Node, NodeService};

use crate::grpc::Responder;
use crate::messages::{Event, InstanceUpdate};
use crate::topic::Row;

/// Both ends of a stream whose headers the server has received.
pub(crate) struct Call {
    pub(crate) client_request: SendStream<Bytes>,
    pub(crate) client_response: ResponseFuture,
    pub(crate) body: RecvStream,
    pub(crate) responder: Responder,
}

pub(crate) async fn open_call() -> Call {
    let (client_io, server_io) = tokio::io::duplex(1 << 16);
    let (client, server) =
        tokio::join!(h2::client::handshake(client_io), h2::server::handshake(server_io));
    let (mut sender, client_connection) = client.unwrap();
    let mut server_connection = server.unwrap();
    let tasks = Tasks::new();
    tasks.spawn(async move { drop(client_connection.await) });

    let head = Request::post("http://server/").body(()).unwrap();
    let end_of_stream = false;
    let (client_response, client_request) = sender.send_request(head, end_of_stream).unwrap();
    let (request, respond) = server_connection.accept().await.unwrap().unwrap();
    // Waiting for another stream drives the connection.
    tasks.spawn(async move { drop(server_connection.accept().await) });
    let responder = Responder::new(respond);
    Call { client_request, client_response, body: request.into_body(), responder }
}

/// Returns the data of a response, once it has ended.
pub(crate) async fn read_to_end(body: &mut RecvStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(data) = body.data().await {
        bytes.extend(data.unwrap());
    }
    bytes
}

/// Returns the instance of `service` on `node`. Its ID is the service's name with `-1`.
pub(crate) fn row(node: &str, service: &str, port: i64) -> Arc<Row> {
    let id = format!("{service}-1").into();
    Arc::new(Row::new(CheckServiceNode {
        node: Some(Node { node: node.into(), ..Node::default() }),
        service: Some(NodeService { id, service: service.into(), port, ..NodeService::default() }),
        ..CheckServiceNode::default()
    }))
}

/// Describes each message as `INDEX: NODE/ID:PORT`, `INDEX: NODE/ID removed`, or a batch in
/// brackets.
pub(crate) fn describe(mut frames: &[u8]) -> Vec<String> {
    let mut messages = Vec::new();
    while frames.has_remaining() {
        // Each message has a prefix: the compression flag, which must be 0, and the length.
        assert_eq!(frames.get_u8(), 0);
        let length = frames.get_u32() as usize;
        messages.push(describe_event(Event::decode(frames.copy_to_bytes(length)).unwrap()));
    }
    messages
}

fn describe_event(event: Event) -> String {
    let index = event.index;
    if let Some(batch) = event.batch {
        let parts: Vec<_> = batch.events.into_iter().map(describe_event).collect();
        return format!("{index}: [{}]", parts.join(", "));
    }

    let update = InstanceUpdate::decode(event.instance.unwrap()).unwrap();
    let instance = update.row.unwrap();
    let node = instance.node.unwrap().name;
    let service = instance.service.unwrap();
    if update.is_removed {
        return format!("{index}: {node}/{} removed", service.id);
    }
    format!("{index}: {node}/{}:{}", service.id, service.port)
}
