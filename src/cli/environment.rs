//! Environment variables. Each can be set as `HERALD_…` or as `CONSUL_…`, and `HERALD_…` takes
//! precedence.

use anyhow::{Result, bail};

use super::flags;

/// The variable that names a file where an agent writes its HTTP address for commands to find.
pub(super) const ADDRESS_FILE: &str = "HTTP_ADDR_FILE";

/// Returns the full name and value of a variable. An empty variable counts as unset.
pub(super) fn variable(name: &str) -> Option<(String, String)> {
    ["HERALD_", "CONSUL_"]
        .iter()
        .map(|prefix| format!("{prefix}{name}"))
        .filter_map(|name| std::env::var(&name).ok().map(|value| (name, value)))
        .find(|(_, value)| !value.is_empty())
}

/// Returns the value of a variable. `name` is given without its prefix.
pub(super) fn value(name: &str) -> Option<String> {
    variable(name).map(|(_, value)| value)
}

/// Parses a boolean variable.
pub(super) fn switch(name: &str) -> Result<Option<bool>> {
    let Some((name, value)) = variable(name) else {
        return Ok(None);
    };
    match flags::parse_bool(&value) {
        Some(enabled) => Ok(Some(enabled)),
        None => bail!("{name}: {value:?} is neither true nor false"),
    }
}
