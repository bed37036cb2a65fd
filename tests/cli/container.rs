//! The container image's entry point, run without a container engine. The end-to-end tests run it
//! in Docker.

use herald_testkit::Directory;

use super::agent::AgentProcess;
use super::{command, herald, herald_with, program, signal};

#[tokio::test]
async fn entry_point_passes_directories_local_config_and_signals_to_the_agent() {
    let data = Directory::new();
    let config = Directory::new();
    config.write("z.hcl", r#"datacenter = "file""#);
    let address_file = config.0.join("address");
    let mut entry_point = command(program(), &["container", "--", "agent"]);
    entry_point
        .env("CONSUL_DATA_DIR", &data.0)
        .env("CONSUL_CONFIG_DIR", &config.0)
        .env("CONSUL_LOCAL_CONFIG", r#"{"datacenter": "local", "node_name": "hidden"}"#)
        .env("HERALD_HTTP_ADDR_FILE", &address_file);
    let mut agent =
        AgentProcess::start_command(entry_point, &["-server", "-bootstrap", "-bind=127.0.0.1"])
            .await;

    let variables = [("HERALD_HTTP_ADDR_FILE", address_file.to_str().unwrap())];
    let members = herald_with(&variables, &["container", "members"]).await;
    signal(agent.child.id().unwrap(), "HUP");
    agent.wait_for_line(&["signal=hangup"]).await;
    let (code, _, _) = agent.stop_with("TERM").await;
    assert_eq!(code, 0);

    // `CONSUL_LOCAL_CONFIG` overrides the file's datacenter. The flag `-node=n1`, which
    // `start_command` adds, overrides the node name in `CONSUL_LOCAL_CONFIG`.
    assert!(members.out.contains("\nn1 ") && members.out.contains(" local "), "{members:?}");
    assert!(data.0.join("node-id").exists());
}

#[tokio::test]
async fn error_in_local_config_names_the_variable() {
    for text in ["{", r#"{"datacentre": "a"}"#] {
        let rejected = herald_with(&[("CONSUL_LOCAL_CONFIG", text)], &["agent", "-dev"]).await;
        assert!(rejected.code == 1 && rejected.err.contains("CONSUL_LOCAL_CONFIG"), "{rejected:?}");
    }
}

#[tokio::test]
async fn other_commands_and_programs_pass_through_with_their_exit_code() {
    for argument in ["version", "--help", "catalog", "connect"] {
        let direct = herald(&[argument]).await;
        let wrapped = herald(&["container", "--", argument]).await;
        wrapped.assert_output(direct.code, &direct.out, &direct.err);
    }

    herald(&["container", "sh", "-c", "echo a; exit 3"]).await.assert_output(3, "a\n", "");
    // The exit code is 128 plus the signal number.
    herald(&["container", "sh", "-c", "kill -9 $$"]).await.assert_output(128 + 9, "", "");

    // As in a shell, the exit code for an unknown command is 127.
    let misspelt = herald(&["container", "membrs"]).await;
    assert!(misspelt.code == 127 && misspelt.err.contains("herald members?"), "{misspelt:?}");
}
