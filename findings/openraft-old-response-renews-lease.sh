#!/usr/bin/env bash
# openraft 0.10.0-alpha.37 renews the leader's lease with a response that a follower sent before the lease expired.
#
# With a pipelined `stream_append`, a response is credited to the newest request that ends at the same entry, although
# responses arrive in the order of their requests. A request that only carries a new commit index ends at the same entry
# as the one before it. The response to that earlier request thus counts as an acknowledgement of the later one, which
# the follower may never receive.
#
# Output seen with three voters and a lease of 300 ms. Both followers acknowledge one write, the responses are delayed
# by a second, and no later request is delivered:
#   after the first response: last quorum is older than the lease, lease read refused
#   after the second response: last quorum is within the lease, lease read granted
#
# Where it matters: a leader that resumes after a pause serves `ReadPolicy::LeaseRead`, although another may be elected.
# The release 0.10.2 refuses both reads.
#
# Needs cargo. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "probe"
edition = "2021"

[dependencies]
futures-util = "0.3"
openraft = { version = "=0.10.0-alpha.37", features = ["type-alias"] }
# openraft accepts later releases of its own crates, with which it does not compile.
openraft-legacy = "=0.10.0-alpha.37"
openraft-macros = "=0.10.0-alpha.37"
openraft-memstore = "=0.10.0-alpha.37"
openraft-rt = "=0.10.0-alpha.37"
openraft-rt-tokio = "=0.10.0-alpha.37"
tokio = { version = "1", features = ["macros", "rt", "sync", "time"] }

[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
use std::collections::BTreeSet;
use std::future::{pending, Future};
use std::io::Cursor;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{unfold, BoxStream};
use futures_util::{Stream, StreamExt};
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::*;
use openraft::{Config, Instant, ReadPolicy};
use openraft_memstore::{new_mem_store, ClientRequest, IntoMemClientRequest, MemStateMachine, TypeConfig as C};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

const LEASE: Duration = Duration::from_millis(300);

struct Node {
    raft: Raft<C, Arc<MemStateMachine>>,
    /// While false, responses are delayed.
    responds: watch::Sender<bool>,
    /// While false, requests without entries are lost.
    is_reachable: watch::Sender<bool>,
}

static NODES: OnceLock<Vec<Node>> = OnceLock::new();

struct Network;
struct Client(&'static Node);

impl RaftNetworkFactory<C> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, _: &()) -> Client {
        Client(&NODES.get().unwrap()[target as usize])
    }
}

impl RaftNetworkV2<C> for Client {
    type SnapshotData = Cursor<Vec<u8>>;

    async fn append_entries(&mut self, _: AppendEntriesRequest<C>, _: RPCOption) -> Result<AppendEntriesResponse<C>, RPCError<C>> {
        unreachable!("only the default stream_append calls this")
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<C>, RPCError<C>>>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
    {
        let node = self.0;
        let (sender, receiver) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(request) = input.next().await {
                if request.entries.is_empty() && !*node.is_reachable.borrow() {
                    return pending().await;
                }
                let previous = request.prev_log_id;
                let last = request.entries.last().map(|it| it.log_id).or(previous);
                let response = node.raft.append_entries(request).await.unwrap();
                let _ = sender.send(response.into_stream_result(previous, last));
            }
        });
        let responses = unfold(receiver, move |mut receiver| async move {
            let response = receiver.recv().await?;
            node.responds.subscribe().wait_for(|it| *it).await.unwrap();
            Some((Ok(response), receiver))
        });
        Box::pin(async move { Ok(responses.boxed()) })
    }

    async fn vote(&mut self, request: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        Ok(self.0.raft.vote(request).await.unwrap())
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<C>,
        _: SnapshotOf<C, Self::SnapshotData>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        unreachable!("the log is never purged")
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let config = Config {
        election_timeout_max: LEASE.as_millis() as u64,
        enable_elect: false,
        enable_heartbeat: false,
        ..Config::default()
    };
    let config = Arc::new(config.validate().unwrap());
    let mut nodes = Vec::new();
    for id in 0..3 {
        let (log, state_machine) = new_mem_store();
        let raft = Raft::new(id, config.clone(), Network, log, state_machine).await.unwrap();
        nodes.push(Node { raft, responds: watch::Sender::new(true), is_reachable: watch::Sender::new(true) });
    }
    let (leader, followers) = NODES.get_or_init(|| nodes).split_first().unwrap();
    let leader = &leader.raft;
    leader.initialize(BTreeSet::from([0, 1, 2])).await.unwrap();
    for follower in followers {
        follower.raft.wait(Some(Duration::from_secs(10))).applied_index(Some(1), "first entry").await.unwrap();
    }
    sleep(LEASE / 10).await;

    for follower in followers {
        follower.responds.send_replace(false);
        follower.is_reachable.send_replace(false);
    }
    tokio::spawn(leader.client_write(ClientRequest::make_request("probe", 1)));
    sleep(Duration::from_secs(1)).await;

    // The first response commits the write, so the leader sends the new commit index to both followers.
    let mut seen = Vec::new();
    for (follower, name) in followers.iter().zip(["first", "second"]) {
        follower.responds.send_replace(true);
        sleep(LEASE / 10).await;
        let is_recent = leader.metrics().borrow_watched().last_quorum_acked.unwrap().elapsed() < LEASE;
        let read = timeout(LEASE / 10, leader.ensure_linearizable(ReadPolicy::LeaseRead)).await;
        let is_granted = matches!(read, Ok(Ok(_)));
        println!(
            "after the {name} response: last quorum is {} the lease, lease read {}",
            if is_recent { "within" } else { "older than" },
            if is_granted { "granted" } else { "refused" },
        );
        seen.push((is_recent, is_granted));
    }
    std::process::exit((seen != [(false, false), (true, true)]).into());
}
RUST
echo "openraft 0.10.0-alpha.37"
cargo run --quiet
