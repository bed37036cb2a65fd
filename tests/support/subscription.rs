//! A gRPC client that subscribes to service health at a server, as Consul's client agents do with
//! their streaming backend. `benches/load` uses it too.

#![allow(dead_code, reason = "the benches use only some of these helpers")]

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::RecvStream;
use h2::client::SendRequest;
use hyper::{HeaderMap, Request};
use prost::Message as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use herald_runtime::task::Tasks;
use herald_streaming::SUBSCRIBE_PATH;
use herald_streaming::messages::{Event, InstanceUpdate, SubscribeRequest, TOPIC_HEALTH};

/// The first byte of a connection for subscriptions.
const PROTOCOL_BYTE: u8 = 8;
/// The length of the prefix of a gRPC message: a compression flag and a `u32` length.
const PREFIX_BYTES: usize = 5;

/// An HTTP/2 connection to a server's RPC port.
#[derive(Clone)]
pub(crate) struct Channel(SendRequest<Bytes>);

/// The responses to one call.
pub(crate) struct Subscription {
    /// The response headers. The trailers replace them when the body ends.
    headers: HeaderMap,
    body: RecvStream,
    buffer: BytesMut,
}

/// The gRPC status with which the server has ended a call, and its message.
#[derive(Debug, thiserror::Error)]
#[error("status {0}: {1}")]
pub(crate) struct Ended(pub(crate) u8, pub(crate) String);

/// Returns the request for the instances of `service`.
pub(crate) fn request(service: &str) -> SubscribeRequest {
    SubscribeRequest { topic: TOPIC_HEALTH, key: service.to_owned(), ..SubscribeRequest::default() }
}

/// Returns the changes in an event, which may be a batch.
pub(crate) fn updates(event: &Event) -> Result<Vec<InstanceUpdate>> {
    let batched = event.batch.iter().flat_map(|batch| &batch.events);
    let encoded = batched.chain([event]).filter_map(|event| event.instance.clone());
    Ok(encoded.map(InstanceUpdate::decode).collect::<Result<_, _>>()?)
}

impl Channel {
    pub(crate) async fn open(address: SocketAddr) -> Result<Self> {
        let mut stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        stream.write_u8(PROTOCOL_BYTE).await?;
        // All subscriptions share the connection's flow-control window. Make it large (1 GiB), so
        // that a subscription that is not read does not block the others.
        let mut builder = h2::client::Builder::new();
        let (sender, connection) =
            builder.initial_connection_window_size(1 << 30).handshake(stream).await?;
        Tasks::new().spawn(async { drop(connection.await) });
        Ok(Self(sender))
    }

    pub(crate) async fn subscribe(&self, request: &SubscribeRequest) -> Result<Subscription> {
        self.call(SUBSCRIBE_PATH, &request.encode_to_vec()).await
    }

    /// Starts a gRPC call to `path`, with the encoded `message` as its only request.
    pub(crate) async fn call(&self, path: &str, message: &[u8]) -> Result<Subscription> {
        let head = Request::post(format!("http://server{path}"))
            .header("content-type", "application/grpc");
        let mut sender = self.0.clone().ready().await?;
        // The flag marks the end of the request: `false` for the head, `true` for the message.
        let (response, mut stream) = sender.send_request(head.body(())?, false)?;

        // The flag 0 says that the message is not compressed.
        let mut framed = vec![0];
        framed.put_u32(message.len().try_into()?);
        framed.extend(message);
        // The server may refuse the call before it has the message.
        drop(stream.send_data(framed.into(), true));

        let (head, body) = response.await?.into_parts();
        Ok(Subscription { headers: head.headers, body, buffer: BytesMut::new() })
    }
}

impl Subscription {
    /// Returns the next event. At the end of the stream, the error is [`Ended`].
    pub(crate) async fn next(&mut self) -> Result<Event> {
        loop {
            if let Some(message) = self.take_message() {
                return Ok(Event::decode(&message[..])?);
            }
            // The status is in the trailers, or in the headers if the response has no body.
            if self.headers.contains_key("grpc-status") {
                let status = self.header("grpc-status").parse()?;
                bail!(Ended(status, self.header("grpc-message").to_owned()));
            }
            if let Some(data) = self.body.data().await.transpose()? {
                self.body.flow_control().release_capacity(data.len())?;
                self.buffer.extend(data);
            } else {
                self.headers =
                    self.body.trailers().await?.context("the stream has ended without a status")?;
            }
        }
    }

    /// Reads up to the end of the snapshot, and returns its instances.
    pub(crate) async fn snapshot(&mut self) -> Result<Vec<InstanceUpdate>> {
        let mut instances = Vec::new();
        loop {
            let event = self.next().await?;
            if event.end_of_snapshot {
                return Ok(instances);
            }
            instances.extend(updates(&event)?);
        }
    }

    /// Removes the first message from the buffer, or returns `None` if it is not complete yet.
    fn take_message(&mut self) -> Option<BytesMut> {
        let mut length_field = self.buffer.get(1..PREFIX_BYTES)?;
        let length = length_field.get_u32() as usize;
        if self.buffer.len() < PREFIX_BYTES + length {
            return None;
        }
        self.buffer.advance(PREFIX_BYTES);
        Some(self.buffer.split_to(length))
    }

    /// Returns the value of a header or trailer, or an empty string if there is none.
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }
}
