//! Messages that tell the user what to do next.

use std::net::{Ipv4Addr, SocketAddr};

use herald_testkit::Directory;

use super::agent::AgentProcess;
use super::{herald, program, run_cli};
use crate::support::agent::TestAgent;
use crate::support::http::{get, put};

fn http_address(agent: &AgentProcess) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, agent.port("HTTP")).into()
}

#[tokio::test]
async fn unknown_field_is_rejected_with_a_suggestion() {
    let agent = AgentProcess::start(program(), &["-dev"]).await;
    for (path, body, advice) in [
        (
            "agent/service/register",
            r#"{"Name": "a", "Prot": 1}"#,
            r#""Prot", did you mean "Port"?"#,
        ),
        (
            "agent/service/register",
            r#"{"Name": "a", "Check": {"intervall": "1s"}}"#,
            r#""Check.intervall", did you mean "Interval"?"#,
        ),
        ("agent/check/register", r#"{"Name": "a", "TLL": "1s"}"#, r#""TLL", did you mean "TTL"?"#),
        ("agent/service/register", r#"{"Name": "a", "Colour": 1}"#, r#"unknown field "Colour""#),
    ] {
        let reply = put(http_address(&agent), &format!("/v1/{path}"), body).await;
        assert_eq!(reply.status, 400);
        assert!(reply.text().ends_with(advice), "{}", reply.text());
    }
}

#[tokio::test]
async fn part_of_a_configuration_can_be_validated_on_its_own() {
    let directory = Directory::new();
    let validate = async |text: &str| {
        herald(&["validate", directory.write("part.hcl", text).to_str().unwrap()]).await
    };
    let valid = "Configuration is valid!\n";
    for text in [
        r#"service { name = "web", port = 80 }"#,
        r#"check { name = "disk", args = ["true"], interval = "1m" }"#,
        r#"watches = [{ type = "nodes", args = ["true"] }]"#,
    ] {
        validate(text).await.assert_output(0, valid, "");
    }

    let warning = "data_dir: is not set: the agent needs it from another file or from -data-dir\n";
    validate(r#"bind_addr = "127.0.0.1""#).await.assert_output(0, valid, warning);

    let rejected = validate(r#"service { name = "web", address = "0.0.0.0" }"#).await;
    assert!(rejected.code == 1 && rejected.err.contains("Invalid service address"), "{rejected:?}");
}

#[tokio::test]
async fn error_for_the_disabled_web_console_names_the_flag_that_enables_it() {
    let agent = AgentProcess::start(program(), &["-dev", "-ui=false"]).await;
    for path in ["/ui", "/ui/", "/ui/dc1/services"] {
        let reply = get(http_address(&agent), path).await;
        assert_eq!(reply.status, 404);
        assert!(reply.text().contains("with -ui"), "{}", reply.text());
    }
    assert!(!agent.banner.iter().any(|line| line.contains("Console:")));
}

#[tokio::test]
async fn explain_suggests_the_name_that_was_meant() {
    let agent = TestAgent::start_registered().await;
    let web = serde_json::json!({"Node": "alpha", "Address": "10.0.0.1",
        "Service": {"Service": "web", "Tags": ["v1"]}});
    agent.register_in_catalog(web).await;

    // `None` means that no name is suggested.
    for (name, expected) in [
        ("web", Some("web.service.consul")),
        ("wbe.service.consul", Some("web.service.consul")),
        ("web.consul", Some("web.service.consul")),
        ("web.service", Some("web.service.consul")),
        ("web.services.consul", Some("web.service.consul")),
        ("web.service.cosnul", Some("web.service.consul")),
        ("v1.wbe.service.dc1.consul", Some("v1.web.service.dc1.consul")),
        ("_wbe._tcp.service.consul", Some("_web._tcp.service.consul")),
        ("alpha", Some("alpha.node.consul")),
        ("alhpa.node.consul", Some("alpha.node.consul")),
        ("web.service.consul", None),
        ("database.service.consul", None),
        ("web.example.com", None),
        ("consul", None),
    ] {
        let out = run_cli(&agent, &format!("explain {name}")).await.out;
        let advice = out.lines().find_map(|line| line.split_once("did you mean "));
        let suggested = advice.map(|(_, rest)| rest.trim_end_matches('?'));
        assert_eq!(suggested, expected, "{out}");
    }

    let out = run_cli(&agent, "explain database").await.out;
    assert!(out.contains("use database.service.consul"), "{out}");
    agent.stop().await;
}

#[tokio::test]
async fn keyring_reads_keys_from_files() {
    // Two 16-byte gossip keys, in base64.
    let old = "MDEyMzQ1Njc4OWFiY2RlZg==";
    let new = "ZmVkY2JhOTg3NjU0MzIxMA==";
    let agent = TestAgent::with_config(&format!(r#"{{"encrypt": "{old}"}}"#)).await;
    let directory = Directory::new();

    for (flag, key) in [("install", new), ("use", new), ("remove", old)] {
        let file = directory.write("key", &format!("{key}\n"));
        let finished = run_cli(&agent, &format!("keyring -{flag} @{}", file.display())).await;
        assert_eq!(finished.code, 0, "{finished:?}");
    }
    let listed = run_cli(&agent, "keyring -list").await.out;
    assert!(listed.contains(new) && !listed.contains(old), "{listed}");

    let text = "cannot read the key in /nowhere: no such file or directory\n";
    run_cli(&agent, "keyring -install @/nowhere").await.assert_output(1, "", text);
    agent.stop().await;
}

#[tokio::test]
async fn a_lone_agent_leaves_without_waiting_for_others() {
    let agent = AgentProcess::start(program(), &["-dev"]).await;
    let start = herald_runtime::clock::monotonic();
    assert_eq!(put(http_address(&agent), "/v1/agent/leave", "").await.status, 200);
    // If the agent waited for its leave to propagate, it would wait 3 s in the LAN pool and 3 s in
    // the WAN pool.
    assert!(start.elapsed().as_secs() < 3, "{:?}", start.elapsed());
    let (code, _, _) = agent.wait_for_exit().await;
    assert_eq!(code, 0);
}
