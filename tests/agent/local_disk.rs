//! Local registrations survive a crash, tested on client agents that run as separate processes.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde_json::json;
use tokio::task::JoinSet;

use herald_testkit::Directory;

use crate::cli::agent::AgentProcess;
use crate::cli::program;
use crate::support::eventually;
use crate::support::http::{get, put};

/// Starts a client agent whose data directory is in `directory`. Returns the process and its HTTP
/// address.
async fn start(program: &Path, directory: &Directory) -> (AgentProcess, SocketAddr) {
    let data_dir = format!("-data-dir={}", directory.0.join("data").display());
    let arguments = ["-bind=127.0.0.1", &data_dir];
    let running = AgentProcess::start(program, &arguments).await;
    let http = SocketAddr::from((Ipv4Addr::LOCALHOST, running.port("HTTP")));
    (running, http)
}

/// Kills the agent without a clean shutdown.
async fn kill(mut running: AgentProcess) {
    running.child.kill().await.unwrap();
}

/// Returns the IDs of the agent's local services.
async fn service_ids(http: SocketAddr) -> Vec<String> {
    let services = get(http, "/v1/agent/services").await.json();
    services.as_object().unwrap().keys().cloned().collect()
}

#[tokio::test]
async fn services_and_check_results_survive_a_restart() {
    let directory = Directory::new();
    let (agent, http) = start(program(), &directory).await;
    let body = json!({
        "ID": "web-1", "Name": "web", "Port": 80, "Tags": ["a"], "Meta": {"rack": "7"},
        "Weights": {"Passing": 3, "Warning": 2}, "EnableTagOverride": true,
        "Checks": [{"CheckID": "alive", "TTL": "1h"}, {"CheckID": "late", "TTL": "1h"}],
    });
    for (path, body) in [
        ("service/register", body.to_string()),
        ("service/register", json!({"Name": "gone"}).to_string()),
        ("check/pass/alive?note=well", String::new()),
        ("service/deregister/gone", String::new()),
        ("maintenance?enable=true&reason=disks", String::new()),
    ] {
        let path = format!("/v1/agent/{path}");
        assert_eq!(put(http, &path, &body).await.status, 200, "{path}");
    }
    let before = get(http, "/v1/agent/service/web-1").await.json();
    // Wait until the check result, whose output is `well`, is on disk.
    let checks_file = directory.0.join("data/local/checks");
    eventually(async || std::fs::read_to_string(&checks_file).unwrap().contains("well")).await;
    kill(agent).await;

    let (agent, http) = start(program(), &directory).await;
    assert_eq!(service_ids(http).await, ["web-1"]);
    assert_eq!(get(http, "/v1/agent/service/web-1").await.json(), before);
    let checks = get(http, "/v1/agent/checks").await.json();
    assert_eq!(checks["alive"]["Status"], "passing");
    assert_eq!(checks["alive"]["Output"], "well");
    // The check `late` has had no update, so it keeps its initial status.
    assert_eq!(checks["late"]["Status"], "critical");
    assert_eq!(checks["_node_maintenance"]["Notes"], "disks");
    kill(agent).await;
}

#[tokio::test]
async fn acknowledged_ttl_update_survives_a_kill() {
    let directory = Directory::new();
    let (mut agent, mut http) = start(program(), &directory).await;
    let body = json!({"Name": "web", "Check": {"TTL": "1h"}}).to_string();
    let path = "/v1/agent/service/register";
    assert_eq!(put(http, path, &body).await.status, 200);
    for (verb, status) in [("pass", "passing"), ("warn", "warning"), ("pass", "passing")] {
        let path = format!("/v1/agent/check/{verb}/service:web?note={verb}");
        assert_eq!(put(http, &path, "").await.status, 200);
        kill(agent).await;
        (agent, http) = start(program(), &directory).await;
        let checks = get(http, "/v1/agent/checks").await.json();
        assert_eq!(checks["service:web"]["Status"], status);
        assert_eq!(checks["service:web"]["Output"], verb);
    }
    kill(agent).await;
}

#[tokio::test]
async fn rejected_registrations_and_ttl_updates_are_logged() {
    let directory = Directory::new();
    let (mut agent, http) = start(program(), &directory).await;
    let body = json!({"ID": "web-1", "Name": "web", "Address": "http://localhost"});
    let rejected = put(http, "/v1/agent/service/register", &body.to_string()).await;
    assert_eq!(rejected.status, 400);
    agent.wait_for_line(&["WARN", "service \"web-1\" by 127.0.0.1:", "it is a URL"]).await;

    let rejected = put(http, "/v1/agent/check/pass/service:web-1", "").await;
    assert_eq!(rejected.status, 404);
    agent
        .wait_for_line(&["WARN", "check \"service:web-1\" by 127.0.0.1:", "Unknown check ID"])
        .await;

    let body = json!({"Node": "n9", "Address": "10.0.0.9", "Service": {"Service": "web", "Address": "10.0.0.9:80"}});
    let rejected = put(http, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!(rejected.status, 400);
    agent.wait_for_line(&["WARN", "node \"n9\" by 127.0.0.1:", "field Service.Address"]).await;
    kill(agent).await;
}

#[tokio::test]
async fn acknowledged_registrations_survive_a_kill() {
    const CLIENTS: usize = 16;
    let directory = Directory::new();
    let (agent, http) = start(program(), &directory).await;
    // Each client registers services until the agent dies, and returns the IDs that were
    // acknowledged.
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        clients.spawn(async move {
            let mut acknowledged = Vec::new();
            for number in 0.. {
                let id = format!("s-{client}-{number}");
                let body = json!({"ID": id, "Name": "web", "Check": {"TTL": "1h"}});
                let path = "/v1/agent/service/register";
                let status = put_until_killed(http, path, &body.to_string()).await;
                if status != Some(200) {
                    break;
                }
                acknowledged.push(id);
            }
            acknowledged
        });
    }
    eventually(async || service_ids(http).await.len() > 10 * CLIENTS).await;
    kill(agent).await;
    let acknowledged: Vec<String> = clients.join_all().await.into_iter().flatten().collect();
    assert!(acknowledged.len() > CLIENTS);

    let (agent, http) = start(program(), &directory).await;
    let restored = service_ids(http).await;
    let lost: Vec<_> = acknowledged.iter().filter(|id| !restored.contains(id)).collect();
    assert!(lost.is_empty(), "lost {lost:?} of {}", acknowledged.len());
    let checks = get(http, "/v1/agent/checks").await.json();
    // Each service has been restored together with its one check.
    assert_eq!(checks.as_object().unwrap().len(), restored.len());
    kill(agent).await;
}

/// Sends a PUT and returns its status, or `None` if the agent dies before it responds.
async fn put_until_killed(http: SocketAddr, path: &str, body: &str) -> Option<u16> {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut stream = tokio::net::TcpStream::connect(http).await.ok()?;
    let length = body.len();
    let request = format!(
        "PUT {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.ok()?;
    let response = String::from_utf8_lossy(&response);
    response.split_whitespace().nth(1)?.parse().ok()
}

#[tokio::test]
async fn registration_fails_without_effect_when_the_disk_is_full() {
    let directory = Directory::new();
    // Limit files to 64 KiB (128 blocks of 512 bytes), and ignore SIGXFSZ so that a larger write
    // fails instead of killing the agent.
    let script =
        format!("#!/bin/sh\ntrap '' XFSZ\nulimit -f 128\nexec {} \"$@\"\n", program().display());
    let limited = directory.write("limited", &script);
    std::fs::set_permissions(&limited, std::fs::Permissions::from_mode(0o755)).unwrap();
    let (agent, http) = start(&limited, &directory).await;

    // Fill the file in which the agent stores its registrations, until a registration is rejected.
    let tag = "x".repeat(8_000);
    let mut accepted = Vec::new();
    let mut rejected = None;
    for number in 0..40 {
        let id = format!("web-{number:02}");
        let body = json!({"ID": id, "Name": "web", "Tags": [tag]});
        let response = put(http, "/v1/agent/service/register", &body.to_string()).await;
        if response.status != 200 {
            rejected = Some((id, response));
            break;
        }
        accepted.push(id);
    }
    let (id, response) = rejected.expect("the file eventually fills up");
    assert_eq!(response.status, 500);
    let text = response.text();
    assert!(text.contains("cannot be persisted") && text.contains("local/registrations"), "{text}");
    assert!(accepted.len() > 2);
    assert_eq!(service_ids(http).await, accepted);

    // A registration that fits still succeeds, and so does a deregistration.
    let small = put(http, "/v1/agent/service/register", r#"{"Name": "z"}"#).await;
    assert_eq!(small.status, 200, "{}", small.text());
    let path = format!("/v1/agent/service/deregister/{}", accepted[0]);
    assert_eq!(put(http, &path, "").await.status, 200);
    kill(agent).await;

    // Restart without the file size limit. The rejected registration now succeeds.
    let (agent, http) = start(program(), &directory).await;
    // The first accepted service has been deregistered above.
    let mut expected = accepted.split_off(1);
    expected.push("z".to_owned());
    assert_eq!(service_ids(http).await, expected);
    let body = json!({"ID": id, "Name": "web", "Tags": [tag]});
    let response = put(http, "/v1/agent/service/register", &body.to_string()).await;
    assert_eq!(response.status, 200);
    kill(agent).await;
}

#[tokio::test]
async fn corrupt_journal_entry_does_not_prevent_startup() {
    let directory = Directory::new();
    let (agent, http) = start(program(), &directory).await;
    for name in ["one", "two", "three"] {
        let body = json!({"Name": name}).to_string();
        assert_eq!(put(http, "/v1/agent/service/register", &body).await.status, 200);
    }
    kill(agent).await;
    let path = directory.0.join("data/local/registrations");
    let text = std::fs::read_to_string(&path).unwrap();
    // Corrupt the second entry of the journal, the file in which the agent stores its
    // registrations.
    std::fs::write(&path, text.replace("two", "tw0")).unwrap();

    let (agent, http) = start(program(), &directory).await;
    assert_eq!(service_ids(http).await, ["one", "three"]);
    // The unreadable entry is preserved for inspection.
    let damaged_file = directory.0.join("data/local/registrations.damaged");
    let damaged = std::fs::read_to_string(damaged_file).unwrap();
    assert!(damaged.contains("tw0"), "{damaged}");
    kill(agent).await;
}

#[tokio::test]
async fn a_second_agent_on_the_same_directory_does_not_start() {
    let directory = Directory::new();
    let (agent, http) = start(program(), &directory).await;
    let data_dir = format!("-data-dir={}", directory.0.join("data").display());
    let second = crate::cli::herald(&[
        "agent",
        "-bind=127.0.0.1",
        "-dns-port=0",
        "-http-port=0",
        "-node=n2",
        "-serf-lan-port=0",
        "-serf-wan-port=0",
        &data_dir,
    ])
    .await;
    let output = format!("{}{}", second.out, second.err);
    assert!(second.code == 1 && output.contains("is in use by another agent"), "{output}");
    assert!(service_ids(http).await.is_empty());
    kill(agent).await;
}

#[tokio::test]
async fn data_dir_errors_are_reported_before_joining_gossip() {
    // Occupy the gossip port. If the agent started gossip first, it would report this port instead
    // of the data directory.
    let occupied_port = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = format!("-serf-lan-port={}", occupied_port.local_addr().unwrap().port());
    // Test a client agent, then a server.
    for role_flags in [&[][..], &["-server", "-bootstrap"]] {
        let directory = Directory::new();
        let data_dir = format!("-data-dir={}", directory.0.join("data").display());
        let arguments = [&["-bind=127.0.0.1", &data_dir][..], role_flags].concat();
        let failed_start_output = async || {
            let ports = ["-dns-port=0", "-http-port=0", "-serf-wan-port=0", "-server-port=0"];
            let arguments = [&["agent", "-node=n1"][..], &ports, &arguments, &[&port]].concat();
            let finished = crate::cli::herald(&arguments).await;
            assert_eq!(finished.code, 1);
            format!("{}{}", finished.out, finished.err)
        };

        let agent = AgentProcess::start(program(), &arguments).await;
        let output = failed_start_output().await;
        assert!(output.contains("is in use by another"), "{output}");
        kill(agent).await;

        // Only a server has a Raft log that can be damaged.
        if !role_flags.is_empty() {
            let log = "segments/0000000001.log";
            std::fs::write(directory.0.join("data/raft").join(log), "not a log").unwrap();
            let output = failed_start_output().await;
            assert!(output.contains(log) && output.contains("damaged"), "{output}");
        }
    }
}

mod catalog_deregistration {
    use super::*;
    use crate::support::agent::TestAgent;

    #[tokio::test]
    async fn response_names_the_agent_that_will_reregister_the_entry() {
        let agent = TestAgent::start_registered().await;
        agent.register(json!({"Name": "web", "Check": {"TTL": "1h"}})).await;
        let http = agent.http_address();
        let path = "/v1/catalog/deregister";
        for body in [
            json!({"Node": "n1", "CheckID": "service:web"}),
            json!({"Node": "n1", "ServiceID": "web"}),
        ] {
            let response = put(http, path, &body.to_string()).await;
            assert_eq!((response.status, response.text().trim()), (200, "true"));
            // `X-Herald-Owner` names the node whose agent will register the entry again.
            assert_eq!(response.header("X-Herald-Owner"), Some("n1"), "{body}");
        }

        // These entries do not exist, or have no agent that could register them again.
        agent.register_in_catalog(json!({"Node": "dark", "Address": "10.0.0.9"})).await;
        for body in [
            json!({"Node": "n1", "ServiceID": "nothing"}),
            json!({"Node": "nowhere"}),
            json!({"Node": "dark"}),
        ] {
            let response = put(http, path, &body.to_string()).await;
            assert_eq!((response.status, response.text().trim()), (200, "true"));
            assert_eq!(response.header("X-Herald-Owner"), None, "{body}");
        }
        agent.stop().await;
    }
}
