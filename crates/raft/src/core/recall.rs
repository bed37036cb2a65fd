//! Whether this server may have forgotten what it once stored.
//!
//! A server that starts without a log is new, or its damaged log was taken away. In the second case a
//! majority may have counted on entries that are not here any more, so its vote could elect a leader
//! that lacks them too. It therefore votes again, and stands for election, only once it has everything
//! that was committed when it first heard from a leader. Until then a file in the log's directory says
//! so, so that a restart does not make it forget that as well.
//!
//! A server that was cut off since the first entry of its cluster cannot be told from a founder: it
//! gets such a vote, if no leader was heard since the log was taken away.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::lock;
use crate::types::{LogId, Vote, VoteRequest};

/// The file that is there while something may be missing.
const MARKER: &str = "lacking";

/// Tracks whether this server may lack committed entries.
#[derive(Debug)]
pub(crate) struct Recall {
    state: Mutex<State>,
    /// Is there while something may be missing; `None` where the log is in memory.
    marker: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// Nothing is missing.
    Whole,
    /// Something may be; what was committed when a leader was first heard, if one was.
    Lacking(Option<LogId>),
}

impl Recall {
    /// Of a server that starts with a log, or without (`fresh`): that lasts once this returns.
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

    /// Whether nothing is missing.
    pub(crate) fn is_whole(&self) -> bool {
        *lock(&self.state) == State::Whole
    }

    /// Whether the server may vote for this candidate: for the founder of a cluster, in which there
    /// is nothing to forget yet, if it has not heard of any.
    pub(crate) fn may_vote(&self, request: &VoteRequest) -> bool {
        match *lock(&self.state) {
            State::Whole => true,
            State::Lacking(None) => request.last_log_id.is_none_or(|last| last.index == 0),
            State::Lacking(Some(_)) => false,
        }
    }

    /// From now on it is a part of a cluster from its beginning; lasts once this returns.
    pub(crate) fn begin(&self) {
        let mut state = lock(&self.state);
        if *state != State::Whole {
            *state = State::Whole;
            self.unmark();
        }
    }

    /// A leader has said what is committed, and this is what is known here to be so. Whether nothing
    /// is missing from now on, and was before.
    pub(crate) fn hear(&self, vote: &Vote, committed: Option<LogId>, here: Option<LogId>) -> bool {
        let mut state = lock(&self.state);
        let State::Lacking(wanted) = &mut *state else {
            return false;
        };
        // A new leader does not know yet how much is committed.
        let knows = committed.filter(|committed| committed.leader_id == vote.leader_id);
        *wanted = wanted.or(knows);
        let whole = wanted.is_some() && here >= *wanted;
        if whole {
            *state = State::Whole;
            self.unmark();
        }
        whole
    }

    /// If this fails, the server abstains for longer than it need after the next start.
    fn unmark(&self) {
        let Some(marker) = &self.marker else { return };
        if let Err(error) = fs::remove_file(marker).and_then(|()| sync_names(marker)) {
            tracing::warn!("{} stays for now: {error}", marker.display());
        }
    }
}

/// Has a server that does not run take what is in `directory` for everything that there is.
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

/// Has the names in the file's directory last.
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

    /// The leader of the second term says what is committed, and this is known here to be so.
    fn hears(recall: &Recall, committed: LogId, here: LogId) -> bool {
        let leads = Vote::new_committed(2, LEADER);
        recall.hear(&leads, Some(committed), Some(here))
    }

    /// Restarts a server, with a log by now.
    fn again(directory: &Directory) -> Recall {
        Recall::open(Some(&directory.0), false).unwrap()
    }

    #[test]
    fn a_new_server_votes_for_a_founder_only_until_it_has_what_was_committed() {
        let directory = Directory::new();
        let recall = Recall::open(Some(&directory.0), true).unwrap();
        assert!(votes_for(&recall, at(0, 0)));
        assert!(!votes_for(&recall, at(2, 5)));
        // A new leader does not know what is committed.
        assert!(!hears(&recall, at(1, 5), at(1, 5)));
        assert!(!hears(&recall, at(2, 7), at(1, 5)));
        assert!(!votes_for(&recall, at(0, 0)), "there is a cluster");
        // More is committed meanwhile, which is nothing that it could have forgotten.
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
