//! Test fixtures: a server with an in-memory catalog and gossip pools on loopback, and calls
//! recorded from Consul to compare against.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use herald_acl::object::{Link, Object as _, Policy, Token, new_id};
use herald_acl::{AccessControl, DefaultPolicy};
use herald_base::metrics::Metrics;
use herald_base::msgpack::{Reader, Writer};
use herald_base::task::Tasks;
use herald_gossip::admission::AdmitAll;
use herald_gossip::membership::Membership;
use herald_gossip::pool::{self, Pool, Scope};
use herald_gossip::serf::{self, LocalNode};
use herald_gossip::{swim, wire};
use herald_raft as raft;
use herald_rpc::{Call, Service as _, ServiceError};
use herald_store::acl::Mode;
use herald_store::open_server;
use herald_types::{Index, RequestContext};

use super::RpcService;
use crate::wire::{Decode, Encode};
use crate::{Api, Config};

/// The server address in the recordings.
const SERVER: &str = "127.0.0.81:27300";

/// The encoded response to a call.
pub(super) type CallResult = Result<Vec<u8>, ServiceError>;

/// A server named `rsrv` in `dc1`.
pub(super) struct Fixture {
    pub(super) service: RpcService,
    /// Keeps the pools' tasks alive.
    tasks: Tasks,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        Self::in_datacenter("dc1").await
    }

    /// Creates a server like `new`, but in `datacenter`.
    pub(super) async fn in_datacenter(datacenter: &str) -> Self {
        let (writer, reader) = open_server();
        let (metrics, tasks) = (Metrics::new(), Tasks::new());
        let raft_node =
            raft::start_single_node_at(SERVER.parse().unwrap(), writer, &metrics, &tasks).await;
        let config = Config::new(datacenter.parse().unwrap(), SERVER.parse().unwrap());
        let membership = Membership {
            lan: pool(Scope::Lan, "rsrv", Ipv4Addr::LOCALHOST, &tasks),
            wan: Some(pool(Scope::Wan, "rsrv.dc1", Ipv4Addr::LOCALHOST, &tasks)),
        };
        let api = Api::new(config, reader, raft_node).with_gossip(Some(membership.clone()));
        Self { service: RpcService::new(api, membership, &metrics), tasks }
    }

    /// Enables ACLs, with a default policy of `deny`.
    pub(super) fn with_acls(mut self) -> Self {
        let mut access = AccessControl::default();
        (access.config.enabled, access.config.default_policy) = (true, DefaultPolicy::Deny);
        access.config.initial_management = Some("root".into());
        let server = self.service.api.server().unwrap();
        let config = Config { access: Arc::new(access), ..Config::clone(&server.config) };
        let api = Api::new(config, server.reader.clone(), server.raft.clone());
        self.service.api = api.with_gossip(Some(self.service.membership.clone()));
        self.service.api.start_acl_tasks(&Metrics::new(), &self.tasks);
        self
    }

    /// Creates a token with `secret`, and a policy for it with `rules`.
    pub(super) async fn grant(&self, secret: &str, rules: &str) {
        let mut policy = Policy {
            id: new_id(),
            name: new_id(),
            rules: Some(rules.to_owned()),
            ..Policy::default()
        };
        let mut token = Token::new("");
        secret.clone_into(&mut token.secret);
        token.policies.push(Link { id: policy.id.clone(), name: String::new() });
        self.write(policy.seal(Mode::Create)).await;
        self.write(token.seal(Mode::Create)).await;
    }

    /// Adds an agent to the LAN pool and waits until the server knows it.
    pub(super) async fn with_agent(self, name: &str) -> Self {
        let lan = &self.service.membership.lan;
        let agent = pool(Scope::Lan, name, Ipv4Addr::LOCALHOST, &self.tasks);
        let mut changes = lan.members_changed();
        let target = lan.address().to_string().parse().unwrap();
        // `false`: do not ignore user events from before the join.
        let joined = agent.join(&[target], false).await;
        assert_eq!(joined.reached, 1, "{:?}", joined.failed);
        while lan.members().len() < 2 {
            changes.changed().await.unwrap();
        }
        self
    }

    /// Adds an agent at `ip` whose name is already taken, and waits until the pool has rejected it.
    pub(super) async fn with_conflicting_agent(self, name: &str, ip: Ipv4Addr) -> Self {
        let lan = &self.service.membership.lan;
        let agent = pool(Scope::Lan, name, ip, &self.tasks);
        let target = lan.address().to_string().parse().unwrap();
        agent.join(&[target], false).await;
        while !lan.rejected_name_claim(name, ip.into()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self
    }

    /// Calls a method as a peer with a verified certificate.
    pub(super) async fn call(&self, method: &str, body: &[u8]) -> CallResult {
        self.call_as(true, method, body).await
    }

    /// Calls a method. `verified` is whether the caller presented a verified certificate.
    pub(super) async fn call_as(&self, verified: bool, method: &str, body: &[u8]) -> CallResult {
        let peer = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let call = Call { method, body, peer, verified };
        Ok(self.service.call(call).await?.parts().concat())
    }

    /// Calls a method from the address `ip`.
    pub(super) async fn call_from(&self, ip: Ipv4Addr, method: &str, body: &[u8]) -> CallResult {
        let call = Call { method, body, peer: ip.into(), verified: true };
        Ok(self.service.call(call).await?.parts().concat())
    }

    /// Encodes `request` and calls a method. Panics if the call fails.
    pub(super) async fn call_ok(&self, method: &str, request: &impl Encode) -> Vec<u8> {
        let response = self.call(method, &to_msgpack(request)).await;
        response.unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    /// Commits `operation` directly, without an RPC, and returns its Raft index.
    pub(super) async fn write(&self, operation: impl Into<herald_store::Operation>) -> Index {
        let context = RequestContext::default();
        let server = self.service.api.server().unwrap();
        server.commit(&context, vec![operation]).await.unwrap().0
    }
}

/// Starts a gossip pool in which the local member is `name`, on a free port of `ip`.
fn pool(scope: Scope, name: &str, ip: Ipv4Addr, tasks: &Tasks) -> Pool {
    let bind = SocketAddr::from((ip, 0));
    let config = pool::GossipPoolConfig {
        scope,
        bind,
        own: LocalNode {
            name: name.into(),
            address: bind,
            tags: BTreeMap::from([("dc".to_owned(), "dc1".to_owned())]),
        },
        swim: swim::SwimConfig {
            gossip_interval: Duration::from_millis(20),
            ..swim::SwimConfig::lan()
        },
        serf: serf::SerfConfig::default(),
        wire: wire::WireSettings {
            label: Arc::from([]),
            compress: true,
            verify_incoming: true,
            verify_outgoing: true,
        },
        keyring: None,
        keyring_file: None,
        snapshot: None,
        rejoin_after_leave: false,
        allowed_networks: Vec::new(),
        max_streams: 16,
    };
    Pool::start(config, Arc::new(AdmitAll), &Metrics::new(), tasks).unwrap()
}

pub(super) fn to_msgpack(value: &impl Encode) -> Vec<u8> {
    let mut out = Vec::new();
    value.write(&mut Writer::old_dialect(&mut out));
    out
}

pub(super) fn from_msgpack<'a, T: Decode<'a>>(bytes: &'a [u8]) -> T {
    T::read(&mut Reader::new(bytes)).unwrap()
}

/// A recorded call.
pub(super) struct RecordedCall {
    /// The call's sequence number.
    pub(super) sequence: u64,
    pub(super) method: String,
    pub(super) request: Vec<u8>,
    /// The error that the server returned; empty on success.
    pub(super) error: String,
    pub(super) response: Vec<u8>,
    /// Whether the server had ACLs enabled.
    pub(super) acl_enabled: bool,
    /// Whether a real Consul agent sent the request, rather than the test client. Agents write
    /// every field, in order.
    pub(super) canonical: bool,
}

/// Loads the calls of a recording in `tests/vectors/rpc`, skipping snapshot connections.
pub(super) fn recorded_calls(file: &str) -> Vec<RecordedCall> {
    let entries = entries(file).into_iter();
    let calls = entries.filter(|entry| !text(entry, "method").starts_with("SNAPSHOT"));
    calls.map(|entry| RecordedCall::from_json(&entry)).collect()
}

/// Loads the request and response of each snapshot connection in a recording. The request's first
/// byte, which selects the protocol, is removed.
pub(super) fn recorded_snapshots(file: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
    let entries = entries(file).into_iter();
    let snapshots = entries.filter(|entry| text(entry, "method").starts_with("SNAPSHOT"));
    let pair = |entry| {
        (hex_field(&entry, "request_hex")[1..].to_owned(), hex_field(&entry, "response_hex"))
    };
    snapshots.map(pair).collect()
}

/// Loads the JSON entries of a recording.
fn entries(file: &str) -> Vec<serde_json::Value> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/vectors/rpc");
    let text = std::fs::read(directory.join(file)).unwrap();
    serde_json::from_slice(&text).unwrap()
}

fn text<'a>(entry: &'a serde_json::Value, name: &str) -> &'a str {
    entry[name].as_str().unwrap_or_default()
}

fn hex_field(entry: &serde_json::Value, name: &str) -> Vec<u8> {
    let hex = text(entry, name).as_bytes();
    data_encoding::HEXLOWER.decode(hex).unwrap()
}

impl RecordedCall {
    fn from_json(entry: &serde_json::Value) -> Self {
        // A recorded message is a header followed by the body.
        let body = |bytes: Vec<u8>| {
            let mut reader = Reader::new(&bytes);
            reader.skip().unwrap();
            reader.remaining().to_owned()
        };
        let header = &entry["decoded"]["response_header"];
        let error = &entry["decoded"]["response_header"]["Error"];
        Self {
            sequence: header["Seq"].as_u64().unwrap(),
            method: text(entry, "method").to_owned(),
            request: body(hex_field(entry, "request_hex")),
            error: error.as_str().unwrap().to_owned(),
            response: body(hex_field(entry, "response_hex")),
            acl_enabled: text(entry, "source").contains("ACL on"),
            canonical: text(entry, "source").starts_with("agent")
                && !text(entry, "source").contains("test client"),
        }
    }
}
