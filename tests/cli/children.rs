//! Child processes: their process groups, signals, pipes and terminal.

use std::process::Stdio;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Child;
use tokio::time::timeout;

use herald_testkit::Directory;

use super::agent::AgentProcess;
use super::{PROCESS_TIMEOUT, command, finish, herald, program, run_cli, signal};
use crate::support::agent::TestAgent;
use crate::support::eventually;

// Command prefixes for `herald lock`, `watch` and `container`. Each runs the script that follows it
// as a child process. `p` is the lock's KV prefix, and `$HERALD` is the herald binary.
const LOCK: &str = "$HERALD lock p";
const WATCH: &str = "$HERALD watch -type=key -key=k";
const CONTAINER: &str = "$HERALD container sh -c";

/// A script that prompts for a password, as `sudo` and `ssh` do. It exits with 1, so that a `watch`
/// that runs it exits too.
const PROMPT: &str = "stty -echo </dev/tty; echo asking; read word </dev/tty; stty echo </dev/tty; \
                      echo got $word; exit 1";

// The characters that a terminal receives for these keys.
const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";

// The bits of two signals in a signal mask of `/proc/PID/status`. Signal N has the bit N - 1.
const SIGHUP_BIT: u64 = 1;
const SIGPIPE_BIT: u64 = 1 << 12;

/// A running shell command line, in which `$HERALD` is the herald binary and `$SCRIPT` is the
/// `script` argument of the constructor.
struct Shell {
    child: Child,
    /// The output that has been read so far.
    output: String,
}

impl Shell {
    fn start(agent: &TestAgent, line: &str, script: &str) -> Self {
        Self::start_command(["sh", "-c", line], agent, script)
    }

    /// Like `start`, but runs the command line on a new pseudo-terminal, which receives stdin as
    /// keystrokes.
    fn on_terminal(agent: &TestAgent, line: &str, script: &str) -> Self {
        Self::start_command(["script", "-qec", line, "/dev/null"], agent, script)
    }

    fn start_command<const N: usize>(argv: [&str; N], agent: &TestAgent, script: &str) -> Self {
        let mut command = command(argv[0].as_ref(), &argv[1..]);
        command
            .env("HERALD", program())
            .env("SCRIPT", script)
            .env("SHELL", "/bin/sh")
            .env("CONSUL_HTTP_ADDR", agent.http_address().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        Self { child: command.spawn().unwrap(), output: String::new() }
    }

    /// Reads the output up to `text`.
    async fn expect(&mut self, text: &str) {
        let stdout = self.child.stdout.as_mut().unwrap();
        let start = self.output.len();
        let read = async {
            while !self.output[start..].ends_with(text) {
                self.output.push(stdout.read_u8().await?.into());
            }
            std::io::Result::Ok(())
        };
        let result = timeout(PROCESS_TIMEOUT, read).await;
        assert!(matches!(result, Ok(Ok(()))), "no {text:?} in {:?}", self.output);
    }

    /// Writes `keys` to the shell's stdin.
    async fn press(&mut self, keys: &str) {
        let stdin = self.child.stdin.as_mut().unwrap();
        stdin.write_all(keys.as_bytes()).await.unwrap();
    }

    fn signal(&self, name: &str) {
        signal(self.child.id().unwrap(), name);
    }

    /// Waits until every process that holds stdout has exited, and returns all output.
    async fn finish(mut self) -> String {
        let rest = self.child.stdout.as_mut().unwrap().read_to_string(&mut self.output);
        timeout(PROCESS_TIMEOUT, rest).await.expect("all processes exit").unwrap();
        self.output
    }
}

#[tokio::test]
async fn daemon_started_by_a_watch_handler_or_check_or_exec_can_write_after_the_agent_stops() {
    let directory = Directory::new();
    // The daemon waits for the file `running`, and later for `stopped`. Each time, it writes more
    // to stdout than a pipe holds, and then appends the step's name to the file named by `$1`. The
    // daemon exits early if the test's directory is removed.
    let daemon_script = r#"cd "$(dirname "$0")"; for step in running stopped; do
        until [ -e $step ]; do [ -e "$0" ] || exit; sleep 0.05; done
        head -c 200000 /dev/zero && echo $step >>$1; done"#;
    let daemon = directory.write("daemon", daemon_script);
    let start = |name: &str| format!("nohup sh {} {name} & echo started {name}", daemon.display());

    let config = json!({
        "disable_remote_exec": false, "enable_local_script_checks": true,
        "watches": [{"type": "key", "key": "k", "args": ["sh", "-c", start("handler")]}],
        "check": {"name": "c", "args": ["sh", "-c", start("check")], "interval": "1h"},
    });
    let file = directory.write("agent.json", &config.to_string());
    let mut agent =
        AgentProcess::start(program(), &["-dev", "-config-file", file.to_str().unwrap()]).await;
    agent.wait_for_lines(&[&["started handler"], &["check is now passing"]]).await;

    let address = format!("-http-addr=127.0.0.1:{}", agent.port("HTTP"));
    eventually(async || {
        let finished = herald(&["exec", &address, "-wait=1s", &start("exec")]).await;
        finished.out.contains("started exec")
    })
    .await;

    let run_step = async |step: &str| {
        directory.write(step, "");
        let has_written = |name: &&str| directory.lines(name).iter().any(|line| line == step);
        eventually(async || ["handler", "check", "exec"].iter().all(has_written)).await;
    };
    run_step("running").await;
    agent.stop_with("TERM").await;
    run_step("stopped").await;
}

#[tokio::test]
async fn lock_and_container_forward_signals() {
    let agent = TestAgent::start_registered().await;
    let names = ["HUP", "QUIT", "USR1", "USR2", "ALRM", "WINCH"];
    // The background `sleep` ignores the signals. The shell prints the name of each signal that it
    // receives and then resumes waiting.
    let script = format!(
        "all='{}'; trap '' $all; sleep 60 & for name in $all; do trap \"echo $name\" $name; done; \
         echo ready; until wait; do :; done",
        names.join(" ")
    );

    for runner in [LOCK, CONTAINER] {
        let mut shell = Shell::start(&agent, &format!("exec {runner} \"$SCRIPT\""), &script);
        shell.expect("ready\n").await;
        for name in names {
            shell.signal(name);
            shell.expect(&format!("{name}\n")).await;
        }
        shell.signal("TERM");
        shell.finish().await;
    }
    agent.stop().await;
}

#[tokio::test]
async fn no_descendant_outlives_a_signalled_watch_or_container() {
    let agent = TestAgent::start_registered().await;
    for runner in [WATCH, CONTAINER] {
        for name in ["TERM", "HUP", "KILL"] {
            let line = format!("exec {runner} \"$SCRIPT\"");
            let mut shell = Shell::start(&agent, &line, "sleep 60 & echo ready; wait");
            shell.expect("ready\n").await;
            if name == "KILL" {
                // Wait until herald has two children: the script, and the watchdog shell that kills
                // the script if herald dies.
                let children = format!("/proc/{0}/task/{0}/children", shell.child.id().unwrap());
                let count =
                    || std::fs::read_to_string(&children).unwrap().split_whitespace().count();
                eventually(async || count() == 2).await;
            }
            shell.signal(name);
            // `sleep` holds stdout open, so this times out if `sleep` survives.
            shell.finish().await;
        }
    }
    agent.stop().await;
}

#[tokio::test]
async fn child_keeps_ignoring_sighup_and_has_no_signals_blocked() {
    let agent = TestAgent::start_registered().await;
    for runner in ["lock -shell=false p", "container"] {
        let line = format!("nohup $HERALD {runner} grep -E '^Sig(Blk|Ign)' /proc/self/status");
        let output = Shell::start(&agent, &line, "").finish().await;

        let mask = |label: &str| {
            let hexadecimal = output.lines().find_map(|line| line.strip_prefix(label)).unwrap();
            u64::from_str_radix(hexadecimal.trim(), 16).unwrap()
        };
        assert_eq!(mask("SigBlk:"), 0, "{runner}: {output}");
        // `nohup` ignores SIGHUP, and the child must keep ignoring it. The child must not ignore
        // SIGPIPE, although herald itself does.
        let ignored = mask("SigIgn:");
        assert_ne!(ignored & SIGHUP_BIT, 0, "{runner}: {output}");
        assert_eq!(ignored & SIGPIPE_BIT, 0, "{runner}: {output}");
    }
    agent.stop().await;
}

#[tokio::test]
async fn a_watch_does_not_wait_for_a_daemon_that_keeps_its_input_open() {
    let agent = TestAgent::start_registered().await;
    // The value is larger than a pipe holds, so writing it to the handler blocks.
    agent.put("/v1/kv/k", json!("x".repeat(200_000))).await;
    // The script leaves behind a daemon that holds the input open as descriptor 3 and never reads
    // it. The script then prints the daemon's process ID, and fails so that the watch exits.
    let script = "exec 3<&0; sleep 60 >/dev/null 2>&1 & echo $!; exit 1";
    let output = Shell::start(&agent, &format!("{WATCH} \"$SCRIPT\""), script).finish().await;
    signal(output.trim().parse().unwrap(), "KILL");
    agent.stop().await;
}

#[tokio::test]
async fn container_exit_code_reflects_a_real_time_signal() {
    // 40 is a real-time signal. The exit code is 128 plus the signal number.
    let arguments = ["container", "sh", "-c", "kill -40 $$"];
    finish(command(program(), &arguments)).await.assert_output(128 + 40, "", "");
}

#[tokio::test]
#[ignore = "needs script of util-linux"]
async fn child_can_prompt_on_the_terminal_and_the_caller_can_read_it_afterwards() {
    let agent = TestAgent::start_registered().await;
    for runner in [LOCK, "$HERALD lock -pass-stdin p", WATCH, CONTAINER] {
        let line = format!("{runner} \"$SCRIPT\"; read next; echo then $next");
        let mut shell = Shell::on_terminal(&agent, &line, PROMPT);
        shell.expect("asking").await;
        // Ctrl-Z must not leave the child suspended, because this shell has no job control to
        // resume it.
        shell.press(CTRL_Z).await;
        shell.press("secret\n").await;
        shell.expect("got secret").await;
        shell.press("more\n").await;
        shell.expect("then more").await;
        shell.finish().await;
    }
    // The lock has left no key behind.
    run_cli(&agent, "kv get -recurse").await.assert_output(0, "", "");
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs script of util-linux"]
async fn ctrl_c_at_a_prompt_releases_the_lock_restores_the_echo_and_reaches_the_caller() {
    let agent = TestAgent::start_registered().await;
    let line = format!("trap 'echo interrupted' INT; {LOCK} \"$SCRIPT\"; stty -a");
    let mut shell = Shell::on_terminal(&agent, &line, &format!("sleep 60 & {PROMPT}"));
    shell.expect("asking").await;
    shell.press(CTRL_C).await;
    let output = shell.finish().await;
    // `stty -a` prints ` echo ` if the echo is on, and `-echo` if it is off.
    assert!(output.contains("interrupted") && output.contains(" echo "), "{output}");
    run_cli(&agent, "kv get -recurse").await.assert_output(0, "", "");
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs script of util-linux"]
async fn lock_in_a_background_job_is_released_if_its_child_needs_the_terminal() {
    let agent = TestAgent::start_registered().await;
    // `set -m` enables job control, so that the background job does not own the terminal.
    let line = format!("set -m; {LOCK} \"$SCRIPT\" & wait");
    let output = Shell::on_terminal(&agent, &line, PROMPT).finish().await;
    assert!(output.contains("it needs the terminal"), "{output}");
    run_cli(&agent, "kv get -recurse").await.assert_output(0, "", "");
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs script of util-linux"]
async fn ctrl_z_suspends_a_watch_with_its_program_until_fg() {
    let agent = TestAgent::start_registered().await;
    let line = format!("set -m; {WATCH} \"$SCRIPT\"; echo suspended; fg");
    let mut shell = Shell::on_terminal(&agent, &line, PROMPT);
    shell.expect("asking").await;
    shell.press(CTRL_Z).await;
    shell.expect("suspended").await;
    shell.press("secret\n").await;
    shell.expect("got secret").await;
    shell.finish().await;
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs script of util-linux"]
async fn handler_that_prompts_on_the_agents_terminal_fails_immediately() {
    // This agent is only the argument that `Shell` requires. The agent under test runs in the
    // shell.
    let agent = TestAgent::start().await;
    let directory = Directory::new();
    let config = json!({"watches": [{"type": "nodes", "args": ["sh", "-c", PROMPT]}],
        "ports": {"dns": -1, "http": -1, "serf_lan": 0, "serf_wan": 0, "server": 0}});
    let file = directory.write("agent.json", &config.to_string());
    // If the test fails, closing the terminal sends SIGHUP, which only reloads an agent. `timeout`
    // makes sure that the agent exits anyway.
    let line =
        format!("exec timeout --foreground 40 $HERALD agent -dev -config-file {}", file.display());

    let mut shell = Shell::on_terminal(&agent, &line, "");
    shell.expect("cannot use the terminal").await;
    // Ctrl-C stops the agent.
    shell.press(CTRL_C).await;
    shell.finish().await;
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs script of util-linux"]
async fn child_gets_the_terminal_even_if_its_wrapper_is_never_suspended() {
    let agent = TestAgent::start_registered().await;
    // The wrapper is `timeout`. When a background process uses the terminal, its whole process
    // group gets a signal that suspends it. `timeout` ignores that signal, so only its child is
    // suspended.
    let line = format!("{LOCK} 'exec timeout --foreground 600 sh -c \"$SCRIPT\"'; true");
    let mut shell = Shell::on_terminal(&agent, &line, PROMPT);
    shell.expect("asking").await;
    shell.press("secret\n").await;
    shell.expect("got secret").await;
    shell.finish().await;
    agent.stop().await;
}
