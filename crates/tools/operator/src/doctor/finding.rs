//! The results of checks.

use serde::{Deserialize, Serialize};

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Finding {
    /// What was checked, such as `clock`.
    pub check: String,
    /// How serious the result is.
    pub status: Status,
    /// What was seen.
    pub text: String,
    /// What to do about it; empty if nothing is wrong.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub fix: String,
}

/// How serious a finding is.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Status {
    /// Nothing is wrong.
    Ok,
    /// Something was not found that may be provided in another way.
    Info,
    /// Everything works, but is at risk.
    Warning,
    /// Something does not work.
    Failure,
}

impl Status {
    /// Creates a finding with this status.
    pub fn finding(self, check: &str, text: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding { check: check.to_owned(), status: self, text: text.into(), fix: fix.into() }
    }
}
