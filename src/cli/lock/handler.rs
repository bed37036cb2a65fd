//! The program that runs under a lock, and the ways to end it with all that it has started.
//!
//! The program leads a process group of its own. One that reads the terminal stays in this process's
//! group, because only that may read there; then signals go to the program alone.

use std::io::{self, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{sleep, timeout};

/// Time from SIGTERM to SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
/// How often a group that is to end is looked at.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// A running program.
pub(super) struct Handler {
    child: Child,
    /// Its process id.
    pub(super) id: i32,
    /// Receiver of signals, as kill(2) names it: the negative id for a group.
    target: Pid,
    _sentinel: Option<Child>,
}

impl Handler {
    /// Starts the program that `words` name.
    pub(super) fn start(words: &[String], passes_stdin: bool) -> Result<Self> {
        let (name, arguments) = words.split_first().context("no program is given")?;
        let mut command = Command::new(name);
        command.args(arguments).env("CONSUL_LOCK_HELD", "true");
        if !passes_stdin {
            command.stdin(Stdio::null());
        }
        let has_group = !(passes_stdin && io::stdin().is_terminal());
        if has_group {
            command.process_group(0);
        }
        let child = command.kill_on_drop(true).spawn();
        let child = child.with_context(|| format!("exec: {name:?}"))?;
        let id = i32::try_from(child.id().context("the program has no id")?)?;
        let target = Pid::from_raw(if has_group { -id } else { id });
        Ok(Self {
            child,
            id,
            target,
            // An image without a shell has to do without.
            _sentinel: sentinel(target).ok(),
        })
    }

    /// Waits for the program's end, and passes on the signals of a terminal meanwhile.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        // Listening begins after the start, so that the program still inherits what nohup ignores.
        let listen = |signal: Signal| unix::signal(SignalKind::from_raw(signal as i32));
        let (mut hangup, mut quit) = (listen(Signal::SIGHUP)?, listen(Signal::SIGQUIT)?);
        // ^Z is ignored: it would stop the renewals, but not the program.
        let _suspension = listen(Signal::SIGTSTP)?;
        let mut is_signalled = false;
        let status = loop {
            let signal = tokio::select! {
                status = self.child.wait() => break status,
                _ = hangup.recv() => Signal::SIGHUP,
                _ = quit.recv() => Signal::SIGQUIT,
            };
            self.send(Some(signal));
            is_signalled = true;
        };
        // The signal may have ended a shell, and not the workers that it has started.
        if is_signalled {
            self.terminate().await;
        }
        status
    }

    /// Sends SIGTERM and waits for the end of the whole group; `false` if it took SIGKILL after the grace.
    pub(super) async fn terminate(&mut self) -> bool {
        self.send(Some(Signal::SIGTERM));
        let end = async {
            drop(self.child.wait().await);
            // A shell ends at once, while the programs that it has started may still clean up.
            while self.send(None) {
                sleep(LOOK_INTERVAL).await;
            }
        };
        let has_ended = timeout(GRACE, end).await.is_ok();
        if !has_ended {
            self.send(Some(Signal::SIGKILL));
        }
        has_ended
    }

    /// Sends `signal`, if any, and tells whether a process was there to get it.
    fn send(&self, signal: Option<Signal>) -> bool {
        kill(self.target, signal).is_ok()
    }
}

/// Starts a shell that kills `target` if this process dies without dropping it, as by SIGKILL.
fn sentinel(target: Pid) -> io::Result<Child> {
    // Its input ends only with this process.
    let script = format!("read -r line; kill -s KILL -- {target}");
    Command::new("/bin/sh")
        .args(["-c", &script])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
}

/// Turns the status of a failed program into an error, in the words of Go.
pub(super) fn judge(status: ExitStatus) -> Result<()> {
    match (status.code(), status.signal().map(Signal::try_from)) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => bail!("exit status {code}"),
        (_, Some(Ok(Signal::SIGTERM))) => bail!("signal: terminated"),
        (_, Some(Ok(Signal::SIGKILL))) => bail!("signal: killed"),
        _ => bail!(status),
    }
}
