//! Go-style flag parsing on top of clap: one or two dashes, `-flag value` or `-flag=value`, and
//! booleans only as `-flag` or `-flag=true`. Unlike in Go, flags may also follow positional
//! arguments, up to `--` or the name of a program that the command runs.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory};
use itertools::Itertools;

use herald_document::closest_match;
use herald_types::duration::{self, SignedDuration};

use super::examples;
use super::exit::Exit;

/// Maximum line length of help text.
const HELP_WIDTH: usize = 80;
/// Consul flags for features that herald does not support yet. No command defines them.
const UNSUPPORTED_FLAGS: [&str; 2] = ["namespace", "partition"];

/// Parses `arguments` into `T`. `name` is the command as typed, such as `catalog nodes`.
///
/// # Errors
/// `-h` was given, or an argument is invalid for `T`.
pub(super) fn parse<T: clap::Parser>(name: &str, arguments: &[String]) -> Result<T, Exit> {
    let matches = matches::<T>(name, arguments)?;
    Ok(T::from_arg_matches(&matches)?)
}

/// Parses `arguments` into clap's matches, which also record each argument's position.
///
/// # Errors
/// `-h` was given, or an argument is invalid for `T`.
pub(super) fn matches<T: CommandFactory>(
    name: &str,
    arguments: &[String],
) -> Result<ArgMatches, Exit> {
    let command = T::command();
    let Some(normalised) = normalise(name, &command, arguments)? else {
        return Err(Exit::Help(usage(name, &command)));
    };
    // As in Go, the last occurrence of a flag wins; list flags collect all occurrences.
    command
        .args_override_self(true)
        .try_get_matches_from(normalised)
        .map_err(|error| Exit::Error(anyhow!(go_style_error(&error))))
}

/// Rewrites arguments into the form passed to clap: flags as `--flag=value`, then `--` and the
/// operands (the positional arguments). Returns `None` if help was requested.
fn normalise(name: &str, command: &Command, arguments: &[String]) -> Result<Option<Vec<String>>> {
    let runs_program = command.get_positionals().any(Arg::is_trailing_var_arg_set);
    let allows_dashed_operand = command.get_positionals().any(Arg::is_allow_hyphen_values_set);

    // clap expects the program's name as the first argument.
    let mut normalised = vec![command.get_name().to_owned()];
    let mut operands = Vec::new();
    let mut remaining = arguments.iter();
    while let Some(argument) = remaining.next() {
        if argument == "--" {
            break;
        }
        let Some(undashed) = strip_dashes(argument) else {
            operands.push(argument.clone());
            // Everything after a program's name belongs to that program.
            if runs_program {
                break;
            }
            continue;
        };

        let (flag, inline_value) = match undashed.split_once('=') {
            Some((flag, value)) => (flag, Some(value)),
            None => (undashed, None),
        };
        let Some(definition) = find(command, flag) else {
            if matches!(flag, "h" | "help") {
                return Ok(None);
            }
            // In `kv put`, the argument after the key is data even if it starts with a dash, such
            // as -5 or a PEM block.
            let follows_key = operands.len() == 1;
            if allows_dashed_operand && follows_key {
                operands.push(argument.clone());
                continue;
            }
            bail!(unknown_flag(name, command, flag));
        };

        // A boolean never consumes the next argument. Any other flag does, even one that starts
        // with a dash.
        let value = if is_boolean(definition) {
            boolean(flag, inline_value)?.to_string()
        } else if let Some(value) = inline_value {
            value.to_owned()
        } else {
            remaining.next().with_context(|| format!("flag needs an argument: -{flag}"))?.clone()
        };
        // With `=`, clap cannot mistake a value such as `-1` for a flag.
        normalised.push(format!("--{flag}={value}"));
    }

    // Arguments remain only after `--` or a program's name, and all of them are operands.
    operands.extend(remaining.cloned());
    if !operands.is_empty() {
        normalised.push("--".to_owned());
        normalised.append(&mut operands);
    }
    Ok(Some(normalised))
}

/// Builds the error for an unknown flag. The error is one line without the command's help, which
/// would bury it.
fn unknown_flag(name: &str, command: &Command, flag: &str) -> String {
    if UNSUPPORTED_FLAGS.contains(&flag) {
        return format!("flag not supported yet: -{flag}");
    }
    let visible_flags = command.get_arguments().filter(|known| !known.is_hide_set());
    let names: Vec<&str> = visible_flags.filter_map(Arg::get_long).collect();
    let hint = match closest_match(flag, &names) {
        Some(suggestion) => format!(", did you mean -{suggestion}?"),
        None => format!(" (herald {name} -h lists the flags)"),
    };
    format!("flag provided but not defined: -{flag}{hint}")
}

/// Strips the leading dashes from a flag. Returns `None` for a non-flag, including a lone `-`.
fn strip_dashes(argument: &str) -> Option<&str> {
    let flag = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-'))?;
    if flag.is_empty() { None } else { Some(flag) }
}

fn find<'a>(command: &'a Command, flag: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|argument| argument.get_long() == Some(flag))
}

/// Returns whether a flag may appear without a value, that is, has `num_args = 0..=1`.
pub(super) fn is_boolean(argument: &Arg) -> bool {
    argument.get_num_args().is_some_and(|count| count.min_values() == 0)
}

/// Parses the value of a boolean flag. A flag without a value is true.
fn boolean(flag: &str, value: Option<&str>) -> Result<bool> {
    let Some(value) = value else {
        return Ok(true);
    };
    parse_bool(value).with_context(|| {
        format!("invalid boolean value {value:?} for -{flag}: expected true or false")
    })
}

/// Parses a boolean in any spelling that Go accepts.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses a duration in Go's syntax that is not negative.
pub(super) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    match duration::parse(text) {
        Ok(SignedDuration::NonNegative(duration)) => Ok(duration),
        _ => Err("expected a duration such as 90s, 15m or 2h"),
    }
}

/// Formats a clap error in the wording of Go's flag package.
fn go_style_error(error: &clap::Error) -> String {
    let context_text = |kind| match error.get(kind) {
        Some(ContextValue::String(context_text)) => context_text.clone(),
        _ => String::new(),
    };
    match error.kind() {
        ErrorKind::ValueValidation | ErrorKind::InvalidValue => {
            let value = context_text(ContextKind::InvalidValue);
            let argument = display_name(&context_text(ContextKind::InvalidArg));
            // A custom value parser supplies its own reason. Otherwise list the valid values.
            let reason = match std::error::Error::source(error) {
                Some(source) => format!(": {source}"),
                None => expected(error).unwrap_or_default(),
            };
            format!("invalid value {value:?} for {argument}{reason}")
        }
        ErrorKind::UnknownArgument | ErrorKind::TooManyValues => {
            format!("unexpected argument {:?}", context_text(ContextKind::InvalidArg))
        }
        ErrorKind::MissingRequiredArgument => "a required argument is missing".to_owned(),
        ErrorKind::ArgumentConflict => {
            let argument = context_text(ContextKind::InvalidArg);
            let others = match error.get(ContextKind::PriorArg) {
                Some(ContextValue::String(other)) => display_name(other),
                Some(ContextValue::Strings(others)) if !others.is_empty() => {
                    others.iter().map(|other| display_name(other)).join(", ")
                }
                _ => "other flags".to_owned(),
            };
            format!("{} cannot be used with {others}", display_name(&argument))
        }
        _ => error.kind().to_string(),
    }
}

/// Converts clap's rendering of an argument (`--flag <value>` or `[FILES]...`) to its name in error
/// messages.
fn display_name(argument: &str) -> String {
    let name = argument.split(['=', ' ']).next().unwrap_or_default();
    match strip_dashes(name) {
        Some(name) => format!("flag -{name}"),
        None => name.trim_matches(['[', ']', '<', '>', '.']).to_lowercase(),
    }
}

/// Returns the end of an error message that lists the valid values, if the argument has a fixed
/// set of values.
fn expected(error: &clap::Error) -> Option<String> {
    match error.get(ContextKind::ValidValue) {
        Some(ContextValue::Strings(values)) if !values.is_empty() => {
            Some(format!(": expected one of {}", values.join(", ")))
        }
        _ => None,
    }
}

/// Renders the help text of a command.
fn usage(name: &str, command: &Command) -> String {
    let positionals = command.get_positionals().map(positional_usage).join("");
    let about = wrap(command.get_long_about().or(command.get_about()), "  ");
    let mut paragraphs = vec![format!("Usage: herald {name} [options]{positionals}"), about];

    let is_shown = |argument: &&Arg| argument.get_long().is_some() && !argument.is_hide_set();
    let mut flags: Vec<&Arg> = command.get_arguments().filter(is_shown).collect();
    // Only shared flags have a heading, so the command's own flags sort first.
    flags.sort_by_key(|flag| (flag.get_help_heading(), flag.get_long()));
    for section in flags.chunk_by(|left, right| left.get_help_heading() == right.get_help_heading())
    {
        paragraphs.push(format!("{}:", section[0].get_help_heading().unwrap_or("Options")));
        paragraphs.extend(section.iter().copied().map(flag_usage));
    }

    paragraphs.push("Examples:".to_owned());
    paragraphs.push(indent(&examples::for_command(&format!("herald {name}"))));
    paragraphs.join("\n\n") + "\n"
}

/// Formats a flag for the help, with its description below it.
fn flag_usage(flag: &Arg) -> String {
    let name = flag.get_long().unwrap_or_default();
    format!("  -{name}{}\n{}", value_usage(flag), wrap(flag.get_help(), "     "))
}

/// Indents text without wrapping it, so that its commands can be copied.
fn indent(text: &str) -> String {
    text.lines().map(|line| format!("  {line}").trim_end().to_owned()).join("\n")
}

/// Formats a positional argument for the usage line, after a space: `[NAME]` or `[NAME...]`.
fn positional_usage(argument: &Arg) -> String {
    let name = argument.get_id().as_str().to_uppercase();
    let ellipsis = if matches!(argument.get_action(), ArgAction::Append) { "..." } else { "" };
    format!(" [{name}{ellipsis}]")
}

/// Formats what follows a flag's name in the help: `=<placeholder>`, or nothing for a boolean.
fn value_usage(flag: &Arg) -> String {
    if is_boolean(flag) {
        return String::new();
    }
    match flag.get_value_names() {
        Some([placeholder, ..]) => format!("=<{}>", placeholder.to_lowercase()),
        _ => "=<value>".to_owned(),
    }
}

/// Returns help text without the backticks of doc comments.
pub(super) fn strip_backticks(text: Option<&StyledStr>) -> String {
    text.map(ToString::to_string).unwrap_or_default().replace('`', "")
}

/// Wraps text to the help width and prefixes each line with `margin`.
fn wrap(text: Option<&StyledStr>, margin: &str) -> String {
    let mut lines = Vec::new();
    for paragraph in strip_backticks(text).lines() {
        let mut line = String::new();
        for word in paragraph.split_whitespace() {
            let length_with_word = margin.len() + line.len() + 1 + word.len();
            // A word longer than the width gets its own line rather than being split.
            if !line.is_empty() && length_with_word > HELP_WIDTH {
                lines.push(format!("{margin}{line}"));
                line.clear();
            }
            if !line.is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }
        lines.push(format!("{margin}{line}").trim_end().to_owned());
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    /// A sample command.
    #[derive(Debug, Parser)]
    struct Sample {
        /// A boolean.
        #[arg(long, num_args = 0..=1)]
        dev: Option<bool>,
        /// A string.
        #[arg(long)]
        bind: Option<String>,
        /// A number.
        #[arg(long)]
        dns_port: Option<i64>,
        /// A list.
        #[arg(long)]
        tag: Vec<String>,
        files: Vec<String>,
    }

    /// Parses a command line as a `Sample`. A request for help is returned as an error that starts
    /// with `Help`.
    fn read(line: &str) -> Result<Sample, String> {
        let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        parse("sample", &arguments).map_err(|exit| match exit {
            Exit::Error(error) => error.to_string(),
            other => format!("{other:?}"),
        })
    }

    #[test]
    fn dash_count_and_equals_sign_do_not_matter() {
        for line in ["-bind 1", "--bind 1", "-bind=1", "--bind=1"] {
            assert_eq!(read(line).unwrap().bind.as_deref(), Some("1"), "{line}");
        }
        assert_eq!(read("-dns-port -1").unwrap().dns_port, Some(-1));
        assert_eq!(read("-tag a --tag=b").unwrap().tag, ["a", "b"]);
        assert_eq!(read("-bind=a=b").unwrap().bind.as_deref(), Some("a=b"));
    }

    #[test]
    fn booleans_take_a_value_only_after_an_equals_sign() {
        assert_eq!(read("-dev").unwrap().dev, Some(true));
        assert_eq!(read("-dev=false").unwrap().dev, Some(false));
        assert_eq!(read("--dev=t").unwrap().dev, Some(true));
        assert_eq!(read("").unwrap().dev, None);

        let sample = read("-dev false").unwrap();
        assert_eq!(sample.dev, Some(true));
        assert_eq!(sample.files, ["false"]);

        assert!(read("-dev=maybe").unwrap_err().contains("\"maybe\""));
    }

    #[test]
    fn flags_may_follow_positionals_until_double_dash() {
        for line in ["-bind 1 one two -dev", "one -bind=1 two --dev", "one -dev two -bind 1"] {
            let sample = read(line).unwrap();
            assert_eq!(sample.files, ["one", "two"], "{line}");
            assert_eq!(sample.bind.as_deref(), Some("1"));
            assert_eq!(sample.dev, Some(true));
        }
        assert_eq!(read("-- -dev").unwrap().files, ["-dev"]);
        assert_eq!(read("one -- -dev").unwrap().files, ["one", "-dev"]);
        assert_eq!(read("one -").unwrap().files, ["one", "-"]);
        assert!(read("one -nope").unwrap_err().contains("not defined: -nope"));
    }

    #[test]
    fn arguments_after_program_name_belong_to_program() {
        /// Runs something.
        #[derive(Debug, Parser)]
        struct Runner {
            #[arg(long, num_args = 0..=1)]
            dev: Option<bool>,
            #[arg(trailing_var_arg = true)]
            program: Vec<String>,
        }
        let arguments = ["-dev", "ls", "-l", "-dev=false"].map(str::to_owned);
        let runner: Runner = parse("runner", &arguments).unwrap();
        assert_eq!(runner.dev, Some(true));
        // The program is `ls -l -dev=false`.
        assert_eq!(runner.program.len(), 3);
    }

    #[test]
    fn repeated_flag_keeps_its_last_value_and_list_flag_keeps_all() {
        let line = "-dev -bind a -dns-port=1 -tag x -dev=false --bind=b -dns-port 2 -tag y";
        let sample = read(line).unwrap();
        assert_eq!(sample.dev, Some(false));
        assert_eq!(sample.bind.as_deref(), Some("b"));
        assert_eq!(sample.dns_port, Some(2));
        assert_eq!(sample.tag, ["x", "y"]);

        // An overridden value must still be valid.
        let error = read("-dns-port=x -dns-port=1").unwrap_err();
        assert!(error.contains("flag -dns-port"), "{error}");
    }

    #[test]
    fn conflicting_flags_are_named_in_error() {
        let command = Command::new("sample").args([
            Arg::new("bind").long("bind").conflicts_with("client"),
            Arg::new("client").long("client"),
        ]);
        let parsed = command.try_get_matches_from(["sample", "--bind=a", "--client=b"]);
        assert_eq!(
            go_style_error(&parsed.unwrap_err()),
            "flag -bind cannot be used with flag -client"
        );
    }

    #[test]
    fn error_messages_have_the_wording_of_go() {
        for (line, message) in [
            ("-nope", "flag provided but not defined: -nope (herald sample -h lists the flags)"),
            ("--dns-prot=1", "flag provided but not defined: -dns-prot, did you mean -dns-port?"),
            ("-namespace x", "flag not supported yet: -namespace"),
            ("-bind", "flag needs an argument: -bind"),
            ("-dns-port x", "invalid value \"x\" for flag -dns-port"),
        ] {
            let error = read(line).unwrap_err();
            assert!(error.starts_with(message), "{error}");
        }
        assert!(read("-h").unwrap_err().starts_with("Help"));
    }
}
