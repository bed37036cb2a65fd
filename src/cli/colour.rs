//! Colours health on a terminal. A colour only repeats what the text says.

use std::env;
use std::io::{self, IsTerminal as _};

use anstyle::AnsiColor;

/// Whether output has colours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Palette {
    Plain,
    Coloured,
}

impl Palette {
    /// Chooses colours if standard output is a terminal that has them, unless `NO_COLOR` is set
    /// (<https://no-color.org>).
    pub(super) fn for_stdout() -> Self {
        let is_disabled = env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let is_supported = env::var_os("TERM").is_some_and(|name| name != "dumb");
        if io::stdout().is_terminal() && is_supported && !is_disabled {
            Self::Coloured
        } else {
            Self::Plain
        }
    }

    /// Returns `text`, which must be escaped already, in the colour of `health`. That is any
    /// command's word for a state of health; other words have no colour.
    pub(super) fn paint(self, text: &str, health: &str) -> String {
        if self == Self::Plain {
            return text.to_owned();
        }
        let colour = match health {
            "passing" | "alive" | "ok" | "leader" | "follower" | "true" | "yes" => AnsiColor::Green,
            "warning" | "degraded" | "leaving" => AnsiColor::Yellow,
            "critical" | "down" | "failed" | "failure" | "false" | "no" => AnsiColor::Red,
            _ => return text.to_owned(),
        };
        let style = colour.on_default();
        format!("{style}{text}{style:#}")
    }
}
