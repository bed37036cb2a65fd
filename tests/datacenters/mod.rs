//! Several datacenters of real servers in one WAN pool.

mod cached;
mod failover;
mod failures;
mod forwarding;
mod pool;

use serde_json::{Value, json};

use herald_dns_client::{Answer, dig};

use crate::support::cluster::{Server, TestCluster, wait_until};

/// Starts the datacenter `dc{number}` with `count` servers, and waits for a leader. The servers'
/// numbers start at `10 * number + 1`: those of dc2 are s21, s22 and so on.
pub(crate) async fn datacenter(number: u8, count: u8, flags: &[&str]) -> TestCluster {
    let mut cluster = TestCluster::empty();
    let datacenter_flag = format!("-datacenter=dc{number}");
    let expect_flag = format!("-bootstrap-expect={count}");
    let all_flags = [&[datacenter_flag.as_str(), expect_flag.as_str()], flags].concat();
    for server in 1..=count {
        cluster.add(10 * number + server, &all_flags);
    }
    Box::pin(cluster.wait_for_leader()).await;
    cluster
}

/// Joins the datacenters, and waits until all their servers know each other.
async fn join(clusters: &[&TestCluster]) {
    for other in &clusters[1..] {
        let path = format!("/v1/agent/join/{}?wan=1", other.servers[0].ip);
        clusters[0].servers[0].put(&path, &Value::Null).await.unwrap();
    }

    let servers = || clusters.iter().flat_map(|cluster| &cluster.servers);
    for server in servers() {
        wait_until(async || {
            let members = server.get("/v1/agent/members?wan=1").await.unwrap();
            members.as_array().unwrap().len() == servers().count()
        })
        .await;
    }
}

/// Starts the client agent `c1` in dc1, and waits until it reaches a server. The last byte of its
/// IP address is 19, above those of dc1's servers.
async fn client(dc1: &TestCluster, flags: &[&str]) -> Server {
    let client = dc1.client_with("c1", 19, flags);
    wait_until(async || !client.leader().await.is_empty()).await;
    client
}

/// Registers the service `web` in the datacenter of `server`, on the node `vm{number}` at
/// `10.{number}.0.1`. `status` is the status of its check, and `meta` its service metadata.
async fn put_web(server: &Server, number: u8, status: &str, meta: Value) {
    let body = json!({"Node": format!("vm{number}"), "Address": format!("10.{number}.0.1"),
        "Service": {"Service": "web", "Port": 80, "Tags": ["v1"], "Meta": meta},
        "Check": {"Name": "up", "ServiceID": "web", "Status": status}});
    server.put("/v1/catalog/register", &body).await.unwrap();
}

/// Summarises a response as its RCODE, its record data and its extended DNS error codes, such as
/// `NOERROR 10.2.0.1 EDE3`. The data of an SRV record is its priority, weight, port and target.
fn summary(answer: &Answer) -> String {
    let mut parts = vec![dig::mnemonic(answer.code())];
    parts.extend(answer.data());
    for (code, _) in answer.message.edns.iter().flat_map(dig::extended_errors) {
        parts.push(format!("EDE{code}"));
    }
    parts.join(" ")
}

/// Sends a DNS query and summarises the response.
pub(crate) async fn query_summary(agent: &Server, question: &str) -> String {
    summary(&agent.query(question).await)
}

/// Sends a read that must fail, and returns the error message.
async fn read_error(agent: &Server, path: &str) -> String {
    agent.get(path).await.unwrap_err().to_string()
}
