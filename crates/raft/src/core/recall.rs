//! Stops a server from voting while it may have lost entries that it once acknowledged.
//!
//! A server that starts without a log is either new, or had a corrupt log removed. In the second
//! case a majority may have relied on entries that are now gone, and the server's vote could elect
//! a leader that is missing them too. So it neither votes nor stands for election until it has
//! everything that was committed when it first heard from a leader. A marker file in the log
//! directory preserves this across restarts.
//!
//! A server that has been partitioned since its cluster's first entry looks the same as one that is
//! bootstrapping. It does get a vote, provided that no leader has been heard since the log was
//! removed.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::lock;
use crate::types::{LogId, Vote, VoteRequest};

/// The name of the file that exists while entries may be missing.
const MARKER: &str = "lacking";

/// Tracks whether this server may be missing committed entries.
#[derive(Debug)]
pub(crate) struct Recall {
    state: Mutex<State>,
    /// The path of the marker file; `None` for an in-memory log.
    marker: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// Nothing is missing.
    Whole,
    /// Entries may be missing. Holds the commit index from the first contact with a leader, if any.
    Lacking(Option<LogId>),
}

impl Recall {
    /// Opens the guard. With `fresh`, meaning that the server has no log, first writes and syncs
    /// the marker file.
    ///
    /// # Errors
    /// The disk fails.
    pub(crate) fn open(directory: Option<&Path>, fresh: bool) -> io::Result<Self> {
        let marker = directory.map(|directory| directory.join(MARKER));
        let lacking = match &marker {
            None => fresh,
            Some(marker) if fresh => {
                File::create(marker)?.sync_all()?;
                sync_names(marker)?;
                true
            }
            Some(marker) => marker.try_exists()?,
        };
        let state = if lacking {
            State::Lacking(None)
        } else {
            State::Whole
        };
        Ok(Self {
            state: Mutex::new(state),
            marker,
        })
    }

    /// Returns whether no entries are missing.
    pub(crate) fn is_whole(&self) -> bool {
        *lock(&self.state) == State::Whole
    }

    /// Returns whether this server may vote for the candidate. Until it has heard from a leader, an
    /// incomplete server may vote only in a bootstrap election, when there is nothing yet to have
    /// lost.
    pub(crate) fn may_vote(&self, request: &VoteRequest) -> bool {
        match *lock(&self.state) {
            State::Whole => true,
            State::Lacking(None) => request.last_log_id.is_none_or(|last| last.index == 0),
            State::Lacking(Some(_)) => false,
        }
    }

    /// Durably marks the log as complete, for a server that has been in its cluster since
    /// bootstrap.
    pub(crate) fn begin(&self) {
        let mut state = lock(&self.state);
        if *state != State::Whole {
            *state = State::Whole;
            self.unmark();
        }
    }

    /// Compares the leader's commit index with the local one. Returns `true` if the log has just
    /// become complete.
    pub(crate) fn hear(&self, vote: &Vote, committed: Option<LogId>, here: Option<LogId>) -> bool {
        let mut state = lock(&self.state);
        let State::Lacking(wanted) = &mut *state else {
            return false;
        };
        // A new leader's commit index is reliable only once it has committed an entry of its own.
        let knows = committed.filter(|committed| committed.leader_id == vote.leader_id);
        // Keep the first target. This server cannot have lost anything committed after it.
        *wanted = wanted.or(knows);
        let whole = wanted.is_some() && here >= *wanted;
        if whole {
            *state = State::Whole;
            self.unmark();
        }
        whole
    }

    /// Removes the marker. On failure, the server merely abstains for longer than necessary after a
    /// restart.
    fn unmark(&self) {
        let Some(marker) = &self.marker else { return };
        if let Err(error) = fs::remove_file(marker).and_then(|()| sync_names(marker)) {
            tracing::warn!("cannot remove {}: {error}", marker.display());
        }
    }
}

/// Removes the marker of a stopped server, so that it treats the log in `directory` as complete.
///
/// # Errors
/// The disk fails.
pub(crate) fn forget_lack(directory: &Path) -> io::Result<()> {
    let marker = directory.join(MARKER);
    if marker.try_exists()? {
        fs::remove_file(&marker)?;
    }
    sync_names(&marker)
}

/// Syncs the directory that contains `file`.
fn sync_names(file: &Path) -> io::Result<()> {
    match file.parent() {
        Some(directory) => File::open(directory)?.sync_all(),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;
    use crate::tests::Directory;
    use crate::types::ServerId;
    use crate::types::Types;

    const LEADER: ServerId = ServerId(1);

    fn at(term: u64, index: u64) -> LogId {
        log_id::<Types>(term, LEADER, index)
    }

    fn votes_for(recall: &Recall, last: LogId) -> bool {
        let vote = Vote::new(3, LEADER);
        recall.may_vote(&VoteRequest::new(vote, Some(last)))
    }

    /// Reports the commit index of the leader of term 2, along with the local one.
    fn hears(recall: &Recall, committed: LogId, here: LogId) -> bool {
        let leads = Vote::new_committed(2, LEADER);
        recall.hear(&leads, Some(committed), Some(here))
    }

    /// Simulates a restart, now with a log.
    fn again(directory: &Directory) -> Recall {
        Recall::open(Some(&directory.0), false).unwrap()
    }

    #[test]
    fn a_new_server_votes_for_a_founder_only_until_it_has_what_was_committed() {
        let directory = Directory::new();
        let recall = Recall::open(Some(&directory.0), true).unwrap();
        assert!(votes_for(&recall, at(0, 0)));
        assert!(!votes_for(&recall, at(2, 5)));
        // A new leader does not know the commit index yet.
        assert!(!hears(&recall, at(1, 5), at(1, 5)));
        assert!(!hears(&recall, at(2, 7), at(1, 5)));
        assert!(!votes_for(&recall, at(0, 0)), "there is a cluster");
        // More has been committed since, but this server cannot have lost that.
        assert!(hears(&recall, at(2, 9), at(2, 7)));
        assert!(recall.is_whole() && votes_for(&recall, at(2, 5)));
        assert!(again(&directory).is_whole());
    }

    #[test]
    fn a_restart_does_not_make_a_server_forget_that_it_lacks_something() {
        let directory = Directory::new();
        let recall = Recall::open(Some(&directory.0), true).unwrap();
        assert!(!hears(&recall, at(2, 7), at(2, 5)));
        for _ in 0..2 {
            let recall = again(&directory);
            assert!(!recall.is_whole());
            assert!(!votes_for(&recall, at(2, 5)));
        }
        let recall = again(&directory);
        assert!(hears(&recall, at(2, 7), at(2, 7)));
        assert!(again(&directory).is_whole());
    }

    #[test]
    fn who_is_a_part_of_a_cluster_from_its_beginning_lacks_nothing() {
        let directory = Directory::new();
        let recall = Recall::open(Some(&directory.0), true).unwrap();
        recall.begin();
        assert!(recall.is_whole() && again(&directory).is_whole());
    }
}
