//! Whole configuration files, as tutorials and deployment guides write them. Each file must start
//! an agent. The tests replace only the paths, addresses and secrets in the files.

use std::path::Path;

use herald_testkit::Directory;

use crate::acl::ROOT;
use crate::cli::{command, finish, herald, program};
use crate::support::cluster::{Server, wait_until};
use crate::support::loopback;

/// Starts an agent with the configuration `files/NAME`, in which the directory `shared` replaces
/// `/etc/consul.d`. `number` is the last byte of the agent's address.
fn start(name: &str, number: u8, shared: &Directory) -> Server {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/migration/files").join(name);
    let mut text = std::fs::read_to_string(source).unwrap();
    text = text.replace("/etc/consul.d", shared.0.to_str().unwrap()).replace("TOKEN", ROOT);
    text = text.replace("GOSSIP_KEY", &data_encoding::BASE64.encode(&[7; 32]));
    for server in 1..=3 {
        text = text.replace(&format!("10.0.0.{server}"), &loopback(server).to_string());
    }

    let directory = Directory::new();
    let ip = loopback(number);
    let arguments = [
        "agent".to_owned(),
        format!("-config-file={}", directory.write(name, &text).display()),
        format!("-data-dir={}", directory.0.join("data").display()),
        format!("-node=n{number}"),
        format!("-bind={ip}"),
        format!("-client={ip}"),
        "-retry-interval=1s".to_owned(),
    ];
    Server::spawn(name, ip, directory, &arguments)
}

/// Waits until `count` instances of `service` resolve at `agent`.
async fn assert_resolves(agent: &Server, service: &str, count: usize) {
    wait_until(async || {
        assert!(agent.is_running(), "{}", agent.log());
        agent.try_addresses(service).await.is_some_and(|addresses| addresses.len() == count)
    })
    .await;
}

#[tokio::test]
async fn single_server() {
    let server = start("single.hcl", 1, &Directory::new());
    assert_resolves(&server, "consul", 1).await;

    // One warning names both of the file's settings for the service mesh.
    let log = server.log();
    let warnings: Vec<_> = log
        .lines()
        .filter(|line| line.contains("[WARN]") && line.contains("service mesh"))
        .collect();
    assert_eq!(warnings.len(), 1, "{log}");
    assert!(warnings[0].contains("connect.enabled"), "{log}");
    assert!(warnings[0].contains("ports.grpc"), "{log}");
}

#[tokio::test]
async fn three_servers_and_a_client_agent_with_tls_and_acls() {
    let shared = Directory::new();
    for arguments in [&["tls", "ca", "create"][..], &["tls", "cert", "create", "-server"]] {
        let mut command = command(program(), arguments);
        command.current_dir(&shared.0);
        assert_eq!(finish(command).await.code, 0);
    }

    let _servers = [1, 2, 3].map(|number| start("server.hcl", number, &shared));
    let client = start("client.hcl", 4, &shared);

    assert_resolves(&client, "consul", 3).await;
    assert_resolves(&client, "web", 1).await;
}

#[tokio::test]
async fn beside_nomad() {
    let shared = Directory::new();
    let server = start("nomad.hcl", 1, &shared);
    assert_resolves(&server, "consul", 1).await;
}

#[tokio::test]
async fn in_docker() {
    let shared = Directory::new();
    let server = start("docker.json", 1, &shared);
    assert_resolves(&server, "consul", 1).await;
}

#[tokio::test]
async fn what_needs_a_missing_feature_is_refused_with_the_alternative() {
    for (settings, expected) in [
        (r#"service { name = "web" connect { sidecar_service {} } }"#, "service.connect"),
        (r#"service { name = "edge" kind = "mesh-gateway" }"#, "kind"),
        (
            "connect { enable_mesh_gateway_wan_federation = true }",
            "enable_mesh_gateway_wan_federation",
        ),
    ] {
        let directory = Directory::new();
        // The settings under test are on line 3.
        let config = format!("data_dir = \"/tmp\"\nbind_addr = \"127.0.0.1\"\n{settings}");
        let file = directory.write("consul.hcl", &config);

        let refused = herald(&["validate", file.to_str().unwrap()]).await;

        assert_eq!(refused.code, 1, "{refused:?}");
        assert!(refused.err.contains("consul.hcl:3"), "{refused:?}");
        assert!(refused.err.contains(expected), "{refused:?}");
    }
}
