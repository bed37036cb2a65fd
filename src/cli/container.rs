//! `herald container`: the entry point of herald's container image, which runs as the container's
//! init process.
//!
//! The user's command is a child process, because PID 1 inherits the orphaned processes of script
//! checks and must reap them. If the agent itself were PID 1, it would also reap the scripts
//! themselves, and the checks that wait for them would never get their exit statuses.
//!
//! This file is part of a cycle because `herald container` looks up other commands in
//! `top_level::COMMANDS`, and is itself an entry of that table.

use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;

use herald_health::subprocess::{ForegroundProcess, SignalPolicy, Signals, StdinMode, WaitOutcome};

use super::exit::{EXIT_UNKNOWN_COMMAND, Exit};
use super::top_level::COMMANDS;
use super::{block_on, environment, unknown_command, unsupported};

/// No signal interrupts the wait for the child process: the child decides what each signal means,
/// and the container engine decides how long a stop may take.
const SIGNAL_POLICY: SignalPolicy = SignalPolicy { interrupts: |_| false, may_suspend: true };
/// The command to run if none is given.
const DEFAULT_COMMAND: [&str; 4] = ["agent", "-dev", "-client", "0.0.0.0"];
/// The flags that are added to the `agent` command.
const DIRECTORY_FLAGS: [DirectoryFlag; 2] = [
    DirectoryFlag { flag: "-data-dir", variable: "DATA_DIR", default: "/consul/data" },
    DirectoryFlag { flag: "-config-dir", variable: "CONFIG_DIR", default: "/consul/config" },
];
/// A shell reports death by a signal as this exit code plus the signal's number.
const EXIT_SIGNAL_BASE: i32 = 128;

/// A flag of the `agent` command that names a directory.
struct DirectoryFlag {
    flag: &'static str,
    /// The environment variable that overrides `default`, without `HERALD_` or `CONSUL_`.
    variable: &'static str,
    default: &'static str,
}

/// Runs a herald command, or another program, as the first process of a container.
///
/// If the command is `agent`, herald adds `-data-dir /consul/data` and
/// `-config-dir /consul/config`. `CONSUL_DATA_DIR` and `CONSUL_CONFIG_DIR` override these
/// directories. The default command is `agent -dev -client 0.0.0.0`. Signals and the terminal are
/// forwarded to the command, orphaned processes are reaped, and herald exits with the command's
/// exit code.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    /// The command or program, with its arguments.
    #[arg(trailing_var_arg = true, value_hint = clap::ValueHint::CommandWithArguments)]
    command: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<(), Exit> {
    let default_command = DEFAULT_COMMAND.map(str::to_owned);
    let command = if options.command.is_empty() {
        default_command.as_slice()
    } else {
        options.command.as_slice()
    };
    let name = &command[0];
    let mut args = program(name)?;
    args.extend_from_slice(&command[1..]);

    let code = block_on(supervise(name, &args))??;
    // `Exit::Code` passes on any exit code, including 0.
    Err(Exit::Code(code))
}

/// Returns the program to run for `name`, with the arguments that precede the user's own.
fn program(name: &str) -> Result<Vec<String>> {
    let is_for_herald = COMMANDS.iter().any(|command| command.name == name)
        || name.starts_with('-')
        || unsupported::rejection(name).is_some();
    // Anything that herald does not recognise is another program, such as a shell.
    if !is_for_herald {
        return Ok(vec![name.to_owned()]);
    }
    let herald = std::env::current_exe()?;
    if name != "agent" {
        return Ok(vec![herald.display().to_string(), name.to_owned()]);
    }

    // Start the agent through the link if there is one. The Testcontainers library waits for a line
    // that the agent prints only under the name `consul`.
    let agent = consul_link(&herald).unwrap_or(herald);
    let mut args = vec![agent.display().to_string(), name.to_owned()];
    // These come before the user's flags, so that an explicit `-data-dir` wins.
    for DirectoryFlag { flag, variable, default } in DIRECTORY_FLAGS {
        let directory = environment::value(variable).unwrap_or_else(|| default.to_owned());
        args.extend([flag.to_owned(), directory]);
    }
    Ok(args)
}

/// Returns the path of `consul` in the directory of `herald`, if it is a link to `herald`.
fn consul_link(herald: &Path) -> Option<PathBuf> {
    let link = herald.with_file_name(environment::CONSUL_LINK);
    let target = link.canonicalize().ok()?;
    (target == herald).then_some(link)
}

/// Runs `args` to completion and returns the exit code as a shell would. `name` is the command as
/// the user typed it.
async fn supervise(name: &str, args: &[String]) -> Result<u8> {
    // Install the handlers first, so that no signal is lost while the child starts.
    let mut signals = Signals::listen()?;
    let extra_variables = &[];
    let spawned =
        ForegroundProcess::spawn(args, extra_variables, StdinMode::Inherited, SIGNAL_POLICY);
    let mut program = match spawned {
        Ok(program) => program,
        Err(error) => {
            // The name may be a misspelt command rather than a missing program, so report both.
            eprintln!("{}", unknown_command("herald", &COMMANDS, name));
            eprintln!("It cannot be run as a program either: {error}");
            return Ok(EXIT_UNKNOWN_COMMAND);
        }
    };

    let status = match program.wait(&mut signals).await {
        WaitOutcome::Exited(status) => status,
        WaitOutcome::Interrupted | WaitOutcome::NeedsTerminal => program.terminate().await.status,
    };
    let code = match status.code() {
        Some(code) => code,
        None => EXIT_SIGNAL_BASE + status.signal().unwrap_or(0),
    };
    Ok(code.try_into()?)
}

#[cfg(test)]
mod tests {
    use herald_testkit::Directory;

    use super::*;

    #[test]
    fn only_a_link_to_herald_starts_the_agent() {
        let directory = Directory::new();
        directory.write("herald", "");
        let herald = directory.0.join("herald").canonicalize().unwrap();
        let link = herald.with_file_name("consul");
        assert_eq!(consul_link(&herald), None);

        directory.write("consul", "another program");
        assert_eq!(consul_link(&herald), None);

        std::fs::remove_file(&link).unwrap();
        std::os::unix::fs::symlink("herald", &link).unwrap();
        assert_eq!(consul_link(&herald), Some(link));
    }
}
