//! The errors of servers that concern the path of a call and not its method.
//!
//! Consul's RPC has no error codes, so these errors can be told apart only by their text.
//! `herald_api::MethodError` builds on this module to classify the errors of methods.

/// Prefix that each hop adds to an error that it relays from the next hop.
pub const HOP_PREFIX: &str = "rpc error making call: ";

/// Prefix of the error from a server that could not reach the next hop.
pub const UNREACHABLE_PREFIX: &str = "rpc error getting client: ";

/// The error of a server that knows no leader.
pub const NO_LEADER: &str = "No cluster leader";

/// Strips the prefixes that forwarding hops have added to a message.
pub fn strip_hop_prefixes(message: &str) -> &str {
    message.trim_start_matches(HOP_PREFIX)
}

/// Returns whether the call has failed for lack of a leader, perhaps in a step such as resolving
/// its token, which puts its own words first.
pub fn mentions_no_leader(message: &str) -> bool {
    message.contains(NO_LEADER)
}

/// Returns whether the server had nowhere to forward the call to: it knows no leader, or could not
/// connect to the next hop. The call was not executed.
pub fn was_not_forwarded(message: &str) -> bool {
    let bare_message = strip_hop_prefixes(message);
    bare_message.starts_with(NO_LEADER) || bare_message.starts_with(UNREACHABLE_PREFIX)
}

/// Returns whether the server has rejected a write because its own disk is nearly full. Nothing was
/// changed, and another server may accept the write.
pub fn is_disk_low(message: &str) -> bool {
    // The start of the message names the entry, so a caller could put any words there.
    message.ends_with("free some space (limits.disk_reserve_bytes)")
}

/// Returns whether the server's connection to the next hop has failed, as that of a Consul server
/// does when its leader is dead. The call may have been executed.
pub fn is_forwarding_failure(message: &str) -> bool {
    let bare_message = strip_hop_prefixes(message);
    // `EOF` counts only if it follows a hop prefix, which shows that it was the server's own
    // outgoing call that was cut off.
    let is_relayed = bare_message != message;
    bare_message.starts_with(UNREACHABLE_PREFIX) || (is_relayed && bare_message == "EOF")
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNREACHABLE: &str = "rpc error getting client: failed to get conn: connection refused";

    fn relayed(message: &str) -> String {
        format!("{HOP_PREFIX}{message}")
    }

    #[test]
    fn prefixes_of_all_hops_are_stripped() {
        assert_eq!(strip_hop_prefixes("EOF"), "EOF");
        assert_eq!(strip_hop_prefixes(&relayed(&relayed("EOF"))), "EOF");
    }

    #[test]
    fn missing_leader_is_found_after_other_words() {
        assert!(mentions_no_leader("failed to resolve the token: No cluster leader"));
        assert!(!mentions_no_leader(UNREACHABLE));
    }

    #[test]
    fn call_that_may_have_reached_the_leader_counts_as_forwarded() {
        for message in [NO_LEADER, UNREACHABLE] {
            assert!(was_not_forwarded(message), "{message}");
            assert!(was_not_forwarded(&relayed(message)), "{message}");
        }
        assert!(!was_not_forwarded(&relayed("EOF")));
        assert!(!was_not_forwarded("Invalid name \"No cluster leader\""));
    }

    #[test]
    fn eof_is_a_forwarding_failure_only_if_it_was_relayed() {
        assert!(is_forwarding_failure(UNREACHABLE));
        assert!(is_forwarding_failure(&relayed("EOF")));
        assert!(!is_forwarding_failure("EOF"));
        assert!(!is_forwarding_failure(NO_LEADER));
    }
}
