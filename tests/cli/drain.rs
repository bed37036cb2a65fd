//! `herald services drain`, which removes an instance from lookups before it stops, on a single
//! agent. The cluster tests cover several servers.

use serde_json::json;

use super::run_cli;
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::put;

const DRAINED: &str = "Drained service: web/1 (1 of 1 servers confirmed)\n";
const UNDRAINED: &str = "Ended the drain of service: web/1 (1 of 1 servers confirmed)\n";

/// Starts an agent with the service instance `web/1`.
async fn start() -> TestAgent {
    let agent = TestAgent::start().await;
    register(&agent).await;
    agent
}

/// Registers the service instance `web/1` on port 80.
async fn register(agent: &TestAgent) {
    agent.register(json!({"Name": "web", "ID": "web/1", "Port": 80})).await;
}

async fn is_in_dns(agent: &TestAgent) -> bool {
    !agent.query("web.service.consul SRV").await.message.answers.is_empty()
}

#[tokio::test]
async fn drain_lasts_until_it_is_undone_or_the_id_is_registered_with_another_port() {
    let agent = start().await;
    // Draining an instance that is already drained succeeds too.
    for _ in 0..2 {
        run_cli(&agent, "services drain web/1").await.assert_output(0, DRAINED, "");
        assert!(!is_in_dns(&agent).await);
    }
    for command in ["maint", "explain web.service.consul"] {
        let output = run_cli(&agent, command).await;
        assert!(output.out.contains("drained until"), "{output:?}");
    }

    run_cli(&agent, "services drain -undo web/1").await.assert_output(0, UNDRAINED, "");
    assert!(is_in_dns(&agent).await);

    run_cli(&agent, "services drain web/1 -wait 30s").await.assert_output(0, DRAINED, "");
    // Registering again with the same port keeps the drain, because its minimum duration
    // (`drain_hold_time`) has not passed. Registering with a different port ends it.
    register(&agent).await;
    assert!(!is_in_dns(&agent).await);
    let moved = json!({"Name": "web", "ID": "web/1", "Port": 81});
    agent.register(moved).await;
    assert!(is_in_dns(&agent).await);
    agent.stop().await;
}

#[tokio::test]
async fn drained_instance_that_registers_again_returns_to_dns_after_drain_hold_time() {
    // Registering a drained instance again ends the drain, but no sooner than `drain_hold_time`
    // after the drain began.
    let agent = TestAgent::with_config(r#"{"drain_hold_time": "500ms"}"#).await;
    register(&agent).await;
    let drain = "/v1/agent/service/drain/web/1?enable=true";
    assert_eq!(put(agent.http_address(), drain, "").await.status, 200);
    register(&agent).await;
    eventually(async || is_in_dns(&agent).await).await;
    agent.stop().await;
}

#[tokio::test]
async fn registering_with_replace_existing_checks_does_not_end_maintenance() {
    let agent = start().await;
    run_cli(&agent, "maint -enable -service web/1").await;
    let path = "/v1/agent/service/register?replace-existing-checks";
    agent.put(path, json!({"Name": "web", "ID": "web/1", "Port": 80})).await;
    assert!(!is_in_dns(&agent).await);
    agent.stop().await;
}

#[tokio::test]
async fn drain_and_maintenance_are_independent() {
    let agent = start().await;
    // Maintenance keeps the instance out of DNS after both ways of ending a drain: undoing it, and
    // registering the instance again.
    run_cli(&agent, "maint -enable -service web/1").await;
    run_cli(&agent, "services drain web/1").await.assert_output(0, DRAINED, "");
    run_cli(&agent, "services drain -undo web/1").await.assert_output(0, UNDRAINED, "");
    register(&agent).await;
    assert!(!is_in_dns(&agent).await);

    // A drain keeps the instance out of DNS after the maintenance has ended.
    run_cli(&agent, "services drain web/1").await.assert_output(0, DRAINED, "");
    run_cli(&agent, "maint -disable -service web/1").await;
    assert!(!is_in_dns(&agent).await);
    agent.stop().await;
}

#[tokio::test]
async fn undo_succeeds_for_a_service_that_is_not_registered() {
    let agent = start().await;
    let text = "Service is not registered, so not drained: new\n";
    run_cli(&agent, "services drain -undo new").await.assert_output(0, text, "");
    agent.stop().await;
}

#[tokio::test]
async fn bad_input_is_rejected_and_drains_nothing() {
    let agent = start().await;
    for (arguments, text) in [
        ("wbe/1", "no instance with ID \"wbe/1\""),
        ("web/1 -wait 31s", "up to 30s"),
        ("web/1 -wait 0s", "above 0s"),
        ("web/1 -wait 2", "expected a duration"),
        ("web/1 web/2", "web/2"),
    ] {
        let rejected = run_cli(&agent, &format!("services drain {arguments}")).await;
        assert!(rejected.code == 1 && rejected.err.contains(text), "{rejected:?}");
    }

    for (id_and_query, text) in [
        ("?enable=true", "Missing service ID"),
        ("web/1", "Missing value for enable"),
        ("web/1?enable=true&wait=1m", "at most 30s"),
    ] {
        let path = format!("/v1/agent/service/drain/{id_and_query}");
        let reply = put(agent.http_address(), &path, "").await;
        assert!(reply.status == 400 && reply.text().contains(text), "{id_and_query}");
    }

    // The agent represents a drain as a check with the ID `_service_drain:` plus the service ID.
    // Users cannot register such a check.
    let forged = r#"{"ID": "_service_drain:web/1", "Name": "x", "TTL": "1m"}"#;
    let reply = put(agent.http_address(), "/v1/agent/check/register", forged).await;
    assert_eq!(reply.status, 400);
    assert!(is_in_dns(&agent).await);
    agent.stop().await;
}
