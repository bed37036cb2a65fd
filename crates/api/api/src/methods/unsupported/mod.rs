//! Errors for methods that herald does not implement, worded as Consul agents expect.
//!
//! | method | answer |
//! |---|---|
//! | a name without a dot | `rpc: service/method request ill-formed: X` |
//! | another method of a group that herald has | `rpc: can't find method X.Y` |
//! | `ACL.GetPolicy` | `ACL not found` |
//! | the other methods of `ACL`, while ACLs are disabled | `ACL support disabled` |
//! | `ConnectCA.Roots`, `Sign`, `ConfigurationGet`, `ConfigurationSet`, `SignIntermediate` | `Connect must be enabled in order to use this endpoint` |
//! | other methods of `ConnectCA` | `rpc: can't find method X.Y` |
//! | `Intention`, `DiscoveryChain`, `ConfigEntry`, `FederationState`, `AutoEncrypt`, and any other group | `rpc: can't find service X.Y` |
//!
//! With `auto_encrypt.allow_tls`, the module `agent_ca` serves `Roots` and both `Sign` methods instead.
//!
//! A disabled feature returns the same error as in Consul and leaves the stream open; agents then
//! work without it. An unknown method closes its stream, as agents expect.
//!
//! These responses never block. A few reads, which Consul would retry for ever after an error, get
//! an empty result from the `empty` module instead.

use herald_rpc::ServiceError;

use crate::rpc::MethodEntry;

/// Maximum number of characters of a method name quoted in an error.
const MAX_NAME_CHARS: usize = 128;

/// Groups (the part of a method name before the dot) that count as known although herald implements
/// none of their methods.
const DISABLED_GROUPS: [&str; 1] = ["ConnectCA"];

/// Returns the error for a method that is not in `table`, the list of implemented methods.
pub(super) fn error_for(method: &str, table: &[MethodEntry]) -> ServiceError {
    let shown_method = sanitize(method);
    let Some((group, name)) = method.rsplit_once('.') else {
        let text = format!("rpc: service/method request ill-formed: {shown_method}");
        return ServiceError::BadRequest(text);
    };
    let disabled_message = match (group, name) {
        ("ACL", "GetPolicy") => "ACL not found",
        ("ACL", _) => crate::error::ACL_DISABLED,
        (
            "ConnectCA",
            "Roots" | "Sign" | "ConfigurationGet" | "ConfigurationSet" | "SignIntermediate",
        ) => "Connect must be enabled in order to use this endpoint",
        (group, _) => {
            // Go's `net/rpc` words the error differently if the service exists but the method does
            // not.
            let mut groups = table.iter().filter_map(|(name, _)| name.split('.').next());
            let is_known_group =
                DISABLED_GROUPS.contains(&group) || groups.any(|known| known == group);
            let kind = if is_known_group { "method" } else { "service" };
            return ServiceError::BadRequest(format!("rpc: can't find {kind} {shown_method}"));
        }
    };
    ServiceError::Method(disabled_message.to_owned())
}

/// Prepares a name for an error message: truncates it and escapes control characters.
fn sanitize(name: &str) -> String {
    let mut escaped = String::new();
    for character in name.chars().take(MAX_NAME_CHARS) {
        if character.is_control() {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

#[cfg(test)]
mod tests;
