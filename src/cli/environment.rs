//! The name under which the program was started, and environment variables. Each variable can be
//! set as `HERALD_…` or as `CONSUL_…`, and `HERALD_…` takes precedence.

use std::path::Path;

use anyhow::{Result, bail};

use super::flags;

/// The data directory of the packages.
pub(super) const DEFAULT_DATA_DIR: &str = "/var/lib/herald";
/// The variable that names a file where an agent writes its HTTP address for commands to find.
pub(super) const ADDRESS_FILE: &str = "HTTP_ADDR_FILE";

/// The name of the link through which tools that expect Consul start herald.
pub(super) const CONSUL_LINK: &str = "consul";

/// Whether the program was started through a link named `consul`.
pub(super) fn is_started_as_consul() -> bool {
    let program = std::env::args_os().next().unwrap_or_default();
    Path::new(&program).ends_with(CONSUL_LINK)
}

/// Returns the full name and value of a variable. An empty variable counts as unset.
pub(super) fn variable(name: &str) -> Option<(String, String)> {
    for prefix in ["HERALD_", "CONSUL_"] {
        let full_name = format!("{prefix}{name}");
        let value = std::env::var(&full_name).unwrap_or_default();
        if !value.is_empty() {
            return Some((full_name, value));
        }
    }
    None
}

/// Returns the value of a variable. `name` is given without its prefix.
pub(super) fn value(name: &str) -> Option<String> {
    variable(name).map(|(_, value)| value)
}

/// Parses a boolean variable. Returns `None` if it is not set.
pub(super) fn switch(name: &str) -> Result<Option<bool>> {
    let Some((name, value)) = variable(name) else {
        return Ok(None);
    };
    match flags::parse_bool(&value) {
        Some(enabled) => Ok(Some(enabled)),
        None => bail!("{name}: {value:?} is neither true nor false"),
    }
}
