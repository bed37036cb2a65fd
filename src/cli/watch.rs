//! `herald watch`: prints KV entries, catalog data or events once, or runs a program on every
//! change.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::io::AsyncWriteExt;
use tokio::process::ChildStdin;

use herald_health::subprocess::{
    ForegroundProcess, SignalPolicy, Signals, StdinMode, WaitOutcome, is_fatal, shell_command,
};
use herald_hooks::watch::{INDEX_ENV_VAR, ReadError, Subject, WatchOptions, WatchUpdate, Watcher};
use herald_http_client::exchange::drive;

use super::connection::{ConnectionFlags, ReadFlags};
use super::text::escape;
use super::{block_on, flags, print};

/// Any signal that would terminate a process interrupts the watch.
const SIGNAL_POLICY: SignalPolicy = SignalPolicy { interrupts: is_fatal, may_suspend: true };

/// Prints keys, services, nodes, checks or events as JSON. If a program is given, runs it
/// immediately and on every change, with the JSON on its standard input and the index in
/// `CONSUL_INDEX`. The program receives each event once. If this command is interrupted, the
/// program's process group gets SIGTERM, and SIGKILL five seconds later.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    /// Only what matches this filter expression; for the types services, service, nodes and checks.
    #[arg(long, value_name = "expression")]
    filter: Option<String>,
    /// Key to watch; required for type key.
    #[arg(long, value_name = "key")]
    key: Option<String>,
    /// Only events with this name; for type event.
    #[arg(long, value_name = "name")]
    name: Option<String>,
    /// Only instances whose checks are all passing: true or false; for type service.
    #[arg(long, value_name = "boolean")]
    passingonly: Option<String>,
    /// Key prefix to watch, or / for all keys; required for type keyprefix.
    #[arg(long, value_name = "prefix")]
    prefix: Option<String>,
    /// Service to watch; required for type service, optional for type checks.
    #[arg(long, value_name = "name")]
    service: Option<String>,
    /// Run the program through a shell; -shell=false runs it directly.
    #[arg(long, num_args = 0..=1, default_value_t = true)]
    shell: bool,
    /// Only checks in this state: passing, warning, critical or any; for type checks.
    #[arg(long, value_name = "state")]
    state: Option<String>,
    /// Only instances with this tag; may be repeated; for type service.
    #[arg(long, value_name = "tag")]
    tag: Vec<String>,
    /// What to watch: key, keyprefix, services, service, nodes, checks or event.
    #[arg(long = "type", value_name = "type")]
    kind: Option<String>,
    /// Program to run on every change, with its arguments.
    #[arg(trailing_var_arg = true, value_hint = clap::ValueHint::CommandWithArguments)]
    program: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let subject = options.subject()?;
    let client = options.connection.client()?;
    if options.program.is_empty() {
        let json = block_on(subject.read_pretty(&client))?.context("Error querying agent")?;
        print(&format!("{json}\n"));
        return Ok(());
    }
    block_on(run_on_changes(Watcher::new(client, subject), options))?
}

impl Options {
    fn subject(&self) -> Result<Subject> {
        let passing_only = match &self.passingonly {
            Some(text) => Some(
                flags::parse_bool(text)
                    .with_context(|| format!("-passingonly={text}: expected true or false"))?,
            ),
            None => None,
        };
        let selection = WatchOptions {
            kind: self.kind.clone(),
            key: self.key.clone(),
            prefix: self.prefix.clone(),
            service: self.service.clone(),
            tags: self.tag.clone(),
            passing_only,
            state: self.state.clone(),
            name: self.name.clone(),
            filter: self.filter.clone(),
            datacenter: self.read.datacenter.clone(),
            stale: self.read.stale,
        };
        // `validate` puts its argument before each option name in an error message. With `-`, the
        // names read as flags.
        Ok(selection.validate("-")?)
    }
}

/// Runs the program with the current data and again on every change, until the program fails or
/// the watch is interrupted.
async fn run_on_changes(mut watcher: Watcher, options: &Options) -> Result<()> {
    let mut signals = Signals::listen()?;
    // The first read is not retried: if it fails, the command line is most likely wrong.
    let first = tokio::select! {
        first = watcher.poll_once() => first.context("Error querying agent")?,
        () = signals.interrupted() => None,
    };
    // The first read always counts as a change, so `None` means that the watch was interrupted.
    let Some(mut change) = first else {
        return Ok(());
    };

    loop {
        let has_completed = options.run_program(&change, &mut signals).await?;
        if !has_completed {
            return Ok(());
        }
        change = tokio::select! {
            next = watcher.next_change(report_retry) => next,
            () = signals.interrupted() => return Ok(()),
        };
    }
}

fn report_retry(error: &ReadError, delay: Duration) {
    eprintln!("Error querying agent: {}; retrying in {delay:?}", escape(&error.to_string()));
}

impl Options {
    /// Runs the program to completion with `change` on its standard input. Returns `false` if the
    /// watch was interrupted, which terminates the program.
    async fn run_program(&self, change: &WatchUpdate, signals: &mut Signals) -> Result<bool> {
        let command_line = self.program.join(" ");
        let args = if self.shell { shell_command(&command_line) } else { self.program.clone() };
        let index = change.index.to_string();
        let variables = [(INDEX_ENV_VAR, index.as_str())];
        let mut program =
            ForegroundProcess::spawn(&args, &variables, StdinMode::Piped, SIGNAL_POLICY)
                .with_context(|| format!("Error executing handler {command_line:?}"))?;

        let pipe = program.take_stdin().context("the handler has no standard input")?;
        let mut stdin = ChildStdin::from_std(pipe)?;
        let feed = async move {
            // Ignore write errors, because the program need not read its input.
            drop(stdin.write_all(change.content.as_bytes()).await);
            // Close the pipe, so that the program sees EOF.
            drop(stdin);
        };

        // Write the input and wait for the program concurrently. The write may never finish: the
        // program need not read, and a daemon that it has spawned may hold the pipe open. `drive`
        // polls both futures, and returns the result of the first argument.
        match drive(program.wait(signals), feed).await {
            WaitOutcome::Exited(status) => {
                ensure!(status.success(), "Error executing handler: {status}");
                Ok(true)
            }
            WaitOutcome::Interrupted => {
                program.terminate().await;
                Ok(false)
            }
            WaitOutcome::NeedsTerminal => {
                program.terminate().await;
                bail!(
                    "Error executing handler: it needs the terminal, but this command runs in the background"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a command line, and returns the API path that the watch would read.
    fn path(line: &str) -> Result<String, String> {
        let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let options: Options = flags::parse("watch", &arguments).unwrap();
        let subject = options.subject().map_err(|error| error.to_string())?;
        Ok(subject.to_string())
    }

    #[test]
    fn flags_are_converted_to_api_paths() {
        for (line, expected) in [
            ("-type key -key a/b -stale", "/v1/kv/a/b?stale="),
            ("-type keyprefix -prefix a/", "/v1/kv/a/*"),
            ("-type services", "/v1/catalog/services"),
            ("-type=nodes -stale", "/v1/catalog/nodes?stale="),
            (
                "-type service -service a/b -tag x -tag y -passingonly true -datacenter dc2",
                "/v1/health/service/a%2Fb?dc=dc2&tag=x&tag=y&passing=1",
            ),
            ("-type service -service web -passingonly=false", "/v1/health/service/web"),
            ("-type event", "/v1/event/list"),
            ("-type event -name a/b", "/v1/event/list?name=a%2Fb"),
            ("-type checks", "/v1/health/state/any"),
            ("-type checks -state critical", "/v1/health/state/critical"),
            ("-type checks -service web", "/v1/health/checks/web"),
        ] {
            assert_eq!(path(line).as_deref(), Ok(expected), "{line}");
        }
    }

    #[test]
    fn invalid_flag_combinations_are_rejected_with_reason() {
        for (line, part) in [
            ("", "-type is missing"),
            ("-type x", "expected key, keyprefix, services, service, nodes, checks or event"),
            ("-type key", "-type=key needs -key"),
            ("-type keyprefix -prefix=", "needs -prefix"),
            ("-type key -key a -prefix b", "only for keyprefix"),
            ("-type nodes -name x", "only for event"),
            ("-type service", "needs -service"),
            ("-type nodes -tag x", "-tag is not for -type=nodes, only for service"),
            ("-type services -service x", "only for service and checks"),
            ("-type checks -service x -state any", "not both"),
            ("-type checks -state bad", "expected passing, warning"),
            ("-type service -service x -passingonly maybe", "expected true or false"),
        ] {
            let rejection = path(line).unwrap_err();
            assert!(rejection.contains(part), "{line}: {rejection}");
        }
    }
}
