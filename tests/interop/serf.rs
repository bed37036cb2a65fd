//! A herald agent in one gossip pool with agents of the real `serf` program.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use serde_json::json;

use super::agents::{
    Agent as _, GOSSIP_PORT, HttpAgent, Role, SerfAgent, wait_for_status, wait_until_forgotten,
    wait_until_persisted,
};
use crate::support::eventually;
use crate::support::loopback;

/// Starts a herald server `h` and a serf agent `s` in one pool. `extra` is added to herald's
/// configuration, and `flags` to serf's command line.
async fn pair(extra: serde_json::Value, flags: &[&str]) -> (HttpAgent, SerfAgent) {
    let serf = SerfAgent::start("s", loopback(2), flags).await;
    let herald = HttpAgent::herald("h", loopback(1), Role::Server, extra).await;
    let joined = herald.join(serf.address).await;
    joined.assert_output(0, "Successfully joined cluster by contacting 1 nodes.\n", "");
    wait_for_status(&herald, "s", "alive").await;
    wait_for_status(&serf, "h", "alive").await;
    (herald, serf)
}

#[tokio::test]
#[ignore = "needs serf"]
async fn herald_and_serf_see_each_other_alive_with_their_tags() {
    let flags = ["-tag=role=cache", "-tag=rack=r 1"];
    let (herald, serf) = pair(json!({}), &flags).await;

    let serf_tags = herald.tags("s").await.unwrap();
    assert_eq!(json!(serf_tags), json!({"rack": "r 1", "role": "cache"}));

    let herald_tags = serf.tags("h").await.unwrap();
    for (key, value) in [
        ("role", "consul"),
        ("dc", "dc1"),
        ("port", "8300"),
        ("vsn", "2"),
        ("build", "2.1.0:herald"),
        ("bootstrap", "1"),
        ("wan_join_port", "8302"),
    ] {
        assert_eq!(herald_tags.get(key).map(String::as_str), Some(value), "{key}");
    }
    assert!(herald_tags["impl"].starts_with("herald/"), "{herald_tags:?}");

    // A member whose `role` tag is not that of a Consul agent does not become a catalog node.
    assert!(!herald.has_node("s").await);
}

#[tokio::test]
#[ignore = "needs serf"]
async fn killed_serf_agent_is_marked_failed_and_is_alive_again_after_a_restart() {
    let (herald, mut serf) = pair(json!({}), &[]).await;
    // The serf agent must have saved the herald agent in its snapshot of known peers, so that it
    // rejoins when it restarts.
    wait_until_persisted(&serf, "h", &herald).await;

    serf.process.kill().unwrap();
    wait_for_status(&herald, "s", "failed").await;

    serf.restart().await;
    wait_for_status(&herald, "s", "alive").await;
    wait_for_status(&serf, "h", "alive").await;
}

#[tokio::test]
#[ignore = "needs serf"]
async fn killed_herald_agent_is_marked_failed_and_is_alive_again_after_a_restart() {
    let (mut herald, serf) = pair(json!({}), &[]).await;
    // herald must have saved the serf agent in its snapshot, so that it rejoins when it restarts.
    // The last argument is the agent that fires events during the wait.
    wait_until_persisted(&herald, "s", &herald).await;

    herald.process.kill().unwrap();
    wait_for_status(&serf, "h", "failed").await;

    herald.restart().await;
    wait_for_status(&serf, "h", "alive").await;
    wait_for_status(&herald, "s", "alive").await;
}

#[tokio::test]
#[ignore = "needs serf"]
async fn leave_is_seen_by_the_other_side() {
    let (herald, serf) = pair(json!({}), &[]).await;
    let second = SerfAgent::start("t", loopback(3), &[]).await;
    let target = format!("{}:{GOSSIP_PORT}", herald.address);
    let joined = second.run(&["join", &target], &[]).await;
    assert_eq!(joined.code, 0, "{}", joined.err);
    wait_for_status(&herald, "t", "alive").await;

    assert_eq!(serf.run(&["leave"], &[]).await.code, 0);
    wait_for_status(&herald, "s", "left").await;

    herald.run(&["leave"]).await.assert_output(0, "Graceful leave complete\n", "");
    wait_for_status(&second, "h", "left").await;
}

#[tokio::test]
#[ignore = "needs serf"]
async fn force_leave_works_from_either_side() {
    let (herald, mut serf) = pair(json!({}), &[]).await;
    let target = format!("-join={}:{GOSSIP_PORT}", herald.address);
    let mut second = SerfAgent::start("t", loopback(3), &[&target]).await;
    wait_for_status(&serf, "t", "alive").await;
    second.process.kill().unwrap();
    wait_for_status(&serf, "t", "failed").await;
    wait_for_status(&herald, "t", "failed").await;

    herald.run(&["force-leave", "t"]).await.assert_output(0, "", "");
    wait_for_status(&serf, "t", "left").await;
    wait_for_status(&herald, "t", "left").await;

    // Prune `t` from the serf side. Then kill serf and prune it from the herald side. With only two
    // members left, herald detects the failure without confirmation from a third.
    let pruned = serf.run(&["force-leave", "-prune", "t"], &[]).await;
    assert_eq!(pruned.code, 0, "{}", pruned.err);
    wait_until_forgotten(&herald, "t").await;
    serf.process.kill().unwrap();
    wait_for_status(&herald, "s", "failed").await;
    herald.run(&["force-leave", "-prune", "s"]).await.assert_output(0, "", "");
    wait_until_forgotten(&herald, "s").await;
}

#[tokio::test]
#[ignore = "needs serf"]
async fn user_events_go_both_ways() {
    let (herald, serf) = pair(json!({}), &[]).await;
    let fired = herald.run(&["event", "-name=deploy", "v2"]).await;
    assert_eq!(fired.code, 0, "{}", fired.err);
    assert!(fired.out.starts_with("Event ID: "), "{}", fired.out);
    eventually(async || {
        let log = serf.process.log();
        log.contains("user-event: consul:event:deploy")
    })
    .await;

    // Build an event payload as Consul does: a msgpack map with the keys `ID`, `n` (name), `p`
    // (payload) and `v` (version).
    let mut payload = b"\x84\xa2ID\xd9\x24b54fe110-7af5-cafc-d1fb-afc8ba432b1c".to_vec();
    payload.extend(b"\xa1n\xa7restart\xa1p\xc4\x03now\xa1v\x01");
    let extra = [OsStr::new("consul:event:restart"), OsStr::from_bytes(&payload)];
    let sent = serf.run(&["event", "-coalesce=false"], &extra).await;
    assert_eq!(sent.code, 0, "{}", sent.err);
    eventually(async || {
        let events = herald.get("/v1/event/list?name=restart").await.json();
        // "bm93" is "now" in base64.
        events[0]["ID"] == "b54fe110-7af5-cafc-d1fb-afc8ba432b1c" && events[0]["Payload"] == "bm93"
    })
    .await;
}

/// 16-byte keys, in base64.
const KEYS: [&str; 2] = ["AAECAwQFBgcICQoLDA0ODw==", "EBESExQVFhcYGRobHB0eHw=="];

#[tokio::test]
#[ignore = "needs serf"]
async fn encrypted_pool_can_be_joined_only_with_its_key() {
    let encrypted = json!({"encrypt": KEYS[0]});
    let flag = format!("-encrypt={}", KEYS[0]);
    let (herald, serf) = pair(encrypted, &[&flag]).await;

    // One agent has the wrong key, and the other has none.
    for (number, extra) in [(3, json!({"encrypt": KEYS[1]})), (4, json!({}))] {
        let other = HttpAgent::herald("other", loopback(number), Role::Client, extra).await;
        let rejected = other.join(serf.address).await;
        assert_eq!(rejected.code, 1, "{}", rejected.out);
        let rejected = other.join(herald.address).await;
        assert_eq!(rejected.code, 1, "{}", rejected.out);
        // The agent knows only itself.
        assert_eq!(other.statuses().await.len(), 1);
    }

    assert!(!serf.statuses().await.contains_key("other"));
    assert!(!herald.statuses().await.contains_key("other"));
}

#[tokio::test]
#[ignore = "needs serf"]
async fn keys_are_rotated_across_herald_and_serf_agents() {
    let encrypted = json!({"encrypt": KEYS[0]});
    let flag = format!("-encrypt={}", KEYS[0]);
    let (herald, serf) = pair(encrypted, &[&flag]).await;

    // Switch to the second key with serf's commands. They affect only the LAN pool, because serf is
    // not in herald's WAN pool.
    for step in ["-install", "-use"] {
        let finished = serf.run(&["keys", &format!("{step}={}", KEYS[1])], &[]).await;
        assert_eq!(finished.code, 0, "{}{}", finished.out, finished.err);
    }
    let listed = serf.run(&["keys", "-list"], &[]).await;
    // "[2/2]" means that both of the two members have the key.
    for key in KEYS {
        assert!(listed.out.contains(&format!("{key}  [2/2]")), "{}", listed.out);
    }

    // Switch back to the first key with herald's commands, which affect its LAN and WAN pools. Then
    // remove the second key with serf's command.
    for step in ["-install", "-use"] {
        let finished = herald.run(&["keyring", &format!("{step}={}", KEYS[0])]).await;
        assert_eq!(finished.code, 0, "{}{}", finished.out, finished.err);
    }
    let finished = serf.run(&["keys", &format!("-remove={}", KEYS[1])], &[]).await;
    assert_eq!(finished.code, 0, "{}{}", finished.out, finished.err);
    let listed = herald.run(&["keyring", "-list"]).await;
    assert_eq!(listed.code, 0, "{}", listed.err);
    assert!(listed.out.contains(&format!("{} [2/2]", KEYS[0])), "{}", listed.out);
    assert!(!listed.out.contains(KEYS[1]), "{}", listed.out);

    // Gossip still works after the rotation.
    let fired = herald.run(&["event", "-name=after", "x"]).await;
    assert_eq!(fired.code, 0, "{}", fired.err);
    eventually(async || serf.process.log().contains("user-event: consul:event:after")).await;
}

#[tokio::test]
#[ignore = "needs serf"]
async fn serf_can_estimate_the_round_trip_time_to_herald() {
    let (herald, serf) = pair(json!({}), &[]).await;
    // serf learns herald's network coordinate from the acks to its probes, so retry until it has
    // one.
    eventually(async || serf.run(&["rtt", "s", "h"], &[]).await.code == 0).await;
    let reached = serf.run(&["reachability"], &[]).await;
    assert!(reached.out.contains("Successfully"), "{}", reached.out);
    // Dropping the agent stops it, so keep it until here.
    drop(herald);
}
