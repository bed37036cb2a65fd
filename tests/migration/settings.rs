//! Settings that files written for Consul often have.

use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;
use tokio::net::UdpSocket;

use herald_testkit::Directory;

use crate::cli::{herald, run_cli};
use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::cluster::{TestCluster, wait_until};
use crate::support::eventually;
use crate::support::http::{get, put};

#[tokio::test]
async fn http_is_served_on_a_unix_socket_which_outlives_a_crash() {
    let directory = Directory::new();
    let path = directory.0.join("http.sock");
    let address = format!("unix://{}", path.display());
    let settings =
        format!(r#"-hcl=addresses {{ http = "{address}" }} unix_sockets {{ mode = "0640" }}"#);
    let mut cluster = TestCluster::empty();
    let server = cluster.add(1, &["-bootstrap", &settings]);

    // The second round finds the socket file that the killed server has left behind.
    for _ in 0..2 {
        wait_until(async || herald(&["members", "-http-addr", &address]).await.out.contains("s1"))
            .await;
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o640);
        server.kill();
        server.start();
    }
}

#[tokio::test]
async fn every_response_has_the_configured_headers() {
    let config = json!({"http_config": {"response_headers": {"Access-Control-Allow-Origin": "*"}}});
    let agent = TestAgent::with_config(&config.to_string()).await;
    put(agent.http_address(), "/v1/kv/a", "1").await;

    // Read `/v1/kv/a` three times, because a repeated read is answered from a cache before it
    // reaches the router. That response needs the header too.
    for path in
        ["/v1/kv/a", "/v1/kv/a", "/v1/kv/a", "/v1/kv/missing", "/v1/agent/self", "/v1/nothing"]
    {
        let reply = get(agent.http_address(), path).await;
        assert_eq!(reply.header("Access-Control-Allow-Origin"), Some("*"), "{path}");
    }
    agent.stop().await;
}

/// Waits for a metric that begins with `start` and ends with `end`.
async fn wait_for_metric(socket: &UdpSocket, start: &str, end: &str) {
    let mut buffer = [0; 2_048];
    let wait = async {
        loop {
            let length = socket.recv(&mut buffer).await.unwrap();
            let mut lines = str::from_utf8(&buffer[..length]).unwrap().lines();
            if lines.any(|line| line.starts_with(start) && line.ends_with(end)) {
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("no {start}…{end}"));
}

#[tokio::test]
async fn metrics_reach_statsd_and_dogstatsd() {
    let statsd = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let dogstatsd = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let config = json!({"telemetry": {
        "statsd_address": statsd.local_addr().unwrap(),
        "dogstatsd_addr": dogstatsd.local_addr().unwrap(),
        "dogstatsd_tags": ["env:test"], "statsd_interval": "100ms", "consul_metric_names": true,
    }});
    let agent = TestAgent::with_config(&config.to_string()).await;

    put(agent.http_address(), "/v1/kv/a", "1").await;

    tokio::join!(
        async {
            wait_for_metric(&statsd, "herald_raft_commit_seconds.kv:", "").await;
            wait_for_metric(&statsd, "consul.state.kv_entries:1|g", "").await;
        },
        async {
            wait_for_metric(&dogstatsd, "herald_raft_commit_seconds:", "|#env:test,table:kv").await;
            wait_for_metric(&dogstatsd, "herald_raft_is_leader:1|g", "|#env:test").await;
        },
    );
    agent.stop().await;
}

#[tokio::test]
async fn consuls_metric_names_are_an_option() {
    let metrics = async |agent: &TestAgent| {
        get(agent.http_address(), "/v1/agent/metrics?format=prometheus").await.text()
    };
    let agent = TestAgent::start().await;
    assert!(!metrics(&agent).await.contains("\nconsul_"));
    agent.stop().await;

    let agent = TestAgent::with_config(r#"{"telemetry": {"consul_metric_names": true}}"#).await;
    agent.wait_until_registered().await;
    put(agent.http_address(), "/v1/kv/a", "1").await;
    let expected = [
        "consul_server_isLeader 1\n",
        "consul_autopilot_healthy 1\n",
        "consul_state_kv_entries 1\n",
        "consul_kvs_apply_count 1\n",
        "consul_kvs_apply{quantile=\"0.99\"} ",
        "consul_raft_commitTime_sum ",
        "consul_raft_apply ",
        "consul_runtime_alloc_bytes ",
    ];
    for line in expected {
        eventually(async || metrics(&agent).await.contains(line)).await;
    }
    agent.stop().await;
}

#[tokio::test]
async fn retry_join_runs_a_program_again_until_it_prints_a_live_address() {
    let directory = Directory::new();
    let addresses = directory.0.join("addresses");
    let program = format!("exec=cat {}", addresses.display());
    let server = TestAgent::start_registered().await;
    let config = json!({"server": false, "retry_join": [program], "retry_interval": "100ms"});
    let agent = TestAgent::try_named("n2", &config.to_string()).await.unwrap();

    // The program fails until this file exists. Only the second address in the file is live.
    directory.write("addresses", &format!("127.0.0.1:1 {}\n", server.lan()));
    eventually(async || {
        get(server.http_address(), "/v1/agent/members").await.text().contains("\"n2\"")
    })
    .await;

    // A caller of the HTTP API must not be able to run a program.
    let marker = directory.0.join("marker");
    let path = format!("/v1/agent/join/exec=touch%20{}", marker.display());
    assert_ne!(put(agent.http_address(), &path, "").await.status, 200);
    assert!(!marker.exists());
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn changed_files_are_reloaded_without_a_signal() {
    let directory = Directory::new();
    directory.write("agent.hcl", "auto_reload_config = true");
    let agent = TestAgent::with_config_dir(&directory).await;
    let has_service =
        async || get(agent.http_address(), "/v1/agent/services").await.json()["web"].is_object();

    let file = directory.write("web.hcl", r#"service { name = "web" }"#);
    eventually(async || has_service().await).await;

    std::fs::remove_file(file).unwrap();
    eventually(async || !has_service().await).await;
    agent.stop().await;
}

#[tokio::test]
async fn watch_takes_a_filter() {
    let agent = TestAgent::start_registered().await;
    agent.register_in_catalog(json!({"Node": "other", "Address": "10.0.0.1"})).await;

    let shown = run_cli(&agent, "watch -type=nodes -filter=Node==other").await;
    assert!(shown.out.contains("\"other\"") && !shown.out.contains("\"n1\""), "{shown:?}");

    let refused = run_cli(&agent, "watch -type=key -key=a -filter=Node==other").await;
    assert!(refused.code == 1 && refused.err.contains("filter"), "{refused:?}");
    agent.stop().await;
}
