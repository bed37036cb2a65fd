//! Replays the connections in `tests/vectors/streaming`.
//!
//! The agent's frames are sent as they were recorded. For each event of the recorded server, the test
//! makes the write that caused it, and herald must send the same event, but for its indexes.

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

/// The size of a frame's header and of a message's prefix.
const HEADER_BYTES: usize = 9;
const PREFIX_BYTES: usize = 5;

/// Starts a server whose own node is in no recording.
async fn start() -> TestAgent {
    let agent = TestAgent::try_named("own", "{}").await.unwrap();
    eventually(async || {
        get(agent.http_address(), "/v1/health/node/own").await.json()[0].is_object()
    })
    .await;
    agent
}

fn recording(name: &str) -> Value {
    serde_json::from_str(&vector(&format!("streaming/{name}.json"))).unwrap()
}

fn bytes(frame: &Value) -> Vec<u8> {
    data_encoding::HEXLOWER.decode(frame["hex"].as_str().unwrap_or_default().as_bytes()).unwrap()
}

/// Returns what must be the same in an event of Consul and one of herald.
fn comparable(event: &Event) -> (bool, bool, Vec<InstanceUpdate>) {
    let convert = |mut update: InstanceUpdate| {
        let row = update.row.as_mut().unwrap();
        let (node, service) = (row.node.as_mut().unwrap(), row.service.as_mut().unwrap());
        if update.is_removed {
            // An agent reads no other field of an instance that has gone.
            return InstanceUpdate::removal(&node.name, &service.id, &service.name);
        }
        (node.indexes, service.indexes, service.proxy) = (None, None, None);
        for check in &mut row.checks {
            check.indexes = None;
            // One recording has an invented type, which herald derives from the definition instead.
            check.check_type = check.check_type.replace("ktype", "http");
        }
        row.checks.sort_by(|one, other| one.id.cmp(&other.id));
        update
    };
    let updates = updates(event).unwrap().into_iter().map(convert).collect();
    (event.new_snapshot_to_follow, event.end_of_snapshot, updates)
}

/// Makes the write that causes the recorded `event`. It is built from the recording's own decoding, so
/// that a wrong field number in herald makes a difference.
async fn cause(agent: &TestAgent, event: &Value) {
    // One write to a node changes all its instances.
    let update = &event.pointer("/EventBatch/Events/0").unwrap_or(event)["ServiceHealth"];
    let row = &update["CheckServiceNode"];
    let (node, service) = (&row["Node"], &row["Service"]);
    if update["Op"] == 1 {
        let body = json!({"Node": node["Node"], "ServiceID": service["ID"]});
        agent.put("/v1/catalog/deregister", body).await;
    } else if update.is_object() {
        let mut checks = row["Checks"].clone();
        for check in checks.as_array_mut().into_iter().flatten() {
            let definition = check["Definition"].as_object_mut().unwrap();
            definition.values_mut().for_each(to_rpc);
        }
        let registration = json!({
            "Datacenter": "dc1", "ID": node["ID"], "Node": node["Node"], "Address": node["Address"],
            "NodeMeta": node["Meta"], "TaggedAddresses": node["TaggedAddresses"], "Service": service, "Checks": checks,
            "Locality": node["Locality"],
        });
        // Unlike the HTTP API, the agent RPC takes every field of a check.
        let mut call = vec![0];
        for value in [json!({"ServiceMethod": "Catalog.Register", "Seq": 1}), registration] {
            wire::json::write(&value, &mut Writer::old_dialect(&mut call));
        }
        let mut stream = TcpStream::connect(agent.rpc()).await.unwrap();
        stream.write_all(&call).await.unwrap();
        let mut response = Vec::new();
        stream.read_buf(&mut response).await.unwrap();
        assert_eq!(wire::json::read(&mut Reader::new(&response)).unwrap()["Error"], "");
    }
}

/// Converts a duration or a map of headers to the form that the agent RPC has.
fn to_rpc(value: &mut Value) {
    if let Some(seconds) = value.get("seconds").or(value.get("Seconds")) {
        *value = (seconds.as_u64().unwrap() * 1_000_000_000).into();
    } else if *value == json!({}) {
        *value = Value::Null;
    }
    for (_, header) in value.as_object_mut().into_iter().flatten() {
        *header = header["Value"].take();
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
    /// Sends the request in the first of `frames`, once the catalog has the instances of the recorded
    /// snapshot. Returns whether there is such a snapshot.
    async fn subscribe(&mut self, agent: &TestAgent, frames: &[Value]) -> bool {
        let later = frames.iter().filter(|it| it["from"] == "server" && it["what"] == "DATA");
        let mut events = later.map(|it| &it["message"]).peekable();
        let has_snapshot = frames[0]["message"]["Index"].is_null()
            || events.peek().unwrap()["NewSnapshotToFollow"] == true;
        for event in events.take_while(|it| has_snapshot && it["EndOfSnapshot"] != true) {
            cause(agent, event).await;
        }
        self.stream.write_all(&bytes(&frames[0])).await.unwrap();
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
        let mut payload = vec![0; (&header[..]).get_uint(3).try_into().unwrap()];
        self.stream.read_exact(&mut payload).await.unwrap();
        match (header[3], header[4] & END_OR_ACK != 0) {
            (DATA, _) => self.data.extend(payload),
            (PING, true) => self.unanswered_pings -= 1,
            (HEADERS, true) => return true,
            _ => {}
        }
        false
    }

    async fn read_event(&mut self) -> Event {
        loop {
            let length =
                self.data.get(1..PREFIX_BYTES).map(|mut it| it.get_u32() as usize + PREFIX_BYTES);
            if let Some(length) = length.filter(|it| *it <= self.data.len()) {
                return Event::decode(&self.data.split_to(length)[PREFIX_BYTES..]).unwrap();
            }
            assert!(!self.read_frame().await, "the stream has ended");
        }
    }
}

async fn wait_for_subscriptions(agent: &TestAgent, count: usize) {
    let (path, gauge) =
        ("/v1/agent/metrics?format=prometheus", format!("herald_subscriptions {count}\n"));
    eventually(async || get(agent.http_address(), path).await.text().contains(&gauge)).await;
}

async fn replay(name: &str) {
    let agent = start().await;
    let empty = get(agent.http_address(), "/v1/snapshot").await.body;
    let stream = TcpStream::connect(agent.rpc()).await.unwrap();
    let mut peer = Peer { stream, data: BytesMut::new(), unanswered_pings: 0 };
    let recording = recording(name);
    let frames = recording.as_array().unwrap();
    let (mut is_in_snapshot, mut open) = (false, 0);
    for (position, frame) in frames.iter().enumerate() {
        let is_flagged = frame["flags"].as_u64().is_some_and(|it| it & u64::from(END_OR_ACK) != 0);
        match (frame["from"].as_str().unwrap(), frame["what"].as_str().unwrap()) {
            ("agent", "DATA") => {
                is_in_snapshot = peer.subscribe(&agent, &frames[position..]).await;
                open += 1;
            }
            ("agent", what) => {
                peer.unanswered_pings += usize::from(what == "PING" && !is_flagged);
                open -= usize::from(what == "RST_STREAM");
                peer.stream.write_all(&bytes(frame)).await.unwrap();
            }
            (_, "DATA") => {
                if !is_in_snapshot {
                    cause(&agent, &frame["message"]).await;
                }
                let expected = Event::decode(&bytes(frame)[HEADER_BYTES + PREFIX_BYTES..]).unwrap();
                let event = peer.read_event().await;
                assert_eq!(comparable(&event), comparable(&expected), "frame {position}");
                assert_eq!(event.index > 0, expected.index > 0, "frame {position}");
                is_in_snapshot &= !event.end_of_snapshot;
            }
            (_, "HEADERS") if is_flagged => {
                agent.http.send(Method::PUT, "/v1/snapshot", empty.clone().into()).await.unwrap();
                while !peer.read_frame().await {}
                open -= 1;
            }
            _ => {}
        }
    }
    while peer.unanswered_pings > 0 {
        peer.read_frame().await;
    }
    assert!(peer.data.is_empty(), "herald has sent more events than Consul");
    wait_for_subscriptions(&agent, open).await;
    agent.stop().await;
}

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
    for message in recordings.iter().flat_map(|it| it.as_array().unwrap()) {
        let (decoded, bytes) = (&message["decoded"], bytes(message));
        if message["message"] == "SubscribeRequest" {
            assert_eq!(
                SubscribeRequest::decode(&*bytes).unwrap().encode_to_vec(),
                bytes,
                "{decoded}"
            );
            continue;
        }
        let update = &decoded["ServiceHealth"];
        let service = &update["CheckServiceNode"]["Service"];
        // The recorded connections have the other kinds of event, and herald has no proxies.
        if service.is_object() && update["Op"] != 1 && service["Kind"].is_null() {
            let agent = start().await;
            cause(&agent, decoded).await;
            let channel = Channel::open(agent.rpc()).await.unwrap();
            let mut subscription =
                channel.subscribe(&request(service["Service"].as_str().unwrap())).await.unwrap();
            assert_eq!(
                comparable(&subscription.next().await.unwrap()),
                comparable(&Event::decode(&*bytes).unwrap())
            );
            agent.stop().await;
        }
    }
}
