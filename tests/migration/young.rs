//! A new cluster does not report a service as nonexistent while one of its agents may still
//! register that service.

use std::net::SocketAddr;

use herald_testkit::Signal;

use crate::support::cluster::{SLOW_SUSPICION, Server, TestCluster, wait_until};
use crate::support::http::get;

/// The Extended DNS Error "not ready".
const NOT_READY: u16 = 14;

/// Starts two servers, and a client agent with the service `web`. The agent is paused before there
/// is a leader, so it cannot register the service.
async fn start() -> (TestCluster, Server) {
    let flags = ["-bootstrap-expect=2", SLOW_SUSPICION];
    let mut cluster = TestCluster::empty();
    cluster.add(1, &flags);
    let agent = cluster.client_with("c1", 9, &[SLOW_SUSPICION, r#"-hcl=service { name = "web" }"#]);
    let server = &cluster.servers[0];
    // Wait until the agent has joined as the second member.
    wait_until(async || {
        server.get("/v1/agent/members").await.is_ok_and(|members| members[1].is_object())
    })
    .await;

    agent.signal(Signal::SIGSTOP);
    // With the second server, the cluster can elect its first leader.
    cluster.add(2, &flags);
    cluster.wait_for_leader().await;
    (cluster, agent)
}

/// Returns whether `server` answers a query for `service` with NXDOMAIN.
async fn denies(server: &Server, service: &str) -> bool {
    let answer = server.query(&format!("{service}.service.consul A")).await;
    answer.to_string().contains("NXDOMAIN")
}

#[tokio::test]
async fn answers_wait_until_the_agents_have_registered() {
    let (cluster, agent) = start().await;
    let server = &cluster.servers[0];
    wait_until(async || {
        server.try_addresses("consul").await.is_some_and(|addresses| !addresses.is_empty())
    })
    .await;
    assert_eq!(server.extended_errors("web").await, [NOT_READY]);

    let read = get(SocketAddr::from((server.client, 8500)), "/v1/health/service/web");
    let resume = async {
        assert!(!denies(server, "web").await);
        agent.signal(Signal::SIGCONT);
    };
    let (reply, ()) = tokio::join!(read, resume);

    // The read either waited for the registration or gave up. It must not return an empty list.
    assert!(reply.status == 500 || reply.json()[0]["Service"]["ID"] == "web", "{}", reply.text());
    // Once all agents have registered, an unknown service is NXDOMAIN.
    wait_until(async || denies(server, "nothing").await).await;
    assert_eq!(server.addresses("web").await, [agent.ip.to_string()]);
}

#[tokio::test]
async fn wait_for_an_agent_that_never_registers_ends() {
    let (cluster, _agent) = start().await;
    let server = &cluster.servers[0];
    let reply = get(SocketAddr::from((server.client, 8500)), "/v1/catalog/service/web").await;

    assert_eq!(reply.status, 500, "{}", reply.text());
    assert!(reply.text().starts_with("Not ready"), "{}", reply.text());
    wait_until(async || denies(server, "web").await).await;
}
