//! Script checks and OS service checks.
//!
//! `run` runs a check once, with at most 4,096 bytes of output. `summary` formats the result as its
//! status, a space and its output.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use herald_health::CheckSettings;
use herald_testkit::Directory;
use herald_types::Status;

use super::{assert_critical, run, settings, summary};
use crate::cli::agent::AgentProcess;
use crate::support::eventually;
use crate::support::http::{get, put};

fn program(args: &[&str]) -> CheckSettings {
    settings(|settings| settings.args = args.iter().map(ToString::to_string).collect())
}

fn shell(script: &str) -> CheckSettings {
    program(&["/bin/sh", "-c", script])
}

/// Waits until a script has written `count` process IDs to a file, one per line, and returns them.
async fn wait_for_pids(file: &Path, count: usize) -> Vec<String> {
    let read = || std::fs::read_to_string(file).unwrap_or_default();
    eventually(async || read().lines().count() >= count).await;
    read().lines().map(str::to_owned).collect()
}

/// Returns whether a process is running. A zombie does not count.
fn is_running(id: &str) -> bool {
    let status = std::fs::read_to_string(PathBuf::from("/proc").join(id).join("stat"));
    status.is_ok_and(|text| !text.contains(") Z "))
}

async fn wait_for_exit(ids: &[String]) {
    eventually(async || !ids.iter().any(|id| is_running(id))).await;
}

#[tokio::test]
async fn exit_code_determines_the_status_and_output_is_verbatim() {
    for (script, expected) in [
        ("echo fine", "passing fine\n"),
        ("echo hm; exit 1", "warning hm\n"),
        ("echo a; echo b >&2; echo c; exit 2", "critical a\nb\nc\n"),
        ("exit 255", "critical "),
        ("kill -9 $$", "critical ended by signal 9"),
    ] {
        assert_eq!(summary(&run(shell(script)).await), expected, "{script}");
    }
}

#[tokio::test]
async fn a_program_that_is_missing_is_critical() {
    let result = run(program(&["/no/such/program"])).await;
    assert_eq!(summary(&result), "critical fork/exec /no/such/program: no such file or directory");
    let result = run(program(&["no-such-program-anywhere"])).await;
    assert_critical(&result, "executable file not found in $PATH");
    let result = run(program(&["/etc/passwd"])).await;
    assert_critical(&result, "fork/exec /etc/passwd: permission denied");
}

#[tokio::test]
async fn long_output_is_truncated_to_its_tail() {
    let result = run(shell("yes x | head -c 100000; echo end; exit 1")).await;
    assert_eq!(result.status, Status::Warning);
    // The total is 100,000 bytes from `yes`, and 4 from `echo end`.
    let head = "Captured 4096 of 100004 bytes\n...\n";
    assert!(result.output.starts_with(head), "{}", result.output);
    assert!(result.output.ends_with("x\nend\n"));
    assert_eq!(result.output.len(), head.len() + 4_096);
}

#[tokio::test]
async fn scripts_do_not_inherit_the_agents_tokens_and_sockets() {
    let withheld = [
        "CONSUL_HTTP_AUTH",
        "CONSUL_HTTP_TOKEN",
        "CONSUL_HTTP_TOKEN_FILE",
        "HERALD_HTTP_AUTH",
        "HERALD_HTTP_TOKEN",
        "HERALD_HTTP_TOKEN_FILE",
        "LISTEN_FDNAMES",
        "LISTEN_FDS",
        "LISTEN_PID",
        "NOTIFY_SOCKET",
    ];
    let mut variables: Vec<_> = withheld.iter().map(|name| (*name, "1")).collect();
    // This variable is inherited, so it shows when the script has run.
    variables.push(("CONSUL_HTTP_ADDR", "here"));
    let flags = ["-dev", "-enable-script-checks"];
    let agent = AgentProcess::start_with_env(crate::cli::program(), &flags, &variables).await;
    // `ports` returns the agent's HTTP port and DNS port.
    let http = SocketAddr::from((Ipv4Addr::LOCALHOST, agent.ports().0));

    let check = json!({"Name": "env", "Args": ["env"], "Interval": "1h"}).to_string();
    let reply = put(http, "/v1/agent/check/register", &check).await;
    assert_eq!(reply.status, 200, "{}", reply.text());

    let output = async || {
        let checks = get(http, "/v1/agent/checks").await.json();
        checks["env"]["Output"].as_str().unwrap_or_default().to_owned()
    };
    eventually(async || output().await.contains("CONSUL_HTTP_ADDR=here")).await;
    let output = output().await;
    for name in withheld {
        // Do not print the output: the rest of the environment may contain secrets.
        assert!(!output.contains(&format!("{name}=")), "{name} was inherited");
    }
}

/// The lines that a script has printed in each of its two roles.
struct ScriptOutput {
    as_check: Vec<String>,
    as_watch_handler: Vec<String>,
}

/// Starts an agent with `config` and with `variables` in its environment, and lets it run `script`
/// both as a check and as a watch handler.
async fn run_in_agent(script: &str, mut config: Value, variables: &[(&str, &str)]) -> ScriptOutput {
    let directory = Directory::new();
    config["enable_local_script_checks"] = true.into();
    config["check"] = json!({"name": "c", "args": ["sh", "-c", script], "interval": "1h"});
    // The handler writes its output and a last line `end` to the file `watch`, which is its `$0`.
    let record = format!("({script}; echo end) >$0");
    let handler = json!(["sh", "-c", record, directory.0.join("watch")]);
    config["watches"] = json!([{"type": "key", "key": "k", "args": handler}]);
    let file = directory.write("agent.json", &config.to_string());

    let flags = ["-dev", "-config-file", file.to_str().unwrap()];
    let agent = AgentProcess::start_with_env(crate::cli::program(), &flags, variables).await;
    let http = SocketAddr::from((Ipv4Addr::LOCALHOST, agent.ports().0));
    let read_check = async || get(http, "/v1/agent/checks").await.json()["c"].take();
    eventually(async || read_check().await["Status"] == "passing").await;
    eventually(async || directory.lines("watch").last().is_some_and(|line| line == "end")).await;

    let check = read_check().await;
    let as_check = check["Output"].as_str().unwrap().lines().map(str::to_owned).collect();
    ScriptOutput { as_check, as_watch_handler: directory.lines("watch") }
}

#[tokio::test]
async fn checks_get_a_clean_environment_and_watch_handlers_one_without_the_agents_secrets() {
    // The columns are a variable's name, its value, whether a check inherits it, and whether a
    // watch handler does.
    let cases = [
        ("CONSUL_HTTP_ADDR", "here", true, true),
        ("TZ", "UTC", true, true),
        ("LISTED", "1", true, true),
        ("UNLISTED", "1", false, true),
        ("CONSUL_HTTP_TOKEN", "1", false, false),
        ("HERALD_HTTP_TOKEN_FILE", "1", false, false),
        ("CONSUL_MGMT_TOKEN", "1", false, false),
        ("CONSUL_LOCAL_CONFIG", "{}", false, false),
        ("HERALD_LOCAL_CONFIG", "{}", false, false),
    ];
    let variables = cases.map(|(name, value, _, _)| (name, value));
    // Listing a variable passes it to checks, unless it holds one of the agent's secrets.
    let config = json!({"check_env_vars": ["LISTED", "CONSUL_HTTP_TOKEN"]});

    let output = run_in_agent("env | cut -d= -f1", config, &variables).await;

    for (name, _, check_inherits, handler_inherits) in cases {
        let line = name.to_owned();
        assert_eq!(output.as_check.contains(&line), check_inherits, "{name}");
        assert_eq!(output.as_watch_handler.contains(&line), handler_inherits, "{name}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn checks_run_as_the_configured_user_without_the_groups_of_root() {
    let script = "id -un; id -Gn; echo $USER";

    let output = run_in_agent(script, json!({"check_user": "daemon"}), &[]).await;

    assert_eq!(output.as_check, ["daemon"; 3]);
    assert_eq!(output.as_watch_handler[0], "root");
}

#[tokio::test]
async fn hanging_script_is_killed_with_its_children() {
    let directory = Directory::new();
    let file = directory.0.join("ids");
    // The script records three process IDs: its own, a background child's and a foreground child's.
    let script = format!(
        "echo $$ >>{0}; (echo hanging; sleep 1000) & echo $! >>{0}; sh -c 'echo $$ >>{0}; sleep 1000'",
        file.display()
    );
    let mut check = shell(&script);
    check.timeout = Duration::from_millis(1_500);

    let (result, ids) = tokio::join!(run(check), wait_for_pids(&file, 3));

    assert_eq!(summary(&result), "critical Timed out (1.5s) running check");
    wait_for_exit(&ids).await;
}

#[tokio::test]
async fn script_with_endless_output_is_killed_at_the_timeout() {
    let directory = Directory::new();
    let file = directory.0.join("ids");
    let mut check = shell(&format!("echo $$ >{}; exec yes", file.display()));
    check.timeout = Duration::from_secs(1);

    let result = run(check).await;

    assert_eq!(summary(&result), "critical Timed out (1s) running check");
    let ids = wait_for_pids(&file, 1).await;
    wait_for_exit(&ids).await;
}

#[tokio::test]
async fn background_children_are_not_waited_for() {
    let directory = Directory::new();
    let file = directory.0.join("ids");
    let script = format!("sleep 1000 & echo $! >{}; echo started", file.display());

    let limit = Duration::from_secs(15);
    let result = tokio::time::timeout(limit, run(shell(&script))).await;

    assert_eq!(summary(&result.unwrap()), "passing started\n");
    for id in wait_for_pids(&file, 1).await {
        assert!(is_running(&id), "a script's background process must not be killed");
        let id = nix::unistd::Pid::from_raw(id.parse().unwrap());
        nix::sys::signal::kill(id, nix::sys::signal::Signal::SIGKILL).unwrap();
    }
}

#[tokio::test]
async fn cancelled_run_kills_its_script() {
    let directory = Directory::new();
    let file = directory.0.join("ids");
    // The final `true` keeps the shell from replacing itself with `sleep`.
    let check = shell(&format!("echo $$ >{}; sleep 1000; true", file.display()));

    let ids = tokio::select! {
        ids = wait_for_pids(&file, 1) => ids,
        result = run(check) => panic!("the script exited before it was cancelled: {result:?}"),
    };

    wait_for_exit(&ids).await;
}

#[tokio::test]
async fn unknown_os_service_is_critical() {
    // The output names the service even if there is no service manager.
    let name = "herald-no-such-service";
    let result = run(settings(|settings| settings.os_service = name.to_owned())).await;
    assert_critical(&result, "service \"herald-no-such-service\"");
}
