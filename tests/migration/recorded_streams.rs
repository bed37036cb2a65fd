//! Replays the connections in `tests/vectors/streaming`. They were recorded between a Consul client
//! agent ("the agent") and a Consul server.
//!
//! The test sends the agent's frames to a herald server as they were recorded. For each event that
//! the Consul server sent, the test makes the write that caused the event. herald must then send
//! the same event, except for its indexes.

use bytes::{Buf as _, BytesMut};
use hyper::Method;
use prost::Message as _;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use herald_api::wire;
use herald_msgpack::{Reader, Writer};
use herald_streaming::messages::{Event, InstanceUpdate, SubscribeRequest};

use super::vector;
use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::eventually;
use crate::support::http::get;
use crate::support::subscription::{Channel, request, updates};

// The types of HTTP/2 frames, and the flag that ends a stream or acknowledges a ping.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const END_OR_ACK: u8 = 1;

/// The size of an HTTP/2 frame's header.
const HEADER_BYTES: usize = 9;
/// The size of a gRPC message's prefix: a compression flag and a length of 4 bytes.
const PREFIX_BYTES: usize = 5;

/// The `Op` of a recorded update that removes an instance.
const OP_DEREGISTER: u64 = 1;

/// Starts a herald server, and waits until it has registered its own node. No recording has a node
/// with that name.
async fn start() -> TestAgent {
    let server = TestAgent::try_named("own", "{}").await.unwrap();
    eventually(async || {
        get(server.http_address(), "/v1/health/node/own").await.json()[0].is_object()
    })
    .await;
    server
}

fn recording(name: &str) -> Value {
    serde_json::from_str(&vector(&format!("streaming/{name}.json"))).unwrap()
}

/// Returns the bytes of a recorded frame or message.
fn raw_bytes(frame: &Value) -> Vec<u8> {
    let hex = frame["hex"].as_str().unwrap_or_default();
    data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap()
}

/// What must be the same in an event of Consul and one of herald.
#[derive(Debug, PartialEq)]
struct ComparableEvent {
    new_snapshot_to_follow: bool,
    end_of_snapshot: bool,
    updates: Vec<InstanceUpdate>,
}

fn comparable(event: &Event) -> ComparableEvent {
    ComparableEvent {
        new_snapshot_to_follow: event.new_snapshot_to_follow,
        end_of_snapshot: event.end_of_snapshot,
        updates: updates(event).unwrap().into_iter().map(comparable_update).collect(),
    }
}

/// Removes from an update what may differ between Consul and herald.
fn comparable_update(mut update: InstanceUpdate) -> InstanceUpdate {
    let row = update.row.as_mut().unwrap();
    let node = row.node.as_mut().unwrap();
    let service = row.service.as_mut().unwrap();
    if update.is_removed {
        // An agent reads no other field of a removed instance.
        return InstanceUpdate::removal(&node.name, &service.id, &service.name);
    }

    node.indexes = None;
    service.indexes = None;
    service.proxy = None;
    for check in &mut row.checks {
        check.indexes = None;
        // One recording has the invented check type `ktype`. herald derives the type from the
        // check's definition instead, which gives `http`.
        check.check_type = check.check_type.replace("ktype", "http");
    }
    row.checks.sort_by(|one, other| one.id.cmp(&other.id));
    update
}

/// Makes the write that causes the recorded `event`. The write is built from the JSON in the
/// recording, not from the bytes as herald decodes them. Otherwise a wrong field number in herald
/// would go unnoticed.
async fn cause_event(server: &TestAgent, event: &Value) {
    // One write to a node changes all its instances. So the write for the first event of a batch
    // causes the whole batch.
    let first_event = event.pointer("/EventBatch/Events/0").unwrap_or(event);
    let update = &first_event["ServiceHealth"];
    let row = &update["CheckServiceNode"];
    if update["Op"] == OP_DEREGISTER {
        let body = json!({"Node": row["Node"]["Node"], "ServiceID": row["Service"]["ID"]});
        server.put("/v1/catalog/deregister", body).await;
    } else if update.is_object() {
        register_over_rpc(server, row).await;
    }
}

/// Registers a recorded row through Consul's RPC, which accepts every field of a check, unlike the
/// HTTP API.
async fn register_over_rpc(server: &TestAgent, row: &Value) {
    let mut checks = row["Checks"].clone();
    if let Some(checks) = checks.as_array_mut() {
        for check in checks {
            let definition = check["Definition"].as_object_mut().unwrap();
            definition.values_mut().for_each(convert_to_rpc_form);
        }
    }
    let node = &row["Node"];
    let registration = json!({
        "Datacenter": "dc1", "ID": node["ID"], "Node": node["Node"], "Address": node["Address"],
        "NodeMeta": node["Meta"], "TaggedAddresses": node["TaggedAddresses"],
        "Locality": node["Locality"], "Service": row["Service"], "Checks": checks,
    });

    // The first byte of the connection selects Consul's RPC.
    let mut call = vec![0];
    let header = json!({"ServiceMethod": "Catalog.Register", "Seq": 1});
    for value in [header, registration] {
        wire::json::write(&value, &mut Writer::old_dialect(&mut call));
    }
    let mut stream = TcpStream::connect(server.rpc()).await.unwrap();
    stream.write_all(&call).await.unwrap();

    let mut response = Vec::new();
    stream.read_buf(&mut response).await.unwrap();
    assert_eq!(wire::json::read(&mut Reader::new(&response)).unwrap()["Error"], "");
}

/// Converts a field of a check's definition from its recorded form to the form in Consul's RPC. A
/// duration becomes nanoseconds, an empty message becomes null, and each header becomes the list of
/// its values.
fn convert_to_rpc_form(value: &mut Value) {
    if let Some(seconds) = value.get("seconds").or(value.get("Seconds")) {
        *value = (seconds.as_u64().unwrap() * 1_000_000_000).into();
    } else if *value == json!({}) {
        *value = Value::Null;
    } else if let Some(headers) = value.as_object_mut() {
        for header in headers.values_mut() {
            *header = header["Value"].take();
        }
    }
}

/// The agent's end of a connection.
struct Peer {
    stream: TcpStream,
    /// The payload of the `DATA` frames that is not a whole message yet.
    data: BytesMut,
    unanswered_pings: usize,
}

impl Peer {
    /// Subscribes with the request in the first of `frames`. If the Consul server answered that
    /// request with a snapshot, this first registers the snapshot's instances. Returns whether
    /// there was such a snapshot.
    async fn subscribe(&mut self, server: &TestAgent, frames: &[Value]) -> bool {
        let events: Vec<&Value> = frames
            .iter()
            .filter(|frame| frame["from"] == "server" && frame["what"] == "DATA")
            .map(|frame| &frame["message"])
            .collect();
        // A request with an index resumes an earlier subscription.
        let is_resuming = !frames[0]["message"]["Index"].is_null();
        let has_snapshot = !is_resuming || events[0]["NewSnapshotToFollow"] == true;
        if has_snapshot {
            for event in events {
                if event["EndOfSnapshot"] == true {
                    break;
                }
                cause_event(server, event).await;
            }
        }

        self.stream.write_all(&raw_bytes(&frames[0])).await.unwrap();
        // Consul may resume without a snapshot. herald always sends one, which agents accept.
        if !has_snapshot {
            assert!(self.read_event().await.new_snapshot_to_follow);
            assert!(self.read_event().await.end_of_snapshot);
        }
        has_snapshot
    }

    /// Reads one frame. Returns whether it has ended a stream.
    async fn read_frame(&mut self) -> bool {
        let mut header = [0; HEADER_BYTES];
        tokio::time::timeout(TIMEOUT, self.stream.read_exact(&mut header)).await.unwrap().unwrap();
        // The header begins with a length of 3 bytes, the type and the flags (RFC 9113 §4.1).
        let mut fields = &header[..];
        let length = usize::try_from(fields.get_uint(3)).unwrap();
        let frame_type = fields.get_u8();
        let is_end_or_ack = fields.get_u8() & END_OR_ACK != 0;

        let mut payload = vec![0; length];
        self.stream.read_exact(&mut payload).await.unwrap();
        match frame_type {
            DATA => self.data.extend(payload),
            PING if is_end_or_ack => self.unanswered_pings -= 1,
            HEADERS if is_end_or_ack => return true,
            _ => {}
        }
        false
    }

    /// Reads frames until a whole message has arrived, and decodes it.
    async fn read_event(&mut self) -> Event {
        loop {
            if let Some(mut length_field) = self.data.get(1..PREFIX_BYTES) {
                let length = PREFIX_BYTES + length_field.get_u32() as usize;
                if length <= self.data.len() {
                    let message = self.data.split_to(length);
                    return Event::decode(&message[PREFIX_BYTES..]).unwrap();
                }
            }
            let has_ended = self.read_frame().await;
            assert!(!has_ended, "the stream has ended");
        }
    }

    /// Reads frames until one ends a stream.
    async fn read_to_end_of_stream(&mut self) {
        while !self.read_frame().await {}
    }
}

async fn wait_for_subscriptions(server: &TestAgent, count: usize) {
    let path = "/v1/agent/metrics?format=prometheus";
    let gauge = format!("herald_subscriptions {count}\n");
    eventually(async || get(server.http_address(), path).await.text().contains(&gauge)).await;
}

/// Replays the recorded connection `name`, and compares each event with the recorded one.
async fn replay(name: &str) {
    let server = start().await;
    let empty_archive = get(server.http_address(), "/v1/snapshot").await.body;
    let stream = TcpStream::connect(server.rpc()).await.unwrap();
    let mut peer = Peer { stream, data: BytesMut::new(), unanswered_pings: 0 };
    let recording = recording(name);
    let frames = recording.as_array().unwrap();

    let mut is_in_snapshot = false;
    let mut open_streams = 0;
    for (position, frame) in frames.iter().enumerate() {
        let flags = frame["flags"].as_u64().unwrap_or(0);
        let is_end_or_ack = flags & u64::from(END_OR_ACK) != 0;
        let sender = frame["from"].as_str().unwrap();
        let frame_type = frame["what"].as_str().unwrap();
        match (sender, frame_type) {
            ("agent", "DATA") => {
                is_in_snapshot = peer.subscribe(&server, &frames[position..]).await;
                open_streams += 1;
            }
            ("agent", _) => {
                if frame_type == "PING" && !is_end_or_ack {
                    peer.unanswered_pings += 1;
                }
                if frame_type == "RST_STREAM" {
                    open_streams -= 1;
                }
                peer.stream.write_all(&raw_bytes(frame)).await.unwrap();
            }
            (_, "DATA") => {
                // `subscribe` has already made the writes for the events of a snapshot.
                if !is_in_snapshot {
                    cause_event(&server, &frame["message"]).await;
                }
                let expected =
                    Event::decode(&raw_bytes(frame)[HEADER_BYTES + PREFIX_BYTES..]).unwrap();
                let event = peer.read_event().await;
                assert_eq!(comparable(&event), comparable(&expected), "frame {position}");
                // The indexes differ, but both events must have one or both none.
                assert_eq!(event.index > 0, expected.index > 0, "frame {position}");
                if event.end_of_snapshot {
                    is_in_snapshot = false;
                }
            }
            (_, "HEADERS") if is_end_or_ack => {
                // The recorded server has ended the stream. A restore makes herald do the same.
                let archive = empty_archive.clone().into();
                server.http.send(Method::PUT, "/v1/snapshot", archive).await.unwrap();
                peer.read_to_end_of_stream().await;
                open_streams -= 1;
            }
            _ => {}
        }
    }

    while peer.unanswered_pings > 0 {
        peer.read_frame().await;
    }
    assert!(peer.data.is_empty(), "herald has sent more events than Consul");
    wait_for_subscriptions(&server, open_streams).await;
    server.stop().await;
}

/// Defines one test for each recorded connection.
macro_rules! replays {
    ($($name:ident)*) => {$(
        #[tokio::test]
        async fn $name() {
            replay(stringify!($name)).await;
        }
    )*};
}

replays!(connection connection_restored v116_connection v116_batch v116_resumed v116_resumed_missed v116_unread);

#[tokio::test]
async fn single_messages_have_the_recorded_fields() {
    let recordings = [recording("messages"), recording("v116_messages")];
    for message in recordings.iter().flat_map(|messages| messages.as_array().unwrap()) {
        let decoded = &message["decoded"];
        let bytes = raw_bytes(message);
        if message["message"] == "SubscribeRequest" {
            let reencoded = SubscribeRequest::decode(&*bytes).unwrap().encode_to_vec();
            assert_eq!(reencoded, bytes, "{decoded}");
            continue;
        }

        let update = &decoded["ServiceHealth"];
        let service = &update["CheckServiceNode"]["Service"];
        // Test only registrations of plain services. The replays above cover the other kinds of
        // event, and herald has no proxies, which are the services with a `Kind`.
        if service.is_object() && update["Op"] != OP_DEREGISTER && service["Kind"].is_null() {
            let server = start().await;
            cause_event(&server, decoded).await;
            let channel = Channel::open(server.rpc()).await.unwrap();
            let name = service["Service"].as_str().unwrap();
            let mut subscription = channel.subscribe(&request(name)).await.unwrap();

            let event = subscription.next().await.unwrap();
            let expected = Event::decode(&*bytes).unwrap();
            assert_eq!(comparable(&event), comparable(&expected));
            server.stop().await;
        }
    }
}
