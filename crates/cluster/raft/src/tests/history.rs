//! Linearizability tests: clients write and read on all servers while messages are dropped or
//! delayed, servers are partitioned, and leaders step down. A schedule is one run with a random
//! sequence of faults. Its seed determines the faults and the clients' choices, but not how they
//! interleave.
//!
//! By default, four schedules run one after another. Concurrent schedules would share a thread, and
//! in a debug build four clusters saturate that thread, so that elections never finish on a busy
//! machine. To run many schedules, several at once:
//!
//! ```text
//! HERALD_HISTORY_SCHEDULES=200 HERALD_HISTORY_TOGETHER=8 HERALD_HISTORY_SEED=1 \
//!     cargo test -p herald-raft -- --nocapture tests::history
//! ```

#[path = "../../../../../tests/support/history.rs"]
mod record;

use std::cell::Cell;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use record::{
    Keys, Operation as ClientOperation, OperationCounts, OperationOutcome, assert_linearizable,
    client, count,
};

use herald_store::catalog::Registration;
use herald_types::{Address, Meta, Service, Weights};

use super::*;

/// The number of keys in use at any one time in a schedule.
const KEYS: usize = 2;
/// The number of clients per key.
const CLIENTS: usize = 5;
/// The number of faults in one schedule.
const FAULTS: usize = 10;
/// How long writes and reads wait for a leader.
const HOLD_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a write waits for its outcome.
const DEADLINE: Duration = Duration::from_millis(1_500);

/// Returns an operation that writes a key. In these tests, a key is a service in the catalog, and
/// the key's value is the service's port.
fn register(key: &str, port: u16) -> Operation {
    Operation::Register(Box::new(Registration {
        node: herald_types::Node {
            id: None,
            name: key.parse().unwrap(),
            address: Address::from_text("10.0.0.1"),
            tagged_addresses: BTreeMap::new(),
            meta: Meta::default(),
            locality: None,
        },
        skip_node_update: false,
        service: Some(Service {
            id: key.parse().unwrap(),
            name: key.parse().unwrap(),
            tags: Arc::new([]),
            address: Address::None,
            port,
            meta: Meta::default(),
            weights: Weights::default(),
            enable_tag_override: false,
            tagged_addresses: None,
            passthrough: None,
        }),
        checks: Vec::new(),
    }))
}

fn deregister(key: &str) -> Operation {
    let node = key.parse().unwrap();
    let service_id = key.parse().unwrap();
    Operation::Deregister(Deregistration::Service(node, service_id))
}

async fn write_key(server: &TestServer, operation: Operation) -> OperationOutcome {
    let command = Command::new(rand::random(), vec![operation]);
    let context = RequestContext::default();
    match server.raft.propose(&context, command).await {
        Ok(Outcome::Applied { .. }) => OperationOutcome::Done,
        Ok(Outcome::Refused(refusal)) => panic!("{refusal}"),
        Err(ProposeError::NoLeader | ProposeError::Busy { .. } | ProposeError::Backlog { .. }) => {
            OperationOutcome::Rejected
        }
        Err(ProposeError::Deadline { .. }) => OperationOutcome::Unknown,
        Err(error @ (ProposeError::TooLarge { .. } | ProposeError::DiskFull)) => panic!("{error}"),
    }
}

/// Reads `key` from the server's own state, without contacting the leader.
fn read_local(server: &TestServer, key: &str) -> OperationOutcome {
    let state = server.reader.state();
    let service = state.catalog.service(&key.parse().unwrap());
    let instance = service.and_then(|service| service.instances().next());
    OperationOutcome::Saw(instance.map(|instance| instance.service.port))
}

async fn read_key(server: &TestServer, key: &str, consistency: Consistency) -> OperationOutcome {
    match server.raft.wait_until_fresh(consistency).await {
        Ok(_) => read_local(server, key),
        Err(_) => OperationOutcome::Unknown,
    }
}

async fn execute(server: &TestServer, key: &str, operation: ClientOperation) -> OperationOutcome {
    match operation {
        ClientOperation::Register(port) => write_key(server, register(key, port)).await,
        ClientOperation::Deregister => write_key(server, deregister(key)).await,
        ClientOperation::Read => read_key(server, key, Consistency::Consistent).await,
        ClientOperation::ReadLeased => read_key(server, key, Consistency::Default).await,
    }
}

/// Injects one random fault on top of the earlier ones, or clears all faults. Then sleeps for a
/// random time.
async fn inject_fault(cluster: &Cluster, random: &mut StdRng) {
    let network = &cluster.network;
    let servers = &cluster.servers;
    let mut random_server = || &servers[random.random_range(0..servers.len())];
    let leader = match servers.iter().find(|server| server.status().is_leader()) {
        Some(leader) => leader,
        None => random_server(),
    };
    let one = random_server();
    let other = random_server();

    match random.random_range(0..9) {
        0 => network.isolate(leader.id()),
        1 => network.isolate(one.id()),
        2 => network.cut(one.id(), other.id()),
        // The leader can send but not receive.
        3 => {
            for follower in servers.iter().filter(|server| server.id() != leader.id()) {
                network.cut(follower.id(), leader.id());
            }
        }
        // Case 4 drops up to 20% of the messages, and case 5 only delays them.
        4 => network.set_faults(random.random_range(0..200), Duration::from_millis(30)),
        5 => network.set_faults(0, Duration::from_millis(random.random_range(0..300))),
        6 => drop(leader.raft.step_down().await),
        // Two of the nine cases clear all faults, and restore the network's default delay.
        _ => {
            network.heal();
            network.set_faults(0, Duration::from_millis(2));
        }
    }

    let delay = random.random_range(50..900);
    tokio::time::sleep(Duration::from_millis(delay)).await;
}

/// Runs clients against three or five servers until all faults are over. Then checks that the
/// history of each key (its recorded operations and their outcomes) is linearizable.
async fn run_schedule(seed: u64) -> OperationCounts {
    let mut random = StdRng::seed_from_u64(seed);
    let size = if random.random_bool(0.5) { 3 } else { 5 };
    let configs = (1..=size).map(|number| Config {
        hold_timeout: HOLD_TIMEOUT,
        queue_limits: QueueLimits { deadline: DEADLINE, ..QueueLimits::default() },
        ..config(number, None)
    });
    let cluster = Cluster::from_configs(configs.collect()).await;
    let keys = ["a", "b"].map(Keys::new);
    assert_eq!(keys.len(), KEYS);

    let running = Cell::new(true);
    let client_runs = (0..KEYS * CLIENTS).map(|number| {
        let random = StdRng::seed_from_u64(random.random());
        let cluster = &cluster;
        let running = &running;
        let run_operation = async move |random: &mut StdRng, key: &str, operation| {
            let server = &cluster.servers[random.random_range(0..cluster.servers.len())];
            let delay = Duration::from_millis(random.random_range(0..40));
            tokio::time::sleep(delay).await;
            execute(server, key, operation).await
        };
        client(number, &keys[number % KEYS], random, || running.get(), run_operation)
    });
    let clients = join_all(client_runs.collect::<Vec<_>>());

    let faults = async {
        for _ in 0..FAULTS {
            inject_fault(&cluster, &mut random).await;
        }
        cluster.network.heal();
        cluster.network.set_faults(0, Duration::from_millis(2));
        eventually("a leader is elected again", async || {
            let outcome = read_key(&cluster.servers[0], "a", Consistency::Consistent).await;
            outcome != OperationOutcome::Unknown
        })
        .await;
        // The cluster may have had no leader during all of the faults, and a history without
        // successful operations proves nothing.
        eventually("each kind of operation succeeds", async || {
            let counts = count(&keys);
            counts.writes > 0 && counts.reads > 0 && counts.leased > 0
        })
        .await;
        running.set(false);
    };
    tokio::join!(faults, clients);
    cluster.converge().await;

    // Finish each history with a read of every server's final state. `usize::MAX` stands in for the
    // number of a client.
    for (key, history) in keys.iter().flat_map(Keys::all) {
        for server in &cluster.servers {
            let number = history.record_call(ClientOperation::Read, usize::MAX);
            history.record_outcome(number, read_local(server, &key));
        }
    }
    cluster.stop().await;
    assert_linearizable(&keys)
}

fn env_setting(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap(),
        Err(_) => default,
    }
}

#[tokio::test]
async fn reads_and_writes_are_linearizable_under_network_faults() {
    let first_seed = env_setting("HERALD_HISTORY_SEED", rand::random::<u32>().into());
    let schedules = env_setting("HERALD_HISTORY_SCHEDULES", 4);
    let concurrency = env_setting("HERALD_HISTORY_TOGETHER", 1);

    let mut done = 0;
    while done < schedules {
        let end = schedules.min(done + concurrency);
        let seeds = (done..end).map(|number| first_seed + number);
        join_all(seeds.map(async |seed| {
            eprintln!("HERALD_HISTORY_SEED={seed} begins");
            let counts = run_schedule(seed).await;
            eprintln!("HERALD_HISTORY_SEED={seed}: {counts:?}");
        }))
        .await;
        done += concurrency;
    }
}
