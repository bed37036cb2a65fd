//! The log level setting.

use strum::{Display, EnumString};

use herald_document::from_field;

/// A log level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, EnumString)]
#[strum(serialize_all = "UPPERCASE", ascii_case_insensitive)]
pub enum Level {
    /// Errors only.
    #[strum(to_string = "ERROR", serialize = "err")]
    Error,
    /// Errors and warnings.
    #[strum(to_string = "WARN", serialize = "warning")]
    Warn,
    /// Also events of normal operation. This is the default.
    Info,
    /// Also details for debugging. This is the default with `-dev`.
    Debug,
    /// Everything.
    Trace,
}

// This macro defines how a `Level` is read from a configuration value. An empty string counts as
// unset.
from_field! {
    Level => |field| field.non_empty()?.parse("a log level as a string", parse),
}

/// The string is not a [`Level`].
#[derive(Debug, thiserror::Error)]
#[error("invalid log level {text:?}, expected one of trace, debug, info, warn, error")]
struct UnknownLevel {
    text: String,
}

fn parse(text: &str) -> Result<Level, UnknownLevel> {
    text.parse().map_err(|_| UnknownLevel { text: text.to_owned() })
}
