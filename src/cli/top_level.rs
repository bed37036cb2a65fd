//! The table of top-level commands, and the function that runs one of them.

use herald_client::refusal::Refusal;

use super::exit::{EXIT_UNKNOWN_COMMAND, Exit};
use super::{
    Command, Definition, acl, agent, catalog, closed_cluster, commands, completion, connection,
    container, debug, demo, dns, doctor, event, exec, explain, force_leave, format_error,
    forward_config, history, info, init, join, keygen, keyring, kv, leave, lock, maint, man,
    members, migrate, monitor, operator, overview, print, reload, rtt, services, snapshot, status,
    sync, text, tls, unknown_command, unsupported, validate, version, watch,
};

pub(super) const COMMANDS: [Command; 45] = commands! {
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
    "help" => help(HelpOptions): "Shows the flags and examples of a command",
    "history" => history::run(history::Options): "Lists what has changed, and when",
    "info" => info::run(info::Options): "Shows an agent's statistics",
    "init" => init::run(init::Options): "Sets up this machine, in a new or an existing cluster",
    "join" => join::run(join::Options): "Makes an agent join a cluster",
    "join-secret" => [closed_cluster::JOIN_SECRET, "Manages the join secrets of a closed cluster."]:
        "Manages the join secrets of a closed cluster",
    "keygen" => keygen::run(keygen::Options): "Generates a gossip encryption key",
    "keyring" => keyring::run(keyring::Options): "Manages gossip encryption keys",
    "kv" => [kv::COMMANDS, "Reads, writes and deletes keys."]: "Reads, writes and deletes keys",
    "leave" => leave::run(leave::Options): "Makes an agent leave its cluster and stop",
    "lock" => lock::run(lock::Options): "Runs a program while holding a lock",
    "lock-out" => closed_cluster::lock_out(closed_cluster::LockOutOptions): "Locks a machine out of a closed cluster",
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
    "rotate" => [closed_cluster::ROTATE, "Replaces the keys of a closed cluster."]:
        "Replaces the CA or the gossip key of a closed cluster",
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

/// Shows the help of a command, as its flag -h does. Without a command, lists all commands.
#[derive(Debug, clap::Parser)]
struct HelpOptions {
    /// The command, followed by its subcommands.
    command: Vec<String>,
}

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
            // Escape the message, because it may quote untrusted text from an agent.
            let message = format_error(&error);
            eprintln!("{}{}", text::escape_lines(&message), connection::tls_hint(&error));
            if lacks_leader(&error) {
                status::explain_missing_leader();
            }
            1
        }
    }
}

/// Returns whether a request has failed because the servers have no leader.
fn lacks_leader(error: &anyhow::Error) -> bool {
    let refusal = error.chain().find_map(|cause| Refusal::of(cause.downcast_ref()?));
    refusal == Some(Refusal::NoLeader)
}

fn dispatch(arguments: &[String]) -> Result<(), Exit> {
    let Some((name, rest)) = arguments.split_first() else {
        eprint!("{}", overview::render(&COMMANDS));
        return Err(Exit::Code(EXIT_UNKNOWN_COMMAND));
    };
    if let Some(flag) = name.strip_prefix('-') {
        // The version and help flags are the only ones allowed before a command.
        return match flag.trim_start_matches('-') {
            "v" | "version" => version::run(&[]),
            "h" | "help" => Err(Exit::Help(overview::render(&COMMANDS))),
            _ => {
                eprintln!("Invalid flags before the subcommand. If these flags are for");
                eprintln!("the subcommand, please put them after the subcommand.\n");
                eprintln!("{}", overview::render(&COMMANDS));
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
        return Err(Exit::Code(EXIT_UNKNOWN_COMMAND));
    };
    (command.run)(name, rest)
}

fn help(options: &HelpOptions) -> Result<(), Exit> {
    let mut arguments = Vec::new();
    let mut candidates: &[Command] = &COMMANDS;
    for word in &options.command {
        arguments.push(word.clone());
        let found = candidates.iter().find(|command| command.name == word);
        // Drop the words after the command's name, or `help exec reboot` would run `reboot -h`.
        let Some(&Command { definition: Definition::Subcommands(subcommands), .. }) = found else {
            break;
        };
        candidates = subcommands;
    }
    arguments.push("-h".to_owned());
    dispatch(&arguments)
}

#[cfg(test)]
mod tests {
    use herald_hooks::watch::ReadError;
    use herald_http_client::RequestError;

    use super::*;

    fn response(text: &str) -> RequestError {
        RequestError::Status { status: 500_u16.try_into().unwrap(), text: text.to_owned() }
    }

    #[test]
    fn missing_leader_is_found_among_the_causes() {
        // A watch wraps the request's error in its own.
        let watch_error = ReadError::from(response("No cluster leader"));
        let error = anyhow::Error::new(watch_error).context("Error querying agent");
        assert!(lacks_leader(&error));
        assert_eq!(
            format_error(&error),
            "Error querying agent: Unexpected response code: 500 (No cluster leader)"
        );
    }

    #[test]
    fn text_outside_the_response_is_not_a_missing_leader() {
        let error = anyhow::Error::new(response("other")).context("key \"No cluster leader\"");
        assert!(!lacks_leader(&error));
    }
}
