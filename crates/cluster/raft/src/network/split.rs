//! Splits large append requests. openraft limits the number of entries, but not their size.

use openraft::EntryPayload;

use herald_runtime::simulation::rare_branch;

use super::bounded::MAX_ENTRIES;
use crate::types::{AppendRequest, Entry, LogId};

/// Maximum bytes of entries in one request, unless a single entry is larger.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// Approximate size of an entry without its payload.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// Approximate size of one server in a membership entry.
const MEMBER_BYTES: usize = 128;

/// Splits a request into one or more consecutive requests of limited size.
pub(super) fn split(request: AppendRequest) -> Vec<AppendRequest> {
    let has_several = request.entries.len() > 1;
    let max_bytes = if has_several && rare_branch("an append request is split") {
        0
    } else {
        MAX_REQUEST_BYTES
    };
    let within_count = request.entries.len() <= MAX_ENTRIES;
    if within_count && request.entries.iter().map(entry_size).sum::<usize>() <= max_bytes {
        return vec![request];
    }

    // Creates an empty part that follows the entry `previous`.
    let empty_part = |previous: Option<LogId>| AppendRequest {
        vote: request.vote,
        prev_log_id: previous,
        entries: Vec::new(),
        leader_commit: request.leader_commit,
    };
    let mut parts = Vec::new();
    let mut current = empty_part(request.prev_log_id);
    let mut current_bytes = 0;
    for entry in request.entries {
        let bytes = entry_size(&entry);
        let is_full = current_bytes + bytes > max_bytes || current.entries.len() == MAX_ENTRIES;
        // A part always takes its first entry, however large.
        if is_full && let Some(last) = current.entries.last() {
            // Each part names the last entry of the part before it as its previous entry, which the
            // follower's consistency check requires.
            let next_part = empty_part(Some(last.log_id));
            parts.push(std::mem::replace(&mut current, next_part));
            current_bytes = 0;
        }
        current_bytes += bytes;
        current.entries.push(entry);
    }
    parts.push(current);
    parts
}

/// Returns the approximate encoded size of an entry.
pub(super) fn entry_size(entry: &Entry) -> usize {
    let payload_bytes = match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(command) => command.0.len(),
        EntryPayload::Membership(servers) => servers.nodes().count() * MEMBER_BYTES,
    };
    ENTRY_OVERHEAD_BYTES + payload_bytes
}

/// Returns whether the entries have consecutive indexes, starting right after `prev_log_id`.
pub(super) fn is_contiguous(request: &AppendRequest) -> bool {
    // This is `None` after `u64::MAX`, which no index can follow.
    let mut expected_index = match request.prev_log_id {
        Some(previous) => previous.index.checked_add(1),
        // Without a previous entry, the log must start at index 0.
        None => Some(0),
    };
    for entry in &request.entries {
        let index = entry.log_id.index;
        if expected_index != Some(index) {
            return false;
        }
        expected_index = index.checked_add(1);
    }
    true
}
