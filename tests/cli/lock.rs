//! `herald lock`.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use herald_client::session::{Behavior, SessionClient, SessionLoss};
use herald_http_client::HttpClient;
use herald_testkit::Directory;

use super::{Finished, PROCESS_TIMEOUT, command, finish, program, run_cli, signal};
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::get;
use crate::support::proxy::Proxy;

/// The error of a contender that gives up waiting for the lock, after a timeout or a signal.
pub(crate) const TIMED_OUT: &str = "Shutdown triggered or timeout during lock acquisition\n";
/// The error that `herald lock` prints when SIGTERM has ended its script.
const TERMINATED: &str = "Error running handler: signal: terminated\n";
/// A script that prints `held` and then runs until its stdin is closed.
pub(crate) const HOLD: &str = "echo held; cat";
/// A script that starts a background process, prints `held`, and waits for that process. Stdout
/// stays open until both processes have exited.
const LINGER: &str = "sleep 60 & echo held; wait";

/// Builds a `herald lock` command that runs `script` while it holds the lock on the KV prefix `p`.
pub(crate) fn lock(program: &Path, agent: SocketAddr, flags: &str, script: &str) -> Command {
    let mut command = command(program, &["lock", &format!("-http-addr={agent}")]);
    command.args(flags.split_whitespace()).args(["p", script]);
    command.env("SHELL", "/bin/sh");
    command
}

/// A `lock` command that runs in the background.
pub(crate) struct Contender(Child);

impl Contender {
    /// Starts the command with `-pass-stdin`, so that [`Self::finish`] can end [`HOLD`] by closing
    /// stdin.
    pub(crate) fn start(program: &Path, agent: SocketAddr, flags: &str, script: &str) -> Self {
        let mut command = lock(program, agent, &format!("-pass-stdin {flags}"), script);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Self(command.stderr(Stdio::piped()).spawn().unwrap())
    }

    /// Waits until the command prints `line`.
    pub(crate) async fn wait_for_line(mut self, line: &str) -> Self {
        // Read one byte at a time, so that later lines stay in the pipe.
        let mut lines = BufReader::with_capacity(1, self.0.stdout.as_mut().unwrap()).lines();
        let printed = async {
            loop {
                let next = lines.next_line().await.unwrap().expect(line);
                if next == line {
                    break;
                }
            }
        };
        timeout(PROCESS_TIMEOUT, printed).await.expect(line);
        self
    }

    /// Closes stdin, and waits until the command and every process that holds its stdout have
    /// exited.
    pub(crate) async fn finish(self) -> Finished {
        let output = timeout(PROCESS_TIMEOUT, self.0.wait_with_output()).await;
        output.expect("all processes exit in time").unwrap().into()
    }

    fn signal(&self, name: &str) {
        signal(self.0.id().unwrap(), name);
    }
}

/// Runs `script` under `herald lock` to completion.
async fn run(agent: &TestAgent, flags: &str, script: &str) -> Finished {
    finish(lock(program(), agent.http_address(), flags, script)).await
}

/// Starts `herald lock` in the background, and waits until `script` prints `held`.
async fn holder(agent: SocketAddr, flags: &str, script: &str) -> Contender {
    let contender = Contender::start(program(), agent, flags, script);
    contender.wait_for_line("held").await
}

async fn sessions(agent: &TestAgent) -> Vec<Value> {
    agent.http.get("/v1/session/list").await.unwrap()
}

/// Destroys the session with this name.
async fn destroy(agent: &TestAgent, name: &str) {
    let sessions = sessions(agent).await;
    let session = sessions.iter().find(|session| session["Name"] == name).unwrap();
    let path = format!("/v1/session/destroy/{}", session["ID"].as_str().unwrap());
    agent.put(&path, Value::Null).await;
}

/// Asserts that no key or session is left, and stops the agent.
async fn assert_cleaned_up_and_stop(agent: TestAgent) {
    run_cli(&agent, "kv get -recurse").await.assert_output(0, "", "");
    assert_eq!(json!(sessions(&agent).await), json!([]));
    agent.stop().await;
}

#[tokio::test]
async fn program_runs_under_the_lock_and_leaves_no_key_or_session_behind() {
    let agent = TestAgent::start_registered().await;
    for (flags, setup_line) in [
        ("-verbose", "lock at path: p/.lock"),
        ("-verbose -n=2", "semaphore (limit 2) at prefix: p"),
    ] {
        let text = format!(
            "Setting up {setup_line}\nAttempting lock acquisition\nStarting handler\ntrue\n\
             Child terminated, releasing lock\nCleanup succeeded\n"
        );
        let finished = run(&agent, flags, "echo $CONSUL_LOCK_HELD").await;
        finished.assert_output(0, &text, "");
    }

    // A free lock is acquired however short the timeout is.
    for flags in ["-timeout=1ns", "-timeout=1ns -n=2"] {
        run(&agent, flags, "echo x").await.assert_output(0, "x\n", "");
    }

    for (flags, out) in [("", ""), ("-pass-stdin", "input")] {
        let directory = Directory::new();
        let mut command = lock(program(), agent.http_address(), flags, "cat");
        command.stdin(File::open(directory.write("input", "input")).unwrap());
        finish(command).await.assert_output(0, out, "");
    }
    assert_cleaned_up_and_stop(agent).await;
}

#[tokio::test]
async fn script_of_10_kb_runs_and_sighup_leaves_no_process_behind() {
    let agent = TestAgent::start_registered().await;
    // The subshell in `worker` ignores SIGHUP, so `herald lock` has to kill it. A shell comment
    // pads the script to 10 kB.
    let worker = "(trap '' HUP; echo held; exec sleep 60); true";
    let script = format!("{worker} # {}", "x".repeat(10_000));
    let holder = holder(agent.http_address(), "", &script).await;
    holder.signal("HUP");
    assert_eq!(holder.finish().await.code, 0);
    assert_cleaned_up_and_stop(agent).await;
}

#[tokio::test]
async fn child_exit_code_is_used_only_on_request() {
    let agent = TestAgent::start_registered().await;
    let text = "Error running handler: exit status 7\n";
    run(&agent, "", "exit 7").await.assert_output(0, "", text);
    // With `-child-exit-code`, any failure of the program gives the exit code 2.
    let finished = run(&agent, "-child-exit-code", "exit 7").await;
    finished.assert_output(2, "", text);

    let text = "Error starting handler: exec: \"exit 7\": No such file or directory (os error 2)\n";
    let finished = run(&agent, "-child-exit-code -shell=false", "exit 7").await;
    finished.assert_output(2, "", text);
    assert_cleaned_up_and_stop(agent).await;
}

#[tokio::test]
async fn invalid_arguments_and_conflicts_run_no_program() {
    let agent = TestAgent::start_registered().await;
    let text = "Key prefix and child command must be specified\n";
    run_cli(&agent, "lock p").await.assert_output(1, "", text);
    for (flags, text) in [
        ("-n=0", "Lock holder limit must be positive\n"),
        ("-timeout=-1s", "Timeout must be positive\n"),
        ("-monitor-retry=-1", "Number for 'monitor-retry' must be >= 0\n"),
    ] {
        run(&agent, flags, "echo ran").await.assert_output(1, "", text);
    }

    // `-n` above 1 selects a semaphore instead of a lock. The holder and the contender disagree on
    // it.
    for (holder_flags, flags, reason) in [
        ("", "-n=2", "Existing key does not match semaphore use"),
        ("-n=2", "", "Existing key does not match lock use"),
        ("-n=2", "-n=3", "semaphore limit conflict (lock: 2, local: 3)"),
    ] {
        let holder = holder(agent.http_address(), holder_flags, HOLD).await;
        let text = format!("Lock acquisition failed: {reason}\n");
        run(&agent, flags, "echo ran").await.assert_output(1, "", &text);
        holder.finish().await.assert_output(0, "", "");
    }
    assert_cleaned_up_and_stop(agent).await;
}

#[tokio::test]
async fn contenders_wait_until_a_timeout_a_signal_or_their_turn() {
    let agent = TestAgent::start_registered().await;
    let address = agent.http_address();
    let first = holder(address, "", HOLD).await;
    let entry = get(address, "/v1/kv/p/.lock").await.json()[0].clone();
    // Consul marks a key as a lock by setting its `Flags` field to this number.
    assert_eq!(entry["Flags"], 3_304_740_253_564_472_344_u64);
    assert_eq!(entry["Session"], sessions(&agent).await[0]["ID"]);

    // `-try` is another name for `-timeout`.
    let finished = run(&agent, "-try=50ms", "echo ran").await;
    finished.assert_output(1, "", TIMED_OUT);

    let start_waiter = async || {
        let contender = Contender::start(program(), address, "-verbose", HOLD);
        contender.wait_for_line("Attempting lock acquisition").await
    };
    let interrupted = start_waiter().await;
    let second = start_waiter().await;
    interrupted.signal("INT");
    interrupted.finish().await.assert_output(1, "", TIMED_OUT);

    first.finish().await.assert_output(0, "", "");
    let new_holder = second.wait_for_line("held").await;
    assert_eq!(new_holder.finish().await.code, 0);
    assert_cleaned_up_and_stop(agent).await;
}

#[tokio::test]
async fn contenders_never_run_together() {
    let agent = TestAgent::start_registered().await;
    let directory = Directory::new();
    // `mkdir` fails if another contender is running the script at the same time.
    let script = format!("cd {}; mkdir in && sleep 0.05 && rmdir in", directory.0.display());
    let contenders: Vec<_> =
        (0..8).map(|_| Contender::start(program(), agent.http_address(), "", &script)).collect();

    for contender in contenders {
        contender.finish().await.assert_output(0, "", "");
    }
    assert_cleaned_up_and_stop(agent).await;
}

#[tokio::test]
async fn a_semaphore_admits_its_limit_and_replaces_a_dead_holder() {
    let agent = TestAgent::start_registered().await;
    let address = agent.http_address();
    let first = holder(address, "-n=2 -name=first", LINGER).await;
    let second = holder(address, "-n=2", HOLD).await;
    let finished = run(&agent, "-n=2 -timeout=50ms", "echo ran").await;
    finished.assert_output(1, "", TIMED_OUT);

    let third = Contender::start(program(), address, "-n=2", HOLD);
    destroy(&agent, "first").await;
    let third = third.wait_for_line("held").await;

    let text = format!("Lock lost: the session no longer holds the lock\n{TERMINATED}");
    first.finish().await.assert_output(0, "", &text);
    second.finish().await.assert_output(0, "", "");
    third.finish().await.assert_output(0, "", "");
    assert_cleaned_up_and_stop(agent).await;
}

#[tokio::test]
async fn losing_the_lock_kills_the_process_group_and_others_must_wait_for_the_lock_delay() {
    let agent = TestAgent::start_registered().await;
    let holder = holder(agent.http_address(), "-name=x -child-exit-code", LINGER).await;

    destroy(&agent, "x").await;
    let text = format!("Lock lost: the session no longer holds the lock\n{TERMINATED}");
    holder.finish().await.assert_output(2, "", &text);

    // Nobody holds the lock now. But destroying the session has started the lock delay, during
    // which no session can acquire the lock.
    let finished = run(&agent, "-timeout=50ms", "echo ran").await;
    finished.assert_output(1, "", TIMED_OUT);
    assert_cleaned_up_and_stop(agent).await;
}

#[tokio::test]
async fn a_signal_ends_the_program_and_releases_the_lock() {
    let agent = TestAgent::start_registered().await;
    for name in ["INT", "TERM"] {
        let holder = holder(agent.http_address(), "-timeout=5s", LINGER).await;
        holder.signal(name);
        holder.finish().await.assert_output(0, "", TERMINATED);
    }
    assert_cleaned_up_and_stop(agent).await;
}

#[tokio::test]
async fn a_process_that_ignores_sigterm_is_killed_before_the_lock_is_released() {
    let agent = TestAgent::start_registered().await;
    let script = "(trap '' TERM; echo held; sleep 60) & wait";
    let holder = holder(agent.http_address(), "", script).await;
    holder.signal("TERM");
    // The lock is still held while `herald lock` waits for the background process to exit.
    let finished = run(&agent, "-timeout=200ms", "echo ran").await;
    finished.assert_output(1, "", TIMED_OUT);
    holder.finish().await.assert_output(0, "", TERMINATED);
    assert_cleaned_up_and_stop(agent).await;
}

#[tokio::test]
async fn child_does_not_outlive_a_killed_lock_command() {
    let agent = TestAgent::start_registered().await;
    let holder = holder(agent.http_address(), "", LINGER).await;
    // Wait until `herald lock` has two children: the script, and the watchdog shell that kills the
    // script if `herald lock` dies.
    let id = holder.0.id().unwrap();
    let children = format!("/proc/{id}/task/{id}/children");
    let count = || std::fs::read_to_string(&children).unwrap().split_whitespace().count();
    eventually(async || count() == 2).await;

    holder.signal("KILL");
    let output = timeout(PROCESS_TIMEOUT, holder.0.wait_with_output()).await;
    output.expect("the whole process group exits").unwrap();
    agent.stop().await;
}

#[tokio::test]
async fn lock_is_lost_once_retries_to_the_agent_are_exhausted() {
    let agent = TestAgent::start_registered().await;
    let proxy = Proxy::plain("127.0.0.1:0".parse().unwrap(), agent.http_address()).await;
    let holder = holder(proxy.address, "-monitor-retry=1", LINGER).await;

    drop(proxy);
    let finished = holder.finish().await;

    let lines: Vec<&str> = finished.err.split_inclusive('\n').collect();
    assert_eq!((finished.code, lines.len()), (1, 3), "{finished:?}");
    // Dropping the proxy only interrupts the blocking query. `connection refused` therefore shows
    // that the query was retried.
    assert!(lines[0].starts_with("Lock lost: ") && lines[0].ends_with("connection refused\n"));
    assert_eq!(lines[1], TERMINATED);
    assert!(lines[2].starts_with("Lock release failed: "));
    agent.stop().await;
}

#[tokio::test]
async fn keep_alive_renews_a_session_until_it_is_destroyed_or_the_agent_is_unreachable_for_a_ttl() {
    let agent = TestAgent::with_config(r#"{"session_ttl_min": "1s"}"#).await;
    let proxy = Proxy::plain("127.0.0.1:0".parse().unwrap(), agent.http_address()).await;
    let through_proxy =
        HttpClient::new(proxy.address.to_string().parse().unwrap(), None, PROCESS_TIMEOUT);
    // Neither client adds query parameters to its requests.
    let direct = SessionClient::new(agent.http.clone(), Vec::new());
    let partitioned = SessionClient::new(through_proxy, Vec::new());

    let ttl = Duration::from_secs(2);
    let no_name = "";
    let create =
        async |client: &SessionClient| client.create(no_name, ttl, Behavior::Release).await;
    // Wait until the agent has registered its node, which a session needs.
    eventually(async || create(&direct).await.is_ok()).await;
    let renewed = create(&direct).await.unwrap();
    let orphan = create(&partitioned).await.unwrap();

    drop(proxy);
    let expire_then_destroy = async {
        let Err(loss) = partitioned.keep_alive(&orphan).await;
        // `Some` holds the error of a failed renewal.
        assert!(matches!(loss, SessionLoss::Expired(_, Some(_))), "{loss}");
        // The partitioned client gives up after one TTL, but the server expires a session only
        // after two. So all three sessions still exist: `renewed`, `orphan`, and the one that
        // `eventually` created above.
        assert_eq!(sessions(&agent).await.len(), 3);
        eventually(async || sessions(&agent).await.len() == 1).await;
        assert_eq!(sessions(&agent).await[0]["ID"], renewed.id);
        // Only `renewed` is left. Destroying it ends its `keep_alive` call below.
        direct.destroy(&renewed.id).await.unwrap();
    };
    let (Err(loss), ()) = tokio::join!(direct.keep_alive(&renewed), expire_then_destroy);
    assert!(matches!(loss, SessionLoss::Ended), "{loss}");
    agent.stop().await;
}
