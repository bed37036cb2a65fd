//! Messages that tell the user what to do next.

use std::net::{Ipv4Addr, SocketAddr};

use herald_testkit::Directory;

use super::agent::Running;
use super::{ask, herald, program};
use crate::support::agent::TestAgent;
use crate::support::http::{get, put};

fn http_address(agent: &Running) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, agent.ports().0).into()
}

#[tokio::test]
async fn an_unknown_field_is_refused_with_the_nearest_known_one() {
    let agent = Running::start(program(), &["-dev"]).await;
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
        (
            "agent/check/register",
            r#"{"Name": "a", "TLL": "1s"}"#,
            r#""TLL", did you mean "TTL"?"#,
        ),
        (
            "agent/service/register",
            r#"{"Name": "a", "Colour": 1}"#,
            r#"unknown field "Colour""#,
        ),
    ] {
        let reply = put(http_address(&agent), &format!("/v1/{path}"), body).await;
        assert_eq!(reply.status, 400);
        assert!(reply.text().ends_with(advice), "{}", reply.text());
    }
}

#[tokio::test]
async fn a_part_of_a_configuration_is_validated_alone() {
    let directory = Directory::new();
    let validate = async |text: &str| {
        herald(&[
            "validate",
            directory.write("part.hcl", text).to_str().unwrap(),
        ])
        .await
    };
    let valid = "Configuration is valid!\n";
    for text in [
        r#"service { name = "web", port = 80 }"#,
        r#"check { name = "disk", args = ["true"], interval = "1m" }"#,
        r#"watches = [{ type = "nodes", args = ["true"] }]"#,
    ] {
        validate(text).await.is(0, valid, "");
    }
    let warning = "data_dir: is not set: the agent needs it from another file or from -data-dir\n";
    validate(r#"bind_addr = "127.0.0.1""#)
        .await
        .is(0, valid, warning);
    let refused = validate(r#"service { name = "web", address = "0.0.0.0" }"#).await;
    assert!(
        refused.code == 1 && refused.err.contains("Invalid service address"),
        "{refused:?}"
    );
}

#[tokio::test]
async fn a_console_that_is_off_names_its_flag() {
    let agent = Running::start(program(), &["-dev", "-ui=false"]).await;
    for path in ["/ui", "/ui/", "/ui/dc1/services"] {
        let reply = get(http_address(&agent), path).await;
        assert_eq!(reply.status, 404);
        assert!(reply.text().contains("with -ui"), "{}", reply.text());
    }
    assert!(!agent.banner.iter().any(|line| line.contains("Console:")));
}

#[tokio::test]
async fn explain_suggests_the_name_that_was_meant() {
    let agent = TestAgent::settled().await;
    let web = serde_json::json!({"Node": "alpha", "Address": "10.0.0.1",
        "Service": {"Service": "web", "Tags": ["v1"]}});
    agent.register_in_catalog(web).await;
    for (name, meant) in [
        ("web", Some("web.service.consul")),
        ("wbe.service.consul", Some("web.service.consul")),
        ("web.consul", Some("web.service.consul")),
        ("web.service", Some("web.service.consul")),
        ("web.services.consul", Some("web.service.consul")),
        ("web.service.cosnul", Some("web.service.consul")),
        (
            "v1.wbe.service.dc1.consul",
            Some("v1.web.service.dc1.consul"),
        ),
        ("_wbe._tcp.service.consul", Some("_web._tcp.service.consul")),
        ("alpha", Some("alpha.node.consul")),
        ("alhpa.node.consul", Some("alpha.node.consul")),
        ("web.service.consul", None),
        ("database.service.consul", None),
        ("web.example.com", None),
        ("consul", None),
    ] {
        let out = ask(&agent, &format!("explain {name}")).await.out;
        let advice = out
            .lines()
            .find_map(|line| line.split_once("did you mean "));
        assert_eq!(
            advice.map(|(_, it)| it.trim_end_matches('?')),
            meant,
            "{out}"
        );
    }
    let out = ask(&agent, "explain database").await.out;
    assert!(out.contains("is database.service.consul"), "{out}");
    agent.stop().await;
}

#[tokio::test]
async fn keyring_reads_keys_from_files() {
    let (old, new) = ("MDEyMzQ1Njc4OWFiY2RlZg==", "ZmVkY2JhOTg3NjU0MzIxMA==");
    let agent = TestAgent::with(&format!(r#"{{"encrypt": "{old}"}}"#)).await;
    let directory = Directory::new();
    for (flag, key) in [("install", new), ("use", new), ("remove", old)] {
        let file = directory.write("key", &format!("{key}\n"));
        let finished = ask(&agent, &format!("keyring -{flag} @{}", file.display())).await;
        assert_eq!(finished.code, 0, "{finished:?}");
    }
    let listed = ask(&agent, "keyring -list").await.out;
    assert!(listed.contains(new) && !listed.contains(old), "{listed}");
    let text = "cannot read the key in /nowhere: no such file or directory\n";
    ask(&agent, "keyring -install @/nowhere")
        .await
        .is(1, "", text);
    agent.stop().await;
}

#[tokio::test]
async fn a_lone_agent_leaves_without_waiting_for_others() {
    let agent = Running::start(program(), &["-dev"]).await;
    let start = herald_base::clock::monotonic();
    assert_eq!(
        put(http_address(&agent), "/v1/agent/leave", "")
            .await
            .status,
        200
    );
    // Each of the two pools would otherwise wait 3 s for the leave to propagate.
    assert!(start.elapsed().as_secs() < 3, "{:?}", start.elapsed());
    assert_eq!(agent.ended().await.0, 0);
}
