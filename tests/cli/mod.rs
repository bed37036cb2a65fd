//! The command line as people and scripts use it: its output and exit codes.

pub(crate) mod acl;
pub(crate) mod agent;
mod children;
mod cluster;
mod connection;
mod container;
mod demo_cluster;
mod drain;
mod exec;
mod forward_config;
mod generated;
mod kv;
pub(crate) mod lock;
mod maint;
mod messages;
mod monitor;
mod output;
mod tables;
mod usage;
mod watch;

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;

use crate::support::agent::TestAgent;

/// Maximum run time of a program that a test starts.
pub(crate) const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds a command that runs `program`. Its process is killed when the handle is dropped.
pub(crate) fn command(program: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::from(herald_testkit::command(program));
    command.args(arguments).kill_on_drop(true);
    command
}

/// The exit code and output of a finished program.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl From<Output> for Finished {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().expect("the program was not killed by a signal"),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

/// Runs `command` to completion, and panics if that takes longer than [`PROCESS_TIMEOUT`].
pub(crate) async fn finish(mut command: Command) -> Finished {
    let output = tokio::time::timeout(PROCESS_TIMEOUT, command.output()).await;
    output.expect("the program exits in time").unwrap().into()
}

/// Runs `herald` to completion.
pub(crate) async fn herald(arguments: &[&str]) -> Finished {
    finish(command(program(), arguments)).await
}

/// Runs `herald` to completion, with these environment variables.
pub(crate) async fn herald_with(variables: &[(&str, &str)], arguments: &[&str]) -> Finished {
    let mut command = command(program(), arguments);
    command.envs(variables.iter().copied());
    finish(command).await
}

impl Finished {
    /// Asserts the exit code, stdout and stderr.
    #[track_caller]
    pub(crate) fn assert_output(&self, code: i32, out: &str, err: &str) {
        let actual = (self.code, self.out.as_str(), self.err.as_str());
        assert_eq!(actual, (code, out, err));
    }
}

/// Runs a client command against `agent`. `arguments` is split at whitespace.
pub(crate) async fn run_cli(agent: &TestAgent, arguments: &str) -> Finished {
    let arguments: Vec<&str> = arguments.split_whitespace().collect();
    let mut command = command(program(), &arguments);
    command.env("CONSUL_HTTP_ADDR", agent.http_address().to_string());
    finish(command).await
}

/// Sends the signal `name`, such as `TERM`, to the process `id`, which the test must have started.
pub(crate) fn signal(id: u32, name: &str) {
    let signal: Signal = format!("SIG{name}").parse().unwrap();
    kill(Pid::from_raw(id.cast_signed()), signal).unwrap();
}

/// Returns the path of the `herald` binary under test.
pub(crate) fn program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_herald"))
}
