//! User events: which gossiped events an agent retains, and the endpoints that list and fire them.
//!
//! Both kinds of test agent run in this process, and are named `n1` by default. A `TestAgent` is a
//! whole agent. A `Node` has only some of an agent's components, including the HTTP API.

use serde_json::json;

use herald_gossip::serf::UserEvent;
use herald_msgpack::Writer;

use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::get;
use crate::support::node::Node;

/// Builds a gossiped user event whose Lamport time is `number` and whose ID ends in `number`.
/// `fields` uses the wire keys: `p` for the payload, and `nf`, `sf` and `tf` for the node, service
/// and tag filters.
fn user_event(number: u8, name: &str, fields: &[(&str, &str)]) -> UserEvent {
    let mut payload = Vec::new();
    let mut writer = Writer::new(&mut payload);
    // The map also has the keys `ID`, `n` (the name) and `v`.
    writer.map(fields.len() + 3);
    for (key, value) in [("ID", &*id(number)), ("n", name)].iter().chain(fields) {
        writer.string(key);
        writer.string(value);
    }
    // `v` is the version of the event format.
    writer.string("v");
    writer.unsigned(1_u8);
    UserEvent {
        time: u64::from(number),
        name: format!("consul:event:{name}"),
        payload,
        coalesce: false,
    }
}

/// Returns the UUID of event `number`. The `X-Consul-Index` of an event list is derived from the ID
/// of its newest event, and for this ID it is `number`.
fn id(number: u8) -> String {
    format!("00000000-0000-0000-0000-0000000000{number:02x}")
}

impl Node {
    /// Passes `event` to the node as if it had arrived by gossip.
    fn deliver(&self, event: UserEvent) {
        // `send` returns the number of receivers, and the node is the only one.
        assert_eq!(self.event_sender.send(event).unwrap(), 1);
    }

    /// Waits until the newest listed event is `last`, and returns the names of all listed events.
    async fn events_until(&self, last: &str) -> Vec<String> {
        let mut names = Vec::new();
        eventually(async || {
            let listed = self.get("/v1/event/list").await.json();
            let events = listed.as_array().unwrap().iter();
            names = events.map(|event| event["Name"].as_str().unwrap().to_owned()).collect();
            names.last().is_some_and(|name| name == last)
        })
        .await;
        names
    }
}

#[tokio::test]
async fn events_are_listed_with_the_index_of_the_newest() {
    let node = Node::start().await;
    let empty = node.get("/v1/event/list").await;
    assert_eq!((empty.text().as_str(), empty.index()), ("[]", 1));
    assert_eq!(empty.header("X-Consul-KnownLeader"), None);

    node.deliver(user_event(5, "deploy", &[("p", "now"), ("nf", "^n")]));
    node.deliver(user_event(6, "drain", &[]));
    assert_eq!(node.events_until("drain").await, ["deploy", "drain"]);
    let both = node.get("/v1/event/list").await;
    assert_eq!(both.index(), 6);
    // "bm93" is "now" in base64.
    assert_eq!(
        both.json(),
        json!([
            {"ID": id(5), "Name": "deploy", "Payload": "bm93", "NodeFilter": "^n",
             "ServiceFilter": "", "TagFilter": "", "Version": 1, "LTime": 5},
            {"ID": id(6), "Name": "drain", "Payload": null, "NodeFilter": "",
             "ServiceFilter": "", "TagFilter": "", "Version": 1, "LTime": 6},
        ])
    );

    // The name filter is case-sensitive.
    let filtered = node.get("/v1/event/list?name=deploy").await;
    assert_eq!(filtered.json()[0]["LTime"], 5);
    assert_eq!(filtered.index(), 5);
    let other = node.get("/v1/event/list?name=Deploy").await;
    assert_eq!((other.text().as_str(), other.index()), ("[]", 1));
}

#[tokio::test]
async fn only_events_matching_this_agent_are_retained() {
    let node = Node::start().await;
    node.register(json!({"Name": "web", "ID": "w1", "Tags": ["v1"]})).await;
    // Three invalid events: one has a truncated payload, one lacks the `consul:event:` prefix, and
    // one has an empty msgpack map (0x80) as its payload.
    let mut broken = user_event(20, "broken", &[]);
    broken.payload.truncate(9);
    let mut unprefixed = user_event(21, "foreign", &[]);
    unprefixed.name = "foreign".to_owned();
    let mut nameless = user_event(22, "nameless", &[]);
    nameless.payload = vec![0x80];

    for event in [
        user_event(1, "node", &[("nf", "n1")]),
        user_event(2, "other-node", &[("nf", "n2")]),
        user_event(3, "service", &[("sf", "^web$")]),
        user_event(4, "other-service", &[("sf", "db")]),
        user_event(5, "tag", &[("sf", "w"), ("tf", "v[0-9]")]),
        user_event(6, "other-tag", &[("sf", "w"), ("tf", "v2")]),
        user_event(7, "invalid-regex", &[("nf", "[")]),
        // Remote execution uses this name internally.
        user_event(8, "_rexec", &[]),
        broken,
        unprefixed,
        nameless,
        user_event(9, "last", &[]),
    ] {
        node.deliver(event);
    }

    let retained = node.events_until("last").await;
    assert_eq!(retained, ["node", "service", "tag", "last"]);
}

#[tokio::test]
async fn event_list_blocks_while_index_matches_the_newest_event() {
    let node = Node::start().await;
    let address = node.address;
    // The index of a list without events is 1.
    let waiting = get(address, "/v1/event/list?index=1");
    let (first, ()) = tokio::join!(waiting, async { node.deliver(user_event(9, "one", &[])) });
    assert_eq!(first.json()[0]["Name"], "one");
    assert_eq!(first.index(), 9);

    // An event with another name does not wake the query. A matching event does, even though its
    // index is lower.
    let waiting = get(address, "/v1/event/list?name=one&index=9");
    let (second, ()) = tokio::join!(waiting, async {
        node.deliver(user_event(200, "two", &[]));
        node.events_until("two").await;
        node.deliver(user_event(3, "one", &[]));
    });
    assert_eq!(second.json()[1]["LTime"], 3);
    assert_eq!(second.index(), 3);

    // A query returns immediately if its index differs from the current one. With the current
    // index, it returns after the timeout.
    let other = node.get("/v1/event/list?index=4000").await;
    // Each pair is the number of events and the index.
    assert_eq!((other.json().as_array().unwrap().len(), other.index()), (3, 3));
    let same = node.get("/v1/event/list?name=one&index=3&wait=10ms").await;
    assert_eq!((same.json().as_array().unwrap().len(), same.index()), (2, 3));

    let bad = node.get("/v1/event/list?index=abc").await;
    assert_eq!((bad.status, bad.text().as_str()), (400, "Invalid index"));
}

#[tokio::test]
async fn invalid_events_are_rejected_with_400() {
    let node = Node::start().await;
    let long = "x".repeat(600);
    for (path, body, text) in [
        ("", "", "Missing name"),
        ("dep?tag=a", "", "Cannot provide tag filter without service filter"),
        ("dep?dc=dc2", "", "No path to datacenter"),
        (
            "dep",
            long.as_str(),
            "1 error occurred:\n\t* error broadcasting event to segment \"\": user event exceeds \
             configured limit of 512 bytes before encoding\n\n",
        ),
    ] {
        let reply = node.put(&format!("/v1/event/fire/{path}"), body).await;
        assert_eq!((reply.status, reply.text().as_str()), (400, text), "{path}");
    }
    for (query, filter_kind) in
        [("node=[", "node"), ("service=(", "service"), ("service=a&tag=[", "tag")]
    {
        let reply = node.put(&format!("/v1/event/fire/dep?{query}"), "").await;
        let expected = format!("Invalid {filter_kind} filter: error parsing regexp: ");
        let text = reply.text();
        // Consul rejects these filters with 500. herald uses 400, because they are client errors.
        assert!(reply.status == 400 && text.starts_with(&expected), "{text}");
    }
    assert_eq!(node.get("/v1/event/list").await.text(), "[]");
}

#[tokio::test]
async fn wrong_method_returns_405_with_allow_header() {
    let node = Node::start().await;
    for (reply, allow) in [
        (node.put("/v1/event/list", "").await, "OPTIONS,GET"),
        (node.get("/v1/event/fire/dep").await, "OPTIONS,PUT"),
        (node.get("/v1/agent/leave").await, "OPTIONS,PUT"),
        (node.get("/v1/agent/join/127.0.0.1").await, "OPTIONS,PUT"),
        (node.get("/v1/agent/force-leave/n2").await, "OPTIONS,PUT"),
    ] {
        assert_eq!((reply.status, reply.header("Allow")), (405, Some(allow)));
    }
}

#[tokio::test]
async fn agents_receive_new_leader_events() {
    let client = TestAgent::with_config(r#"{"server": false}"#).await;
    let mut events = client.lan_events();
    let join = format!(r#"{{"start_join": ["{}"]}}"#, client.lan());
    let server = TestAgent::try_named("n2", &join).await.unwrap();
    let received = tokio::time::timeout(std::time::Duration::from_secs(10), events.recv()).await;
    let event = received.expect("the event arrives in time").unwrap();
    assert_eq!(event.name, "consul:new-leader");
    assert_eq!(event.payload, b"n2");
    server.stop().await;
    client.stop().await;
}

/// The new leader's catalog may differ from the old leader's, so agents sync again.
#[tokio::test]
async fn agent_resyncs_its_services_after_an_election() {
    let agent = TestAgent::start_registered().await;
    agent.register(json!({"Name": "web", "Port": 80})).await;
    let instances = async || {
        let rows = get(agent.http_address(), "/v1/catalog/service/web").await;
        rows.json().as_array().unwrap().len()
    };
    eventually(async || instances().await == 1).await;

    // Simulate a catalog that has lost the service.
    let lost = json!({"Node": "n1", "ServiceID": "web"});
    // The sync after the first election may still be due, and bring the service back.
    eventually(async || {
        agent.put("/v1/catalog/deregister", lost.clone()).await;
        instances().await == 0
    })
    .await;

    agent.fire_new_leader_event().await;
    eventually(async || instances().await == 1).await;
    agent.stop().await;
}
