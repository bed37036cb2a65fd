//! Runs the child process of the CLI commands `lock`, `watch` and `container` in the foreground.
//! Below, "the command" means that CLI command, which is this process.
//!
//! The child shares the command's output, and its process group receives the command's signals. If
//! the child's stdin is the terminal, the child gets the terminal immediately. Otherwise it gets
//! the terminal when it first needs it, so that a pager or a calling script can use the terminal
//! until then.
//!
//! # Invariants
//!
//! - The child's group is killed if this process drops the child, or dies before the child exits.
//! - A child that was stopped by the terminal never stays stopped while this process keeps running.
//! - Waiting reaps every child of this process, so only one foreground process may run at a time.

use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ChildStdin, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal::{
    self, SIGCHLD, SIGCONT, SIGINT, SIGKILL, SIGQUIT, SIGSTOP, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU,
};
use nix::unistd::getpgrp;
use rustix::process::{WaitOptions, wait};
use tokio::time::{sleep, timeout};

use super::group::ProcessGroup;
use super::signals::{Signals, has_job_control, is_fatal, suspend};
use super::terminal::{self, TerminalLoan};

/// Time from SIGTERM to SIGKILL.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Interval for polling whether a terminated group has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval for polling whether a process other than the group leader is waiting for the terminal.
const TERMINAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The standard input of the child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StdinMode {
    /// The null device.
    Null,
    /// The standard input of this process.
    Inherited,
    /// A pipe: see [`ForegroundProcess::take_stdin`].
    Piped,
}

/// How a command handles signals while its child runs.
#[derive(Clone, Copy, Debug)]
pub struct SignalPolicy {
    /// Selects the signals that interrupt [`ForegroundProcess::wait`]. The other signals are
    /// forwarded to the child.
    pub interrupts: fn(Signal) -> bool,
    /// Whether job control may suspend the command along with its child.
    pub may_suspend: bool,
}

/// The result of waiting for the child.
#[derive(Debug)]
pub enum WaitOutcome {
    /// The child exited.
    Exited(ExitStatus),
    /// The command must exit. The caller must [`ForegroundProcess::terminate`] the child.
    Interrupted,
    /// The child needs the terminal, but another job of the shell has it. The caller must terminate
    /// the child.
    NeedsTerminal,
}

/// The result of terminating the child.
#[derive(Debug)]
pub struct Termination {
    /// The exit status of the child.
    pub status: ExitStatus,
    /// Whether the group outlasted the grace period and got SIGKILL.
    pub was_killed: bool,
}

/// A running foreground process.
#[derive(Debug)]
pub struct ForegroundProcess {
    group: ProcessGroup,
    policy: SignalPolicy,
    stdin: Option<ChildStdin>,
    /// Set while the child's group has the terminal.
    loan: Option<TerminalLoan>,
    /// The exit status of the group's leader, once it is reaped.
    status: Option<ExitStatus>,
    /// Whether this process has sent the child's group a potentially fatal signal.
    was_signalled: bool,
    /// The pipe to the watchdog, a process that kills the child's group if this process is killed;
    /// see `spawn_watchdog`.
    watchdog: Option<ChildStdin>,
}

impl ForegroundProcess {
    /// Spawns `args` with `variables` added to the environment. Call [`Signals::listen`] first, or
    /// the exit of a short-lived child is missed.
    ///
    /// # Errors
    /// The process cannot be spawned.
    pub fn spawn(
        args: &[String],
        variables: &[(&str, &str)],
        input: StdinMode,
        policy: SignalPolicy,
    ) -> io::Result<Self> {
        let mut command = ProcessGroup::command(args)?;
        command.envs(variables.iter().copied()).stdin(match input {
            StdinMode::Null => Stdio::null(),
            StdinMode::Inherited => Stdio::inherit(),
            StdinMode::Piped => Stdio::piped(),
        });
        let child = Signals::spawn(&mut command)?;
        let mut process = Self {
            group: ProcessGroup::led_by(child.id()),
            policy,
            stdin: child.stdin,
            loan: None,
            status: None,
            was_signalled: false,
            watchdog: None,
        };

        if input == StdinMode::Inherited && io::stdin().is_terminal() {
            process.lend_terminal();
        }
        // PID 1 needs no watchdog: the kernel kills all processes of a container when PID 1 exits.
        // If the image has no shell, the watchdog cannot be started, which is ignored.
        if std::process::id() != 1 {
            process.watchdog = spawn_watchdog(process.group).ok().flatten();
        }
        Ok(process)
    }

    /// Returns the child's process ID.
    pub fn id(&self) -> i32 {
        self.group.0.as_raw()
    }

    /// Takes the pipe of [`StdinMode::Piped`].
    pub fn take_stdin(&mut self) -> Option<ChildStdin> {
        self.stdin.take()
    }

    /// Waits for the child to exit. Meanwhile, forwards signals to the child and lends it the
    /// terminal when it needs it. Cancel-safe.
    pub async fn wait(&mut self, signals: &mut Signals) -> WaitOutcome {
        loop {
            // Reap before waiting, since the child may have changed state before this call.
            let stop_signal = self.reap();
            if let Some(status) = self.status {
                return self.finish(status).await;
            }
            if let Some(signal) = stop_signal
                && !self.resume(signal)
            {
                return WaitOutcome::NeedsTerminal;
            }

            // When a background process uses the terminal, the kernel sends its whole group a stop
            // signal. A group leader such as the program `timeout` ignores that signal. No SIGCHLD
            // arrives in that case, so poll for stopped processes.
            let may_need_terminal = self.loan.is_none() && terminal::open().is_some();
            let signal = tokio::select! {
                biased;
                signal = signals.next() => signal,
                () = sleep(TERMINAL_POLL_INTERVAL), if may_need_terminal => {
                    if self.group.waits_for_terminal() && !self.resume(SIGTTIN) {
                        return WaitOutcome::NeedsTerminal;
                    }
                    continue;
                }
            };
            match signal {
                signal if (self.policy.interrupts)(signal) => return WaitOutcome::Interrupted,
                SIGTSTP if self.may_suspend() => {
                    // Stop the child, return the terminal to the shell, then suspend. Execution
                    // continues after `fg`.
                    self.group.signal(SIGTSTP);
                    self.loan = None;
                    suspend();
                    self.group.signal(SIGCONT);
                }
                // Ignore these. SIGCHLD only restarts the loop. SIGTSTP gets here if the command
                // may not suspend. SIGTTIN and SIGTTOU were caused by another process in this
                // command's own group, such as a pager.
                SIGCHLD | SIGTSTP | SIGTTIN | SIGTTOU => {}
                signal => {
                    // Remember this, so that `finish` also terminates the rest of the group.
                    if is_fatal(signal) {
                        self.was_signalled = true;
                    }
                    self.group.signal(signal);
                }
            }
        }
    }

    /// Sends the group SIGTERM, then SIGKILL after 5 s, and waits for it to exit.
    pub async fn terminate(&mut self) -> Termination {
        self.was_signalled = true;
        self.group.signal(SIGTERM);
        // Resume any stopped process, which would otherwise not act on SIGTERM.
        self.group.signal(SIGCONT);
        let group_exit = async {
            self.reap();
            // Wait for the whole group, not just its leader: a shell exits immediately, while its
            // children may still be cleaning up.
            while self.group.exists() {
                sleep(POLL_INTERVAL).await;
                self.reap();
            }
        };
        let was_killed = timeout(GRACE_PERIOD, group_exit).await.is_err();
        if was_killed {
            self.group.signal(SIGKILL);
        }

        // SIGKILL cannot be caught, so this wait needs no timeout.
        loop {
            self.reap();
            if let Some(status) = self.status {
                if let Some(loan) = self.loan.take() {
                    loan.restore_modes();
                }
                return Termination { status, was_killed };
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Cleans up after the group leader has exited.
    async fn finish(&mut self, status: ExitStatus) -> WaitOutcome {
        let signal = status.signal().and_then(|number| Signal::try_from(number).ok());
        // While the child has the terminal, ^C and ^\ reach only its group.
        let is_from_keyboard = |signal: &Signal| {
            matches!(signal, SIGINT | SIGQUIT) && self.loan.is_some() && !self.was_signalled
        };
        let keyboard_signal = signal.filter(is_from_keyboard);

        // Terminate the rest of the group, because a signal may have killed a shell but not its
        // children. After a normal exit, daemons are left running.
        if self.was_signalled || status.signal().is_some() {
            self.terminate().await;
        }
        self.loan = None;
        if let Some(signal) = keyboard_signal {
            // If the child had not had the terminal, ^C would have reached this command's group,
            // including a script that runs the command. Send the signal to that group now.
            ProcessGroup(getpgrp()).signal(signal);
            if (self.policy.interrupts)(signal) {
                return WaitOutcome::Interrupted;
            }
        }
        WaitOutcome::Exited(status)
    }

    /// Reaps all exited children, including adopted orphans. Returns the signal that stopped the
    /// child, if any.
    fn reap(&mut self) -> Option<Signal> {
        let mut stop_signal = None;
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            if pid.as_raw_pid() != self.id() {
                continue;
            }
            let status = ExitStatus::from_raw(status.as_raw());
            match status.stopped_signal() {
                Some(number) => stop_signal = Signal::try_from(number).ok(),
                None => self.status = Some(status),
            }
        }
        stop_signal
    }

    /// Resumes a child that `signal` stopped. Returns `false` if the child needs the terminal, and
    /// the command can neither lend the terminal nor suspend itself until it has the terminal.
    fn resume(&mut self, signal: Signal) -> bool {
        // The sender of SIGSTOP, such as a debugger, is responsible for resuming the child.
        if signal == SIGSTOP {
            return true;
        }
        let lacks_terminal = if signal == SIGTSTP {
            false
        } else {
            // SIGTTIN or SIGTTOU: the child wants the terminal, which only a foreground process can
            // lend.
            !self.lend_terminal()
        };
        // While the child has the terminal, ^Z stops only its group.
        let is_from_keyboard = signal == SIGTSTP && self.loan.is_some();
        if (lacks_terminal || is_from_keyboard) && self.may_suspend() {
            // The shell's job is this process's group. Stop it, so that the shell reports the stop
            // and `fg` resumes it.
            self.loan = None;
            ProcessGroup(getpgrp()).signal(SIGSTOP);
        } else if lacks_terminal {
            return false;
        }
        self.group.signal(SIGCONT);
        true
    }

    /// Moves the child to the foreground. Returns whether it has the terminal.
    fn lend_terminal(&mut self) -> bool {
        if !self.loan.as_ref().is_some_and(TerminalLoan::is_current) {
            // Drop the old loan first, or its drop would undo the new one.
            self.loan = None;
            self.loan = TerminalLoan::lend_to(self.group);
        }
        self.loan.is_some()
    }

    fn may_suspend(&self) -> bool {
        self.policy.may_suspend && has_job_control()
    }
}

impl Drop for ForegroundProcess {
    fn drop(&mut self) {
        if self.status.is_none() {
            self.group.signal(SIGKILL);
        }
        // Writing a line tells the watchdog that this is a clean exit, so that it kills nothing.
        if let Some(watchdog) = &mut self.watchdog {
            // This fails only if the watchdog has already exited.
            drop(watchdog.write_all(b"\n"));
        }
    }
}

/// Spawns a shell that kills `group` if the returned pipe closes before a line is written to it.
/// That happens when this process is killed with SIGKILL.
fn spawn_watchdog(group: ProcessGroup) -> io::Result<Option<ChildStdin>> {
    let script = format!("read -r line || kill -s KILL -- -{}", group.0);
    let mut command = ProcessGroup::command(&["/bin/sh".to_owned(), "-c".to_owned(), script])?;
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    Ok(command.spawn()?.stdin)
}
