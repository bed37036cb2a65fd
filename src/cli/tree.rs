//! The whole command line as one clap definition, assembled from the definitions of the individual
//! commands. Completions and manual pages are generated from it.
//!
//! This file is part of a cycle because it reads `top_level::COMMANDS`, and that table lists
//! `completion` and `man`, which use this file.

use clap::{Arg, ArgAction};

use super::flags::{is_boolean, strip_backticks};
use super::top_level::COMMANDS;
use super::{Command, Definition, VERSION};

/// Returns the definition of `herald` with all its commands.
pub(super) fn tree() -> clap::Command {
    branch("herald", "DNS-first service discovery", &COMMANDS)
        .version(VERSION)
        .disable_version_flag(true)
}

/// Builds a command that requires a subcommand.
fn branch(name: &'static str, about: &'static str, commands: &[Command]) -> clap::Command {
    let subcommands = commands.iter().map(|command| match command.definition {
        Definition::Flags(definition) => leaf(command.name, command.about, &definition()),
        Definition::Subcommands(commands) => branch(command.name, command.about, commands),
    });
    clap::Command::new(name)
        .about(about)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .subcommand_required(true)
        .arg(help())
        .subcommands(subcommands)
}

/// Builds a command that has no subcommands. Its flags are sorted, and its boolean flags take no
/// value, since that is how users type them. Hidden flags are omitted.
fn leaf(name: &'static str, about: &'static str, command: &clap::Command) -> clap::Command {
    let long_about = strip_backticks(command.get_long_about().or(command.get_about()));
    let mut leaf_command = clap::Command::new(name)
        .about(about)
        .long_about(long_about)
        .disable_help_flag(true)
        .arg(help());

    let mut arguments: Vec<&Arg> =
        command.get_arguments().filter(|argument| !argument.is_hide_set()).collect();
    arguments.sort_by_key(|argument| argument.get_long());
    // Position 0 is taken by `-h`.
    for (position, argument) in (1_usize..).zip(arguments) {
        leaf_command = leaf_command.arg(as_typed(argument).display_order(position));
    }
    leaf_command
}

/// Returns an argument as users type it, and without backticks in its help.
fn as_typed(argument: &Arg) -> Arg {
    let help_text = strip_backticks(argument.get_help());
    if !is_boolean(argument) {
        return argument.clone().help(help_text);
    }
    // A boolean flag is declared again as a plain switch, so that completions do not offer a value
    // after it.
    let switch = Arg::new(argument.get_id().clone())
        .action(ArgAction::SetTrue)
        .long(argument.get_long().unwrap_or_default().to_owned())
        .help(help_text);
    match argument.get_help_heading() {
        Some(heading) => switch.help_heading(heading.to_owned()),
        None => switch,
    }
}

fn help() -> Arg {
    Arg::new("help").short('h').action(ArgAction::Help).display_order(0).help("Show help")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_tree_is_valid() {
        tree().debug_assert();
    }

    #[test]
    fn every_flag_has_help() {
        fn check(command: &clap::Command) {
            for argument in command.get_arguments() {
                let has_help = argument.get_help().is_some_and(|text| !text.to_string().is_empty());
                assert!(has_help, "{} {}", command.get_name(), argument.get_id());
            }
            command.get_subcommands().for_each(check);
        }
        check(&tree());
    }
}
