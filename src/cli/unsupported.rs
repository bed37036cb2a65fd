//! Consul commands that herald does not have, either yet or by design. Each is rejected by name
//! with a reason, so that a script that needs one fails immediately and says why.

use anyhow::anyhow;

use super::exit::Exit;

/// Returns the error for an unsupported command, or `None` if `name` is not one.
pub(super) fn rejection(name: &str) -> Option<Exit> {
    let reason = match name {
        "config" => "not supported: configuration entries need a service mesh, and herald has none",
        "connect" => "not supported: herald has no service mesh",
        "intention" => "not supported: intentions need a service mesh, and herald has none",
        "peering" => "not supported: herald has no cluster peering",
        "troubleshoot" => "not supported: it examines a service mesh, and herald has none",
        _ => return None,
    };
    Some(anyhow!("The command {name:?} is {reason}.").into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::top_level::COMMANDS;

    #[test]
    fn no_command_is_both_supported_and_unsupported() {
        for command in &COMMANDS {
            assert!(rejection(command.name).is_none(), "{}", command.name);
        }
    }
}
