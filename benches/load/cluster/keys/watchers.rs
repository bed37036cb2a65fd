//! Measures how quickly a change of one key wakes its watchers, while every other key also has a
//! watcher. A watcher is a client that repeats a blocking query.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, TryStreamExt};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use herald_runtime::clock::monotonic;

use super::{STORED_BYTES, key, new_value};
use crate::agent::{Agent, wait_until_idle};
use crate::cluster::Cluster;
use crate::http::Connection;
use crate::stats::Latencies;
use crate::time::scaled;

/// Maximum number of watchers of unchanged keys that connect to the leader. The rest connect to a
/// follower. A herald server accepts 16,384 HTTP connections, or only 7,500 if its limit on open
/// files is 20,000.
pub(super) const MAX_AT_LEADER: usize = 7_400;
/// Number of watchers of the key that changes.
const WATCHERS: usize = 10;
/// Maximum number of watchers that connect concurrently.
const MAX_CONNECTING: usize = 64;
/// The watched key is changed once for every this many stored keys.
const KEYS_PER_CHANGE: usize = 20;
/// Time allowed for the watchers' queries to start blocking before the key is changed.
const GRACE: Duration = Duration::from_millis(10);
/// The timeout for all changes together. It is shorter than the `wait` of the watchers' blocking
/// queries, so that a query that expires cannot be counted as a wake-up.
const TIMEOUT: Duration = Duration::from_secs(240);

/// The wake-ups caused by the changes.
pub(super) struct Wakeups {
    /// The time from sending a write until each watcher of the written key gets its response.
    pub(super) latencies: Latencies,
    /// Number of times that a watcher of an unchanged key was woken.
    pub(super) other_keys: usize,
}

/// Watches one key over its own connection.
struct Watcher {
    connection: Connection,
    path: String,
    index: u64,
}

impl Watcher {
    async fn open(server: &Agent, key: &str) -> Result<Self> {
        let mut watcher =
            Self { connection: server.connect().await?, path: format!("/v1/kv/{key}"), index: 0 };
        // With an index of 0, this first query returns at once, and provides the index to block on.
        watcher.wait().await?;
        Ok(watcher)
    }

    /// Waits for the next response, and returns whether its `X-Consul-Index` has grown.
    async fn wait(&mut self) -> Result<bool> {
        let path = format!("{}?index={}&wait=10m", self.path, self.index);
        let previous = self.index;
        self.index = self.connection.skim(&path).await?.index;
        Ok(self.index > previous)
    }
}

/// Starts a blocking query on each of the first `keys` keys. Then repeatedly changes one further
/// key under the same prefix, and measures the wake-ups.
pub(super) async fn measure(cluster: &Cluster, keys: usize) -> Result<Wakeups> {
    let leader_index = cluster.leader_index().await?;
    let leader = &cluster.servers[leader_index];
    let follower = &cluster.servers[(leader_index + 1) % 3];

    let connecting = Semaphore::new(MAX_CONNECTING);
    let opened = Cell::new(0);
    let woken = Cell::new(0);
    // A server closes idle connections. So each watcher sends its blocking query as soon as it is
    // connected, without waiting for the other watchers.
    let watch = async |number: usize| -> Result<()> {
        let server = if number < MAX_AT_LEADER { leader } else { follower };
        let permit = connecting.acquire().await?;
        let mut watcher = Watcher::open(server, &key(number)).await?;
        drop(permit);
        opened.update(|count| count + 1);
        loop {
            watcher.wait().await?;
            woken.update(|count| count + 1);
        }
    };
    let mut watchers: FuturesUnordered<_> = (0..keys).map(watch).collect();

    let changes = async {
        while opened.get() < keys {
            sleep(GRACE).await;
        }
        // Wait until the servers have received all the blocking queries, at which point they are
        // idle.
        wait_until_idle(&cluster.servers).await?;
        // The keys above are numbered `0..keys`, so none of their watchers watches `key(keys)`.
        change(leader, &key(keys), keys / KEYS_PER_CHANGE).await
    };
    tokio::select! {
        latencies = timeout(scaled(TIMEOUT), changes) => Ok(Wakeups {
            latencies: latencies.context("a change did not wake its watchers")??,
            other_keys: woken.get(),
        }),
        // This branch also drives the watchers, which end only if they fail.
        ended = watchers.try_next() => bail!("a watcher has ended: {ended:?}"),
    }
}

/// Writes `key` `changes` times, and returns the wake-up latencies of its watchers.
async fn change(server: &Agent, key: &str, changes: usize) -> Result<Latencies> {
    let mut writer = server.connect().await?;
    let path = format!("/v1/kv/{key}");
    // Create the key first, because a watcher's read of a missing key would fail.
    writer.put(&path, new_value(STORED_BYTES)).await?;
    let mut watchers = try_join_all((0..WATCHERS).map(|_| Watcher::open(server, key))).await?;

    let mut latencies = Latencies::default();
    for _ in 0..changes {
        let responses = watchers.iter_mut().map(async |watcher| {
            ensure!(watcher.wait().await?, "a response without a change");
            Ok(monotonic())
        });
        let write = async {
            sleep(GRACE).await;
            let sent = monotonic();
            writer.put(&path, new_value(STORED_BYTES)).await?;
            Ok(sent)
        };
        let (arrivals, sent) = tokio::try_join!(try_join_all(responses), write)?;
        for arrival in arrivals {
            latencies.push(arrival.duration_since(sent));
        }
    }
    Ok(latencies)
}
