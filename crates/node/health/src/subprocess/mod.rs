//! Runs child processes. Each child leads its own process group, so that it can be killed with all
//! its descendants.
//!
//! A [`ForegroundProcess`] is the child of a CLI command. It receives the command's signals and can
//! use the command's terminal.
//!
//! A [`Subprocess`] runs in the background of an agent, for a check, a watch or `herald exec`. Its
//! stdout and stderr share one pipe, which preserves the order of the output. Daemons that a
//! subprocess leaves behind may hold the pipe open. Nothing waits for them, and the submodule
//! `drain` discards their output.
//!
//! **Invariant**: a process that is dropped before it exits is killed with its whole group.

mod drain;
mod environment;
mod foreground;
mod group;
mod signals;
mod tail;
mod terminal;

use std::io;
use std::process::{ExitStatus, Stdio};

use nix::sys::signal::Signal;
use nix::unistd;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};

use herald_http_client::exchange::{describe_io_error, drive};
use herald_runtime::log::warn_if_unsupported;

pub use environment::{Account, AccountError, Restrictions};
pub use foreground::{ForegroundProcess, SignalPolicy, StdinMode, WaitOutcome};
use group::ProcessGroup;
pub use signals::{Signals, is_fatal};
pub(crate) use tail::{TRUNCATION_MARK, TailBuffer};

/// Size of one read.
const READ_BUFFER_BYTES: usize = 8 * 1024;
/// Maximum number of reads after the process has exited. It is more than enough to empty a full
/// pipe. Without a limit, a daemon that keeps writing to the pipe would hide the exit forever.
const MAX_READS_AFTER_EXIT: usize = 128;

/// The text that is appended to the output of a process that was killed for trying to use the
/// terminal.
const NO_TERMINAL: &str = "killed: a program that the agent runs cannot use the terminal\n";

/// A running background process.
#[derive(Debug)]
pub struct Subprocess {
    child: Child,
    /// The read end of the output pipe. `None` only while the process is being dropped.
    pipe: Option<Receiver>,
    /// A listener for SIGCHLD, to notice that the process was stopped for trying to use the
    /// terminal. `None` if the agent has no terminal.
    sigchld: Option<unix::Signal>,
    /// Whether anything still holds the pipe open for writing.
    is_open: bool,
    /// Number of pipe reads since the process exited; see `MAX_READS_AFTER_EXIT`.
    reads_after_exit: usize,
}

/// The next event from a process.
#[derive(Debug)]
pub enum ProcessEvent {
    /// The process wrote these bytes.
    Output(Vec<u8>),
    /// The process exited. All its output has been returned.
    Exited(ExitStatus),
}

/// A process cannot be run. The messages use Go's wording, because operators' tools may match the
/// text.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// The command is empty. Nothing was started.
    #[error("no program specified")]
    NoProgram,
    /// No directory of `$PATH` has a program of this name. Nothing was started.
    #[error("exec: {0:?}: executable file not found in $PATH")]
    NotInPath(String),
    /// The program cannot be started for another reason.
    #[error("fork/exec {name}: {}", describe_io_error(.source))]
    Spawn {
        /// The name or path of the program.
        name: String,
        /// The system's error.
        source: io::Error,
    },
    /// The process has started, but waiting for it failed.
    #[error("cannot wait for the program: {0}")]
    Wait(#[source] io::Error),
}

/// Returns the arguments that run `script` in the user's shell.
pub fn shell_command(script: &str) -> Vec<String> {
    let shell = match std::env::var("SHELL") {
        Ok(path) if !path.is_empty() => path,
        _ => "/bin/sh".to_owned(),
    };
    vec![shell, "-c".to_owned(), script.to_owned()]
}

impl Subprocess {
    /// Spawns the command `args`, with `variables` added to its environment. The process inherits
    /// the agent's environment without the agent's secrets. `restrictions` narrow the environment
    /// further, and may set another user.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn spawn(
        args: &[String],
        variables: &[(&str, &str)],
        restrictions: Option<&Restrictions>,
    ) -> Result<Self, ProcessError> {
        let [name, ..] = args else {
            return Err(ProcessError::NoProgram);
        };
        let to_error = |error: io::Error| spawn_error(name, error);

        let (read_end, write_end) = io::pipe().map_err(to_error)?;
        let pipe = Receiver::from_owned_fd(read_end.into()).map_err(to_error)?;
        // Subscribe before spawning, or a child that is stopped immediately would be missed.
        let has_terminal = terminal::open().is_some();
        let sigchld = if has_terminal { unix::signal(SignalKind::child()).ok() } else { None };

        let mut command = Command::from(ProcessGroup::command(args).map_err(to_error)?);
        environment::apply(&mut command, restrictions);
        let child = command
            .envs(variables.iter().copied())
            .stdin(Stdio::piped())
            .stderr(write_end.try_clone().map_err(to_error)?)
            .stdout(write_end)
            .kill_on_drop(true)
            .spawn()
            .map_err(to_error)?;
        // Dropping `command` closes the agent's own copies of the pipe's write end.
        drop(command);
        Ok(Self { child, pipe: Some(pipe), sigchld, is_open: true, reads_after_exit: 0 })
    }

    /// Writes `input` to stdin, and waits for the exit status and the last `max_bytes` bytes of
    /// output.
    ///
    /// # Errors
    /// Waiting for the process failed.
    pub async fn wait_with_output(
        mut self,
        input: &[u8],
        max_bytes: usize,
    ) -> Result<(ExitStatus, String), ProcessError> {
        let stdin = self.child.stdin.take();
        let write_input = async {
            if let Some(mut stdin) = stdin {
                // It is not an error if the process does not read its input.
                drop(stdin.write_all(input).await);
            }
        };
        let collect_output = async {
            let mut tail = TailBuffer::new(max_bytes);
            loop {
                match self.next_event().await? {
                    ProcessEvent::Output(bytes) => tail.push(&bytes),
                    ProcessEvent::Exited(status) => return Ok((status, tail.into_string())),
                }
            }
        };
        // Write and read concurrently: a child that fills its output pipe stops reading its input.
        // `drive` polls both futures, and returns the result of `collect_output`.
        drive(collect_output, write_input).await
    }

    /// Closes stdin and waits for the next event. Cancel-safe.
    ///
    /// # Errors
    /// Waiting for the process failed.
    ///
    /// # Panics
    /// Never: the pipe is taken only on drop.
    pub async fn next_event(&mut self) -> Result<ProcessEvent, ProcessError> {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let pipe = self.pipe.as_mut().expect("only the drop takes the pipe");
        let count = loop {
            let child_change = async { self.sigchld.as_mut()?.recv().await };
            tokio::select! {
                biased;
                // Once the child has exited, this arm is ready in every call. It returns the output
                // that is left in the pipe, one read per call, and then the exit status.
                exited = self.child.wait() => {
                    let status = exited.map_err(ProcessError::Wait)?;
                    self.reads_after_exit += 1;
                    // Read directly: the runtime may not have seen yet that the pipe is readable.
                    match unistd::read(&*pipe, &mut buffer) {
                        Ok(count @ 1..) if self.reads_after_exit <= MAX_READS_AFTER_EXIT => break count,
                        _ => return Ok(ProcessEvent::Exited(status)),
                    }
                }
                Some(()) = child_change => if kill_if_stopped_by_terminal(&self.child) {
                    return Ok(ProcessEvent::Output(NO_TERMINAL.into()));
                },
                read = pipe.read(&mut buffer), if self.is_open => match read {
                    // EOF is not an exit: the child may have closed its output and still be
                    // running.
                    Ok(0) | Err(_) => self.is_open = false,
                    Ok(count) => break count,
                },
            }
        };
        buffer.truncate(count);
        Ok(ProcessEvent::Output(buffer))
    }
}

impl Drop for Subprocess {
    fn drop(&mut self) {
        // `id` returns `None` once the child is reaped, so this cannot kill an unrelated group that
        // has reused the ID.
        if let Some(id) = self.child.id() {
            ProcessGroup::led_by(id).signal(Signal::SIGKILL);
        }
        if let Some(pipe) = self.pipe.take() {
            let drained = drain::discard(pipe);
            warn_if_unsupported("reading the output of a program's daemon", drained);
        }
    }
}

/// Classifies the error with which the program `name` failed to start.
fn spawn_error(name: &str, source: io::Error) -> ProcessError {
    // Only a bare name is looked up in `$PATH`.
    if source.kind() == io::ErrorKind::NotFound && !name.contains('/') {
        return ProcessError::NotInPath(name.to_owned());
    }
    ProcessError::Spawn { name: name.to_owned(), source }
}

/// Kills the child's group if the child was stopped because it tried to use the terminal, as `sudo`
/// and `ssh` do. It would otherwise wait forever. Returns whether the group was killed.
fn kill_if_stopped_by_terminal(child: &Child) -> bool {
    let Some(group) = child.id().map(ProcessGroup::led_by) else {
        return false;
    };
    let is_stopped = matches!(stop_signal(group), Some(Signal::SIGTTIN | Signal::SIGTTOU));
    if is_stopped {
        group.signal(Signal::SIGKILL);
    }
    is_stopped
}

/// Returns the signal that has stopped the leader of `group`, if any. Does not block.
fn stop_signal(group: ProcessGroup) -> Option<Signal> {
    let leader = Pid::from_raw(group.0.as_raw())?;
    // Without `WEXITED` this reports only stops, and leaves reaping to tokio.
    let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG;
    let Ok(Some(status)) = waitid(WaitId::Pid(leader), options) else {
        return None;
    };
    Signal::try_from(status.stopping_signal()?).ok()
}
