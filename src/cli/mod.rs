//! The command line, with one module per subcommand.
//!
//! `flags` parses arguments the way Go programs do. Commands return an `Exit` instead of ending the
//! process. Tables, messages and exit codes match what scripts written for Consul rely on: 0 for
//! success, 1 for an error, 2 if `members` finds no members, and 127 for an unknown command.
//!
//! The program behaves the same under any name. Through a link named `consul`, `version` and `agent`
//! also print a line in Consul's wording, because some tools look for that line.

mod acl;
mod agent;
mod agent_self;
mod catalog;
mod closed_cluster;
mod colour;
mod completion;
mod connection;
mod container;
mod data;
mod debug;
mod demo;
mod dns;
mod doctor;
mod environment;
mod event;
mod examples;
mod exec;
mod exit;
mod explain;
mod flags;
mod force_leave;
mod forward_config;
mod history;
mod info;
mod init;
mod interrupt;
mod join;
mod keygen;
mod keyring;
mod kv;
mod leave;
mod lock;
mod maint;
mod man;
mod members;
mod migrate;
mod monitor;
mod operator;
mod output;
mod overview;
mod progress;
mod reload;
mod rtt;
mod services;
mod snapshot;
mod status;
mod suggestion;
mod sync;
mod table;
mod text;
mod tls;
mod top_level;
mod tree;
mod unsupported;
mod validate;
mod version;
mod watch;

use std::io::Write as _;
use std::pin::{Pin, pin};

use anyhow::anyhow;

use herald_document::closest_match;

/// Version of this program.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Minimum width of the column of names in a list of commands, in characters.
const MIN_NAME_WIDTH: usize = 14;

/// One entry of a table of commands.
struct Command {
    name: &'static str,
    about: &'static str,
    definition: Definition,
    /// Runs the command, given its full name, such as `catalog nodes`, and its arguments.
    run: fn(&str, &[String]) -> Result<(), Exit>,
}

/// What follows a command's name.
enum Definition {
    /// Flags and positional arguments.
    Flags(fn() -> clap::Command),
    /// The name of one of these subcommands.
    Subcommands(&'static [Command]),
}

/// Builds a table of [`Command`]s. Each entry has one of three forms:
///
/// - `"name" => run(Options): "about"` parses the arguments and passes the options to `run`.
/// - `"name" => {run, Options}: "about"` passes the arguments to `run` unparsed. `Options` only
///   describes the flags, for completions and documentation.
/// - `"name" => [COMMANDS, "heading of the help"]: "about"` has subcommands.
macro_rules! commands {
    ($(
        $name:literal =>
            $($($run:ident)::+($options:ty))?
            $({$run_unparsed:path, $unparsed:ty})?
            $([$table:path, $heading:literal])?: $about:literal,
    )*) => {{
        use $crate::cli;
        [$(cli::Command {
            name: $name,
            about: $about,
            $(
                definition: cli::Definition::Flags(<$options as clap::CommandFactory>::command),
                run: |name, arguments| {
                    let options: $options = cli::flags::parse(name, arguments)?;
                    $($run)::+(&options).map_err(cli::Exit::from)
                },
            )?
            $(
                definition: cli::Definition::Flags(<$unparsed as clap::CommandFactory>::command),
                run: |_, arguments| $run_unparsed(arguments),
            )?
            $(
                definition: cli::Definition::Subcommands(&$table),
                run: |name, arguments| cli::dispatch_subcommand(name, $heading, &$table, arguments),
            )?
        }),*]
    }};
}
use commands;

use self::exit::Exit;

pub use self::top_level::run;

/// Formats an error with its causes, skipping those that the message already contains.
fn format_error(error: &anyhow::Error) -> String {
    let mut message = String::new();
    for cause in error.chain() {
        let cause_text = cause.to_string();
        if message.is_empty() {
            message = cause_text;
        } else if !comparable(&message).contains(&comparable(&cause_text)) {
            message = format!("{message}: {cause_text}");
        }
    }
    message
}

/// Lowercases an error message and cuts it at `(os error N)`, because a message may quote its cause
/// with different capitalization, or without that suffix.
fn comparable(message: &str) -> String {
    message.split(" (os error").next().unwrap_or(message).to_lowercase()
}

/// Builds the one-line error for an unknown subcommand of `program`.
fn unknown_command(program: &str, commands: &[Command], word: &str) -> String {
    let names: Vec<&str> = commands.iter().map(|command| command.name).collect();
    let hint = match closest_match(word, &names) {
        Some(suggestion) => format!(", did you mean {program} {suggestion}?"),
        None => format!(" ({program} -h lists the commands)"),
    };
    format!("There is no command {word:?}{hint}")
}

/// Runs the subcommand that the first argument names. `name` is the parent command, such as `kv`.
fn dispatch_subcommand(
    name: &str,
    about: &str,
    commands: &[Command],
    arguments: &[String],
) -> Result<(), Exit> {
    let help = || {
        let subcommands = list(&commands.iter().collect::<Vec<_>>());
        format!(
            "Usage: herald {name} <subcommand> [options]\n\n  {about}\n\nSubcommands:\n\n{subcommands}"
        )
    };
    // A missing subcommand is an error, so the help goes to standard error.
    let Some((subcommand, rest)) = arguments.split_first() else {
        eprint!("{}", help());
        return Err(Exit::Code(1));
    };
    if matches!(subcommand.as_str(), "-h" | "--h" | "-help" | "--help") {
        return Err(Exit::Help(help()));
    }

    let Some(command) = commands.iter().find(|command| command.name == subcommand) else {
        let message = unknown_command(&format!("herald {name}"), commands, subcommand);
        return Err(anyhow!(message).into());
    };
    (command.run)(&format!("{name} {subcommand}"), rest)
}

/// Formats one line for each command, with its name and summary.
fn list(commands: &[&Command]) -> String {
    let longest_name = commands.iter().map(|command| command.name.len()).max().unwrap_or(0);
    let width = longest_name.max(MIN_NAME_WIDTH);
    let line = |command: &Command| format!("    {:width$} {}\n", command.name, command.about);
    commands.iter().copied().map(line).collect()
}

/// Prints `text` verbatim. A closed pipe is not an error (`herald members | head -1`).
fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}

/// Runs the future of a command that talks to an agent, on a single-threaded runtime.
///
/// Fails only if the runtime cannot be created. A future that can fail has its own `Result` inside
/// this one, which is why callers write `??` or `?.context(..)?`.
fn block_on<T>(future: impl Future<Output = T>) -> std::io::Result<T> {
    // `run` is not generic, so the runtime's code is compiled once rather than for each command.
    fn run(future: Pin<&mut dyn Future<Output = ()>>) -> std::io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(future);
        Ok(())
    }

    let mut output = None;
    run(pin!(async { output = Some(future.await) }))?;
    Ok(output.expect("the future has completed"))
}

#[cfg(test)]
mod reference;
