//! Programs: an exit code of 0 is passing, 1 a warning, anything else critical.
//!
//! A program is the leader of a process group of its own, so that on time-out it can be ended with
//! everything it started. Output and errors share one pipe and are kept in the order in which they
//! were written; of what is written, however much, the end is kept. What the program leaves behind
//! may hold the pipe open: once the program itself has ended, the run waits for no more.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};

use super::tail::Tail;
use super::{Outcome, Run, passing, report};
use crate::client::exchange::reason;
use crate::types::Status;

/// Octets read at a time.
const READ_OCTETS: usize = 8 * 1024;
/// Most octets that are still read once a program has ended: what a pipe may hold, with some to
/// spare.
const LEFT_OCTETS_MAX: usize = 1024 * 1024;
/// The program that asks the service manager.
const SERVICE_MANAGER: &str = "systemctl";

/// Variables of the agent that its programs do not get: its tokens, and what systemd tells the
/// agent alone.
const WITHHELD: [&str; 10] = [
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

pub(super) async fn run(run: Run<'_>, args: &[String]) -> Outcome {
    let ended = carry_out(run, args).await?;
    let (status, output) = ended.ok_or_else(|| late(run.deadline.limit))?;
    let output = match status.signal() {
        Some(signal) if output.is_empty() => format!("ended by signal {signal}"),
        _ => output,
    };
    Ok(report(judge_code(status.code().map(i64::from)), output))
}

/// State of a service of the operating system, as its manager tells it.
pub(super) async fn os_service(run: Run<'_>, name: &str) -> Outcome {
    let args = [SERVICE_MANAGER, "is-active", "--", name].map(str::to_owned);
    let failed = |error| format!("no service manager to ask about service {name:?}: {error}");
    let ended = carry_out(run, &args).await.map_err(failed)?;
    let (status, output) = ended.ok_or_else(|| late(run.deadline.limit))?;
    let said = output.trim();
    if !status.success() {
        return Err(format!("service {name:?} is not healthy: {said}"));
    }
    Ok(passing(format!("Service {name:?} is healthy: {said}")))
}

/// The output of a check whose program did not end within `limit`.
pub(super) fn late(limit: Duration) -> String {
    format!("Timed out ({limit:?}) running check")
}

/// The status for an exit code; without one, a signal ended the program.
pub(super) fn judge_code(code: Option<i64>) -> Status {
    match code {
        Some(0) => Status::Passing,
        Some(1) => Status::Warning,
        _ => Status::Critical,
    }
}

/// Runs a program, and returns its exit status and output; `None` if it did not end in time.
async fn carry_out(run: Run<'_>, args: &[String]) -> Result<Option<(ExitStatus, String)>, String> {
    let (mut program, mut pipe) = start(args)?;
    let mut tail = Tail::new(run.octets_max);
    let end = watch(&mut program.0, &mut pipe, &mut tail);
    let Some(ended) = run.deadline.within(end).await else {
        // Dropping the program ends it whole.
        return Ok(None);
    };
    let status = ended.map_err(|error| format!("cannot wait for the program: {error}"))?;
    read_left(&pipe, &mut tail);
    Ok(Some((status, tail.into_text())))
}

/// Starts a program whose output and errors come through one pipe.
fn start(args: &[String]) -> Result<(Program, Receiver), String> {
    let [name, rest @ ..] = args else {
        return Err("no program is given".to_owned());
    };
    let failed = |error: io::Error| {
        let missing = error.kind() == io::ErrorKind::NotFound && !name.contains('/');
        if missing {
            format!("exec: {name:?}: executable file not found in $PATH")
        } else {
            let reason = reason(&error);
            let reason = reason.strip_prefix("connect: ").unwrap_or(&reason);
            format!("fork/exec {name}: {reason}")
        }
    };
    let (read, write) = io::pipe().map_err(failed)?;
    let pipe = Receiver::from_owned_fd(read.into()).map_err(failed)?;
    let mut command = Command::new(name);
    for variable in WITHHELD {
        command.env_remove(variable);
    }
    let child = command
        .args(rest)
        .stdin(Stdio::null())
        .stderr(write.try_clone().map_err(failed)?)
        .stdout(write)
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    // It holds this process's ends for writing.
    drop(command);
    Ok((Program(child), pipe))
}

/// Reads along until the program ends. Once nothing holds the pipe open, only its end counts.
async fn watch(child: &mut Child, pipe: &mut Receiver, tail: &mut Tail) -> io::Result<ExitStatus> {
    let mut buffer = vec![0; READ_OCTETS];
    let mut open = true;
    loop {
        tokio::select! {
            ended = child.wait() => return ended,
            read = pipe.read(&mut buffer), if open => match read {
                Ok(0) | Err(_) => open = false,
                Ok(octets) => tail.push(buffer.get(..octets).unwrap_or_default()),
            },
        }
    }
}

/// Reads what the program had written before it ended.
fn read_left(pipe: &Receiver, tail: &mut Tail) {
    let mut buffer = vec![0; READ_OCTETS];
    for _ in 0..LEFT_OCTETS_MAX / READ_OCTETS {
        match pipe.try_read(&mut buffer) {
            Ok(0) | Err(_) => return,
            Ok(octets) => tail.push(buffer.get(..octets).unwrap_or_default()),
        }
    }
}

/// A running program. Dropped before it has ended, it is killed with all of its group.
struct Program(Child);

impl Drop for Program {
    fn drop(&mut self) {
        // A child has an id only until it is reaped, so the number still belongs to its group.
        if let Some(group) = self.0.id().and_then(|id| i32::try_from(id).ok()) {
            // It fails only where the whole group has ended by itself.
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
    }
}
