//! JSON for scripts, and colour and progress on a terminal.

use std::path::Path;

use serde_json::{Value, json};

use herald_testkit::Directory;

use super::{command, finish, program, run_cli};
use crate::support::agent::TestAgent;

const ERASE_LINE: &str = "\u{1b}[2K";

async fn run_json(agent: &TestAgent, line: &str) -> Value {
    let finished = run_cli(agent, &format!("{line} -format=json")).await;
    serde_json::from_str(&finished.out).unwrap_or_else(|_| panic!("{line}: {finished:?}"))
}

/// Runs a command on a new pseudo-terminal, and returns all that the terminal receives.
async fn run_on_terminal(agent: &TestAgent, line: &str, variables: &[(&str, &str)]) -> String {
    let shell_line = format!("'{}' {line}", program().display());
    let mut script = command(Path::new("script"), &["-qec", &shell_line, "/dev/null"]);
    script
        .env("HERALD_HTTP_ADDR", agent.http_address().to_string())
        .env("TERM", "xterm")
        .env_remove("NO_COLOR")
        .envs(variables.iter().copied());
    finish(script).await.out
}

#[tokio::test]
async fn commands_that_list_or_show_print_json() {
    let agent = TestAgent::start_registered().await;
    for line in ["kv put a/b hello", "maint -enable -reason=disk"] {
        assert_eq!(run_cli(&agent, line).await.code, 0, "{line}");
    }

    for (line, pointer, expected) in [
        ("catalog datacenters", "", json!(["dc1"])),
        ("catalog nodes", "/0/Node", json!("n1")),
        ("catalog nodes -service=none", "", json!([])),
        ("catalog services", "", json!({"consul": []})),
        ("catalog services -node=none", "", json!({})),
        ("info", "/raft/state", json!("Leader")),
        ("kv get a/b", "/Value", json!("aGVsbG8=")),
        ("kv get -keys", "", json!(["a/"])),
        ("kv get -recurse", "/0/Key", json!("a/b")),
        ("kv get -recurse none", "", json!([])),
        ("maint", "", json!([{"Node": "n1", "ServiceID": "", "Reason": "disk"}])),
        ("members", "/0/Status", json!("alive")),
        ("members -status=failed", "", json!([])),
        ("operator autopilot get-config", "/CleanupDeadServers", json!(true)),
        ("operator raft list-peers", "/0/State", json!("leader")),
        ("operator upgrade status", "/CanGoBack", json!(false)),
        ("operator usage instances", "/Usage/dc1/Nodes", json!(1)),
    ] {
        let printed = run_json(&agent, line).await;
        assert_eq!(printed.pointer(pointer), Some(&expected), "{line}: {printed}");
    }
    run_cli(&agent, "catalog datacenters -format=pretty").await.assert_output(0, "dc1\n", "");
    agent.stop().await;
}

#[tokio::test]
async fn health_has_colour_on_a_terminal_unless_it_is_disabled() {
    let agent = TestAgent::start_registered().await;
    for (line, text) in [("members", "alive"), ("status", "Nothing is registered yet")] {
        let coloured = run_on_terminal(&agent, line, &[]).await;
        assert!(coloured.contains(&format!("\u{1b}[32m{text}\u{1b}[0m")), "{coloured:?}");

        for variable in [("NO_COLOR", "1"), ("TERM", "dumb")] {
            let plain = run_on_terminal(&agent, line, &[variable]).await;
            assert!(plain.contains(text) && !plain.contains('\u{1b}'), "{plain:?}");
        }
    }
    agent.stop().await;
}

#[tokio::test]
async fn progress_is_shown_only_on_a_terminal_and_erased_before_the_result() {
    let agent = TestAgent::start_registered().await;
    let directory = Directory::new();
    let keys = directory.write("keys.json", r#"[{"key": "a"}]"#);
    let snapshot = directory.0.join("a.snap");

    for (line, progress, result) in [
        (format!("kv import @{}", keys.display()), "Importing", "Imported: a"),
        (format!("snapshot save {}", snapshot.display()), "Saving", "Saved and verified"),
        (format!("snapshot restore {}", snapshot.display()), "Restoring", "Restored snapshot"),
        ("status -wait -timeout=0s".to_owned(), "Waiting", "It is not safe"),
    ] {
        let shown = run_on_terminal(&agent, &line, &[]).await;
        let (before_result, _) = shown.split_once(result).expect(&shown);
        let (_, after_progress) = before_result.rsplit_once(progress).expect(&shown);
        assert!(after_progress.contains(ERASE_LINE), "{shown:?}");

        let piped = run_cli(&agent, &line).await;
        assert!(!piped.out.contains(progress) && !piped.err.contains(progress), "{piped:?}");
    }
    agent.stop().await;
}
