//! `herald maint`.

use serde_json::json;

use super::run_cli;
use crate::support::agent::TestAgent;

#[tokio::test]
async fn node_maintenance_is_enabled_and_disabled() {
    let agent = TestAgent::start().await;
    run_cli(&agent, "maint").await.assert_output(0, "", "");

    let finished = run_cli(&agent, "maint -enable -reason=disk").await;
    finished.assert_output(0, "Node maintenance is now enabled\n", "");
    let listing = "Node:\n  Name:   n1\n  Reason: disk\n\n";
    run_cli(&agent, "maint").await.assert_output(0, listing, "");

    let finished = run_cli(&agent, "maint --disable").await;
    finished.assert_output(0, "Node maintenance is now disabled\n", "");
    run_cli(&agent, "maint").await.assert_output(0, "", "");
    agent.stop().await;
}

#[tokio::test]
async fn service_in_maintenance_is_removed_from_dns() {
    let agent = TestAgent::start().await;
    let service = json!({"Name": "web", "ID": "web/1", "Port": 80});
    agent.register(service).await;

    let finished = run_cli(&agent, "maint -enable -service web/1").await;
    let text = "Service maintenance is now enabled for \"web/1\"\n";
    finished.assert_output(0, text, "");
    let listing = "Service:\n  ID:     web/1\n  Reason: Maintenance mode is enabled for this \
                 service, but no reason was provided. This is a default message.\n\n";
    run_cli(&agent, "maint").await.assert_output(0, listing, "");
    let answer = agent.query("web.service.consul SRV").await;
    assert_eq!(answer.message.answers.len(), 0);

    let finished = run_cli(&agent, "maint -service=web/1 -disable=true").await;
    let text = "Service maintenance is now disabled for \"web/1\"\n";
    finished.assert_output(0, text, "");
    let answer = agent.query("web.service.consul SRV").await;
    assert_eq!(answer.message.answers.len(), 1);
    agent.stop().await;
}

#[tokio::test]
async fn maint_prints_the_node_before_the_service() {
    let agent = TestAgent::start().await;
    agent.register(json!({"Name": "web"})).await;
    run_cli(&agent, "maint -enable -service web -reason b").await;
    run_cli(&agent, "maint -enable -reason a").await;
    let listing = "Node:\n  Name:   n1\n  Reason: a\n\nService:\n  ID:     web\n  Reason: b\n\n";
    run_cli(&agent, "maint").await.assert_output(0, listing, "");
    agent.stop().await;
}

#[tokio::test]
async fn conflicting_flags_are_rejected_and_change_nothing() {
    let agent = TestAgent::start().await;
    for (arguments, text) in [
        ("maint -enable -disable", "Only one of -enable or -disable may be provided\n"),
        ("maint -disable -reason x", "-reason may only be provided with -enable\n"),
        ("maint -reason x", "-reason may only be provided with -enable\n"),
        ("maint -service x", "-service may only be provided with -enable or -disable\n"),
        (
            "maint -enable -service nope",
            "Error enabling service maintenance: Unexpected response code: 404 (No service \
             registered with ID \"nope\")\n",
        ),
    ] {
        run_cli(&agent, arguments).await.assert_output(1, "", text);
    }
    run_cli(&agent, "maint").await.assert_output(0, "", "");
    agent.stop().await;
}
