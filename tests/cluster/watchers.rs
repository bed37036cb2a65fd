//! Every change reaches every watcher: a blocking query never keeps waiting after a committed
//! write.
//!
//! [`Watchers`] records writes and blocking queries during the fault-injection tests in
//! `history.rs`. The tests in this file each cover one way of losing a server. They use the flag
//! `SLOW_SUSPICION` where gossip must not declare that server dead.

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::future::join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use herald_http_client::{HttpClient, Method, RequestError};
use herald_runtime::clock;

use crate::support::cluster::{SLOW_SUSPICION, Server, TestCluster, wait_until};
use crate::support::network::{Network, Partition};

const KEY: &str = "/v1/kv/watched";
/// The maximum lag, which is the time for which a blocking query keeps waiting after a write. On an
/// idle machine the lag is up to 2 s. A frozen process increases the lag. So does a newly started
/// server, which delays requests until it knows a leader.
const MAX_LAG: Duration = Duration::from_secs(8);
/// Delay between two writes, and after a failed request.
const INTERVAL: Duration = Duration::from_millis(100);
/// The index with which a read returns at once.
const NO_BLOCKING: u64 = 0;

fn http(ip: Ipv4Addr, request_timeout: Duration) -> HttpClient {
    HttpClient::new(format!("{ip}:8500").parse().unwrap(), None, request_timeout)
}

/// Reads the key and returns its modify index. `mode` holds further query parameters, such as
/// `consistent`, and is empty for the default consistency mode. The read blocks until the modify
/// index is above `index`, unless `index` is [`NO_BLOCKING`].
async fn read(ip: Ipv4Addr, mode: &str, index: u64) -> Result<u64, RequestError> {
    let path = format!("{KEY}?{mode}&index={index}&wait=60s");
    // The request's timeout is longer than the query's `wait`.
    let entries: Value = http(ip, Duration::from_secs(70)).get(&path).await?;
    Ok(entries[0]["ModifyIndex"].as_u64().unwrap())
}

/// Writes a new value, and returns the key's modify index from a consistent read after the write.
/// Returns `None` if either request fails.
async fn write(ip: Ipv4Addr) -> Option<u64> {
    let http = http(ip, Duration::from_secs(1));
    http.put(KEY, &json!(rand::random::<u64>())).await.ok()?;
    let entries: Value = http.get(&format!("{KEY}?consistent")).await.ok()?;
    entries[0]["ModifyIndex"].as_u64()
}

/// Like `write`, but retries until it succeeds.
async fn write_eventually(agent: &Server) -> u64 {
    let mut index = None;
    wait_until(async || {
        index = write(agent.client).await;
        index.is_some()
    })
    .await;
    index.unwrap()
}

/// A finished blocking query that waited for an index above `index`. It may have succeeded or
/// failed.
#[derive(Debug)]
struct Query {
    ip: Ipv4Addr,
    index: u64,
    sent: Instant,
    ended: Instant,
}

/// A modify index of the key.
#[derive(Debug)]
struct Commit {
    index: u64,
    /// A time by which `index` had been committed.
    observed: Instant,
}

/// The history of one key that is written continuously and watched on every agent.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    commits: RefCell<Vec<Commit>>,
    queries: RefCell<Vec<Query>>,
}

impl Watchers {
    /// Writes and watches on the agents at `ips` while `keep_running` returns true, and then until
    /// every watcher has seen the last write.
    pub(super) async fn run(&self, ips: &[Ipv4Addr], keep_running: impl Fn() -> bool) {
        // The modify index that every watcher must reach. It is set once `keep_running` returns
        // false.
        let final_index = std::cell::Cell::new(None);
        let writer = async {
            for ip in ips.iter().cycle() {
                let written = write(*ip).await;
                if let Some(index) = written {
                    self.commits.borrow_mut().push(Commit { index, observed: clock::now() });
                    if !keep_running() {
                        final_index.set(Some(index));
                        // Write once more, to wake the watchers that have already seen `index` and
                        // are blocked again.
                        wait_until(async || write(*ip).await.is_some()).await;
                        return;
                    }
                }
                sleep(INTERVAL).await;
            }
        };

        let watch = async |ip: Ipv4Addr, mode: &str| {
            let mut index = NO_BLOCKING;
            while final_index.get().is_none_or(|target| index < target) {
                let sent = clock::now();
                let result = read(ip, mode, index).await;
                let ended = clock::now();
                self.queries.borrow_mut().push(Query { ip, index, sent, ended });
                match result {
                    Ok(newer) => index = newer,
                    Err(_) => sleep(INTERVAL).await,
                }
            }
        };

        let watchers = ips.iter().flat_map(|ip| ["", "consistent"].map(|mode| watch(*ip, mode)));
        tokio::join!(writer, join_all(watchers));
    }

    /// Asserts that each query returned, with a result or an error, soon after a newer commit.
    pub(super) fn assert_no_missed_writes(self) {
        let commits = self.commits.take();
        let queries = self.queries.take();
        // Returns how long a query kept waiting although a newer commit existed, and the agent's
        // address. Returns `None` if there was no newer commit.
        let lag = |query: &Query| {
            let newer = commits.iter().find(|commit| commit.index > query.index)?;
            let due = query.sent.max(newer.observed);
            Some((query.ended.saturating_duration_since(due), query.ip))
        };
        let (longest, ip) = queries.iter().filter_map(lag).max().unwrap();
        eprintln!(
            "watchers: {} commits, {} queries, longest lag {longest:?}",
            commits.len(),
            queries.len()
        );
        assert!(longest <= MAX_LAG, "{ip} missed a write for {longest:?}");
    }
}

/// Awaits `queries`, and injects `fault` once `query_count` blocking queries are waiting on
/// `agent`. Panics if the queries do not return within [`MAX_LAG`] after the fault.
fn with_fault<T>(
    agent: &Server,
    query_count: u64,
    queries: impl Future<Output = T>,
    fault: impl Future<Output = ()>,
) -> impl Future<Output = T> {
    // Box both futures first; the returned future would otherwise hold several copies of each.
    let mut queries = Box::pin(queries);
    let inject = Box::pin(async move {
        wait_until(async || {
            agent.metric("herald_http_blocking_queries").await >= Some(query_count)
        })
        .await;
        fault.await;
    });
    async move {
        tokio::select! {
            results = &mut queries => return results,
            () = inject => {}
        }
        timeout(MAX_LAG, queries).await.expect("the queries return after the fault")
    }
}

#[tokio::test]
async fn blocking_queries_fail_when_their_server_loses_quorum() {
    // `rpc_hold_timeout` is how long a request waits for a leader. Set it high, so that the test
    // fails if a read waits that long.
    let long_hold_flag = r#"-hcl=performance { rpc_hold_timeout = "60s" }"#;
    // Test with the leader as the surviving server, and then with a follower.
    for offset in [0, 1] {
        let mut cluster = TestCluster::start_with(3, &[SLOW_SUSPICION, long_hold_flag]).await;
        let position = (cluster.wait_for_leader().await + offset) % 3;
        let survivor = cluster.servers.remove(position);
        let index = write_eventually(&survivor).await;

        // A stale query does not fail. It returns, and its header says that there is no leader.
        let stale = async {
            let path = format!("{KEY}?stale&index={index}&wait=60s");
            let result = survivor.http().send_and_decode::<Value>(Method::GET, &path, "").await;
            let (headers, _) = result.unwrap();
            headers["x-consul-knownleader"].clone()
        };
        let ip = survivor.client;
        let queries =
            async { tokio::join!(read(ip, "", index), read(ip, "consistent", index), stale) };
        let freeze = async {
            for server in &cluster.servers {
                server.signal(Signal::SIGSTOP);
            }
        };
        let (default, consistent, known_leader) = with_fault(&survivor, 3, queries, freeze).await;

        // A new read, such as a lock holder would send after the error, must not hang either.
        let new_read = timeout(MAX_LAG, read(ip, "consistent", NO_BLOCKING)).await.unwrap();
        for result in [default, consistent, new_read] {
            let error = result.unwrap_err().to_string();
            assert!(error.ends_with("500 (No cluster leader)"), "{error}");
        }
        assert_eq!(known_leader, "false");
    }
}

#[tokio::test]
async fn client_switches_away_from_a_frozen_server() {
    let cluster = TestCluster::with_slow_suspicion().await;
    let client = cluster.client_with("c", 9, &[SLOW_SUSPICION]);
    // The test does not know which server the client uses, so freeze each server in turn.
    for position in 0..3 {
        let index = write_eventually(&client).await;
        let fault = async {
            cluster.servers[position].signal(Signal::SIGSTOP);
            write_eventually(&cluster.servers[(position + 1) % 3]).await;
        };
        let result = with_fault(&client, 1, read(client.client, "", index), fault).await;
        assert!(result.unwrap() > index);
        cluster.servers[position].signal(Signal::SIGCONT);
        cluster.wait_for_leader().await;
    }
}

#[tokio::test]
async fn reads_fail_quickly_on_a_client_that_reaches_no_server() {
    let cluster = TestCluster::with_slow_suspicion().await;
    let client = cluster.client_with("c", 9, &[SLOW_SUSPICION]);
    let index = write_eventually(&client).await;
    let signal_servers = |signal| {
        for server in &cluster.servers {
            server.signal(signal);
        }
    };

    let query = read(client.client, "", index);
    let freeze = async { signal_servers(Signal::SIGSTOP) };
    with_fault(&client, 1, query, freeze).await.unwrap_err();
    // A new read, such as a lock holder would send after the error, must not hang either.
    let new_read = timeout(MAX_LAG, read(client.client, "consistent", NO_BLOCKING)).await;
    new_read.unwrap().unwrap_err();

    signal_servers(Signal::SIGCONT);
    write_eventually(&client).await;
}

/// Partitions each server from the other two in turn, while `agent` can still reach that server,
/// and asserts that a blocking query on `agent` gets the next write without an error.
async fn assert_watch_survives_partitions(
    network: &Network,
    cluster: &TestCluster,
    agent: &Server,
) {
    let ips: Vec<_> = cluster.servers.iter().map(|server| server.ip).collect();
    wait_until(async || agent.put(&format!("{KEY}?dc=dc1"), &json!(0)).await.is_ok()).await;
    for position in 0..3 {
        let other = &cluster.servers[(position + 1) % 3];
        let index = write_eventually(other).await;
        cluster.wait_for_same_catalog().await;

        let fault = async {
            network.partition_raft(position, &ips);
            write_eventually(other).await;
        };
        let query = read(agent.client, "dc=dc1&consistent", index);
        assert!(with_fault(agent, 1, query, fault).await.unwrap() > index);

        network.heal(position);
        cluster.wait_for_leader().await;
    }
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn client_switches_away_from_a_server_without_quorum() {
    let network = Network::new("watch-client", 4);
    let cluster = network.cluster_of(3).await;
    assert_watch_survives_partitions(&network, &cluster, &network.client(4)).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn remote_datacenter_switches_away_from_a_server_without_quorum() {
    let network = Network::new("watch-wan", 4);
    let cluster = network.cluster_of(3).await;
    let remote = network.start(4, &["-server", "-datacenter=dc2"].map(str::to_owned));
    let join = format!("/v1/agent/join/{}?wan=1", cluster.servers[0].ip);
    wait_until(async || remote.put(&join, &Value::Null).await.is_ok()).await;
    wait_until(async || {
        let members = remote.get("/v1/agent/members?wan=1").await.unwrap();
        // The three servers of dc1, and `remote` itself.
        members.as_array().unwrap().len() == 4
    })
    .await;
    assert_watch_survives_partitions(&network, &cluster, &remote).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn every_change_reaches_every_watcher_across_a_partition() {
    let network = Network::new("watchers", 4);
    let cluster = network.cluster_of(3).await;
    let client = network.client(4);
    write_eventually(&client).await;
    let agents = cluster.servers.iter().chain([&client]);
    let ips: Vec<_> = agents.map(|agent| agent.client).collect();

    let watchers = Watchers::default();
    let is_healed = std::cell::Cell::new(false);
    let partition = async {
        wait_until(async || watchers.commits.borrow().len() >= ips.len()).await;
        let follower = (cluster.wait_for_leader().await + 1) % 3;
        network.partition(follower, Partition::Full);
        // The partition outlasts `MAX_LAG`, so a query that waits until it heals fails the test.
        sleep(MAX_LAG + Duration::from_secs(2)).await;
        network.heal(follower);
        is_healed.set(true);
    };
    tokio::join!(partition, watchers.run(&ips, || !is_healed.get()));

    watchers.assert_no_missed_writes();
}
