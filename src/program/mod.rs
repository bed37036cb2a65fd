//! Runs the programs of an agent: those of checks, of watches and of `herald exec`.
//!
//! A program is the leader of a process group of its own, so that it can be ended with everything it
//! started. Output and errors share one pipe and keep the order in which they were written. What the
//! program leaves behind may hold the pipe open: once the program itself has ended, nothing waits for more.
//!
//! **Invariant**: a [`Program`] that is dropped before its end is killed with all of its group.

mod tail;

use std::io;
use std::process::{ExitStatus, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::{self, Pid};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};

use crate::client::exchange::{drive, reason};

pub(crate) use tail::Tail;

/// Octets read at a time.
const READ_OCTETS: usize = 8 * 1024;
/// Most reads once a program has ended: enough for what a pipe may hold, with some to spare.
const LAST_READS_MAX: usize = 128;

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

/// A running program.
#[derive(Debug)]
pub(crate) struct Program {
    child: Child,
    pipe: Receiver,
    /// Whether anything still holds the pipe open for writing.
    is_open: bool,
    last_reads: usize,
}

/// The next thing that a program does.
#[derive(Debug)]
pub(crate) enum Step {
    /// It wrote these octets.
    Output(Vec<u8>),
    /// It has ended, and all of its output was given before.
    End(ExitStatus),
}

/// Gives the arguments that have the user's shell run `script`.
pub(crate) fn shell(script: &str) -> Vec<String> {
    let shell = std::env::var("SHELL").ok().filter(|it| !it.is_empty());
    let shell = shell.unwrap_or_else(|| "/bin/sh".to_owned());
    vec![shell, "-c".to_owned(), script.to_owned()]
}

impl Program {
    /// Starts the program that `args` name, with `variables` added to its environment.
    ///
    /// # Errors
    /// The reason in the words of Go, which operators match on.
    pub(crate) fn start(args: &[String], variables: &[(&str, &str)]) -> Result<Self, String> {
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
            .envs(variables.iter().copied())
            .stdin(Stdio::piped())
            .stderr(write.try_clone().map_err(failed)?)
            .stdout(write)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        // It holds this process's ends for writing.
        drop(command);
        Ok(Self {
            child,
            pipe,
            is_open: true,
            last_reads: 0,
        })
    }

    /// Gives the program `input`, and waits for its status and the last `octets_max` octets of its output.
    ///
    /// # Errors
    /// The system does not tell how the program ended.
    pub(crate) async fn finish(
        mut self,
        input: &[u8],
        octets_max: usize,
    ) -> Result<(ExitStatus, String), String> {
        let stdin = self.child.stdin.take();
        let feed = async {
            if let Some(mut stdin) = stdin {
                // A program that does not read its input is not at fault.
                drop(stdin.write_all(input).await);
            }
        };
        let end = async {
            let mut tail = Tail::new(octets_max);
            loop {
                match self.step().await? {
                    Step::Output(octets) => tail.push(&octets),
                    Step::End(status) => return Ok((status, tail.into_text())),
                }
            }
        };
        drive(end, feed).await
    }

    /// Closes the program's input, and waits for its next step. Giving up the wait loses nothing.
    ///
    /// # Errors
    /// The system does not tell how the program ended.
    pub(crate) async fn step(&mut self) -> Result<Step, String> {
        let mut buffer = vec![0; READ_OCTETS];
        let count = loop {
            tokio::select! {
                biased;
                ended = self.child.wait() => {
                    let status = ended.map_err(|it| format!("cannot wait for the program: {it}"))?;
                    self.last_reads += 1;
                    // Not through the runtime, which may not know yet that the pipe has something.
                    match unistd::read(&self.pipe, &mut buffer) {
                        Ok(count @ 1..) if self.last_reads <= LAST_READS_MAX => break count,
                        _ => return Ok(Step::End(status)),
                    }
                }
                read = self.pipe.read(&mut buffer), if self.is_open => match read {
                    Ok(0) | Err(_) => self.is_open = false,
                    Ok(count) => break count,
                },
            }
        };
        buffer.truncate(count);
        Ok(Step::Output(buffer))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // A child has an id only until it is reaped, so the number still belongs to its group.
        if let Some(group) = self.child.id().and_then(|id| i32::try_from(id).ok()) {
            // It fails only where the whole group has ended by itself.
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
    }
}
