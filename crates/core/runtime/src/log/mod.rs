//! Formats log events as lines, and writes them to files and to listeners (clients that stream the
//! live log).
//!
//! This module installs no `tracing` subscriber; the agent does that, and also writes to standard
//! output.

mod file;
mod monitor;
mod rate_limit;
mod span;

use std::fmt::Write as _;

use serde_json::{Map, Value};
use tracing::Level;

use crate::clock::Utc;

pub use file::{FileConfig, FileError, LogFile};
pub use monitor::{ListenError, Listener, Monitor};
pub use rate_limit::{INTERVAL, OncePerAddress, OncePerHour, OncePerMinute};
pub use span::{in_span, record_accessor};

/// A log event.
#[derive(Clone, Debug)]
pub struct Event<'a> {
    /// When it happened.
    pub time: Utc,
    /// The severity.
    pub level: Level,
    /// The component that logged it.
    pub module: &'a str,
    /// The message.
    pub message: &'a str,
    /// Structured fields, as names and values.
    pub fields: &'a [(&'static str, String)],
}

/// The format of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Human-readable: time, level, component, message, fields.
    Plain,
    /// One JSON object.
    Json,
}

impl Event<'_> {
    /// Formats the event as one line, including the trailing newline.
    pub fn to_line(&self, format: Format) -> String {
        match format {
            Format::Plain => {
                let level = format!("[{}]", self.level);
                format!("{} {level:7} {}: {}\n", self.time, self.module, self.to_plain())
            }
            Format::Json => format!("{}\n", self.to_json()),
        }
    }

    /// Formats the message and fields, escaping control characters so that untrusted input (names,
    /// paths) cannot forge a new line.
    fn to_plain(&self) -> String {
        let mut text = self.message.to_owned();
        for (position, (name, value)) in self.fields.iter().enumerate() {
            // Plain lines have the form `message: key=value key=value`.
            let separator = if position == 0 { ":" } else { "" };
            write!(text, "{separator} {name}={value}").expect("writing to a string does not fail");
        }

        // Most lines need no escaping, so avoid the second copy.
        if !text.contains(is_terminal_control) {
            return text;
        }
        let mut escaped = String::with_capacity(text.len());
        for ch in text.chars() {
            if is_terminal_control(ch) {
                escaped.extend(ch.escape_default());
            } else {
                escaped.push(ch);
            }
        }
        escaped
    }

    fn to_json(&self) -> Value {
        let level = self.level.as_str().to_ascii_lowercase();
        let mut line = Map::new();
        // The `@` keys are those of Consul's JSON log.
        line.insert("@level".to_owned(), level.into());
        line.insert("@message".to_owned(), self.message.into());
        line.insert("@module".to_owned(), self.module.into());
        line.insert("@timestamp".to_owned(), self.time.to_string().into());
        for (name, value) in self.fields {
            line.insert((*name).to_owned(), value.as_str().into());
        }
        Value::Object(line)
    }
}

/// Returns whether a terminal interprets the character instead of displaying it: it moves the
/// cursor, breaks the line or changes the text direction.
pub fn is_terminal_control(ch: char) -> bool {
    ch.is_control()
        // Unicode's bidirectional controls, and its line and paragraph separators.
        || matches!(
            ch,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// Warns, once per `feature`, that the OS rejected something the agent can run without.
///
/// Emulators and sandboxes reject some Linux socket options.
pub fn warn_if_unsupported(feature: &'static str, result: Result<(), impl std::fmt::Display>) {
    static WARNED: std::sync::Mutex<Vec<&str>> = std::sync::Mutex::new(Vec::new());
    if let Err(error) = result
        && let Ok(mut warned) = WARNED.lock()
        && !warned.contains(&feature)
    {
        warned.push(feature);
        tracing::warn!(target: "herald_agent", "continuing without {feature}: {error}");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn message_cannot_span_lines() {
        let fields = [("key", "v\u{1b}".to_owned()), ("other", "2".to_owned())];
        let event = Event {
            time: Utc::new(Duration::ZERO),
            level: Level::WARN,
            module: "http",
            message: "a\nb\u{202e}",
            fields: &fields,
        };
        assert_eq!(
            event.to_line(Format::Plain),
            "1970-01-01T00:00:00.000Z [WARN]  http: a\\nb\\u{202e}: key=v\\u{1b} other=2\n"
        );
        assert_eq!(
            event.to_line(Format::Json),
            "{\"@level\":\"warn\",\"@message\":\"a\\nb\u{202e}\",\"@module\":\"http\",\
             \"@timestamp\":\"1970-01-01T00:00:00.000Z\",\"key\":\"v\\u001b\",\"other\":\"2\"}\n"
        );
    }
}
