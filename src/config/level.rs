//! The log level setting.

use std::str::FromStr;

use herald_base::document::from_field;

/// A log level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "UPPERCASE")]
pub enum Level {
    /// Failures only.
    Error,
    /// Also what needs attention.
    Warn,
    /// Also what happens in normal operation; the default.
    Info,
    /// Also details; the default with `-dev`.
    Debug,
    /// Everything.
    Trace,
}

from_field! {
    Level => |field| field.non_empty()?.parse("a log level as a string", str::parse),
}

/// A string is not a valid log level.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid log level {text:?}, expected one of trace, debug, info, warn, error")]
pub struct LevelError {
    /// The rejected string.
    pub text: String,
}

impl FromStr for Level {
    type Err = LevelError;
    fn from_str(text: &str) -> Result<Self, LevelError> {
        match text.to_ascii_lowercase().as_str() {
            "error" | "err" => Ok(Self::Error),
            "warn" | "warning" => Ok(Self::Warn),
            "info" => Ok(Self::Info),
            "debug" => Ok(Self::Debug),
            "trace" => Ok(Self::Trace),
            _ => Err(LevelError {
                text: text.to_owned(),
            }),
        }
    }
}
