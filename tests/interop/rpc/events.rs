//! User events and member lists, between a Consul client agent and a herald server.
//!
//! `pair()` starts the herald server `h` (`pair.server`) and the Consul client agent `c`
//! (`pair.agent`), which joins it.

use serde_json::{Value, json};

use super::{pair, wait_within};
use crate::interop::agents::HttpAgent;
use crate::support::loopback;

/// Waits until `agent` lists an event with this name, and returns its payload in base64.
async fn wait_for_event(agent: &HttpAgent, name: &str) -> Value {
    let mut payload = Value::Null;
    wait_within(15, &format!("the event {name} is listed"), async || {
        let listed = agent.get(&format!("/v1/event/list?name={name}")).await;
        let first = listed.json()[0].clone();
        payload = first["Payload"].clone();
        first["Name"] == name
    })
    .await;
    payload
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn events_go_both_ways() {
    let pair = pair().await;
    let fired = pair.agent.run(&["event", "-name=deploy", "now"]).await;
    assert_eq!(fired.code, 0, "{}{}", fired.out, fired.err);
    // "bm93" is "now" in base64.
    assert_eq!(wait_for_event(&pair.server, "deploy").await, "bm93");
    assert_eq!(wait_for_event(&pair.agent, "deploy").await, "bm93");

    // The node filter is the regular expression `^c$`. The event has no payload.
    let path = "/v1/event/fire/drain?node=%5Ec$";
    let fired = pair.agent.put(path, &Value::Null).await;
    assert_eq!(fired.status, 200, "{}", fired.text());
    assert_eq!(fired.json()["NodeFilter"], "^c$");
    // The filter matches only the agent, so the server does not list this event.
    assert_eq!(wait_for_event(&pair.agent, "drain").await, Value::Null);

    let path = "/v1/event/fire/back";
    let fired = pair.server.put(path, &json!("it is")).await;
    assert_eq!(fired.status, 200, "{}", fired.text());
    // The JSON string "it is", in base64.
    assert_eq!(wait_for_event(&pair.agent, "back").await, "Iml0IGlzIg==");
    let listed = pair.server.get("/v1/event/list?name=drain").await.json();
    assert_eq!(listed, json!([]));
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn agent_and_server_list_each_other_as_members() {
    let pair = pair().await;
    let expected = [
        ["c", &format!("{}:8301", loopback(2)), "alive", "client"],
        ["h", &format!("{}:8301", loopback(1)), "alive", "server"],
    ];
    for agent in [&pair.agent, &pair.server] {
        let listed = agent.run(&["members"]).await;
        assert_eq!(listed.code, 0, "{}", listed.err);
        for row in expected {
            let is_listed = listed.out.lines().any(|line| line.split_whitespace().take(4).eq(row));
            assert!(is_listed, "{row:?} is not in\n{}", listed.out);
        }
    }

    // The agent reports that it knows one server.
    let agent_self = pair.agent.get("/v1/agent/self").await.json();
    assert_eq!(agent_self["Stats"]["consul"]["known_servers"], "1");

    let nodes = pair.agent.run(&["catalog", "nodes"]).await;
    assert_eq!(nodes.code, 0, "{}", nodes.err);
    // The output is a heading and two nodes.
    assert_eq!(nodes.out.lines().count(), 3, "{}", nodes.out);

    let services = pair.agent.run(&["catalog", "services", "-tags"]).await;
    assert_eq!(services.code, 0, "{}", services.err);
    assert!(services.out.starts_with("consul"), "{}", services.out);
}
