//! `herald services drain`, which removes an instance from lookups before it stops, with three
//! servers.

use nix::sys::signal::Signal;
use serde_json::json;

use crate::cli::{Finished, herald};
use crate::support::cluster::{SLOW_SUSPICION, Server, TestCluster, wait_until};

/// Registers the service `web` at `agent`, retrying until it succeeds.
async fn register(agent: &Server) {
    let body = json!({"Name": "web", "Port": 80});
    wait_until(async || agent.put("/v1/agent/service/register", &body).await.is_ok()).await;
}

/// Runs `herald services drain web` against `agent`.
async fn drain(agent: &Server, flags: &[&str]) -> Finished {
    let address = format!("-http-addr={}:8500", agent.ip);
    herald(&[&["services", "drain", &address, "web"], flags].concat()).await
}

#[tokio::test]
async fn no_server_returns_an_instance_once_drain_has_completed() {
    let cluster = TestCluster::with_slow_suspicion().await;
    // `SLOW_SUSPICION` keeps gossip from declaring any member dead. 11 is the last byte of the
    // agent's IP address.
    let client = cluster.client_with("c1", 11, &[SLOW_SUSPICION]);
    for agent in [&client, &cluster.servers[1]] {
        register(agent).await;
        cluster.wait_for_addresses("web", &[agent.ip]).await;

        let drained = drain(agent, &["-wait=30s"]).await;

        drained.assert_output(0, "Drained service: web (3 of 3 servers confirmed)\n", "");
        for server in cluster.running() {
            assert_eq!(server.addresses("web").await, [""; 0]);
        }
    }
}

#[tokio::test]
async fn drain_names_a_lagging_server_which_later_catches_up() {
    let cluster = TestCluster::with_slow_suspicion().await;
    let leader = cluster.wait_for_leader().await;
    let agent = &cluster.servers[leader];
    let lagging = &cluster.servers[(leader + 1) % 3];
    register(agent).await;
    cluster.wait_for_addresses("web", &[agent.ip]).await;

    lagging.signal(Signal::SIGSTOP);
    let drained = drain(agent, &[]).await;
    lagging.signal(Signal::SIGCONT);

    // The default of `-wait` is 2 s. The exit code 2 means that not every server has confirmed.
    let text = format!(
        "The agent applied the change to service web and keeps syncing it, but no confirmation arrived within 2s \
         from {}:8300.\n",
        lagging.ip
    );
    drained.assert_output(2, "", &text);
    cluster.wait_for_addresses("web", &[]).await;
}

#[tokio::test]
async fn starting_and_ending_a_drain_both_survive_an_agent_crash() {
    let cluster = TestCluster::with_slow_suspicion().await;
    let mut client =
        cluster.client_with("c1", 11, &[SLOW_SUSPICION, r#"-hcl=drain_hold_time = "0s""#]);
    register(&client).await;
    cluster.wait_for_addresses("web", &[client.ip]).await;
    assert_eq!(drain(&client, &["-wait=30s"]).await.code, 0);

    for is_drained in [true, false] {
        client.kill();
        client.start();
        wait_until(async || client.get("/v1/agent/checks").await.is_ok()).await;
        let checks = client.get("/v1/agent/checks").await.unwrap();
        // The agent represents the drain as a check with this ID.
        assert_eq!(checks.get("_service_drain:web").is_some(), is_drained);
        // `drain_hold_time`, the minimum duration of a drain, is 0 here. So registering again ends
        // the drain at once, and the second iteration finds no drain.
        register(&client).await;
    }
    cluster.wait_for_addresses("web", &[client.ip]).await;
}

#[tokio::test]
async fn catalog_has_consuls_maintenance_check_until_both_drain_and_maintenance_have_ended() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client("c1", 9);
    register(&client).await;
    // The catalog shows a drain and maintenance as one critical check, under the ID that Consul
    // uses for maintenance. Each row has the name of that check after the change, or `None` if it
    // is gone.
    for (change, check_name) in [
        ("drain/web?enable=true", Some("Service Drain")),
        ("maintenance/web?enable=true", Some("Service Maintenance Mode")),
        ("maintenance/web?enable=false", Some("Service Drain")),
        ("maintenance/web?enable=true", Some("Service Maintenance Mode")),
        ("drain/web?enable=false", Some("Service Maintenance Mode")),
        ("maintenance/web?enable=false", None),
    ] {
        client.put(&format!("/v1/agent/service/{change}"), &json!({})).await.unwrap();

        // The ID and name of each critical check.
        let expected = match check_name {
            Some(name) => vec![json!(["_service_maintenance:web", name])],
            None => Vec::new(),
        };
        wait_until(async || {
            let critical = client.get("/v1/health/state/critical").await.unwrap();
            let checks = critical.as_array().unwrap().iter();
            let actual: Vec<_> =
                checks.map(|check| json!([check["CheckID"], check["Name"]])).collect();
            actual == expected
        })
        .await;
    }
}

#[tokio::test]
async fn drain_does_not_end_the_maintenance_that_the_console_has_put_into_the_catalog() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    register(server).await;
    cluster.wait_for_addresses("web", &[server.ip]).await;
    // The web console starts maintenance by registering this check directly in the catalog.
    let name = "Catalog Maintenance Mode";
    let check = json!({"CheckID": "_service_maintenance:web", "Name": name, "ServiceID": "web"});
    let registration = json!({"Node": "s1", "SkipNodeUpdate": true, "Check": check});
    server.put("/v1/catalog/register", &registration).await.unwrap();

    for enable in [true, false] {
        let path = format!("/v1/agent/service/drain/web?enable={enable}&wait=1s");
        server.put(&path, &json!({})).await.unwrap();
    }

    let checks = server.get("/v1/health/checks/web").await.unwrap();
    assert_eq!(checks[0]["Name"], name);
}

#[tokio::test]
async fn drain_is_confirmed_for_ids_with_special_characters_or_different_case() {
    let cluster = TestCluster::with_slow_suspicion().await;
    let agent = &cluster.servers[0];
    let address = format!("-http-addr={}:8500", agent.ip);
    for id in ["Web", "a`b", "a\"b\\n", "a/b", "é b"] {
        let body = json!({"Name": "web", "ID": id});
        wait_until(async || agent.put("/v1/agent/service/register", &body).await.is_ok()).await;
        let uppercase_id = id.to_ascii_uppercase();
        let drained = herald(&["services", "drain", &address, "-wait=30s", &uppercase_id]).await;
        assert_eq!(drained.code, 0, "{drained:?}");
    }
}
