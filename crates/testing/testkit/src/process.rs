//! Child processes that behave the same however the test or bench was started.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Once};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::time::ClockId;
use nix::unistd::Pid;
use procfs::process::Status;

/// Returns a command that runs `program` with an empty stdin and without the caller's `CONSUL_*`
/// and `HERALD_*` variables. The child does not ignore SIGHUP, SIGINT or SIGQUIT, even if the
/// caller does.
///
/// # Panics
/// A signal handler cannot be installed.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    static SIGNALS: Once = Once::new();
    SIGNALS.call_once(|| catch_ignored_signals().expect("signal handlers can be installed"));

    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    for (name, _) in std::env::vars() {
        if name.starts_with("CONSUL_") || name.starts_with("HERALD_") {
            command.env_remove(name);
        }
    }
    command
}

/// Installs a no-op handler for each of SIGHUP, SIGINT and SIGQUIT that this process ignores.
///
/// A child process keeps ignoring a signal that its parent ignores, but gets the default action for
/// a signal that its parent handles. `nohup` ignores SIGHUP, and a shell script ignores SIGINT and
/// SIGQUIT in commands that it starts with `&`.
fn catch_ignored_signals() -> io::Result<()> {
    let ignored = status(std::process::id())?.sigign;
    for signal in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT] {
        // Bit N - 1 of the mask stands for signal N.
        let signal_bit = 1_u64 << (signal as i32 - 1);
        if ignored & signal_bit != 0 {
            // The handler only sets a flag that nothing reads.
            signal_hook::flag::register(signal as i32, Arc::default())?;
        }
    }
    Ok(())
}

/// A child process whose output goes to a log file. Dropping it kills the process, and prints the
/// log if the thread is panicking.
pub struct Process {
    command: Command,
    child: Child,
    log: PathBuf,
}

#[expect(clippy::missing_errors_doc, reason = "all errors come from the OS")]
impl Process {
    /// Starts `command`, usually made by [`command`], and appends its stdout and stderr to `log`.
    pub fn start(mut command: Command, log: &Path) -> io::Result<Self> {
        let file = File::options().create(true).append(true).open(log)?;
        command.stdout(file.try_clone()?).stderr(file);
        let child = spawn(&mut command)?;
        Ok(Self { child, command, log: log.to_owned() })
    }

    /// Kills the process if it still runs, and starts the same command again.
    pub fn restart(&mut self) -> io::Result<()> {
        self.kill()?;
        self.child = spawn(&mut self.command)?;
        Ok(())
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends `signal`. Do not call this once the process has been killed or seen to exit, because
    /// its id may then belong to another process.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill(Pid::from_raw(self.id().cast_signed()), signal)?)
    }

    /// Sends SIGKILL and waits for the exit. Does nothing if the process has exited.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Returns whether the process runs. Unlike [`Self::exit_status`], this does not reap a process
    /// that has exited, so its id stays reserved.
    pub fn is_running(&self) -> bool {
        let Ok(process) = inspect(self.id()) else {
            return false;
        };
        // `Z` is a zombie: a process that has exited but has not been reaped.
        process.stat().is_ok_and(|stat| stat.state != 'Z')
    }

    /// Returns everything in the log file, including the output of earlier starts.
    pub fn log(&self) -> String {
        let bytes = std::fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.kill());
        if std::thread::panicking() {
            eprintln!("--- {:?}\n{}", self.command, self.log());
        }
    }
}

fn spawn(command: &mut Command) -> io::Result<Child> {
    command.spawn().map_err(|error| {
        let program = command.get_program().display();
        io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
    })
}

/// Returns the user and system time of all threads of a process, including those that have ended.
///
/// # Errors
/// The process does not exist.
pub fn cpu_time(process: u32) -> io::Result<Duration> {
    // Read the process's CPU clock rather than `/proc/PID/stat`. That file counts in steps of
    // 10 ms, which is too coarse to measure an idle agent.
    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(process.cast_signed()))?;
    Ok(clock.now()?.into())
}

/// Returns `/proc/PID/status`, where `vmrss` is the resident memory in KiB and `vmhwm` its peak.
///
/// # Errors
/// The process does not exist.
pub fn status(process: u32) -> io::Result<Status> {
    inspect(process)?.status().map_err(io::Error::other)
}

/// Opens the `/proc` entry of a process.
fn inspect(process: u32) -> io::Result<procfs::process::Process> {
    procfs::process::Process::new(process.cast_signed()).map_err(io::Error::other)
}
