//! Changes one key at the leader, while a reader of each other key is blocked.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, TryStreamExt};
use herald::clock::monotonic;
use tokio::sync::Semaphore;

use super::loads::{STORED_OCTETS, key, new_value};
use crate::connection::Connection;
use crate::servers::{Cluster, Server};

/// Readers of the key that changes.
const READERS: usize = 10;
/// Most readers of other keys at the leader; the rest ask a follower. A server of herald takes
/// 8,192 connections over HTTP, and 7,500 where it may open 20,000 files.
pub(super) const AT_LEADER: usize = 7_400;
/// Readers that connect at once.
const OPENING: usize = 64;
/// Readers of other keys for each change that is made.
const OTHERS_PER_CHANGE: usize = 20;
/// How long the readers of the key get to block before it changes.
const BLOCKING: Duration = Duration::from_millis(10);
/// Longest time for all changes; the readers ask for a longer wait.
const PATIENCE: Duration = Duration::from_secs(240);

/// What the changes have woken.
#[derive(Default)]
pub(super) struct Wakeups {
    /// From sending a write to the answer for each reader of its key.
    pub(super) latencies: Vec<Duration>,
    /// Answers for readers of other keys.
    pub(super) others: usize,
}

/// Follows one key over a connection of its own.
struct Reader {
    connection: Connection,
    path: String,
    index: u64,
}

impl Reader {
    async fn open(server: &Server, key: &str) -> Result<Self> {
        let mut reader = Self {
            connection: server.connect().await?,
            path: format!("/v1/kv/{key}"),
            index: 0,
        };
        reader.wait().await?;
        Ok(reader)
    }

    /// Waits for the next answer, and says whether its index has grown.
    async fn wait(&mut self) -> Result<bool> {
        let path = format!("{}?index={}&wait=10m", self.path, self.index);
        let answer = self.connection.long_poll(&path).await?;
        let index = answer.headers().get("X-Consul-Index").context("no index")?;
        let before = std::mem::replace(&mut self.index, index.to_str()?.parse()?);
        Ok(self.index > before)
    }
}

/// Blocks a reader on each of the first `keys` keys, and changes their next sibling.
pub(super) async fn measure(cluster: &Cluster, keys: usize) -> Result<Wakeups> {
    let (leader, follower) = cluster.leader_and_follower().await?;
    let (opening, opened, others) = (Semaphore::new(OPENING), Cell::new(0), Cell::new(0));
    // Each reader blocks as soon as it is open: a server closes idle connections.
    let count_answers = async |number: usize| -> Result<()> {
        let server = if number < AT_LEADER { leader } else { follower };
        let turn = opening.acquire().await?;
        let mut reader = Reader::open(server, &key(number)).await?;
        drop(turn);
        opened.set(opened.get() + 1);
        loop {
            reader.wait().await?;
            others.set(others.get() + 1);
        }
    };
    let mut blocked: FuturesUnordered<_> = (0..keys).map(count_answers).collect();
    let changes = async {
        while opened.get() < keys {
            tokio::time::sleep(BLOCKING).await;
        }
        // The servers are quiet once they have taken all those requests.
        cluster.quiet().await?;
        change(leader, &key(keys), keys / OTHERS_PER_CHANGE).await
    };
    tokio::select! {
        latencies = tokio::time::timeout(PATIENCE, changes) => Ok(Wakeups {
            latencies: latencies.context("a change did not wake its readers")??,
            others: others.get(),
        }),
        ended = blocked.try_next() => bail!("a reader has ended: {ended:?}"),
    }
}

async fn change(server: &Server, key: &str, changes: usize) -> Result<Vec<Duration>> {
    let (mut writer, path) = (server.connect().await?, format!("/v1/kv/{key}"));
    writer.put(&path, new_value(STORED_OCTETS)).await?;
    let mut readers = try_join_all((0..READERS).map(|_| Reader::open(server, key))).await?;
    let mut latencies = Vec::new();
    for _ in 0..changes {
        let woken = readers.iter_mut().map(async |reader| {
            ensure!(reader.wait().await?, "an answer without a change");
            Ok(monotonic())
        });
        let written = async {
            tokio::time::sleep(BLOCKING).await;
            let sent = monotonic();
            writer.put(&path, new_value(STORED_OCTETS)).await?;
            Ok(sent)
        };
        let (woken, sent) = tokio::try_join!(try_join_all(woken), written)?;
        latencies.extend(woken.iter().map(|at| at.duration_since(sent)));
    }
    Ok(latencies)
}
