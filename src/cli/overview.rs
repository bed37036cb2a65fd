//! The output of `herald -h`: the top-level commands, grouped by task.

use super::{Command, list};

/// Commands that are listed under one heading, in this order.
struct Group {
    heading: &'static str,
    names: &'static [&'static str],
}

const GROUPS: &[Group] = &[
    Group {
        heading: "Common commands",
        names: &["agent", "status", "members", "services", "catalog", "kv", "demo", "help"],
    },
    Group {
        heading: "Troubleshooting",
        names: &["doctor", "explain", "history", "dns", "monitor", "info", "rtt", "debug"],
    },
    Group {
        heading: "Setup",
        names: &["init", "validate", "forward-config", "migrate", "sync", "container"],
    },
    Group {
        heading: "Cluster operations",
        names: &["reload", "maint", "snapshot", "operator", "join", "leave", "force-leave"],
    },
    Group {
        heading: "Security",
        names: &[
            "acl",
            "login",
            "logout",
            "join-secret",
            "lock-out",
            "rotate",
            "tls",
            "keygen",
            "keyring",
        ],
    },
    Group { heading: "Automation", names: &["watch", "lock", "event", "exec"] },
    Group { heading: "Other commands", names: &["completion", "man", "version"] },
];

/// Renders the usage line and the groups, with the summaries from `commands`.
pub(super) fn render(commands: &[Command]) -> String {
    let mut paragraphs = vec!["Usage: herald [--version] [--help] <command> [<args>]\n".to_owned()];
    for Group { heading, names } in GROUPS {
        let members: Vec<&Command> = names
            .iter()
            .filter_map(|name| commands.iter().find(|command| command.name == *name))
            .collect();
        paragraphs.push(format!("{heading}:\n{}", list(&members)));
    }
    paragraphs.push("Run `herald help <command>` for a command's flags and examples.\n".to_owned());
    paragraphs.join("\n")
}

#[cfg(test)]
mod tests {
    use itertools::Itertools as _;

    use super::*;
    use crate::cli::top_level::COMMANDS;

    #[test]
    fn every_command_is_in_one_group() {
        let grouped = GROUPS.iter().flat_map(|group| group.names).copied().sorted();
        let defined = COMMANDS.iter().map(|command| command.name).sorted();
        itertools::assert_equal(grouped, defined);
    }
}
