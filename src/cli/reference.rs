//! Generates the tables of `docs/cli.md` from the commands' clap definitions.

use clap::{Arg, Args};
use itertools::Itertools as _;
use regex::Regex;

use herald_document::page::{assert_sections, sources, table};

use super::connection::{ConnectionFlags, ReadFlags};
use super::environment::ADDRESS_FILE;
use super::flags::is_boolean;
use super::top_level::COMMANDS;
use super::{Command, Definition};

/// A flag or argument as typed, and its help text.
type Row = [String; 2];

/// A command without subcommands.
struct Leaf {
    name: String,
    about: &'static str,
    definition: clap::Command,
}

#[test]
fn cli_reference_is_current() {
    let leaves = leaves("herald", &COMMANDS);
    let common = [common::<ConnectionFlags>("connection"), common::<ReadFlags>("read")];
    let overview = leaves.iter().map(|Leaf { name, about, .. }| {
        let link = format!("[`{name}`](#{})", name.replace(' ', "-"));
        [link, (*about).to_owned()]
    });
    let mut sections = leaves.iter().map(|leaf| section(leaf, &common));
    let mut parts = vec![
        ("overview", table(["command", "purpose"], overview)),
        ("commands", sections.join("\n")),
        ("variables", variables(&leaves)),
    ];
    parts.extend(common.map(|(name, rows)| (name, table(["flag", "meaning"], rows))));
    // `assert_sections` compares the generated sections with the page, and returns the text of the
    // page.
    let page = assert_sections("cli.md", &parts);

    // Environment variables that have no flag are documented by hand. Check that the page mentions
    // every variable that the source code reads. The code names each variable without its prefix,
    // `HERALD_` or `CONSUL_`.
    let variable_lookup =
        Regex::new(r#"\b(?:variable|value|switch|path)\([^"()]*"([A-Z_]+)""#).unwrap();
    let code = [sources("src/cli"), sources("src/cli/agent")].concat().concat();
    let names = variable_lookup.captures_iter(&code).map(|it| it.extract::<1>().1[0]);
    for name in names.chain([ADDRESS_FILE]) {
        assert!(page.contains(&format!("_{name}`")), "the page is missing {name}");
    }
}

/// Lists the commands that have no subcommands, at any depth. Each name is prefixed with `parent`.
fn leaves(parent: &str, commands: &[Command]) -> Vec<Leaf> {
    let nested = commands.iter().flat_map(|command| {
        let name = format!("{parent} {}", command.name);
        match command.definition {
            Definition::Below(commands) => leaves(&name, commands),
            Definition::Flags(definition) => {
                vec![Leaf { name, about: command.about, definition: definition() }]
            }
        }
    });
    nested.collect()
}

/// Returns `name` with the table rows of the flags in `T`. Several commands share these flags, so
/// the page documents them only once.
fn common<T: Args>(name: &'static str) -> (&'static str, Vec<Row>) {
    (name, rows(&T::augment_args(clap::Command::new(name))))
}

/// Renders the section of one command. `common` holds the name and rows of each group of shared
/// flags.
fn section(leaf: &Leaf, common: &[(&str, Vec<Row>)]) -> String {
    let (name, command) = (&leaf.name, &leaf.definition);
    let about = command.get_long_about().or(command.get_about());
    let about = about.map_or(leaf.about.to_owned(), ToString::to_string);
    let mut paragraphs = vec![format!("### {name}\n"), sentence(&about) + "\n"];
    let mut specific_rows = rows(command);
    let mut links = Vec::new();
    for (group, rows) in common {
        // Link to a shared group only if the command has every one of its flags.
        if rows.iter().all(|row| specific_rows.contains(row)) {
            specific_rows.retain(|row| !rows.contains(row));
            links.push(format!("the [{group} flags](#{group}-flags)"));
        }
    }
    if !specific_rows.is_empty() {
        paragraphs.push(table(["flag or argument", "meaning"], specific_rows));
    }
    if !links.is_empty() {
        paragraphs.push(format!("It accepts {}.\n", links.join(" and ")));
    }
    paragraphs.join("\n")
}

fn rows(command: &clap::Command) -> Vec<Row> {
    let shown = command.get_arguments().filter(|it| !it.is_hide_set());
    let sorted = shown.sorted_by_key(|argument| argument.get_long());
    sorted.map(|it| [usage(it), sentence(&help(it))]).collect()
}

/// Formats an argument as the user types it, such as `-flag <value>`.
fn usage(argument: &Arg) -> String {
    let named = argument.get_value_names().and_then(<[_]>::first);
    let value = named.map_or(argument.get_id().as_str(), |name| name.as_str());
    let value = value.to_lowercase();
    match argument.get_long() {
        Some(flag) if is_boolean(argument) => format!("`-{flag}`"),
        Some(flag) => format!("`-{flag} <{value}>`"),
        None => format!("`<{value}>`"),
    }
}

fn help(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    help.map(ToString::to_string).unwrap_or_default()
}

/// Restores the full stop that clap strips.
fn sentence(text: &str) -> String {
    format!("{}.", text.trim_end_matches('.'))
}

/// Lists the environment variables that flag help texts mention.
fn variables(leaves: &[Leaf]) -> String {
    let variable = Regex::new(r"`HERALD_\w+`").unwrap();
    let arguments = leaves.iter().flat_map(|it| it.definition.get_arguments());
    let rows = arguments.filter_map(|argument| {
        let name = variable.find(&help(argument))?.as_str().to_owned();
        Some([name, format!("`-{}`", argument.get_long()?)])
    });
    table(["variable", "flag"], rows.sorted().dedup())
}
