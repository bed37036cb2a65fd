//! Locks and semaphores on keys, in the layout that Go's client library uses.
//!
//! A lock is the key `PREFIX/.lock`, acquired by a session. A semaphore keeps its limit and its holders
//! in that key as JSON, changed only by check-and-set. Each contender also acquires `PREFIX/SESSION`,
//! which goes with its session: a holder without that key is dead and does not count.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use herald_base::clock;
use herald_client::http::RequestError;
use herald_client::kv::{Condition, Entry, Indexed, KvClient, LongPoll};

/// Flags that mark the key of a lock.
const LOCK_FLAGS: u64 = 3_304_740_253_564_472_344;
/// Flags that mark the keys of a semaphore.
const SEMAPHORE_FLAGS: u64 = 16_210_313_421_097_356_768;
/// Longest wait of one long poll.
const WAIT: Duration = Duration::from_secs(15);
/// Pause after a failed read, and between attempts during a lock-delay.
const PAUSE: Duration = Duration::from_secs(1);
/// Most attempts to leave a semaphore that others keep changing. The end of the session frees it too.
const RELEASE_ATTEMPTS_MAX: usize = 16;

/// One session's part in a lock, or in a semaphore if the limit is above 1.
pub(super) struct Lock {
    /// Its reads must be consistent.
    pub(super) kv: KvClient,
    /// The prefix with a slash at its end, or empty.
    pub(super) directory: String,
    pub(super) limit: usize,
    pub(super) session: String,
}

/// The value of a semaphore's key.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SemaphoreValue {
    limit: usize,
    holders: Option<BTreeMap<String, bool>>,
}

/// The keys of a lock at one instant.
struct LockState {
    /// Modify index of `.lock`; 0 if that does not exist.
    cas: u64,
    /// The living sessions that hold it.
    holders: BTreeSet<String>,
    /// Whether this session holds a key below the prefix.
    is_contender: bool,
}

impl Lock {
    /// Waits until this session holds the lock; `false` once `timeout` has passed. Tries at least once.
    pub(super) async fn acquire(&self, timeout: Option<Duration>) -> Result<bool> {
        let (start, mut poll) = (clock::now(), None);
        loop {
            let read = self.read(poll).await.context("failed to read lock")?;
            let state = self.state(&read.content)?;
            let is_full = state.holders.len() >= self.limit;
            if !is_full && self.enter(state).await.context("failed to acquire lock")? {
                return Ok(true);
            }
            // The end of a lock-delay changes no key, so it ends no long poll.
            let wait = if is_full { WAIT } else { PAUSE };
            let left = timeout.map_or(wait, |it| it.saturating_sub(start.elapsed()));
            if left.is_zero() {
                return Ok(false);
            }
            let (index, wait) = (read.index, wait.min(left));
            poll = Some(LongPoll { index, wait });
        }
    }

    /// Follows the keys while this session holds the lock.
    ///
    /// # Errors
    /// The lock is lost, or a read has failed more than `retries` times in a row.
    pub(super) async fn monitor(&self, retries: u64) -> Result<Infallible> {
        let (mut poll, mut failures) = (None, 0);
        loop {
            match self.read(poll).await {
                Ok(Indexed { index, content }) => {
                    let is_held = self.state(&content)?.holders.contains(&self.session);
                    ensure!(is_held, "the session no longer holds it");
                    (poll, failures) = (Some(LongPoll { index, wait: WAIT }), 0);
                }
                Err(error) if failures >= retries => bail!(error),
                Err(_) => {
                    // The next read does not wait, so that a recovery is noticed at once.
                    (poll, failures) = (None, failures + 1);
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Gives the lock up if this session holds it. Unlike the end of the session, that starts no lock-delay.
    pub(super) async fn release(&self) -> Result<()> {
        if self.limit == 1 {
            let release = Condition::Release(&self.session);
            self.kv.put(&self.key(), b"", LOCK_FLAGS, release).await?;
            return Ok(());
        }
        for _ in 0..RELEASE_ATTEMPTS_MAX {
            let mut state = self.state(&self.read(None).await?.content)?;
            if !state.holders.remove(&self.session) || self.write_holders(state).await? {
                break;
            }
        }
        Ok(())
    }

    /// Deletes the key `.lock`; `false` if others use it.
    pub(super) async fn clean_up(&self) -> Result<bool> {
        let state = self.state(&self.read(None).await?.content)?;
        if !state.holders.is_empty() {
            return Ok(false);
        }
        Ok(state.cas == 0 || self.kv.delete(&self.key(), Some(state.cas)).await?)
    }

    /// Gives the key that all contenders share.
    pub(super) fn key(&self) -> String {
        format!("{}.lock", self.directory)
    }

    /// Takes the place that is free in `state`; `false` if somebody was faster, or during a lock-delay.
    async fn enter(&self, mut state: LockState) -> Result<bool> {
        let acquire = Condition::Acquire(&self.session);
        if self.limit == 1 {
            return Ok(self.kv.put(&self.key(), b"", LOCK_FLAGS, acquire).await?);
        }
        // The own key comes first: without it, others would take this holder for dead.
        let own = format!("{}{}", self.directory, self.session);
        if !state.is_contender && !self.kv.put(&own, b"", SEMAPHORE_FLAGS, acquire).await? {
            return Ok(false);
        }
        state.holders.insert(self.session.clone());
        self.write_holders(state).await
    }

    async fn write_holders(&self, state: LockState) -> Result<bool> {
        let holders = state.holders.into_iter().map(|session| (session, true));
        let value = serde_json::to_vec(&SemaphoreValue {
            limit: self.limit,
            holders: Some(holders.collect()),
        })?;
        let (key, cas) = (self.key(), Condition::Cas(state.cas));
        Ok(self.kv.put(&key, &value, SEMAPHORE_FLAGS, cas).await?)
    }

    async fn read(&self, poll: Option<LongPoll>) -> Result<Indexed<Vec<Entry>>, RequestError> {
        if self.limit > 1 {
            return self.kv.list(&self.directory, poll).await;
        }
        let Indexed { index, content } = self.kv.get(&self.key(), poll).await?;
        let content = content.into_iter().collect();
        Ok(Indexed { index, content })
    }

    /// Finds the holders in `entries`, and refuses a key that serves another purpose.
    fn state(&self, entries: &[Entry]) -> Result<LockState> {
        let sessions = entries.iter().filter_map(|entry| entry.session.clone());
        let mut sessions: BTreeSet<String> = sessions.collect();
        let is_contender = sessions.contains(&self.session);
        let key = self.key();
        let shared = entries.iter().find(|entry| entry.key == key);
        match shared {
            None => sessions.clear(),
            Some(entry) if self.limit == 1 => ensure!(
                entry.flags == LOCK_FLAGS,
                "Existing key does not match lock use"
            ),
            Some(entry) => {
                let listed = self.listed_holders(entry)?;
                sessions.retain(|session| listed.contains_key(session));
            }
        }
        Ok(LockState {
            cas: shared.map_or(0, |entry| entry.modify_index),
            holders: sessions,
            is_contender,
        })
    }

    fn listed_holders(&self, entry: &Entry) -> Result<BTreeMap<String, bool>> {
        ensure!(
            entry.flags == SEMAPHORE_FLAGS,
            "Existing key does not match semaphore use"
        );
        let SemaphoreValue { limit, holders } =
            serde_json::from_slice(&entry.value).context("lock decoding failed")?;
        ensure!(
            limit == self.limit,
            "semaphore limit conflict (lock: {limit}, local: {})",
            self.limit
        );
        Ok(holders.unwrap_or_default())
    }
}
