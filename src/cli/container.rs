//! `herald container`: the entry point of the image, and the init process of its containers.
//!
//! The command runs as a child. The first process of a container inherits the orphans of script checks and
//! must reap them; an agent that did so itself would take the exit status away from its own checks.

use std::process::Command;

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use tokio::signal::unix::{SignalKind, signal};

use super::{COMMANDS, Exit, absent, block_on, environment, flags, unknown};

/// The command of a container that is given none.
const DEFAULT: [&str; 4] = ["agent", "-dev", "-client", "0.0.0.0"];
/// The flags that `agent` gets, each with the variable that changes it and its default.
const DIRECTORIES: [(&str, &str, &str); 2] = [
    ("-data-dir", "DATA_DIR", "/consul/data"),
    ("-config-dir", "CONFIG_DIR", "/consul/config"),
];

/// Runs a command of herald, or another program, as the first process of a container.
///
/// `agent` gets `-data-dir /consul/data` and `-config-dir /consul/config`, or the directories in
/// `CONSUL_DATA_DIR` and `CONSUL_CONFIG_DIR`. No command means `agent -dev -client 0.0.0.0`. SIGHUP, SIGINT
/// and SIGTERM are passed on, orphans are reaped, and the exit code is that of the command.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    /// The command or program, with its arguments.
    #[arg(trailing_var_arg = true, value_hint = clap::ValueHint::CommandWithArguments)]
    command: Vec<String>,
}

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    let options: Options = flags::parse("container", arguments)?;
    let default = DEFAULT.map(str::to_owned);
    let (name, rest) = options
        .command
        .split_first()
        .unwrap_or((&default[0], &default[1..]));
    let mut command = program(name)?;
    command.args(rest);
    Err(Exit::Code(block_on(supervise(name, command))??))
}

/// Chooses the program for the first word, with the arguments that go before the user's own.
fn program(name: &str) -> Result<Command> {
    let is_command = COMMANDS.iter().any(|command| command.name == name);
    if !is_command && !name.starts_with('-') && absent::refusal(name).is_none() {
        return Ok(Command::new(name));
    }
    let mut herald = Command::new(std::env::current_exe()?);
    herald.arg(name);
    if name == "agent" {
        for (flag, variable, default) in DIRECTORIES {
            herald.args([
                flag,
                environment::value(variable).as_deref().unwrap_or(default),
            ]);
        }
    }
    Ok(herald)
}

/// Runs `command` to its end, passes signals on to it, and returns its exit code as a shell would.
async fn supervise(name: &str, mut command: Command) -> Result<u8> {
    // The handlers come first, so that the end of a quick child is not missed.
    let mut ended = signal(SignalKind::child())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let child = match command.spawn() {
        Ok(child) => Pid::from_raw(child.id().try_into()?),
        Err(error) => {
            eprintln!("{}", unknown("herald", &COMMANDS, name));
            eprintln!("It does not run as a program either: {error}");
            return Ok(127);
        }
    };
    loop {
        tokio::select! {
            _ = hangup.recv() => kill(child, Signal::SIGHUP)?,
            _ = interrupt.recv() => kill(child, Signal::SIGINT)?,
            _ = terminate.recv() => kill(child, Signal::SIGTERM)?,
            _ = ended.recv() => if let Some(code) = reap(child) {
                return Ok(code.try_into()?);
            },
        }
    }
}

/// Reaps every process that has ended. Gives the exit code of `child` if it is among them.
fn reap(child: Pid) -> Option<i32> {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)).ok()? {
            WaitStatus::Exited(pid, code) if pid == child => return Some(code),
            WaitStatus::Signaled(pid, signal, _) if pid == child => {
                return Some(128 + signal as i32);
            }
            WaitStatus::StillAlive => return None,
            _ => {}
        }
    }
}
