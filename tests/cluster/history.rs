//! Linearizability tests under faults.
//!
//! Clients register, deregister, read and take locks on all servers, while servers are killed,
//! frozen, partitioned, terminated, restarted and wiped. The recorded history of operations must be
//! linearizable, and every change must reach every watcher.
//!
//! The test prints its random seed. The seed determines the operations and the faults, but not
//! their interleaving, so the same seed gives a similar run, not an identical one. To repeat a run,
//! or to run for longer:
//!
//! ```text
//! HERALD_HISTORY_SEED=7 HERALD_HISTORY_SECONDS=600 \
//!     cargo test --test suite -- --nocapture cluster::history::reads_and_changes
//! ```
//!
//! `HERALD_HISTORY_PARTITION_SECONDS` sets the length of partitions, and makes the first fault a
//! partition.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use herald_http_client::{HttpClient, RequestError};
use herald_runtime::clock;

use super::locks::{self, Locks};
use super::watchers::Watchers;
use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::history::{
    History, Keys, Operation, OperationCounts, OperationOutcome, assert_linearizable, client,
};
use crate::support::network::{Network, Partition};

/// Number of keys in use at a time. A key here is the name of a service, not a KV key. Its value is
/// the port of the service's only instance.
const KEYS: usize = 4;
/// Number of clients per key, and also the number of clients that contend for the lock in
/// `locks.rs`.
const CLIENTS: usize = 4;
/// Timeout of nine requests in ten. A server that has no leader delays a request before failing it,
/// and this timeout is longer than that delay.
const LONG_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one request in ten. Such a request may still be applied after its client has given
/// up.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

// The argument of `History::check`, which says whether `ReadLeased` operations are checked too.
const WITH_LEASED_READS: bool = true;
const WITHOUT_LEASED_READS: bool = false;

/// Executes an operation on the server at `ip`. `Read` is a consistent read, and `ReadLeased` is a
/// read in the default mode, which relies on the leader's lease.
async fn execute(
    ip: Ipv4Addr,
    timeout: Duration,
    key: &str,
    operation: Operation,
) -> OperationOutcome {
    let address = SocketAddr::from((ip, 8500)).to_string();
    let http = HttpClient::new(address.parse().unwrap(), None, timeout);
    let write_result = match operation {
        Operation::Register(port) => {
            let body = json!({"Node": key, "Address": "10.0.0.1",
                "Service": {"ID": key, "Service": key, "Port": port}});
            http.put("/v1/catalog/register", &body).await
        }
        Operation::Deregister => {
            let body = json!({"Node": key, "ServiceID": key});
            http.put("/v1/catalog/deregister", &body).await
        }
        Operation::Read => return read(&http, key, "?consistent").await,
        Operation::ReadLeased => return read(&http, key, "").await,
    };

    // `Rejected` means that the write certainly had no effect, and `Unknown` that it may have had
    // one.
    match write_result {
        Ok(_) => OperationOutcome::Done,
        Err(RequestError::Connect { .. }) => OperationOutcome::Rejected,
        Err(RequestError::Status { status, text }) => match (status.as_u16(), &*text) {
            (500, "No cluster leader") | (429, _) => OperationOutcome::Rejected,
            (500, text) if text.starts_with("write may have been stored") => {
                OperationOutcome::Unknown
            }
            (status, text) => panic!("{operation:?} got status {status}: {text}"),
        },
        Err(_) => OperationOutcome::Unknown,
    }
}

/// Reads the port of the service `key`. `mode` is the query string that selects the consistency
/// mode, such as `?stale`.
async fn read(http: &HttpClient, key: &str, mode: &str) -> OperationOutcome {
    let path = format!("/v1/catalog/service/{key}{mode}");
    let Ok(instances) = http.get::<Vec<Value>>(&path).await else {
        return OperationOutcome::Unknown;
    };
    assert!(instances.len() <= 1, "{instances:?}");
    OperationOutcome::Saw(instances.first().map(|instance| {
        let port = instance["ServicePort"].as_u64().unwrap();
        u16::try_from(port).unwrap()
    }))
}

/// The name under which wipes are counted. A wipe restarts a server without its Raft directory.
const WIPED: &str = "a server wiped";

/// A fault other than a wipe.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Freeze,
    Terminate,
    KillAll,
    Partition,
}

/// How the target of a fault is chosen.
#[derive(Clone, Copy)]
enum Target {
    Leader,
    /// A random server, which may happen to be the leader.
    Any,
}

/// Injects faults one at a time, and counts them by kind.
struct Faults {
    random: StdRng,
    counts: BTreeMap<&'static str, usize>,
}

impl Faults {
    async fn random_delay(&mut self, milliseconds: std::ops::Range<u64>) {
        let delay = self.random.random_range(milliseconds);
        tokio::time::sleep(Duration::from_millis(delay)).await;
    }

    fn random_fault(&mut self) -> Fault {
        match self.random.random_range(0..9) {
            0 | 1 => Fault::Kill,
            2 | 3 => Fault::Freeze,
            4 | 5 => Fault::Terminate,
            6 => Fault::KillAll,
            _ => Fault::Partition,
        }
    }

    /// Injects one fault and undoes it. Two times in three, waits for a leader and targets it.
    /// Otherwise targets a random server, without waiting for the cluster to recover from the
    /// previous fault.
    async fn inject_next(&mut self, cluster: &mut TestCluster, network: Option<&Network>) {
        let target = if self.random.random_range(0..3) > 0 { Target::Leader } else { Target::Any };
        let index = match target {
            Target::Leader => cluster.wait_for_leader().await,
            Target::Any => self.random.random_range(0..cluster.servers.len()),
        };

        let partition_ms =
            env_number("HERALD_HISTORY_PARTITION_SECONDS").map(|seconds| seconds * 1_000);
        // `counts` is empty only before the first fault.
        let force_partition = partition_ms.is_some() && self.counts.is_empty();
        // Every run has a wipe among its first faults. Apart from that, one fault in eight is a
        // wipe.
        let is_wipe_due = self.counts.len() == 1 && !self.counts.contains_key(WIPED);
        if !force_partition && (is_wipe_due || self.random.random_range(0..8) == 0) {
            return self.wipe(cluster, index, network).await;
        }

        let mut fault = if force_partition { Fault::Partition } else { self.random_fault() };
        if fault == Fault::Partition && network.is_none() {
            fault = Fault::Kill;
        }

        let server = &mut cluster.servers[index];
        match fault {
            Fault::Kill => {
                server.kill();
                self.random_delay(0..1_500).await;
                server.start();
            }
            Fault::Freeze => {
                server.signal(Signal::SIGSTOP);
                self.random_delay(1_000..2_000).await;
                server.signal(Signal::SIGCONT);
            }
            Fault::Terminate => {
                server.terminate().await;
                self.random_delay(0..1_000).await;
                server.start();
            }
            Fault::KillAll => {
                cluster.servers.iter_mut().for_each(Server::kill);
                cluster.servers.iter_mut().for_each(Server::start);
            }
            Fault::Partition => {
                let network = network.expect("without a network, the server is killed instead");
                let kinds = [Partition::Full, Partition::Inbound];
                network.partition(index, kinds[self.random.random_range(0..kinds.len())]);
                let length_ms = match partition_ms {
                    Some(minimum) => minimum..minimum + 500,
                    None => 1_000..2_500,
                };
                self.random_delay(length_ms).await;
                network.heal(index);
            }
        }

        *self.counts.entry(count_name(fault, target)).or_default() += 1;
        self.random_delay(100..1_000).await;
    }

    /// Restarts a server without its Raft directory. With a `network`, another server is
    /// partitioned before the wipe, and reconnected after it.
    async fn wipe(&mut self, cluster: &mut TestCluster, index: usize, network: Option<&Network>) {
        // Raft survives the loss of only one log out of three. A server answers DNS queries only once
        // its log is complete, so this waits for the end of the previous wipe.
        for server in &cluster.servers {
            let addresses = async || server.try_addresses("consul").await.unwrap_or_default();
            wait_until(async || !addresses().await.is_empty()).await;
        }

        // Choose one of the two servers that are not wiped.
        let other = (index + self.random.random_range(1..3)) % cluster.servers.len();
        if let Some(network) = network {
            network.partition(other, Partition::Full);
            self.random_delay(1_000..2_000).await;
        }
        let server = &mut cluster.servers[index];
        server.kill();
        std::fs::remove_dir_all(server.directory.0.join("data/raft")).unwrap();
        server.start();
        if let Some(network) = network {
            network.heal(other);
        }

        *self.counts.entry(WIPED).or_default() += 1;
        self.random_delay(100..1_000).await;
    }
}

/// Returns the name under which a fault is counted.
fn count_name(fault: Fault, target: Target) -> &'static str {
    match (fault, target) {
        (Fault::Kill, Target::Leader) => "the leader killed",
        (Fault::Kill, Target::Any) => "a server killed",
        (Fault::Freeze, Target::Leader) => "the leader stopped",
        (Fault::Freeze, Target::Any) => "a server stopped",
        (Fault::Terminate, Target::Leader) => "the leader ended",
        (Fault::Terminate, Target::Any) => "a server ended",
        (Fault::Partition, Target::Leader) => "the leader cut off",
        (Fault::Partition, Target::Any) => "a server cut off",
        (Fault::KillAll, _) => "all killed",
    }
}

/// Reads a number from an environment variable.
fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().expect("the variable is a number"))
}

/// Runs clients against all servers while injecting faults for `duration`. Returns the fault
/// injector, which has counted the faults.
async fn run(
    cluster: &mut TestCluster,
    network: Option<&Network>,
    seed: u64,
    duration: Duration,
    keys: &[Keys],
    locks: &Locks,
) -> Faults {
    let ips: Vec<_> = cluster.servers.iter().map(|server| server.client).collect();
    let running = Cell::new(true);

    let clients = (0..keys.len() * CLIENTS).map(|number| {
        // Each generator gets its own seed: above `seed` for these clients, below it for the lock's
        // contenders, and `seed` itself for the faults.
        let random = StdRng::seed_from_u64(seed.wrapping_add(1 + number as u64));
        let run_operation = async |random: &mut StdRng, key: &str, operation| {
            let ip = ips[random.random_range(0..ips.len())];
            let timeout = match random.random_range(0..10) {
                0 => SHORT_TIMEOUT,
                _ => LONG_TIMEOUT,
            };
            let delay = Duration::from_millis(random.random_range(0..50));
            tokio::time::sleep(delay).await;
            execute(ip, timeout, key, operation).await
        };
        let keys = &keys[number % keys.len()];
        client(number, keys, random, || running.get(), run_operation)
    });

    let contenders = (1..=CLIENTS as u64).map(|number| {
        let random = StdRng::seed_from_u64(seed.wrapping_sub(number));
        locks.client(&ips, random, || running.get())
    });

    let mut faults = Faults { random: StdRng::seed_from_u64(seed), counts: BTreeMap::new() };
    let inject_faults = async {
        let until = clock::now() + duration;
        while clock::now() < until {
            faults.inject_next(cluster, network).await;
        }
        // Let the operations in flight complete on a healthy cluster.
        cluster.wait_for_leader().await;
        // On a busy machine, the faults can leave too little time for two clients to contend.
        wait_until(async || locks.has_seen_contention()).await;
        running.set(false);
    };

    let watchers = Watchers::default();
    let watch = Box::pin(watchers.run(&ips, || running.get()));
    tokio::join!(inject_faults, join_all(clients), join_all(contenders), watch);
    watchers.assert_no_missed_writes();
    faults
}

/// Reads each key once more, rotating through the servers, to check that no committed write was
/// lost.
async fn read_all(cluster: &TestCluster, keys: &[Keys]) {
    let all = keys.iter().flat_map(Keys::all);
    for (index, (key, history)) in all.enumerate() {
        let server = &cluster.servers[index % cluster.servers.len()];
        wait_until(async || {
            // `usize::MAX` is a client number that no other client has.
            let number = history.record_call(Operation::Read, usize::MAX);
            let outcome = execute(server.client, LONG_TIMEOUT, &key, Operation::Read).await;
            history.record_outcome(number, outcome);
            outcome != OperationOutcome::Unknown
        })
        .await;
    }
}

#[tokio::test]
async fn reads_and_changes_are_linearizable_under_crashes_and_freezes() {
    check_history(None).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn reads_and_changes_are_linearizable_under_partitions_too() {
    check_history(Some(Network::new("history", 3))).await;
}

/// Records a history under faults and checks it. With a `network`, the faults include partitions.
async fn check_history(network: Option<Network>) {
    let seed = env_number("HERALD_HISTORY_SEED").unwrap_or_else(|| rand::random::<u32>().into());
    let seconds = env_number("HERALD_HISTORY_SECONDS").unwrap_or(12);
    eprintln!("HERALD_HISTORY_SEED={seed} HERALD_HISTORY_SECONDS={seconds}");

    let mut cluster = TestCluster::empty();
    if let Some(network) = &network {
        cluster = network.cluster_with(3, &[locks::MIN_TTL_FLAG]).await;
    } else {
        for number in 1..=3 {
            cluster.add(number, &["-bootstrap-expect=3", locks::MIN_TTL_FLAG]);
        }
    }
    let node = json!({"Node": locks::NODE, "Address": "10.0.0.1"});
    wait_until(async || cluster.servers[0].put("/v1/catalog/register", &node).await.is_ok()).await;

    let locks = Locks::default();
    let keys: Vec<_> = (0..KEYS).map(|number| Keys::new(&format!("key{number}"))).collect();
    let duration = Duration::from_secs(seconds);
    let faults = run(&mut cluster, network.as_ref(), seed, duration, &keys, &locks).await;
    read_all(&cluster, &keys).await;

    let counts: OperationCounts = assert_linearizable(&keys);
    locks.assert_linearizable(&cluster.servers[0].http()).await;
    eprintln!("{counts:?}\n{:?}", faults.counts);
    for server in &cluster.servers {
        eprintln!("{}: {:?}", server.name, server.digest().await);
    }
    cluster.wait_for_same_catalog().await;
    assert!(!faults.counts.is_empty());
    assert!(counts.writes > 0 && counts.reads > 0 && counts.leased > 0);
}

#[tokio::test]
async fn checker_detects_a_stale_read() {
    let mut cluster = TestCluster::start(3).await;
    let leader = cluster.wait_for_leader().await;
    let isolated = (leader + 1) % 3;
    let key = "key";

    // Record the same writes in two histories. One ends with a consistent read, the other with a
    // stale read.
    let consistent = History::default();
    let stale = History::default();
    // The numbers of the two clients in the histories.
    let writer = 0;
    let reader = 1;
    let record = async |server: &Server, operation| {
        wait_until(async || {
            let consistent_call = consistent.record_call(operation, writer);
            let stale_call = stale.record_call(operation, writer);
            let outcome = execute(server.ip, LONG_TIMEOUT, key, operation).await;
            consistent.record_outcome(consistent_call, outcome);
            stale.record_outcome(stale_call, outcome);
            outcome == OperationOutcome::Done
        })
        .await;
    };
    record(&cluster.servers[leader], Operation::Register(1)).await;
    // A server persists that a Raft entry is committed only when it appends the next entry, so
    // write once more.
    cluster.servers[leader].register("later", Ipv4Addr::LOCALHOST).await.unwrap();
    cluster.wait_for_same_catalog().await;

    // One server misses the second write, and later runs alone.
    cluster.servers[isolated].kill();
    record(&cluster.servers[leader], Operation::Register(2)).await;
    cluster.servers.iter_mut().filter(|server| server.is_running()).for_each(Server::kill);
    cluster.servers[isolated].start();

    let address = SocketAddr::from((cluster.servers[isolated].ip, 8500)).to_string();
    let http = HttpClient::new(address.parse().unwrap(), None, LONG_TIMEOUT);
    let number = stale.record_call(Operation::Read, reader);
    wait_until(async || {
        let outcome = read(&http, key, "?stale").await;
        if outcome == OperationOutcome::Unknown {
            return false;
        }
        stale.record_outcome(number, outcome);
        true
    })
    .await;
    let number = consistent.record_call(Operation::Read, reader);
    consistent.record_outcome(number, read(&http, key, "?consistent").await);

    // The consistent read got no answer, which is no violation. The stale read saw the old port.
    consistent.check(WITH_LEASED_READS).unwrap();
    let violation = stale.check(WITH_LEASED_READS).unwrap_err().to_string();
    assert!(violation.contains("Saw(Some(1))"), "{violation}");
}

/// Builds a history from tuples of operation, outcome, start time and end time. Times must be below
/// 20.
fn history<const N: usize>(operations: [(Operation, OperationOutcome, u32, u32); N]) -> History {
    let history = History::default();
    let mut call_numbers = [0; N];
    for instant in 0..20 {
        for (index, (operation, outcome, start, end)) in operations.iter().enumerate() {
            if *start == instant {
                call_numbers[index] = history.record_call(*operation, index);
            }
            if *end == instant {
                history.record_outcome(call_numbers[index], *outcome);
            }
        }
    }
    history
}

#[test]
fn linearizable_histories_are_accepted() {
    use {Operation::*, OperationOutcome::*};
    // The writes take effect in the reverse order of their start.
    let reversed = history([
        (Register(1), Done, 0, 9),
        (Register(2), Done, 1, 10),
        (Read, Saw(Some(2)), 2, 3),
        (Read, Saw(Some(1)), 4, 5),
    ]);
    reversed.check(WITH_LEASED_READS).unwrap();

    // A write with an unknown outcome may be applied late, or never.
    let late = history([
        (Register(1), Unknown, 0, 1),
        (Register(2), Done, 2, 3),
        (Read, Saw(Some(2)), 4, 5),
        (Read, Saw(Some(1)), 6, 7),
        (Deregister, Unknown, 8, 9),
        (Read, Saw(Some(1)), 10, 11),
    ]);
    late.check(WITH_LEASED_READS).unwrap();
    History::default().check(WITH_LEASED_READS).unwrap();
}

#[test]
fn non_linearizable_histories_are_rejected() {
    use {Operation::*, OperationOutcome::*};
    let lost = history([(Register(1), Done, 0, 1), (Read, Saw(None), 2, 3)]);
    let regressed = history([
        (Register(1), Done, 0, 1),
        (Register(2), Done, 2, 9),
        (Read, Saw(Some(2)), 3, 4),
        (Read, Saw(Some(1)), 5, 6),
    ]);
    let rejected = history([(Register(1), Rejected, 0, 1), (Read, Saw(Some(1)), 2, 3)]);
    // The reads are explained only if the single write takes effect twice.
    let twice = history([
        (Register(1), Done, 0, 9),
        (Read, Saw(Some(1)), 1, 2),
        (Deregister, Done, 3, 4),
        (Read, Saw(Some(1)), 5, 6),
    ]);
    for invalid in [lost, regressed, rejected, twice] {
        invalid.check(WITH_LEASED_READS).unwrap_err();
    }
}

#[test]
fn leased_reads_can_be_excluded_and_a_violation_report_omits_irrelevant_operations() {
    use {Operation::*, OperationOutcome::*};
    let history = history([
        (Register(1), Done, 0, 1),
        (Read, Saw(Some(1)), 2, 3),
        (Register(2), Done, 4, 5),
        (ReadLeased, Saw(Some(1)), 6, 7),
        (Deregister, Done, 8, 9),
    ]);
    history.check(WITHOUT_LEASED_READS).unwrap();
    let report = history.check(WITH_LEASED_READS).unwrap_err().to_string();
    // The first column numbers the events, and `#N` refers to the call that is event N. The first
    // read and the deregistration are irrelevant to the violation.
    let expected = "   0 client 0 calls Register(1) (#0)\n   \
                    1          #0 ends: Done\n   \
                    4 client 2 calls Register(2) (#4)\n   \
                    5          #4 ends: Done\n   \
                    6 client 3 calls ReadLeased (#6)\n   \
                    7          #6 ends: Saw(Some(1))\n";
    assert_eq!(report, expected);
}
