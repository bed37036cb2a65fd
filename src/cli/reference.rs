//! Generates the tables of `docs/cli.md` from the commands' clap definitions.

use clap::{Arg, Args};
use itertools::Itertools as _;
use regex::Regex;

use herald_document::page::{assert_sections, sources, table};

use super::connection::{ConnectionFlags, ReadFlags};
use super::environment::ADDRESS_FILE;
use super::flags::is_boolean;
use super::top_level::COMMANDS;
use super::{Command, Definition, examples};

/// A flag or argument as typed, and its help text.
type Row = [String; 2];

/// A command without subcommands.
pub(super) struct Leaf {
    pub(super) name: String,
    about: &'static str,
    definition: clap::Command,
}

/// Flags that several commands share, so that the page documents them only once.
struct FlagGroup {
    name: &'static str,
    rows: Vec<Row>,
}

impl FlagGroup {
    fn new<T: Args>(name: &'static str) -> Self {
        let command = T::augment_args(clap::Command::new(name));
        Self { name, rows: rows(&command) }
    }
}

#[test]
fn cli_reference_is_current() {
    let leaves = leaves("herald", &COMMANDS);
    let groups =
        [FlagGroup::new::<ConnectionFlags>("connection"), FlagGroup::new::<ReadFlags>("read")];
    let overview = leaves.iter().map(|Leaf { name, about, .. }| {
        let link = format!("[`{name}`](#{})", name.replace(' ', "-"));
        [link, (*about).to_owned()]
    });
    let commands = leaves.iter().map(|leaf| section(leaf, &groups)).join("\n");
    let mut parts = vec![
        ("overview", table(["command", "purpose"], overview)),
        ("commands", commands),
        ("variables", variables(&leaves)),
    ];
    for group in groups {
        parts.push((group.name, table(["flag", "meaning"], group.rows)));
    }
    // `assert_sections` compares the generated sections with the page, and returns the text of the
    // page.
    let page = assert_sections("cli.md", &parts);

    // Environment variables that have no flag are documented by hand. Check that the page mentions
    // every variable that the source code reads. The code names each variable without its prefix,
    // `HERALD_` or `CONSUL_`.
    // The pattern matches calls such as `value("HTTP_TOKEN")`, and captures the name.
    let variable_lookup =
        Regex::new(r#"\b(?:variable|value|switch|path)\([^"()]*"([A-Z_]+)""#).unwrap();
    let code = [sources("src/cli"), sources("src/cli/agent")].concat().concat();
    let names = variable_lookup.captures_iter(&code).map(|found| found.get(1).unwrap().as_str());
    // The pattern misses `ADDRESS_FILE`, because the code passes it as a constant.
    for name in names.chain([ADDRESS_FILE]) {
        assert!(page.contains(&format!("_{name}`")), "the page is missing {name}");
    }
}

/// Lists the commands that have no subcommands, at any depth. Each name is prefixed with `parent`.
pub(super) fn leaves(parent: &str, commands: &[Command]) -> Vec<Leaf> {
    let mut found = Vec::new();
    for command in commands {
        let name = format!("{parent} {}", command.name);
        match command.definition {
            Definition::Subcommands(subcommands) => found.extend(leaves(&name, subcommands)),
            Definition::Flags(definition) => {
                found.push(Leaf { name, about: command.about, definition: definition() });
            }
        }
    }
    found
}

/// Renders the section of one command, with links in place of the flags in `groups`.
fn section(leaf: &Leaf, groups: &[FlagGroup]) -> String {
    let command = &leaf.definition;
    let about = match command.get_long_about().or(command.get_about()) {
        Some(about) => about.to_string(),
        None => leaf.about.to_owned(),
    };
    let mut paragraphs = vec![format!("### {}\n", leaf.name), sentence(&about) + "\n"];

    let mut specific_rows = rows(command);
    let mut links = Vec::new();
    for FlagGroup { name, rows } in groups {
        // Link to a shared group only if the command has every one of its flags.
        if rows.iter().all(|row| specific_rows.contains(row)) {
            specific_rows.retain(|row| !rows.contains(row));
            links.push(format!("the [{name} flags](#{name}-flags)"));
        }
    }

    if !specific_rows.is_empty() {
        paragraphs.push(table(["flag or argument", "meaning"], specific_rows));
    }
    if !links.is_empty() {
        paragraphs.push(format!("It accepts {}.\n", links.join(" and ")));
    }
    paragraphs.push(examples_block(&leaf.name));
    paragraphs.join("\n")
}

/// Renders a command's examples, after the comment that names their test.
fn examples_block(name: &str) -> String {
    let test = if name == "herald sync kubernetes" { "kubernetes" } else { "examples" };
    let lines = examples::for_command(name);
    format!("<!-- run by tests/e2e/test_{test}.py -->\n```sh\n{lines}\n```\n")
}

fn rows(command: &clap::Command) -> Vec<Row> {
    command
        .get_arguments()
        .sorted_by_key(|argument| (argument.is_hide_set(), argument.get_long()))
        .map(|argument| [usage(argument), meaning(argument)])
        .collect()
}

/// Formats an argument as the user types it, such as `-flag <value>`.
fn usage(argument: &Arg) -> String {
    let value = match argument.get_value_names() {
        Some([placeholder, ..]) => placeholder.to_lowercase(),
        _ => argument.get_id().as_str().to_lowercase(),
    };
    match argument.get_long() {
        Some(flag) if is_boolean(argument) => format!("`-{flag}`"),
        Some(flag) => format!("`-{flag} <{value}>`"),
        None => format!("`<{value}>`"),
    }
}

fn meaning(argument: &Arg) -> String {
    let text = sentence(&help(argument));
    if argument.is_hide_set() { format!("*For compatibility.* {text}") } else { text }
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
    let arguments = leaves.iter().flat_map(|leaf| leaf.definition.get_arguments());
    let rows = arguments.filter_map(|argument| {
        let name = variable.find(&help(argument))?.as_str().to_owned();
        Some([name, format!("`-{}`", argument.get_long()?)])
    });
    table(["variable", "flag"], rows.sorted().dedup())
}
