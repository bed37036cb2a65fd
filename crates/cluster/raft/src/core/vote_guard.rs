//! Keeps a server that may have forgotten its votes and acknowledgements out of every majority.
//!
//! A server that starts without a log is either new, or has lost its log. A server that has lost
//! its log has forgotten both its term and the entries that it acknowledged. Its acknowledgement
//! could keep a deposed leader in office, and its vote could elect a leader that lacks committed
//! entries. So it takes part again in two steps:
//!
//! 1. It acknowledges nothing until the leader has admitted it. Before the leader admits it, the
//!    leader commits an entry. That entry is written after this server's start, and is committed by
//!    a majority without this server (`node::admission`).
//! 2. It neither votes nor stands for election until it has that entry. The log then records that
//!    it is complete. If the server restarts or the leader changes before then, the server must be
//!    admitted again.
//!
//! There is one exception, which bootstrap needs: until this server has heard of a committed entry,
//! it may vote for the server that wrote the bootstrap entry, if that candidate's log has no other
//! entry. Such a candidate has never led (see `node::storage`), so no other server has any entry to
//! lose.

use parking_lot::Mutex;

use herald_types::Index;

use crate::types::{Admission, Incarnation, Vote, VoteRequest};

/// Tracks whether this server may have forgotten anything.
#[derive(Debug)]
pub(crate) struct VoteGuard {
    /// Identifies this run of the server. An admission is valid for one run only.
    incarnation: Incarnation,
    state: Mutex<State>,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// The log may be incomplete, and no leader has reported a committed entry.
    New,
    /// This server has refused a leader that knows of a committed entry, and no leader has admitted
    /// this server yet.
    Refusing,
    /// `leader` has admitted this server, so its requests are accepted. The log is complete once it
    /// reaches `entry`.
    Admitted { leader: Vote, entry: Index },
    /// Nothing is missing.
    Complete,
}

impl VoteGuard {
    /// Creates the guard of a server whose log is, or is not, known to be complete.
    pub(crate) fn new(is_complete: bool) -> Self {
        let state = if is_complete { State::Complete } else { State::New };
        Self { incarnation: Incarnation(rand::random()), state: Mutex::new(state) }
    }

    /// Returns whether no entries are missing.
    pub(crate) fn is_complete(&self) -> bool {
        *self.state.lock() == State::Complete
    }

    /// Returns whether a leader has contacted this server, but none has admitted it.
    pub(crate) fn awaits_admission(&self) -> bool {
        *self.state.lock() == State::Refusing
    }

    /// Returns whether this server may vote for the candidate.
    pub(crate) fn may_vote(&self, request: &VoteRequest) -> bool {
        match *self.state.lock() {
            State::Complete => true,
            State::New => is_bootstrap_candidate(request),
            State::Refusing | State::Admitted { .. } => false,
        }
    }

    /// Checks whether this server may accept entries, a heartbeat or a snapshot from `leader`.
    /// `has_committed` says whether that leader knows of a committed entry.
    ///
    /// # Errors
    /// The leader must admit this server first. The error is the incarnation that the admission
    /// must name.
    pub(crate) fn check_leader(
        &self,
        leader: &Vote,
        has_committed: bool,
    ) -> Result<(), Incarnation> {
        let mut state = self.state.lock();
        match &*state {
            State::Complete => return Ok(()),
            State::Admitted { leader: admitted_by, .. } if admitted_by == leader => return Ok(()),
            State::New if has_committed => *state = State::Refusing,
            // These states stay as they are. In particular, a request from a deposed leader must
            // not undo the current leader's admission.
            State::New | State::Refusing | State::Admitted { .. } => {}
        }
        Err(self.incarnation)
    }

    /// Accepts the requests of the admitting leader from now on. Returns `false` if the admission
    /// has no effect: it is not needed, or it was confirmed for an earlier run of this server.
    pub(crate) fn admit(&self, admission: &Admission) -> bool {
        let mut state = self.state.lock();
        if *state == State::Complete || admission.incarnation != self.incarnation {
            return false;
        }
        *state = State::Admitted { leader: admission.leader, entry: Index(admission.entry) };
        true
    }

    /// Returns whether the log has become complete. The caller has verified that, up to `index`,
    /// the log is durable, committed and equal to the log of `leader`.
    pub(crate) fn has_caught_up(&self, leader: &Vote, index: Index) -> bool {
        match &*self.state.lock() {
            State::Admitted { leader: admitted_by, entry } => {
                admitted_by == leader && index >= *entry
            }
            State::New | State::Refusing | State::Complete => false,
        }
    }

    /// Lifts all restrictions.
    pub(crate) fn mark_complete(&self) {
        *self.state.lock() = State::Complete;
    }
}

/// Returns whether the candidate's log has only the bootstrap entry, and the candidate wrote that
/// entry. The bootstrap entry has index 0.
fn is_bootstrap_candidate(request: &VoteRequest) -> bool {
    let candidate = request.vote.leader_id.node_id;
    request.last_log_id.is_some_and(|last| last.index == 0 && last.leader_id.node_id == candidate)
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;
    use crate::types::{ServerId, Types};

    /// Returns the guard of a server that has started without a log.
    fn incomplete_guard() -> VoteGuard {
        let is_complete = false;
        VoteGuard::new(is_complete)
    }

    fn leader_of(term: u64) -> Vote {
        Vote::new_committed(term, ServerId(1))
    }

    /// Returns whether the guard allows a vote for a candidate whose log ends at `index`, with an
    /// entry that the candidate wrote.
    fn votes_for(guard: &VoteGuard, index: u64) -> bool {
        let last = log_id::<Types>(0, ServerId(1), index);
        guard.may_vote(&VoteRequest::new(Vote::new(3, ServerId(1)), Some(last)))
    }

    /// Returns an admission by the leader of term 2, confirmed by the entry 7.
    fn admission(incarnation: Incarnation) -> Admission {
        Admission { incarnation, leader: leader_of(2), entry: 7, recovery_proofs: Vec::new() }
    }

    #[test]
    fn new_server_votes_only_in_a_bootstrap_election() {
        let guard = incomplete_guard();
        assert!(votes_for(&guard, 0));
        assert!(!votes_for(&guard, 5));
        // Server 1 is the candidate, but server 2 wrote the bootstrap entry.
        let copied_entry = Some(log_id::<Types>(0, ServerId(2), 0));
        assert!(!guard.may_vote(&VoteRequest::new(Vote::new(3, ServerId(1)), copied_entry)));

        let has_committed = false;
        guard.check_leader(&leader_of(1), has_committed).unwrap_err();
        assert!(votes_for(&guard, 0), "the first leader may have failed");

        let has_committed = true;
        guard.check_leader(&leader_of(2), has_committed).unwrap_err();
        assert!(!votes_for(&guard, 0), "there is a cluster");
    }

    #[test]
    fn only_the_admitting_leader_is_accepted_until_the_log_is_complete() {
        let guard = incomplete_guard();
        let incarnation = guard.check_leader(&leader_of(2), true).unwrap_err();
        assert!(guard.admit(&admission(incarnation)));

        for other_term in [1, 3] {
            assert_eq!(guard.check_leader(&leader_of(other_term), true), Err(incarnation));
            assert!(!guard.has_caught_up(&leader_of(other_term), Index(9)));
        }
        assert_eq!(guard.check_leader(&leader_of(2), true), Ok(()));
        assert!(!guard.has_caught_up(&leader_of(2), Index(6)));
        assert!(guard.has_caught_up(&leader_of(2), Index(7)));
        // Catching up is not enough for a vote: the log must also be marked as complete.
        assert!(!votes_for(&guard, 9));

        guard.mark_complete();
        assert!(votes_for(&guard, 9));
        assert!(!guard.admit(&admission(incarnation)));
        assert_eq!(guard.check_leader(&leader_of(3), true), Ok(()));
    }

    #[test]
    fn admission_of_an_earlier_run_is_ignored() {
        let earlier = incomplete_guard().check_leader(&leader_of(2), true);
        let guard = incomplete_guard();
        assert!(!guard.admit(&admission(earlier.unwrap_err())));
        guard.check_leader(&leader_of(2), true).unwrap_err();
    }
}
