//! `herald exec`, and the agents that run its commands.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

use herald_testkit::Directory;

use super::{Finished, command, finish, herald, program, run_cli, signal};
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::get;

/// The last line of the output if one node has run the command.
const COMPLETED: &str = "1 / 1 node(s) completed / acknowledged\n";

async fn agent_with_remote_exec() -> TestAgent {
    let agent = TestAgent::with_config(r#"{"disable_remote_exec": false}"#).await;
    agent.wait_until_registered().await;
    agent
}

/// Builds a `herald exec` command that connects to `agent`.
fn exec(agent: &TestAgent, arguments: &[&str]) -> Command {
    let address = format!("-http-addr={}", agent.http_address());
    command(program(), &[&["exec", &address], arguments].concat())
}

/// Returns the expected output if only node `n1` runs the command, which prints `lines` and exits
/// with `code`.
fn expected_output(lines: &[&str], code: i32) -> String {
    let prefixed: String = lines.iter().flat_map(|line| ["    n1: ", line, "\n"]).collect();
    format!("{prefixed}==> n1: finished with exit code {code}\n{COMPLETED}")
}

/// Asserts that no KV entry or session is left.
async fn assert_cleaned_up(agent: &TestAgent) {
    let address = agent.http_address();
    assert_eq!(get(address, "/v1/kv/?recurse").await.status, 404);
    assert_eq!(get(address, "/v1/session/list").await.text().trim(), "[]");
}

#[tokio::test]
async fn exec_returns_output_and_exit_code_and_cleans_up() {
    let agent = agent_with_remote_exec().await;
    let directory = Directory::new();
    let run = async |arguments: &[&str]| finish(exec(&agent, arguments)).await;
    let script_file = directory.write("script", "#!/bin/sh\necho $0\n");
    let mut from_stdin = exec(&agent, &["-"]);
    from_stdin.stdin(File::open(script_file).unwrap());

    let (shell, without_shell, missing, script, unmatched) = tokio::join!(
        run(&["printf a; sleep 0.3; echo b >&2; printf 'c\\033'; exit 3"]),
        run(&["-shell=false", "-node=^n1$", "-datacenter=dc1", "echo", "$HOME;"]),
        run(&["-shell=false", "/nowhere/x"]),
        finish(from_stdin),
        run(&["-service=web", "true"]),
    );

    // `herald exec` exits with 2 if the command failed on any node. It escapes control characters.
    shell.assert_output(2, &expected_output(&["ab", "c\\u{1b}"], 3), "");
    without_shell.assert_output(0, &expected_output(&["$HOME;"], 0), "");
    let reason = "fork/exec /nowhere/x: no such file or directory";
    // The agent reports the exit code 255 for a program that it cannot start.
    missing.assert_output(2, &expected_output(&[reason], 255), "");

    // The script has printed the path of its own temporary file, after the prefix `n1:`. The agent
    // then removes that file.
    let file = script.out.split_whitespace().nth(1).unwrap();
    script.assert_output(0, &expected_output(&[file], 0), "");
    eventually(async || !Path::new(file).exists()).await;

    unmatched.assert_output(0, "0 / 0 node(s) completed / acknowledged\n", "");
    assert_cleaned_up(&agent).await;
    agent.stop().await;
}

#[tokio::test]
async fn silent_command_may_outlast_the_wait_flag_and_output_is_cut_at_4_mib() {
    let agent = agent_with_remote_exec().await;
    // The command prints nothing for longer than `-wait`, so only the agent's heartbeats keep
    // `herald exec` waiting.
    let silent = exec(&agent, &["-wait=1s", "sleep 2.5"]);
    let verbose = exec(&agent, &["head -c 5000000 /dev/zero | tr '\\0' x"]);
    let (silent, verbose) = tokio::join!(finish(silent), finish(verbose));

    silent.assert_output(0, &expected_output(&[], 0), "");
    let four_mib = "x".repeat(4 << 20);
    let lines = [four_mib.as_str(), "(output ends at 4194304 bytes)"];
    assert!(
        verbose.out == expected_output(&lines, 0),
        "{} bytes; {}",
        verbose.out.len(),
        verbose.err
    );
    agent.stop().await;
}

#[tokio::test]
async fn remote_exec_is_disabled_by_default() {
    let agent = TestAgent::start_registered().await;
    let directory = Directory::new();
    let file = directory.0.join("touched");
    let finished = run_cli(&agent, &format!("exec -wait=1s touch {}", file.display())).await;
    finished.assert_output(0, "0 / 0 node(s) completed / acknowledged\n", "");
    assert!(!file.exists());
    agent.stop().await;
}

#[tokio::test]
async fn interrupt_stops_the_command_on_the_agents() {
    let agent = agent_with_remote_exec().await;
    let directory = Directory::new();
    let script = format!("echo $$ >{}/pid; exec sleep 60", directory.0.display());
    let mut command = exec(&agent, &["-wait=1s", &script]);
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    eventually(async || !directory.lines("pid").is_empty()).await;

    signal(child.id().unwrap(), "INT");
    let finished = Finished::from(child.wait_with_output().await.unwrap());

    finished.assert_output(1, "", "Interrupted\n");
    let process = Path::new("/proc").join(&directory.lines("pid")[0]);
    // `/proc/PID/exe` disappears when a process exits, even if the process has not been reaped yet.
    eventually(async || !process.join("exe").exists()).await;
    assert_cleaned_up(&agent).await;
    agent.stop().await;
}

#[tokio::test]
async fn invalid_arguments_are_rejected_before_contacting_an_agent() {
    for (arguments, text) in [
        ("", "Must specify a command to execute"),
        ("-tag=a true", "Cannot provide tag filter without service filter."),
        ("-shell=false -", "Cannot configure -shell=false when reading from stdin"),
        ("-", "The script on stdin is empty"),
    ] {
        let line = format!("exec -http-addr=127.0.0.1:9 {arguments}");
        let arguments: Vec<&str> = line.split_whitespace().collect();
        herald(&arguments).await.assert_output(1, "", &format!("{text}\n"));
    }
}
