//! Finds in the log the auth methods that a snapshot lacks. Before 1.8.10 and 1.9.5, Consul writes
//! only the first auth method into a snapshot, but the binding rules and tokens of all methods.
//!
//! **Invariant**: a method that was deleted or changed never returns in an earlier form. So entries
//! that precede the snapshot count only if they lead up to it without a gap. The log has such a gap
//! after a restore, and on a server that received the snapshot from the leader.

use std::collections::BTreeMap;

use herald_acl::object::AuthMethod;

use super::entry::{COMMAND_ENTRY, LogEntry, LogPosition, field};
use crate::log::Log;
use crate::message_type;

/// Auth methods by their names in lower case.
pub(crate) type AuthMethods = BTreeMap<String, AuthMethod>;

/// Returns the auth methods that the log has for the snapshot at `snapshot`. They are loaded with
/// the snapshot, whose own methods take precedence.
pub(crate) fn find(log: &Log, snapshot: LogPosition) -> AuthMethods {
    let mut search = Search::new(snapshot);
    // Read the whole log, from index 0. An error is ignored, because the replay reports any damage
    // that matters. What was found up to the damage is still valid.
    drop(log.read(0, snapshot.index, |entry| {
        search.visit(entry);
        Ok(())
    }));
    search.found
}

/// The state of one pass over the log.
struct Search {
    snapshot: LogPosition,
    previous_index: u64,
    /// The methods that the entries since the last gap have written. They move to `found` if those
    /// entries reach the snapshot's position.
    unconfirmed: AuthMethods,
    found: AuthMethods,
}

impl Search {
    fn new(snapshot: LogPosition) -> Self {
        Self {
            snapshot,
            previous_index: 0,
            unconfirmed: AuthMethods::new(),
            found: AuthMethods::new(),
        }
    }

    fn visit(&mut self, entry: &LogEntry<'_>) {
        if entry.index > self.snapshot.index {
            // A write after the snapshot may be an update of a method that already existed. The
            // snapshot's binding rules then need the method, so load its first such version early.
            for method in written(entry) {
                let name = method.name.to_ascii_lowercase();
                self.found.entry(name).or_insert(method);
            }
            return;
        }

        let follows_previous = entry.index.checked_sub(1) == Some(self.previous_index);
        if !follows_previous {
            self.unconfirmed.clear();
        }
        self.previous_index = entry.index;
        self.apply(entry);

        if entry.index == self.snapshot.index && entry.term == self.snapshot.term {
            self.found = std::mem::take(&mut self.unconfirmed);
        }
    }

    /// Applies the writes or deletions of an entry that the snapshot covers to `unconfirmed`.
    fn apply(&mut self, entry: &LogEntry<'_>) {
        for mut method in written(entry) {
            let name = method.name.to_ascii_lowercase();
            if let Some(earlier) = self.unconfirmed.get(&name) {
                method.create_index = earlier.create_index;
            }
            self.unconfirmed.insert(name, method);
        }
        if let Some(body) = command(entry, message_type::DELETE_AUTH_METHOD) {
            match field::<Vec<String>>(body, "AuthMethodNames") {
                Ok(names) => {
                    for name in names {
                        self.unconfirmed.remove(&name.to_ascii_lowercase());
                    }
                }
                // An unreadable deletion may have deleted any method.
                Err(_) => self.unconfirmed.clear(),
            }
        }
    }
}

/// Returns the body of `entry` if it is a whole command with this type byte.
fn command<'a>(entry: &'a LogEntry<'_>, type_byte: u8) -> Option<&'a [u8]> {
    if entry.entry_type != COMMAND_ENTRY || !entry.extensions.0.is_empty() {
        return None;
    }
    entry.data.0.strip_prefix(&[type_byte])
}

/// Returns the methods that `entry` writes. Both indexes of each method are the entry's index.
fn written(entry: &LogEntry<'_>) -> Vec<AuthMethod> {
    let Some(body) = command(entry, message_type::AUTH_METHOD) else {
        return Vec::new();
    };
    let mut methods: Vec<AuthMethod> = field(body, "AuthMethods").unwrap_or_default();
    for method in &mut methods {
        method.create_index = entry.index;
        method.modify_index = entry.index;
    }
    methods
}

#[cfg(test)]
mod tests {
    use herald_wire::Blob;

    use super::*;

    // Each command is a type byte and a `MessagePack` map. `OTHER` is a write of a key.
    const SET_A: &[u8] = b"\x1b\x81\xabAuthMethods\x91\x81\xa4Name\xa1A";
    const SET_B: &[u8] = b"\x1b\x81\xabAuthMethods\x91\x81\xa4Name\xa1B";
    const DELETE_A: &[u8] = b"\x1c\x81\xafAuthMethodNames\x91\xa1a";
    const OTHER: &[u8] = b"\x02\x80";

    /// Returns the names that are found for a snapshot at term 2 and index 3. Each of `commands` is
    /// an index and the data of an entry in `term`.
    fn names(term: u64, commands: &[(u64, &[u8])]) -> Vec<String> {
        let mut search = Search::new(LogPosition { term: 2, index: 3 });
        for &(index, data) in commands {
            search.visit(&LogEntry { index, term, data: Blob(data.into()), ..LogEntry::default() });
        }
        search.found.into_keys().collect()
    }

    #[test]
    fn methods_are_found_before_and_after_the_snapshot() {
        assert_eq!(names(2, &[(2, SET_A), (3, OTHER), (4, SET_B)]), ["a", "b"]);
    }

    #[test]
    fn deleted_method_does_not_return() {
        assert_eq!(names(2, &[(1, SET_A), (2, SET_B), (3, DELETE_A)]), ["b"]);
    }

    #[test]
    fn entries_that_do_not_lead_to_the_snapshot_are_ignored() {
        // Index 2 is missing.
        assert_eq!(names(2, &[(1, SET_A), (3, SET_B)]), ["b"]);
        // The snapshot's own index is missing.
        assert_eq!(names(2, &[(2, SET_A), (4, SET_B)]), ["b"]);
        // The entry at the snapshot's index is from another term.
        assert!(names(1, &[(2, SET_A), (3, OTHER)]).is_empty());
    }
}
