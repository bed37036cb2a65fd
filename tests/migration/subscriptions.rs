//! Subscriptions to a service's instances, in the cases that the recorded streams do not show:
//! tokens, slow subscribers, other datacenters and bad calls.

use serde_json::{Value, json};

use herald_streaming::SUBSCRIBE_PATH;
use herald_streaming::messages::{InstanceUpdate, SubscribeRequest};

use crate::acl::ROOT;
use crate::support::agent::TestAgent;
use crate::support::cluster::TestCluster;
use crate::support::eventually;
use crate::support::http::{self, get};
use crate::support::subscription::{Channel, Ended, Subscription, request, updates};

// The gRPC status codes with which a server ends a call.
const UNKNOWN: u8 = 2;
const INVALID_ARGUMENT: u8 = 3;
const RESOURCE_EXHAUSTED: u8 = 8;
const ABORTED: u8 = 10;
const UNIMPLEMENTED: u8 = 12;
const UNAVAILABLE: u8 = 14;

fn registration(node: &str, service: &str, tag: &str) -> Value {
    json!({"Node": node, "Address": "10.0.0.1", "Service": {"Service": service, "Tags": [tag]}})
}

fn nodes(updates: Vec<InstanceUpdate>) -> Vec<String> {
    updates.into_iter().map(|update| update.row.unwrap().node.unwrap().name).collect()
}

/// Reads the next event, and returns the nodes of the instances in it.
async fn next_nodes(subscription: &mut Subscription) -> Vec<String> {
    nodes(updates(&subscription.next().await.unwrap()).unwrap())
}

/// Reads the remaining events, and returns the gRPC status and its message.
async fn read_to_end(mut subscription: Subscription) -> Ended {
    loop {
        if let Err(error) = subscription.next().await {
            return error.downcast().unwrap();
        }
    }
}

/// Reads the remaining events, and returns the gRPC status.
async fn final_status(subscription: Subscription) -> u8 {
    let Ended(status, _) = read_to_end(subscription).await;
    status
}

/// Subscribes to the instances of `service` with an ACL token.
async fn subscribe_as(channel: &Channel, token: &str, service: &str) -> Subscription {
    let request = SubscribeRequest { token: token.to_owned(), ..request(service) };
    channel.subscribe(&request).await.unwrap()
}

/// Sends a PUT with the management token.
async fn put_as_root(agent: &TestAgent, path: &str, body: &Value) -> http::Reply {
    let headers = [("X-Consul-Token", ROOT)];
    http::request(agent.http_address(), "PUT", path, &headers, &body.to_string()).await
}

#[tokio::test]
async fn subscriber_sees_what_its_token_may_read_until_that_changes() {
    let tokens = json!({"initial_management": ROOT, "agent": ROOT});
    let config = json!({"acl": {"enabled": true, "default_policy": "deny", "tokens": tokens}});
    let agent = TestAgent::with_config(&config.to_string()).await;
    let put = async |path: &str, body: Value| put_as_root(&agent, path, &body).await;
    let register =
        async |node, tag| put("/v1/catalog/register", registration(node, "web", tag)).await.status;
    eventually(async || register("open", "").await == 200).await;
    register("closed", "").await;
    let rules = r#"service "web" { policy = "read" } node "open" { policy = "read" }"#;
    let policy = put("/v1/acl/policy", json!({"Name": "web", "Rules": rules})).await.json();
    let token = put("/v1/acl/token", json!({"Policies": [{"Name": "web"}]})).await.json();
    let secret = token["SecretID"].as_str().unwrap();
    let channel = Channel::open(agent.rpc()).await.unwrap();
    let subscribe = async |token: &str| subscribe_as(&channel, token, "web").await;

    // The three subscribers may read both nodes, only `open`, and no node.
    let mut all = subscribe(ROOT).await;
    let mut some = subscribe(secret).await;
    let mut none = subscribe("").await;
    assert_eq!(nodes(all.snapshot().await.unwrap()), ["closed", "open"]);
    assert_eq!(nodes(some.snapshot().await.unwrap()), ["open"]);
    assert_eq!(none.snapshot().await.unwrap(), []);
    for node in ["closed", "open"] {
        register(node, "changed").await;
        assert_eq!(next_nodes(&mut all).await, [node]);
    }
    // `closed` changed first, but this subscriber got no event for it.
    assert_eq!(next_nodes(&mut some).await, ["open"]);

    // The rules apply to the registered name, whichever spelling is subscribed to.
    let rules = r#"service_prefix "" { policy = "read" } service "web" { policy = "deny" } node_prefix "" { policy = "read" }"#;
    put("/v1/acl/policy", json!({"Name": "others", "Rules": rules})).await;
    let denied = put("/v1/acl/token", json!({"Policies": [{"Name": "others"}]})).await.json();
    for (token, count) in [(secret, 1), (denied["SecretID"].as_str().unwrap(), 0)] {
        let mut subscription = subscribe_as(&channel, token, "WEB").await;
        assert_eq!(subscription.snapshot().await.unwrap().len(), count);
    }

    // Take the service out of the policy. The server ends the token's subscription, and a new
    // subscription sees no instances.
    let path = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap());
    put(&path, json!({"Name": "web", "Rules": r#"node_prefix "" { policy = "read" }"#})).await;
    assert_eq!(final_status(some).await, ABORTED);
    assert_eq!(subscribe(secret).await.snapshot().await.unwrap(), []);
    // The other token's subscription goes on.
    register("open", "again").await;
    assert_eq!(next_nodes(&mut all).await, ["open"]);

    let unknown_token = subscribe("00000000-1111-4222-8333-444444444444").await;
    let Ended(status, message) = read_to_end(unknown_token).await;
    assert_eq!(status, UNKNOWN, "{message}");
    assert!(message.contains("ACL not found"), "{message}");
    agent.stop().await;
}

#[tokio::test]
async fn slow_subscriber_begins_again_and_delays_nobody() {
    let agent = TestAgent::start_registered().await;
    let channel = Channel::open(agent.rpc()).await.unwrap();
    let subscribe = async |service| channel.subscribe(&request(service)).await.unwrap();
    let slow = subscribe("web").await;
    let mut fast = subscribe("WEB").await;
    let mut other = subscribe("db").await;
    fast.snapshot().await.unwrap();
    other.snapshot().await.unwrap();

    // `slow` never reads. Each change has about 4 kB, so the first changes fill its stream's window
    // of 64 kB, and it falls behind on the others.
    for number in 0..60 {
        let mut registration = registration("a", "web", "");
        registration["Check"] = json!({"Name": "long", "Output": format!("{number:4000}")});
        agent.register_in_catalog(registration).await;
        assert_eq!(next_nodes(&mut fast).await, ["a"]);
    }

    assert_eq!(final_status(slow).await, ABORTED);
    // The subscriber of `db` has received none of the events of `web`, so this event is its next.
    agent.register_in_catalog(registration("b", "db", "")).await;
    assert_eq!(next_nodes(&mut other).await, ["b"]);
    agent.stop().await;
}

#[tokio::test]
async fn bad_call_is_ended_at_once_and_the_connection_stays() {
    let agent = TestAgent::start_registered().await;
    let channel = Channel::open(agent.rpc()).await.unwrap();

    for (path, message, status) in [
        ("/hashicorp.consul.internal.peering.PeeringService/PeeringList", &[][..], UNIMPLEMENTED),
        // This message is not valid protobuf, and the next exceeds the limit of 8,192 bytes.
        (SUBSCRIBE_PATH, &[0xff], INVALID_ARGUMENT),
        (SUBSCRIBE_PATH, &[0; 9_000], INVALID_ARGUMENT),
    ] {
        let subscription = channel.call(path, message).await.unwrap();
        assert_eq!(final_status(subscription).await, status, "{path}");
    }

    for (request, status) in [
        // herald knows only the topics 1 and 2.
        (SubscribeRequest { topic: 3, ..request("web") }, INVALID_ARGUMENT),
        (request(""), INVALID_ARGUMENT),
        (SubscribeRequest { datacenter: "nope".to_owned(), ..request("web") }, UNAVAILABLE),
    ] {
        let subscription = channel.subscribe(&request).await.unwrap();
        assert_eq!(final_status(subscription).await, status, "{request:?}");
    }

    let mut subscription = channel.subscribe(&request("consul")).await.unwrap();
    assert_eq!(nodes(subscription.snapshot().await.unwrap()), ["n1"]);
    agent.stop().await;
}

#[tokio::test]
async fn subscriber_follows_a_service_in_another_datacenter() {
    let near = TestAgent::start_registered().await;
    let config = json!({"datacenter": "dc2", "retry_join_wan": [near.wan().to_string()]});
    let far = TestAgent::with_config(&config.to_string()).await;
    far.register_in_catalog(registration("a", "web", "")).await;
    eventually(async || get(near.http_address(), "/v1/catalog/nodes?dc=dc2").await.status == 200)
        .await;

    let channel = Channel::open(near.rpc()).await.unwrap();
    let request = SubscribeRequest { datacenter: "dc2".to_owned(), ..request("web") };
    let mut subscription = channel.subscribe(&request).await.unwrap();
    assert_eq!(nodes(subscription.snapshot().await.unwrap()), ["a"]);

    far.register_in_catalog(registration("b", "web", "")).await;
    assert_eq!(next_nodes(&mut subscription).await, ["b"]);

    far.put("/v1/catalog/deregister", json!({"Node": "a"})).await;
    let event = subscription.next().await.unwrap();
    assert_eq!(updates(&event).unwrap(), [InstanceUpdate::removal("a", "web", "web")]);
    near.stop().await;
    far.stop().await;
}

#[tokio::test]
async fn server_without_a_leader_closes_its_connections() {
    let mut cluster = TestCluster::start(2).await;
    let channel = Channel::open((cluster.servers[0].ip, 8300).into()).await.unwrap();
    let mut subscription = channel.subscribe(&request("web")).await.unwrap();
    subscription.snapshot().await.unwrap();

    // The remaining server has no quorum.
    cluster.servers[1].kill();

    let ended = tokio::time::timeout(std::time::Duration::from_secs(60), subscription.next()).await;
    // An HTTP/2 error, unlike a gRPC status, shows that the connection itself was closed.
    assert!(ended.unwrap().unwrap_err().is::<h2::Error>());
}

#[tokio::test]
async fn subscriptions_count_as_reads() {
    let limits = json!({"limits": {"request_limits": {"mode": "enforcing", "read_rate": 1}}});
    let agent = TestAgent::with_config(&limits.to_string()).await;
    let channel = Channel::open(agent.rpc()).await.unwrap();
    // Subscribe again and again, until the limit of one read per second rejects a subscription.
    eventually(async || {
        let snapshot = channel.subscribe(&request("web")).await.unwrap().snapshot().await;
        let Err(error) = snapshot else {
            return false;
        };
        let Ended(status, _) = error.downcast::<Ended>().unwrap();
        status == RESOURCE_EXHAUSTED
    })
    .await;
    agent.stop().await;
}
