//! The flag `-format`, and JSON output.

use std::fmt::Write as _;

use serde_json::Value;

use herald_runtime::log::is_terminal_control;

use super::print;

/// The flag that selects the output format.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct FormatFlag {
    /// Output format: `text` or `json`.
    #[arg(long, value_name = "format", default_value = "text")]
    format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    // Consul calls it `pretty`.
    #[value(alias = "pretty")]
    Text,
    Json,
}

impl FormatFlag {
    pub(super) fn is_json(self) -> bool {
        self.format == Format::Json
    }
}

/// Prints `value` as indented JSON, and a newline.
pub(super) fn print_json(value: &Value) {
    print(&format!("{}\n", format_json(value)));
}

/// Formats `value` as indented JSON that is safe to show on a terminal.
pub(super) fn format_json(value: &Value) -> String {
    let mut text = String::new();
    for ch in format!("{value:#}").chars() {
        // JSON requires escapes only below U+0020, so its strings may still hold other controls.
        if ch != '\n' && is_terminal_control(ch) {
            write!(text, "\\u{:04x}", u32::from(ch)).expect("writing to a string does not fail");
        } else {
            text.push(ch);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_escapes_terminal_controls_without_changing_the_value() {
        let value = json!(["ü\n\u{1b}\u{9b}\u{202e}"]);
        let text = format_json(&value);
        assert_eq!(text, "[\n  \"ü\\n\\u001b\\u009b\\u202e\"\n]");
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), value);
    }
}
