//! The history of catalog changes that the web console shows, and `herald status`, on several
//! agents and across leader failures.

use serde_json::Value;

use crate::cli::{Finished, herald};
use crate::http::console::{column, instance};
use crate::support::cluster::{Server, TestCluster, wait_until};

/// The exit code of `herald status` if there is an outage, such as a missing leader.
const EXIT_OUTAGE: i32 = 3;

/// Returns the history entries that match `query`, using a stale read, or `null` if the request
/// fails.
async fn history(agent: &Server, query: &str) -> Value {
    let path = format!("/v1/internal/ui/history?stale&{query}");
    agent.get(&path).await.unwrap_or_default()
}

/// Runs `herald status` against `agent`.
async fn status(agent: &Server) -> Finished {
    herald(&["status", &format!("-http-addr={}:8500", agent.client)]).await
}

#[tokio::test]
async fn all_agents_report_the_same_history_after_a_leader_failure() {
    let mut cluster = TestCluster::start(3).await;
    // 9 is the last byte of the client agent's IP address.
    let client = cluster.client("c", 9);
    let old_leader = cluster.wait_for_leader().await;
    let follower = &cluster.servers[(old_leader + 1) % 3];
    // The history starts a moment after the first election.
    wait_until(async || history(follower, "kind=leadership").await[0].is_object()).await;
    for (status, output) in [("passing", ""), ("critical", "refused")] {
        // `instance` builds the registration of `web` at 10.0.0.1:80 on the node `a`, with one
        // check.
        let registration = instance("web", "a", status, output);
        follower.put("/v1/catalog/register", &registration).await.unwrap();
    }
    // Wait until the history has both entries.
    wait_until(async || history(follower, "service=web").await[1].is_object()).await;
    let web_history = history(follower, "service=web").await;
    // `column` returns one field of each entry. The newest entry comes first: the check became
    // critical after the instance was registered at this address.
    assert_eq!(column(&web_history, "To"), ["critical", "10.0.0.1:80"]);

    cluster.servers[old_leader].kill();
    let new_leader = cluster.wait_for_leader().await;
    let old_name = cluster.servers[old_leader].name.clone();
    let new_name = cluster.servers[new_leader].name.clone();
    wait_until(async || history(&client, "kind=leadership").await[0]["To"] == new_name).await;
    let failure_query = format!("kind=membership&node={old_name}");
    wait_until(async || history(&client, &failure_query).await[0]["To"] == "failed").await;

    cluster.servers[old_leader].start();
    cluster.wait_for_same_catalog().await;
    for agent in cluster.servers.iter().chain([&client]) {
        wait_until(async || history(agent, "service=web").await == web_history).await;
        let leaders = column(&history(agent, "kind=leadership").await, "To");
        assert!(leaders.contains(&old_name.as_str().into()));
        assert!(leaders.contains(&new_name.as_str().into()));
        // Retry, because a client agent has to fetch `Since`, the time of the check's last status
        // change, from a server.
        wait_until(async || {
            let explained = agent.get("/v1/dns/explain?name=web.service.consul").await;
            let check = &explained.unwrap()["Instances"]["List"][0]["Check"];
            check["Output"] == "refused" && check["Since"] == web_history[0]["Time"]
        })
        .await;
    }
}

#[tokio::test]
async fn status_reports_the_quorum_and_works_without_a_leader() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client("c", 9);
    wait_until(async || status(&client).await.out.contains("3 of 3 alive, quorum is 2")).await;
    wait_until(async || status(&client).await.out.contains("Nodes:      4 of 4 up")).await;

    for index in [1, 2] {
        cluster.servers[index].kill();
    }

    for agent in [&cluster.servers[0], &client] {
        wait_until(async || {
            let Finished { code, out: text, .. } = status(agent).await;
            let quorum = "1 of 3 alive, quorum is 2, no leader; not alive: s2, s3";
            code == EXIT_OUTAGE
                && text.starts_with("No leader: writes fail, DNS still works\n")
                && text.contains(quorum)
                && text.contains("Nodes:      2 of 4 up")
                && !text.contains("3 of 3")
                && text.contains("Fails:      writes")
                && text.contains("Works:      DNS and stale reads")
        })
        .await;
        let history = herald(&["history", &format!("-http-addr={}:8500", agent.client)]).await;
        assert_eq!(history.code, 0, "{history:?}");
        assert!(history.out.contains("s2") && history.err.contains("no leader"), "{history:?}");
    }
}

#[tokio::test]
async fn status_counts_the_servers_before_the_bootstrap() {
    assert_status_counts_the_servers(&[]).await;
}

#[tokio::test]
async fn status_needs_no_token_before_the_bootstrap() {
    assert_status_counts_the_servers(&[&crate::acl::acl_flag("")]).await;
}

async fn assert_status_counts_the_servers(flags: &[&str]) {
    let mut cluster = TestCluster::empty();
    cluster.add(1, &[flags, &["-bootstrap-expect=3"]].concat());
    let client = cluster.client_with("c", 9, flags);
    for agent in [&cluster.servers[0], &client] {
        wait_until(async || agent.get("/v1/status/peers").await.is_ok()).await;
        let expected = "No cluster yet: waiting for 3 servers, 1 here\n";
        let finished = status(agent).await;
        assert_eq!((finished.code, finished.out.as_str()), (EXIT_OUTAGE, expected));
    }
}
