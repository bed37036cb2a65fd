//! The HTTP endpoints for gossip pools: members, joins, events and keyrings.

use std::net::SocketAddr;

use data_encoding::BASE64;
use serde_json::{Value, json};

use herald_gossip::keyring::{Key, Keyring};
use herald_gossip::membership::Membership;
use herald_types::MemberStatus;

use crate::gossip;
use crate::support::eventually;
use crate::support::http::{Reply, get, put, request};
use crate::support::in_process::InProcessApi;

mod addresses;
mod bootstrap;
mod clients;
pub(crate) mod clock;
mod console;
mod disk;
mod drain;
mod failover;
mod history;
mod keys;
mod load;
mod locks;
mod membership;
mod network;
mod request_limits;
pub(crate) mod restart;
mod unreachable;
mod watchers;

// The `Status` of a member in `/v1/agent/members`.
const ALIVE: u64 = 1;
const LEFT: u64 = 3;
const FAILED: u64 = 4;

/// An in-process HTTP API with its gossip pools, standing in for an agent.
struct Member {
    api: InProcessApi,
    lan: gossip::Node,
    wan: Option<gossip::Node>,
}

/// Starts a gossip pool member called `name`, with short gossip timers. `host` is the last byte of
/// its address, which is in 127.0.77.0/24.
fn pool(name: &str, host: u8, keyring: Option<&Keyring>) -> gossip::Node {
    let mut setup = gossip::setup(name, host);
    setup.config.bind = SocketAddr::from(([127, 0, 77, host], 0));
    setup.config.own.address = setup.config.bind;
    setup.config.keyring = keyring.cloned();
    if keyring.is_some() {
        // Keyring operations time out after 16 gossip intervals. With the usual test interval that
        // is 320 ms, and a busy machine can stall for longer.
        setup.config.swim.gossip_interval = std::time::Duration::from_millis(200);
    }
    setup.start()
}

impl Member {
    /// Starts a client agent, which is in the LAN pool only. `host` is the last byte of its
    /// address.
    async fn client(name: &str, host: u8) -> Self {
        Self::from_pools(pool(name, host, None), None).await
    }

    /// Starts a server, which is in the LAN and the WAN pool. `host` is the last byte of its
    /// address. Without a `keyring`, gossip is not encrypted.
    async fn server(name: &str, host: u8, keyring: Option<&Keyring>) -> Self {
        let wan = pool(&format!("{name}.dc1"), host, keyring);
        Self::from_pools(pool(name, host, keyring), Some(wan)).await
    }

    async fn from_pools(lan: gossip::Node, wan: Option<gossip::Node>) -> Self {
        let membership =
            Membership { lan: lan.pool.clone(), wan: wan.as_ref().map(|wan| wan.pool.clone()) };
        let api = InProcessApi::with_membership(membership).await;
        Self { api, lan, wan }
    }

    async fn get(&self, path: &str) -> Reply {
        get(self.api.address, path).await
    }

    async fn put(&self, path: &str, body: &str) -> Reply {
        put(self.api.address, path, body).await
    }

    /// Joins `other` through the API.
    async fn join(&self, other: &Self) {
        let path = format!("/v1/agent/join/{}", other.lan.address());
        let reply = self.put(&path, "").await;
        assert_eq!((reply.status, reply.text().as_str()), (200, ""));
        assert_eq!(reply.header("Content-Type"), None);
    }

    /// Returns the name and status code of each member listed by `/v1/agent/members` with the query
    /// string `query`.
    async fn members(&self, query: &str) -> Vec<(String, u64)> {
        let list = self.get(&format!("/v1/agent/members{query}")).await.json();
        let members = list.as_array().unwrap().iter();
        members
            .map(|member| {
                let name = member["Name"].as_str().unwrap().to_owned();
                (name, member["Status"].as_u64().unwrap())
            })
            .collect()
    }

    /// Waits until the LAN members have exactly these names and status codes.
    async fn wait_for_members(&self, expected: &[(&str, u64)]) {
        eventually(async || {
            let members = self.members("").await;
            let actual = members.iter().map(|(name, status)| (name.as_str(), *status));
            actual.eq(expected.iter().copied())
        })
        .await;
    }

    async fn events(&self, name: &str) -> Value {
        self.get(&format!("/v1/event/list?name={name}")).await.json()
    }

    async fn kill(self) {
        self.lan.kill().await;
        if let Some(wan) = self.wan {
            wan.kill().await;
        }
    }
}

#[tokio::test]
async fn agents_join_fail_and_are_forced_to_leave() {
    let server = Member::server("n1", 1, None).await;
    let client = Member::client("n2", 2).await;
    client.join(&server).await;
    server.wait_for_members(&[("n1", ALIVE), ("n2", ALIVE)]).await;

    let listed = client.get("/v1/agent/members?segment=_all").await.json();
    assert_eq!(listed[0]["Addr"], "127.0.77.1");
    assert_eq!(listed[0]["Port"], server.lan.address().port());
    // These are the current protocol version of Serf, and the highest one of memberlist.
    assert_eq!(listed[0]["DelegateCur"], 4);
    assert_eq!(listed[0]["ProtocolMax"], 5);
    assert_eq!(server.members("?wan=1").await, [("n1.dc1".to_owned(), ALIVE)]);
    assert_eq!(client.get("/v1/agent/members?wan=1").await.text(), "null");

    let unknown = server.put("/v1/agent/force-leave/n9", "").await;
    let text = "agent: No node found with name 'n9'";
    assert_eq!((unknown.status, unknown.text().as_str()), (500, text));

    client.kill().await;
    server.wait_for_members(&[("n1", ALIVE), ("n2", FAILED)]).await;

    let reply = server.put("/v1/agent/force-leave/n2", "").await;
    assert_eq!((reply.status, reply.text().as_str()), (200, ""));
    server.wait_for_members(&[("n1", ALIVE), ("n2", LEFT)]).await;

    let pruned = server.put("/v1/agent/force-leave/n2?prune", "").await;
    assert_eq!((pruned.status, pruned.text().as_str()), (200, ""));
    server.wait_for_members(&[("n1", ALIVE)]).await;
    server.kill().await;
}

#[tokio::test]
async fn force_leave_removes_failed_server_from_wan_pool_by_full_name() {
    let first = Member::server("n1", 11, None).await;
    let second = Member::server("n2", 12, None).await;
    second.join(&first).await;
    let wan = first.wan.as_ref().unwrap();
    let path = format!("/v1/agent/join/{}?wan=1", wan.address());
    assert_eq!(second.put(&path, "").await.status, 200);
    wan.wait_for_status("n2.dc1", MemberStatus::Alive).await;

    second.kill().await;
    wan.wait_for_status("n2.dc1", MemberStatus::Failed).await;
    first.wait_for_members(&[("n1", ALIVE), ("n2", FAILED)]).await;

    assert_eq!(first.put("/v1/agent/force-leave/n2", "").await.status, 200);
    wan.wait_for_status("n2.dc1", MemberStatus::Left).await;
    first.kill().await;
}

#[tokio::test]
async fn datacenter_is_listed_until_its_servers_have_left() {
    // Starts the WAN pool member of a server in `datacenter`.
    let server = |datacenter: &str, host| {
        let mut setup = gossip::setup(&format!("n1.{datacenter}"), host);
        setup.config.own.tags = gossip::tags(&[("role", "consul"), ("dc", datacenter)]);
        setup.start()
    };
    let local = server("dc1", 41);
    let other = server("dc2", 42);
    let member = Member::from_pools(pool("n1", 43, None), Some(local)).await;
    let datacenters = async || member.get("/v1/catalog/datacenters").await.json();
    assert_eq!(datacenters().await, json!(["dc1"]));

    let path = format!("/v1/agent/join/{}?wan=1", other.address());
    assert_eq!(member.put(&path, "").await.status, 200);
    eventually(async || datacenters().await == json!(["dc1", "dc2"])).await;

    other.kill().await;
    let wan = member.wan.as_ref().unwrap();
    wan.wait_for_status("n1.dc2", MemberStatus::Failed).await;
    assert_eq!(datacenters().await, json!(["dc1", "dc2"]));

    // Without `?wan=1`, `force-leave` does not find a member of another datacenter.
    let reply = member.put("/v1/agent/force-leave/n1.dc2", "").await;
    assert_eq!(reply.status, 500);

    // Mark the member as left directly in the WAN pool, bypassing the API.
    let prune = false;
    wan.pool.force_leave("n1.dc2", prune).await.unwrap();
    eventually(async || datacenters().await == json!(["dc1"])).await;
    member.kill().await;
}

#[tokio::test]
async fn failed_join_names_the_address() {
    let client = Member::client("n1", 21).await;
    for (path, text) in [
        (
            "127.0.77.254:1",
            "1 error occurred:\n\t* Failed to join 127.0.77.254:1: dial tcp 127.0.77.254:1: \
             connect: connection refused\n\n",
        ),
        ("127.0.77.254?wan=1", "Must be a server to join WAN cluster"),
    ] {
        let reply = client.put(&format!("/v1/agent/join/{path}"), "").await;
        assert_eq!((reply.status, reply.text().as_str()), (500, text));
    }

    let no_address = client.put("/v1/agent/join/", "").await;
    assert_eq!((no_address.status, no_address.text().as_str()), (400, "Missing address to join"));
    client.kill().await;
}

#[tokio::test]
async fn leave_endpoint_responds_after_the_leave_completes() {
    let remaining = Member::client("n1", 31).await;
    let leaving = Member::client("n2", 32).await;
    leaving.join(&remaining).await;
    remaining.wait_for_members(&[("n1", ALIVE), ("n2", ALIVE)]).await;

    let reply = leaving.put("/v1/agent/leave", "").await;
    assert_eq!((reply.status, reply.text().as_str()), (200, ""));
    remaining.wait_for_members(&[("n1", ALIVE), ("n2", LEFT)]).await;
    remaining.kill().await;
    leaving.kill().await;
}

#[tokio::test]
async fn events_reach_matching_agents() {
    let first = Member::client("n1", 41).await;
    let second = Member::client("n2", 42).await;
    second.join(&first).await;
    first.wait_for_members(&[("n1", ALIVE), ("n2", ALIVE)]).await;

    let fired = second.put("/v1/event/fire/deploy?node=^n", "v1").await.json();
    assert_eq!(fired["Payload"], BASE64.encode(b"v1"));
    // `LTime` is the event's Lamport time. Only the event list reports it.
    assert_eq!(fired["LTime"], 0);
    for member in [&first, &second] {
        eventually(async || member.events("deploy").await != json!([])).await;
        let listed = member.events("deploy").await;
        assert_eq!(listed[0]["ID"], fired["ID"]);
        assert_eq!(listed[0]["NodeFilter"], "^n");
        assert!(listed[0]["LTime"].as_u64().unwrap() > 0);
        assert_eq!(listed.as_array().unwrap().len(), 1);
    }

    // With this payload, the encoded event is one byte longer than the gossip pool allows.
    let long = "x".repeat(430);
    let reply = first.put("/v1/event/fire/deploy", &long).await;
    let text = "1 error occurred:\n\t* error broadcasting event to segment \"\": user event \
                exceeds configured limit of 512 bytes after encoding\n\n";
    assert_eq!((reply.status, reply.text().as_str()), (400, text));
    first.kill().await;
    second.kill().await;
}

/// Returns the body of a keyring request for a key that is `byte` repeated 16 times.
fn key_body(byte: u8) -> String {
    json!({"Key": BASE64.encode(&[byte; 16])}).to_string()
}

#[tokio::test]
async fn keys_are_rotated_on_both_pools_through_the_api() {
    let keyring = Keyring::new(Key::new(&[b'a'; 16]).unwrap());
    let first = Member::server("n1", 51, Some(&keyring)).await;
    let second = Member::server("n2", 52, Some(&keyring)).await;
    second.join(&first).await;
    first.wait_for_members(&[("n1", ALIVE), ("n2", ALIVE)]).await;
    let path = "/v1/operator/keyring";
    // Sends a keyring request: POST installs a key, PUT makes it the primary key, and DELETE
    // removes it.
    let keyring_request = async |method: &str, byte: u8| {
        let reply = request(first.api.address, method, path, &[], &key_body(byte)).await;
        (reply.status, reply.text())
    };
    let success = (200, String::new());

    // The servers have joined only in the LAN pool, so the WAN pool has a single member.
    let missing = keyring_request("PUT", b'b').await;
    let text = "5 errors occurred:\n\
                \t* WAN error: 1/1 nodes reported failure\n\
                \t* n1.dc1: requested key is not in the keyring\n\
                \t* dc1 (LAN) error: 2/2 nodes reported failure\n\
                \t* n1: requested key is not in the keyring\n\
                \t* n2: requested key is not in the keyring\n\n";
    assert_eq!(missing, (500, text.to_owned()));

    assert_eq!(keyring_request("POST", b'b').await, success);
    assert_eq!(keyring_request("PUT", b'b').await, success);
    let old = BASE64.encode(&[b'a'; 16]);
    let new = BASE64.encode(&[b'b'; 16]);
    let listed = first.get(&format!("{path}?relay-factor=1")).await.json();
    assert_eq!(
        listed,
        json!([
            {"WAN": true, "Datacenter": "dc1", "Segment": "", "NumNodes": 1,
             "Keys": {&old: 1, &new: 1}, "PrimaryKeys": {&new: 1}},
            {"WAN": false, "Datacenter": "dc1", "Segment": "", "NumNodes": 2,
             "Keys": {&old: 2, &new: 2}, "PrimaryKeys": {&new: 2}},
        ])
    );

    assert_eq!(keyring_request("DELETE", b'a').await, success);
    let local = second.get(&format!("{path}?local-only=true")).await.json();
    assert_eq!(local.as_array().unwrap().len(), 1);
    assert_eq!(local[0]["WAN"], false);
    assert_eq!(local[0]["Keys"], json!({&new: 2}));

    let (status, text) = keyring_request("DELETE", b'b').await;
    assert_eq!(status, 500);
    assert!(text.contains("\t* n1: removing the primary key is not allowed\n"), "{text}");
    first.kill().await;
    second.kill().await;
}

#[tokio::test]
async fn keyring_operations_fail_without_encryption_and_on_clients() {
    let server = Member::server("n1", 61, None).await;
    let client = Member::client("n2", 62).await;

    let empty = "4 errors occurred:\n\
                 \t* WAN error: 1/1 nodes reported failure\n\
                 \t* n1.dc1: Keyring is empty (encryption not enabled)\n\
                 \t* dc1 (LAN) error: 1/1 nodes reported failure\n\
                 \t* n1: Keyring is empty (encryption not enabled)\n\n";
    let reply = server.get("/v1/operator/keyring").await;
    assert_eq!((reply.status, reply.text().as_str()), (500, empty));

    let no_keyring = empty.replace("Keyring is empty", "No keyring to modify");
    let address = server.api.address;
    let reply = request(address, "POST", "/v1/operator/keyring", &[], &key_body(b'a')).await;
    assert_eq!((reply.status, reply.text()), (500, no_keyring));

    let reply = client.get("/v1/operator/keyring").await;
    let text = "keyring operations must run against a server node";
    assert_eq!((reply.status, reply.text().as_str()), (500, text));
    server.kill().await;
    client.kill().await;
}
