//! The command line, with one module per subcommand.
//!
//! `flags` parses arguments the way Go programs do. Commands return an `Exit` instead of ending the
//! process. Tables, messages and exit codes match what scripts written for Consul rely on: 0 for
//! success, 1 for an error, 2 if `members` finds no members, and 127 for an unknown command.
//!
//! The program behaves the same under any name. Through a link named `consul`, `version` and `agent`
//! each print one more line, which tools wait for.

mod acl;
mod agent;
mod catalog;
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
mod exec;
mod explain;
mod flags;
mod force_leave;
mod forward_config;
mod history;
mod info;
mod interrupt;
mod join;
mod join_secret;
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
mod tree;
mod unsupported;
mod validate;
mod version;
mod watch;

use std::io::Write as _;
use std::pin::{Pin, pin};

use anyhow::anyhow;

use herald_base::document::closest_match;

/// Version of this program.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// How a command ends, other than with plain success.
#[derive(Debug)]
enum Exit {
    /// The user requested this help text.
    Help(String),
    /// Exit with this code. Any output has already been printed.
    Code(u8),
    /// The command failed with this error.
    Error(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for Exit {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}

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
    /// A subcommand.
    Below(&'static [Command]),
}

/// Builds a table of [`Command`]s. Each entry has one of three forms:
///
/// - `"name" => run(Options): "about"` parses the arguments and passes the options to `run`.
/// - `"name" => {run, Options}: "about"` passes the arguments to `run` unparsed.
/// - `"name" => [COMMANDS, "heading of the help"]: "about"` has subcommands.
macro_rules! commands {
    ($(
        $name:literal =>
            $($($run:ident)::+($options:ty))?
            $({$run_unparsed:path, $unparsed:ty})?
            $([$below:path, $heading:literal])?: $about:literal,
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
                definition: cli::Definition::Below(&$below),
                run: |name, arguments| cli::dispatch_subcommand(name, $heading, &$below, arguments),
            )?
        }),*]
    }};
}
use commands;

const COMMANDS: [Command; 41] = commands! {
    "acl" => [acl::COMMANDS, "Manages access control."]: "Manages tokens, policies and roles",
    "agent" => {agent::run, agent::Options}: "Runs an agent: HTTP, DNS, checks",
    "catalog" => [catalog::COMMANDS, "Shows the contents of the catalog, and removes instances."]:
        "Shows datacenters, nodes and services",
    "completion" => completion::run(completion::Options): "Prints completions for a shell",
    "container" => container::run(container::Options): "Runs a command as the first process of a container",
    "debug" => debug::run(debug::Options): "Writes an archive for a bug report",
    "demo" => demo::run(demo::Options): "Starts an agent, registers services and queries them over DNS",
    "dns" => [dns::COMMANDS, "Shows what DNS is asked, and by whom."]: "Shows DNS queries and the callers of services",
    "doctor" => doctor::run(doctor::Options): "Looks for common faults, and says how to fix them",
    "event" => event::run(event::Options): "Sends an event to the agents of a datacenter",
    "exec" => exec::run(exec::Options): "Runs a command on the agents that allow it",
    "explain" => explain::run(explain::Options): "Explains how a DNS question is answered",
    "force-leave" => force_leave::run(force_leave::Options):
        "Marks a failed member as left",
    "forward-config" => forward_config::run(forward_config::Options):
        "Prints resolver settings that forward to herald",
    "history" => history::run(history::Options): "Lists what has changed, and when",
    "info" => info::run(info::Options): "Shows an agent's statistics",
    "join" => join::run(join::Options): "Makes an agent join a cluster",
    "join-secret" => join_secret::run(join_secret::Options): "Shows or rotates the secrets of a closed cluster",
    "keygen" => keygen::run(keygen::Options): "Generates a gossip encryption key",
    "keyring" => keyring::run(keyring::Options): "Manages gossip encryption keys",
    "kv" => [kv::COMMANDS, "Reads, writes and deletes keys."]: "Reads, writes and deletes keys",
    "leave" => leave::run(leave::Options): "Makes an agent leave its cluster and stop",
    "lock" => lock::run(lock::Options): "Runs a program while holding a lock",
    "login" => acl::login(acl::LoginOptions): "Exchanges a JWT for a token",
    "logout" => acl::logout(acl::LogoutOptions): "Deletes a token that a login has created",
    "maint" => maint::run(maint::Options): "Controls maintenance mode of a node or service",
    "man" => man::run(man::Options): "Writes manual pages",
    "members" => members::run(members::Options): "Lists the members of the cluster",
    "migrate" => [migrate::COMMANDS, "Prepares the move from Consul."]: "Checks what a move from Consul would change",
    "monitor" => monitor::run(monitor::Options): "Streams an agent's log",
    "operator" => [operator::COMMANDS, "Cluster administration tools."]:
        "Manages the cluster's servers",
    "reload" => reload::run(reload::Options): "Reloads an agent's configuration",
    "rtt" => rtt::run(rtt::Options): "Estimates the round-trip time between two nodes",
    "services" => [services::COMMANDS, "Registers, drains and deregisters services with an agent."]:
        "Registers and deregisters services with an agent",
    "snapshot" => [snapshot::COMMANDS, "Saves, checks and restores backups of the servers' state."]:
        "Saves, checks and restores backups",
    "status" => status::run(status::Options): "Shows what is down, why, and since when",
    "sync" => [sync::COMMANDS, "Keeps the catalog equal to another system."]: "Registers the Services of Kubernetes",
    "tls" => [tls::COMMANDS, "Creates a certificate authority and certificates."]:
        "Creates a certificate authority and certificates",
    "validate" => validate::run(validate::Options): "Validates configuration files",
    "version" => {version::run, version::Options}: "Prints the version",
    "watch" => watch::run(watch::Options):
        "Shows keys, services or events, or runs a program at each change",
};

/// Runs the command in `arguments`, which exclude the program name, and returns the exit code.
pub fn run(arguments: &[String]) -> u8 {
    match dispatch(arguments) {
        Ok(()) => 0,
        Err(Exit::Help(text)) => {
            print(&text);
            0
        }
        Err(Exit::Code(code)) => code,
        Err(Exit::Error(error)) => {
            // The message may quote untrusted text from an agent.
            let message = format_error(&error);
            eprintln!("{}{}", text::escape_lines(&message), connection::tls_hint(&message));
            if message.contains("No cluster leader") {
                status::explain_missing_leader();
            }
            1
        }
    }
}

/// Formats an error with its causes, skipping those that the message already contains.
fn format_error(error: &anyhow::Error) -> String {
    // Ignore case and the `(os error N)` suffix, because a message may quote its cause with or
    // without them.
    let normalize = |text: &str| {
        let end = text.find(" (os error").unwrap_or(text.len());
        text.get(..end).unwrap_or(text).to_lowercase()
    };
    error.chain().fold(String::new(), |text, cause| {
        let cause = cause.to_string();
        match text.as_str() {
            "" => cause,
            message if normalize(message).contains(&normalize(&cause)) => text,
            message => format!("{message}: {cause}"),
        }
    })
}

fn dispatch(arguments: &[String]) -> Result<(), Exit> {
    let Some((name, rest)) = arguments.split_first() else {
        eprint!("{}", overview());
        return Err(Exit::Code(127));
    };
    if let Some(flag) = name.strip_prefix('-') {
        // The version and help flags are the only ones allowed before a command.
        return match flag.trim_start_matches('-') {
            "v" | "version" => version::run(&[]),
            "h" | "help" => Err(Exit::Help(overview())),
            _ => {
                eprintln!("Invalid flags before the subcommand. If these flags are for");
                eprintln!("the subcommand, please put them after the subcommand.\n");
                eprintln!("{}", overview());
                Err(Exit::Code(1))
            }
        };
    }
    // Consul commands that herald lacks get a reason instead of a spelling suggestion.
    if let Some(error) = unsupported::rejection(name) {
        return Err(error);
    }
    let Some(command) = COMMANDS.iter().find(|command| command.name == name) else {
        eprintln!("{}", unknown_command("herald", &COMMANDS, name));
        return Err(Exit::Code(127));
    };
    (command.run)(name, rest)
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
        let about = format!("Usage: herald {name} <subcommand> [options]\n\n  {about}\n\n");
        about + "Subcommands:\n\n" + &list(commands)
    };
    // Without a subcommand the help is an error, so it goes to standard error.
    let Some((subcommand, rest)) = arguments.split_first() else {
        eprint!("{}", help());
        return Err(Exit::Code(1));
    };
    if matches!(subcommand.as_str(), "-h" | "--h" | "-help" | "--help") {
        return Err(Exit::Help(help()));
    }
    let Some(command) = commands.iter().find(|command| command.name == subcommand) else {
        return Err(
            anyhow!(unknown_command(&format!("herald {name}"), commands, subcommand)).into()
        );
    };
    (command.run)(&format!("{name} {subcommand}"), rest)
}

fn overview() -> String {
    let usage = "Usage: herald [--version] [--help] <command> [<args>]\n\n";
    format!("{usage}Available commands are:\n{}\n", list(&COMMANDS))
}

fn list(commands: &[Command]) -> String {
    let width = commands.iter().map(|it| it.name.len()).fold(14, usize::max);
    let line = |command: &Command| format!("    {:width$} {}\n", command.name, command.about);
    commands.iter().map(line).collect()
}

/// Prints `text` verbatim. A closed pipe is not an error (`herald members | head -1`).
fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}

/// Runs the future of a command that talks to an agent, on a single-threaded runtime.
fn block_on<T>(future: impl Future<Output = T>) -> std::io::Result<T> {
    // Without the future's type, the runtime's code is compiled once rather than for each command.
    fn run(future: Pin<&mut dyn Future<Output = ()>>) -> std::io::Result<()> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build()?.block_on(future);
        Ok(())
    }
    let mut output = None;
    run(pin!(async { output = Some(future.await) }))?;
    Ok(output.expect("the future has completed"))
}

#[cfg(test)]
mod reference;
