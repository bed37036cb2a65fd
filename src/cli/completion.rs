//! `herald completion`: shell completion scripts.

use anyhow::{Result, bail};
use clap_complete::Shell;
use regex::Regex;

use super::print;
use super::tree::tree;

/// Prints a completion script for bash, zsh or fish.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    /// Shell to generate the script for: bash, zsh or fish.
    #[arg(value_parser = ["bash", "zsh", "fish"])]
    shell: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let [name] = options.shell.as_slice() else {
        bail!("completion needs one shell: bash, zsh or fish");
    };
    let script = match name.as_str() {
        "bash" => bash(&generate(Shell::Bash)),
        "zsh" => zsh(&generate(Shell::Zsh)),
        // clap has rejected every other name.
        _ => fish(&generate(Shell::Fish)),
    };
    print(&script);
    Ok(())
}

/// Generates clap's script. Its flags have two dashes, whereas users of herald type one.
fn generate(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut tree(), "herald", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Rewrites flags to one dash in bash's word lists and `case` branches.
fn bash(script: &str) -> String {
    replace(script, r#"(?m)(^ +| |")--([a-z])"#, "$1-$2")
}

/// Rewrites flags to one dash in zsh's option specs, which are quoted and one per line. Also drops
/// `-s` (option stacking), so that `-wan` is one flag and not three.
fn zsh(script: &str) -> String {
    let script = replace(script, r"(?m)^'(\*)?--([a-z])", "'$1-$2");
    replace(&script, r"_arguments_options=\(-s ", "_arguments_options=(")
}

/// Rewrites fish's `-l` (long flag with two dashes) to `-o` (one dash).
fn fish(script: &str) -> String {
    let long_flag = r#"(?m)^(complete -c herald -n "[^"]*") -l "#;
    replace(script, long_flag, "$1 -o ")
}

fn replace(script: &str, pattern: &str, replacement: &str) -> String {
    let pattern = Regex::new(pattern).expect("the pattern is valid");
    pattern.replace_all(script, replacement).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_have_one_dash_in_every_shell() {
        let double_dash_flag = Regex::new("--[a-z]").unwrap();
        for (script, expected) in [
            (bash(&generate(Shell::Bash)), " -http-addr "),
            (zsh(&generate(Shell::Zsh)), "\n'-http-addr=["),
            (fish(&generate(Shell::Fish)), " -o http-addr "),
        ] {
            assert!(script.contains(expected), "{expected}");
            assert_eq!(double_dash_flag.find(&script), None);
        }

        let fish_script = fish(&generate(Shell::Fish));
        let declarations: Vec<&str> =
            fish_script.lines().filter(|line| line.starts_with("complete ")).collect();
        // Make sure that the next assertion has something to check.
        assert!(declarations.len() > 100);
        assert!(declarations.iter().all(|line| !line.contains("\" -l ")));

        assert!(!zsh(&generate(Shell::Zsh)).contains("(-s "));
    }
}
