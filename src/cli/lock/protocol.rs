//! Locks and semaphores on KV entries, in the layout of Consul's Go client library.
//!
//! A lock is the key `PREFIX/.lock`, acquired by a session. A semaphore stores its limit (the
//! maximum number of holders) and its holders in that key as JSON, and changes the key only by
//! check-and-set. Each contender for a semaphore also acquires a contender key, `PREFIX/SESSION`,
//! which is deleted together with the session. A listed holder whose contender key is missing is
//! dead and does not count.
//!
//! If a session ends while it holds a key, nobody can acquire that key until the session's
//! lock-delay has passed. The delay gives the old holder time to notice that its lock is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use herald_client::kv::{BlockingQuery, Condition, Entry, Indexed, KvClient};
use herald_http_client::RequestError;
use herald_runtime::clock;

/// The `Flags` value that marks a lock's key.
const LOCK_FLAGS: u64 = 3_304_740_253_564_472_344;
/// The `Flags` value that marks a semaphore's keys.
const SEMAPHORE_FLAGS: u64 = 16_210_313_421_097_356_768;
/// Wait time of one blocking query.
const BLOCKING_WAIT: Duration = Duration::from_secs(15);
/// Delay after a failed read, and between attempts during a lock-delay.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum attempts to release a contended semaphore. If all fail, the slot is freed when the
/// session is destroyed.
const MAX_RELEASE_ATTEMPTS: usize = 16;

/// One session's handle on a lock, or on a semaphore if the limit is above 1.
pub(super) struct Lock {
    /// The KV client, which must be configured for consistent reads.
    pub(super) kv: KvClient,
    /// The prefix with a trailing slash, or empty.
    pub(super) directory: String,
    /// Maximum number of holders.
    pub(super) limit: usize,
    /// The ID of this session.
    pub(super) session: String,
}

/// The value of a semaphore's key.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SemaphoreValue {
    limit: usize,
    /// The keys are the holders' session IDs. The values are written as `true`, and never read.
    holders: Option<BTreeMap<String, bool>>,
}

/// A snapshot of a lock's keys.
struct LockState {
    /// The index for a check-and-set of `.lock`: its modify index, or 0 if the key does not exist.
    cas: u64,
    /// The live sessions that hold the lock.
    holders: BTreeSet<String>,
    /// Whether this session has acquired a key under the prefix. For a semaphore, that is its
    /// contender key.
    is_contender: bool,
}

impl Lock {
    /// Waits until this session holds the lock. Returns `false` if `timeout` expires first. Always
    /// checks the lock at least once.
    pub(super) async fn acquire(&self, timeout: Option<Duration>) -> Result<bool> {
        let start = clock::now();
        let mut blocking = None;
        loop {
            let response = self.read(blocking).await.context("failed to read lock")?;
            let state = self.parse_state(&response.content)?;
            let is_full = state.holders.len() >= self.limit;
            // Do not attempt a write while all slots are taken; just wait for a change.
            if !is_full {
                let is_acquired =
                    self.try_acquire(state).await.context("failed to acquire lock")?;
                if is_acquired {
                    return Ok(true);
                }
            }

            // If a slot was free but the attempt failed, a lock-delay may be the reason. Its end
            // changes no key and would not wake the blocking query, so try again soon.
            let mut wait = if is_full { BLOCKING_WAIT } else { RETRY_DELAY };
            if let Some(timeout) = timeout {
                let remaining = timeout.saturating_sub(start.elapsed());
                if remaining.is_zero() {
                    return Ok(false);
                }
                wait = wait.min(remaining);
            }
            blocking = Some(BlockingQuery { index: response.index, wait });
        }
    }

    /// Watches the keys for as long as this session holds the lock.
    ///
    /// # Errors
    /// The lock is lost, or a read has failed more than `retries` times in a row.
    pub(super) async fn monitor(&self, retries: u64) -> Result<Infallible> {
        let mut blocking = None;
        let mut failures = 0;
        loop {
            match self.read(blocking).await {
                Ok(Indexed { index, content }) => {
                    let is_held = self.parse_state(&content)?.holders.contains(&self.session);
                    ensure!(is_held, "the session no longer holds the lock");
                    blocking = Some(BlockingQuery { index, wait: BLOCKING_WAIT });
                    failures = 0;
                }
                Err(error) if failures >= retries => bail!(error),
                Err(_) => {
                    // Make the next read non-blocking, so that recovery is noticed immediately.
                    blocking = None;
                    failures += 1;
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Releases the lock if this session holds it. Unlike destroying the session, this starts no
    /// lock-delay.
    pub(super) async fn release(&self) -> Result<()> {
        if self.limit == 1 {
            let release = Condition::Release(&self.session);
            self.kv.put(&self.key(), b"", LOCK_FLAGS, release).await?;
            return Ok(());
        }

        for _ in 0..MAX_RELEASE_ATTEMPTS {
            let mut state = self.read_state().await?;
            let was_holder = state.holders.remove(&self.session);
            if !was_holder {
                break;
            }
            // Retry only if the check-and-set lost a race with another contender.
            let is_written = self.write_holders(state).await?;
            if is_written {
                break;
            }
        }
        Ok(())
    }

    /// Deletes the `.lock` key. Returns `false`, and keeps the key, if other sessions are using it.
    pub(super) async fn clean_up(&self) -> Result<bool> {
        let state = self.read_state().await?;
        if !state.holders.is_empty() {
            return Ok(false);
        }
        // The key does not exist, so there is nothing to delete.
        if state.cas == 0 {
            return Ok(true);
        }
        // Delete by check-and-set, so that the key survives if someone acquires it in the meantime.
        Ok(self.kv.delete(&self.key(), Some(state.cas)).await?)
    }

    /// Returns the key that all contenders share.
    pub(super) fn key(&self) -> String {
        format!("{}.lock", self.directory)
    }

    /// Tries to take the free slot in `state`. Returns `false` if another contender was faster, or
    /// during a lock-delay.
    async fn try_acquire(&self, mut state: LockState) -> Result<bool> {
        let acquire = Condition::Acquire(&self.session);
        if self.limit == 1 {
            return Ok(self.kv.put(&self.key(), b"", LOCK_FLAGS, acquire).await?);
        }

        // Acquire the contender key first, or others would consider this holder dead.
        if !state.is_contender {
            let key = format!("{}{}", self.directory, self.session);
            let is_acquired = self.kv.put(&key, b"", SEMAPHORE_FLAGS, acquire).await?;
            if !is_acquired {
                return Ok(false);
            }
        }
        state.holders.insert(self.session.clone());
        self.write_holders(state).await
    }

    /// Stores the holders in `state` by check-and-set. Returns `false` if the key has changed since
    /// `state` was read.
    async fn write_holders(&self, state: LockState) -> Result<bool> {
        let holders = state.holders.into_iter().map(|session| (session, true)).collect();
        let value =
            serde_json::to_vec(&SemaphoreValue { limit: self.limit, holders: Some(holders) })?;
        Ok(self.kv.put(&self.key(), &value, SEMAPHORE_FLAGS, Condition::Cas(state.cas)).await?)
    }

    /// Reads the current state, without blocking.
    async fn read_state(&self) -> Result<LockState> {
        let response = self.read(None).await?;
        self.parse_state(&response.content)
    }

    /// Reads the entries that [`Self::parse_state`] needs.
    async fn read(
        &self,
        blocking: Option<BlockingQuery>,
    ) -> Result<Indexed<Vec<Entry>>, RequestError> {
        // A semaphore also needs the contender keys, to determine which holders are alive.
        if self.limit > 1 {
            return self.kv.list(&self.directory, blocking).await;
        }
        let Indexed { index, content } = self.kv.get(&self.key(), blocking).await?;
        Ok(Indexed { index, content: content.into_iter().collect() })
    }

    /// Determines the holders from `entries`. Fails if the `.lock` key is used for another purpose.
    fn parse_state(&self, entries: &[Entry]) -> Result<LockState> {
        // The sessions that have acquired one of the keys. They are all alive, because a session
        // loses its keys when it ends.
        let live_sessions: BTreeSet<String> =
            entries.iter().filter_map(|entry| entry.session.clone()).collect();
        let is_contender = live_sessions.contains(&self.session);

        let key = self.key();
        let lock_entry = entries.iter().find(|entry| entry.key == key);
        // Narrow the live sessions down to the holders.
        let mut holders = live_sessions;
        match lock_entry {
            // Without the shared key nobody is a holder, even if contender keys exist.
            None => holders.clear(),
            // For a plain lock only `.lock` was read, so its session, if any, is the holder.
            Some(entry) if self.limit == 1 => {
                ensure!(entry.flags == LOCK_FLAGS, "Existing key does not match lock use");
            }
            Some(entry) => {
                let listed = self.listed_holders(entry)?;
                // A holder must be both listed and alive. The next write prunes the dead ones.
                holders.retain(|session| listed.contains_key(session));
            }
        }
        Ok(LockState {
            cas: lock_entry.map_or(0, |entry| entry.modify_index),
            holders,
            is_contender,
        })
    }

    /// Returns the holders that a semaphore's `.lock` entry lists, including dead ones. Fails if
    /// the entry is not a semaphore with the same limit.
    fn listed_holders(&self, entry: &Entry) -> Result<BTreeMap<String, bool>> {
        if entry.flags != SEMAPHORE_FLAGS {
            bail!("Existing key does not match semaphore use");
        }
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
