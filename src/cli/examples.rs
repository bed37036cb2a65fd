//! The examples that the help, the manual pages and `docs/cli.md` show.
//!
//! In `examples.txt`, each example is a paragraph: a comment, and a line for bash. It belongs to
//! the command that the line runs. `tests/e2e/test_examples.py` runs the examples.

use itertools::Itertools as _;

const EXAMPLES: &str = include_str!("examples.txt");

/// Returns the examples of a command such as `herald kv get`, separated by blank lines.
pub(super) fn for_command(name: &str) -> String {
    all().filter(|example| runs_command(example, name)).join("\n\n")
}

fn all() -> impl Iterator<Item = &'static str> {
    EXAMPLES.trim_end().split("\n\n")
}

fn runs_command(example: &str, name: &str) -> bool {
    let line = example.lines().next_back().unwrap_or_default();
    line.split_once(name).is_some_and(|(_, rest)| rest.is_empty() || rest.starts_with(' '))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::reference::leaves;
    use crate::cli::top_level::COMMANDS;

    #[test]
    fn example_belongs_only_to_the_command_that_it_runs() {
        let example = "# Unlike herald leave\nherald lock-out c1";
        assert!(runs_command(example, "herald lock-out"));
        assert!(!runs_command(example, "herald lock"));
        assert!(!runs_command(example, "herald leave"));
    }

    #[test]
    fn every_example_is_shown_by_one_command() {
        let commands = leaves("herald", &COMMANDS);
        for example in all() {
            assert!(example.starts_with("# "), "{example}");
            assert_eq!(example.lines().count(), 2, "{example}");
            let owners = commands.iter().filter(|command| runs_command(example, &command.name));
            assert_eq!(owners.count(), 1, "{example}");
        }
    }
}
