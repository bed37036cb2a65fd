//! Consul commands that herald does not have, either yet or by design. Each is rejected by name
//! with a reason, so that a script that needs one fails immediately and says why.

use anyhow::anyhow;

use super::Exit;

/// Returns the error for an unsupported command, or `None` if `name` is not one.
pub(super) fn rejection(name: &str) -> Option<Exit> {
    let reason = match name {
        "snapshot" => "not supported yet: herald cannot save or restore snapshots",
        "acl" | "login" | "logout" => "not offered: herald has no access control lists",
        "config" => {
            "not offered: configuration entries are for a service mesh, which herald is not"
        }
        "connect" => "not offered: herald is not a service mesh",
        "debug" => "not offered: `herald info` and `herald monitor` show what an agent does",
        "intention" => "not offered: intentions are for a service mesh, which herald is not",
        "peering" => "not offered: herald has no cluster peering",
        "tls" => "not offered: create certificates with a dedicated tool, such as openssl",
        "troubleshoot" => "not offered: it examines a service mesh, which herald is not",
        _ => return None,
    };
    Some(anyhow!("The command {name:?} is {reason}.").into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::COMMANDS;

    #[test]
    fn no_command_is_both_supported_and_unsupported() {
        for command in &COMMANDS {
            assert!(rejection(command.name).is_none(), "{}", command.name);
        }
    }
}
