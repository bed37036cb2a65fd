//! Environment variables. Each has two names, `HERALD_…` and `CONSUL_…`; the first wins.

use anyhow::{Result, bail};

use super::flags;

/// Names a file in which an agent leaves its HTTP address, and commands find it.
pub(super) const ADDRESS_FILE: &str = "HTTP_ADDR_FILE";

/// Gives the full name and the value of a variable. An empty one is not set.
pub(super) fn variable(name: &str) -> Option<(String, String)> {
    ["HERALD_", "CONSUL_"]
        .iter()
        .map(|prefix| format!("{prefix}{name}"))
        .filter_map(|name| std::env::var(&name).ok().map(|value| (name, value)))
        .find(|(_, value)| !value.is_empty())
}

pub(super) fn value(name: &str) -> Option<String> {
    variable(name).map(|(_, value)| value)
}

/// A variable that is true or false.
pub(super) fn switch(name: &str) -> Result<Option<bool>> {
    let Some((name, value)) = variable(name) else {
        return Ok(None);
    };
    match flags::truth(&value) {
        Some(truth) => Ok(Some(truth)),
        None => bail!("{name}: {value:?} is neither true nor false"),
    }
}
