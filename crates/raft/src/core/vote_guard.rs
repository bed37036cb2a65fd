//! Stops a server from voting while it may have lost entries that it once acknowledged.
//!
//! A server that starts without a log is either new, or had a corrupt log removed. In the second
//! case a majority may have relied on entries that are now gone, and the server's vote could elect
//! a leader that is missing them too. So the server neither votes nor stands for election until it
//! has everything that was committed when it first heard from a leader. A marker file in the log
//! directory preserves this restriction across restarts.
//!
//! There is one exception, which bootstrap needs: until this server has heard from a leader, it may
//! vote for a candidate whose log has only the bootstrap entry. A candidate that has been
//! partitioned since that first entry looks the same, so it gets the vote too.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::types::{LogId, Vote, VoteRequest};

/// The name of the file that exists while entries may be missing.
const MARKER_FILE: &str = "lacking";

/// Tracks whether this server may be missing committed entries.
#[derive(Debug)]
pub(crate) struct VoteGuard {
    state: Mutex<State>,
    /// The path of the marker file; `None` for an in-memory log.
    marker: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// Nothing is missing.
    Complete,
    /// Entries may be missing. Holds the commit index that this server must reach, once a leader
    /// has reported one.
    Incomplete(Option<LogId>),
}

impl VoteGuard {
    /// Opens the guard. If `fresh` is set, meaning that the server has no log, first writes and
    /// syncs the marker file.
    ///
    /// # Errors
    /// The disk fails.
    pub(crate) fn open(directory: Option<&Path>, fresh: bool) -> io::Result<Self> {
        let marker = directory.map(|directory| directory.join(MARKER_FILE));
        let is_incomplete = match &marker {
            None => fresh,
            Some(marker) if fresh => {
                File::create(marker)?.sync_all()?;
                // The marker must be durable before the first entry. Otherwise, after a crash, a
                // partial log could look complete.
                sync_parent(marker)?;
                true
            }
            Some(marker) => marker.try_exists()?,
        };
        let state = if is_incomplete {
            State::Incomplete(None)
        } else {
            State::Complete
        };
        Ok(Self {
            state: Mutex::new(state),
            marker,
        })
    }

    /// Returns whether no entries are missing.
    pub(crate) fn is_complete(&self) -> bool {
        *self.state.lock() == State::Complete
    }

    /// Returns whether this server may vote for the candidate. A server whose log may be incomplete
    /// votes only in a bootstrap election, when there are no entries yet that it could have lost,
    /// and only until it has heard from a leader.
    pub(crate) fn may_vote(&self, request: &VoteRequest) -> bool {
        match *self.state.lock() {
            State::Complete => true,
            // Index 0 is the bootstrap entry, so such a candidate has never followed a leader.
            State::Incomplete(None) => request.last_log_id.is_none_or(|last| last.index == 0),
            State::Incomplete(Some(_)) => false,
        }
    }

    /// Durably marks the log as complete, for a server that has been in its cluster since
    /// bootstrap.
    pub(crate) fn mark_complete(&self) {
        let mut state = self.state.lock();
        if *state != State::Complete {
            *state = State::Complete;
            self.remove_marker();
        }
    }

    /// Compares the leader's commit index, `committed`, with the local one. `vote` identifies the
    /// leader and its term. Returns `true` if the log has just become complete.
    pub(crate) fn observe_commit(
        &self,
        vote: &Vote,
        committed: Option<LogId>,
        local_committed: Option<LogId>,
    ) -> bool {
        let mut state = self.state.lock();
        let State::Incomplete(target) = &mut *state else {
            return false;
        };
        // A new leader's commit index is reliable only once it has committed an entry of its own.
        let reliable_commit = committed.filter(|committed| committed.leader_id == vote.leader_id);
        // Keep the first commit index that a leader reported as the target to reach. This server
        // cannot have lost anything that was committed later.
        *target = target.or(reliable_commit);
        // Without a target, it is not yet known how much may be missing.
        let is_complete = target.is_some() && local_committed >= *target;
        if is_complete {
            *state = State::Complete;
            self.remove_marker();
        }
        is_complete
    }

    /// Removes the marker. On failure, the server merely abstains for longer than necessary after a
    /// restart.
    fn remove_marker(&self) {
        let Some(marker) = &self.marker else { return };
        if let Err(error) = fs::remove_file(marker).and_then(|()| sync_parent(marker)) {
            tracing::warn!("cannot remove {}: {error}", marker.display());
        }
    }
}

/// Removes the marker of a stopped server, so that it treats the log in `directory` as complete.
///
/// # Errors
/// The disk fails.
pub(crate) fn clear_marker(directory: &Path) -> io::Result<()> {
    let marker = directory.join(MARKER_FILE);
    if marker.try_exists()? {
        fs::remove_file(&marker)?;
    }
    sync_parent(&marker)
}

/// Syncs the directory that contains `file`.
fn sync_parent(file: &Path) -> io::Result<()> {
    match file.parent() {
        Some(directory) => File::open(directory)?.sync_all(),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;
    use crate::tests::TempDir;
    use crate::types::ServerId;
    use crate::types::Types;

    const LEADER: ServerId = ServerId(1);

    /// Returns the id of the log entry with this term and index.
    fn at(term: u64, index: u64) -> LogId {
        log_id::<Types>(term, LEADER, index)
    }

    /// Returns whether the guard allows a vote for a candidate whose log ends at `last`.
    fn votes_for(guard: &VoteGuard, last: LogId) -> bool {
        let vote = Vote::new(3, LEADER);
        guard.may_vote(&VoteRequest::new(vote, Some(last)))
    }

    /// Reports the commit index of the leader of term 2, along with the local one. Returns whether
    /// that made the log complete.
    fn observe(guard: &VoteGuard, committed: LogId, local_committed: LogId) -> bool {
        let vote = Vote::new_committed(2, LEADER);
        guard.observe_commit(&vote, Some(committed), Some(local_committed))
    }

    /// Simulates a restart, now with a log.
    fn reopen(directory: &TempDir) -> VoteGuard {
        VoteGuard::open(Some(&directory.0), false).unwrap()
    }

    #[test]
    fn new_server_votes_only_in_a_bootstrap_election_until_it_has_caught_up() {
        let directory = TempDir::new();
        // The argument `true` means that the server starts without a log.
        let guard = VoteGuard::open(Some(&directory.0), true).unwrap();
        assert!(votes_for(&guard, at(0, 0)));
        assert!(!votes_for(&guard, at(2, 5)));
        // The leader of term 2 has not committed an entry of its own yet, so its commit index is
        // ignored.
        assert!(!observe(&guard, at(1, 5), at(1, 5)));
        // Now it has, and index 7 becomes the target that this server must reach.
        assert!(!observe(&guard, at(2, 7), at(1, 5)));
        assert!(!votes_for(&guard, at(0, 0)), "there is a cluster");
        // The server reaches the target. More has been committed since, but this server cannot have
        // lost those entries.
        assert!(observe(&guard, at(2, 9), at(2, 7)));
        assert!(guard.is_complete() && votes_for(&guard, at(2, 5)));
        assert!(reopen(&directory).is_complete());
    }

    #[test]
    fn incomplete_state_survives_a_restart() {
        let directory = TempDir::new();
        let guard = VoteGuard::open(Some(&directory.0), true).unwrap();
        assert!(!observe(&guard, at(2, 7), at(2, 5)));
        for _ in 0..2 {
            let guard = reopen(&directory);
            assert!(!guard.is_complete());
            assert!(!votes_for(&guard, at(2, 5)));
        }
        let guard = reopen(&directory);
        assert!(observe(&guard, at(2, 7), at(2, 7)));
        assert!(reopen(&directory).is_complete());
    }

    #[test]
    fn log_marked_complete_at_bootstrap_stays_complete() {
        let directory = TempDir::new();
        let guard = VoteGuard::open(Some(&directory.0), true).unwrap();
        guard.mark_complete();
        assert!(guard.is_complete() && reopen(&directory).is_complete());
    }
}
