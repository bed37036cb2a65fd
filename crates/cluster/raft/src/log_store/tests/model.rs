//! Compares the log with a plain map under random changes and restarts.

use std::collections::BTreeMap;

use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::storage::{RaftLogReader, RaftLogStorage};
use proptest::prelude::*;

use super::{
    LogStore, ServerId, Tasks, TempDir, Types, append, close, command, make_log_id, read_all,
};

#[derive(Clone, Debug)]
enum Step {
    Append { count: u64, bytes: usize },
    Truncate { kept: u64 },
    Purge { count: u64 },
    Vote(u64),
    Committed,
    Read { from: u64, count: u64 },
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1..40_u64, 0..300_usize)
            .prop_map(|(count, bytes)| Step::Append { count, bytes }),
        2 => (0..60_u64).prop_map(|kept| Step::Truncate { kept }),
        2 => (0..60_u64).prop_map(|count| Step::Purge { count }),
        1 => (1..9_u64).prop_map(Step::Vote),
        1 => Just(Step::Committed),
        3 => (0..100_u64, 0..50_u64).prop_map(|(from, count)| Step::Read { from, count }),
        2 => Just(Step::Reopen),
    ]
}

#[derive(Default)]
struct Model {
    entries: BTreeMap<u64, EntryOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    vote: Option<VoteOf<Types>>,
    committed: Option<LogIdOf<Types>>,
    term: u64,
}

impl Model {
    /// Returns the index of the first entry that has not been purged.
    fn first(&self) -> u64 {
        self.purged.map_or(0, |purged| purged.index + 1)
    }

    /// Returns the index of the next entry to append.
    fn next(&self) -> u64 {
        self.first() + self.entries.len() as u64
    }

    fn last(&self) -> Option<LogIdOf<Types>> {
        let last = self.entries.values().next_back();
        last.map(|entry| entry.log_id).or(self.purged)
    }

    /// Applies `step` to both the model and the log.
    async fn step(&mut self, log: &mut LogStore, step: Step) {
        match step {
            Step::Append { count, bytes } => {
                let range = self.next()..self.next() + count;
                let entries: Vec<_> = range.map(|index| command(self.term, index, bytes)).collect();
                let added = entries.iter().map(|entry| (entry.log_id.index, entry.clone()));
                self.entries.extend(added);
                append(log, entries).await.unwrap();
            }
            Step::Truncate { kept } => {
                // Entries that replace the truncated ones come from a later term.
                self.term += 1;
                let kept_entries = self.entries.values().take(usize::try_from(kept).unwrap());
                let last_kept = kept_entries.last().map(|entry| entry.log_id).or(self.purged);
                let first_removed = last_kept.map_or(0, |id| id.index + 1);
                // This drops the entries from `first_removed` on.
                self.entries.split_off(&first_removed);
                log.truncate_after(last_kept).await.unwrap();
            }
            Step::Purge { count } => {
                // The purge may extend past the end of the log, as it does after a snapshot from
                // another server is installed.
                let upto = make_log_id(self.term, self.first() + count);
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = Some(upto);
                log.purge(upto).await.unwrap();
            }
            Step::Vote(term) => {
                let vote = VoteOf::<Types>::new(term, ServerId(3));
                self.vote = Some(vote);
                log.save_vote(&vote).await.unwrap();
            }
            Step::Committed => {
                self.committed = self.last().or(self.committed);
                log.save_committed(self.last()).await.unwrap();
            }
            Step::Read { from, count } => {
                // Start up to 5 indexes before the first entry, to cover reads of purged entries.
                let start = self.first().saturating_sub(5) + from;
                let range = start..start + count;
                let expected = self.entries.range(range.clone()).map(|(_, entry)| entry);
                let read = log.try_get_log_entries(range).await.unwrap();
                assert!(read.iter().eq(expected));
            }
            // `run` has already reopened the log.
            Step::Reopen => {}
        }
    }

    async fn check(&self, log: &mut LogStore) {
        assert!(read_all(log).await.iter().eq(self.entries.values()));
        let state = log.get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id, self.purged);
        assert_eq!(state.last_log_id, self.last());
        assert_eq!(log.read_vote().await.unwrap(), self.vote);

        // A stored commit index beyond the end of the log is clamped to the last entry, but only if
        // both come from the same leader. Otherwise only the purged entries count as committed.
        let committed = match (self.committed, self.last()) {
            (Some(stored), Some(last)) if stored.index <= last.index && stored <= last => {
                Some(stored)
            }
            (Some(stored), Some(last)) if stored.leader_id == last.leader_id => Some(last),
            (Some(_), Some(_)) => self.purged,
            _ => None,
        };
        assert_eq!(log.read_committed().await.unwrap(), committed);
    }
}

async fn run(steps: Vec<Step>, max_recent_bytes: usize) {
    let directory = TempDir::new();
    let tasks = Tasks::new();
    let reopen = || LogStore::open_with(Some(&directory.0), max_recent_bytes, &tasks).unwrap();
    let mut log = reopen();
    let mut model = Model::default();
    for step in steps {
        if matches!(step, Step::Reopen) {
            close(log).await;
            log = reopen();
        }
        model.step(&mut log, step).await;
        model.check(&mut log).await;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn log_matches_the_model_across_restarts(
        steps in proptest::collection::vec(step(), 1..60),
        max_recent_bytes in prop_oneof![Just(0), Just(5_000), Just(usize::MAX)],
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(run(steps, max_recent_bytes));
    }
}
