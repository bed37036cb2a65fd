//! Checks of the type `session`, which give a program without an agent a health check: it only has
//! to renew a session.
//!
//! **Invariant**: after every operation, such a check is passing if its node has a session named
//! `Definition.SessionName`, and critical otherwise.
//!
//! Source: the Go sources of Consul 1.22. The behaviour was not compared with a running server of
//! that version.

use std::collections::BTreeSet;

use herald_msgpack::{ReadError, Reader, read_map};
use herald_types::{Check, Node, NodeName, Status};

use super::{Sessions, is_session_check};
use crate::catalog::{NodeEntry, Operation, Registration};

impl Sessions {
    /// Corrects the status of each session check that `operation` registers, so that the status
    /// shows whether the named session exists.
    pub(crate) fn set_check_statuses(&self, operation: &mut Operation) {
        let Operation::Register(registration) = operation else {
            return;
        };
        let Registration { node, checks, .. } = &mut **registration;
        if !checks.iter().any(is_session_check) {
            return;
        }
        let names = self.names_on(&node.name);
        for check in checks.iter_mut().filter(|check| is_session_check(check)) {
            // Sessions may also depend on a session check, as on any other check. Writing
            // `critical` must invalidate those sessions, so the check stays critical for now.
            // `check_update` corrects the check afterwards, from the sessions that remain.
            let invalidates_sessions = check.status == Status::Critical
                && !self.depending_on(&node.name, check.id.as_str()).is_empty();
            if invalidates_sessions {
                continue;
            }
            if let Some(corrected) = with_implied_status(check, &names) {
                *check = corrected;
            }
        }
    }

    /// Returns the operation that makes a node's session checks follow its sessions, or `None` if
    /// they already do.
    pub(crate) fn check_update(&self, entry: &NodeEntry) -> Option<Operation> {
        let all_checks = entry.checks().map(|stored| &stored.check);
        let session_checks: Vec<_> = all_checks.filter(|check| is_session_check(check)).collect();
        if session_checks.is_empty() {
            return None;
        }
        let names = self.names_on(&entry.node.name);
        let checks: Vec<_> = session_checks
            .into_iter()
            .filter_map(|check| with_implied_status(check, &names))
            .collect();
        if checks.is_empty() {
            return None;
        }
        Some(Operation::from(Registration {
            node: Node::clone(&entry.node),
            skip_node_update: true,
            service: None,
            checks,
        }))
    }

    /// Returns the names of a node's sessions.
    fn names_on(&self, node: &NodeName) -> BTreeSet<&str> {
        let ids = self.ids_for_node(node).into_iter();
        let rows = ids.filter_map(|id| self.find(id));
        rows.map(|row| &*row.value.name).collect()
    }
}

/// Returns `check` with the status that it must have if its node's sessions have these `names`.
/// Returns `None` if it already has that status.
fn with_implied_status(check: &Check, names: &BTreeSet<&str>) -> Option<Check> {
    // The check's `output` omits the session's ID, which a reader of the check may not be allowed
    // to see.
    let (status, output) = if names.contains(session_name(check)) {
        (Status::Passing, "the session exists")
    } else {
        (Status::Critical, "the session does not exist")
    };
    if check.status == status {
        return None;
    }
    Some(Check { status, output: output.into(), ..check.clone() })
}

/// Returns `Definition.SessionName`, or an empty string if the check has none. The name is among
/// the passthrough fields, which herald stores without decoding them, so it takes no memory in
/// other checks.
fn session_name(check: &Check) -> &str {
    // In both functions, `read_map!` declares `name`, which stays empty if the key is absent.
    fn definition<'a>(reader: &mut Reader<'a>) -> Result<&'a str, ReadError> {
        read_map!(reader {
            b"SessionName" => name = reader.string()?,
        });
        Ok(name)
    }
    fn fields<'a>(reader: &mut Reader<'a>) -> Result<&'a str, ReadError> {
        read_map!(reader {
            b"Definition" => name = definition(reader)?,
        });
        Ok(name)
    }
    let Some(passthrough) = &check.passthrough else {
        return "";
    };
    fields(&mut Reader::new(passthrough.as_bytes())).unwrap_or_default()
}
