//! Background load that checks a cluster's invariants while a test injects faults.
//!
//! Each server gets three kinds of task. One registers uniquely named services and records which
//! were acknowledged, one queries DNS, and one reads the Raft index of the service list
//! (`X-Consul-Index`). [`Load::finish`] checks that:
//!
//! 1. no acknowledged registration is lost (it also prints how many were not immediately visible
//!    on the server that acknowledged them);
//! 2. once a server has answered a DNS query after starting, it answers all later ones;
//! 3. the index of stale reads at one server never decreases while that server runs, and the index
//!    of default-mode reads never decreases even across servers and restarts;
//! 4. all servers end up with the same catalog.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use herald_dns_client::{Answer, DnsQueryError, Question, send_query};
use herald_http_client::{HttpClient, Method, RequestError};
use herald_runtime::task::Tasks;
use herald_types::Transport;

use super::agent::EDNS_PAYLOAD_BYTES;
use super::cluster::{DNS_PORT, HTTP_PORT, Server, TestCluster, wait_until};

/// The service that is registered before the load starts.
const STEADY: &str = "steady";
/// The address of every service that the load registers.
const SERVICE_IP: Ipv4Addr = Ipv4Addr::new(10, 9, 9, 9);
/// Interval between two requests of one task. It is long enough for several test clusters to share
/// two cores.
const INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of a DNS query, including retries. DNS never blocks on other servers.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of an HTTP request. It exceeds the time for which a server keeps a request waiting while
/// there is no leader.
const HTTP_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of names resolved at each server in the final check.
const MAX_SAMPLED_NAMES: usize = 50;
/// Minimum number of operations of each kind for the run to be meaningful.
const MIN_OPERATIONS: u64 = 10;
/// Maximum number of violations recorded. The first few are enough for a diagnosis.
const MAX_VIOLATIONS: usize = 20;

/// The tasks that load a cluster and check its invariants.
pub(crate) struct Load {
    shared: Arc<Shared>,
    tasks: Tasks,
}

struct Shared {
    targets: Vec<Target>,
    /// Names of the services whose registration was acknowledged.
    acknowledged: Mutex<BTreeSet<String>>,
    /// Descriptions of violated invariants.
    violations: Mutex<Vec<String>>,
    /// The highest Raft index that any server returned for a read in the default consistency mode.
    highest_index: AtomicU64,
    /// Number of correct DNS answers for the [`STEADY`] service.
    answers: AtomicU64,
    /// Number of successful reads of the catalog index.
    reads: AtomicU64,
    /// Whether a registration that fails at a restarting agent is sent again to the next agent in
    /// `targets`. If this is set, a registration that still fails violates an invariant.
    fails_over: bool,
    /// Number of registrations that failed.
    rejected: AtomicU64,
    /// Number of acknowledged registrations that the acknowledging server did not resolve
    /// immediately.
    not_yet_visible: AtomicU64,
}

/// The consistency mode of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadMode {
    Stale,
    Default,
}

/// One server, as the tasks see it.
struct Target {
    name: String,
    /// The address on which the server's HTTP and DNS listen.
    client: Ipv4Addr,
    /// A counter that is incremented on every start and stop of the server. It is odd while the
    /// server is expected to respond.
    generation: Arc<AtomicU64>,
    /// Number of registrations that this server has acknowledged.
    acknowledged: AtomicU64,
}

impl Load {
    /// Registers the [`STEADY`] service, waits until all servers resolve it, and starts the load on
    /// the cluster's current servers.
    pub(crate) async fn start(cluster: &TestCluster) -> Self {
        let fails_over = false;
        Self::start_with(cluster, fails_over).await
    }

    /// Like `start`, for a test that restarts one agent at a time and allows no failed write.
    ///
    /// A client sends a registration to another agent only while its own agent is restarting: from
    /// the stop signal until the new process accepts connections. Any other failure, at either
    /// agent, violates an invariant.
    pub(crate) async fn start_for_restarts(cluster: &TestCluster) -> Self {
        let fails_over = true;
        Self::start_with(cluster, fails_over).await
    }

    async fn start_with(cluster: &TestCluster, fails_over: bool) -> Self {
        wait_until(async || cluster.servers[0].register(STEADY, SERVICE_IP).await.is_ok()).await;
        cluster.wait_for_addresses(STEADY, &[SERVICE_IP]).await;

        let target = |server: &Server| Target {
            name: server.name.clone(),
            client: server.client,
            generation: Arc::clone(&server.generation),
            acknowledged: AtomicU64::new(0),
        };
        let load = Self {
            shared: Arc::new(Shared {
                targets: cluster.servers.iter().map(target).collect(),
                acknowledged: Mutex::default(),
                violations: Mutex::default(),
                highest_index: AtomicU64::new(0),
                answers: AtomicU64::new(0),
                reads: AtomicU64::new(0),
                fails_over,
                rejected: AtomicU64::new(0),
                not_yet_visible: AtomicU64::new(0),
            }),
            tasks: Tasks::new(),
        };

        for (server_index, server) in cluster.servers.iter().enumerate() {
            let shared = || Arc::clone(&load.shared);
            load.tasks.spawn(register(shared(), server_index));
            load.tasks.spawn(resolve(shared(), server_index));
            // One task makes stale reads, and one makes default-mode reads. A client agent gets no
            // task for stale reads: it passes them to any server, so their index can go back when
            // it changes servers.
            if !server.is_client_agent {
                load.tasks.spawn(read(shared(), server_index, ReadMode::Stale));
            }
            load.tasks.spawn(read(shared(), server_index, ReadMode::Default));
        }
        load
    }

    /// Returns how many registrations a server has acknowledged so far.
    pub(crate) fn acknowledged_by(&self, server_index: usize) -> u64 {
        self.shared.targets[server_index].acknowledged.load(Ordering::SeqCst)
    }

    /// Returns how many registrations have failed so far.
    pub(crate) fn rejected(&self) -> u64 {
        self.shared.rejected.load(Ordering::SeqCst)
    }

    /// Waits until each of these servers has acknowledged five more registrations, and checks the
    /// invariants. `server_indexes` are positions in `cluster.servers` at the time the load
    /// started.
    pub(crate) async fn wait_for_progress(&self, server_indexes: &[usize]) {
        self.validate();
        let initial_counts: Vec<_> =
            server_indexes.iter().map(|index| self.acknowledged_by(*index)).collect();
        wait_until(async || {
            let mut pairs = server_indexes.iter().zip(&initial_counts);
            pairs.all(|(server_index, initial)| self.acknowledged_by(*server_index) >= initial + 5)
        })
        .await;
        self.validate();
    }

    /// Restarts one agent after the other, as in a rolling upgrade.
    pub(crate) async fn roll(&self, cluster: &mut TestCluster) {
        let all: Vec<_> = (0..cluster.servers.len()).collect();
        for &index in &all {
            // SIGUSR2 stops an agent for a restart, without making it leave the cluster.
            cluster.servers[index].signal(herald_testkit::Signal::SIGUSR2);
            cluster.servers[index].wait_for_exit().await;
            cluster.servers[index].start();
            cluster.wait_for_leader().await;
            self.wait_for_progress(&all).await;
        }
    }

    /// Panics if an invariant has already been violated.
    #[track_caller]
    pub(crate) fn validate(&self) {
        // A panic under the lock would make the tasks panic too, and bury this message.
        let violations = self.shared.violations.lock().unwrap().clone();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    /// Like `finish`, for a test that has restored a snapshot. The restore may have undone earlier
    /// registrations, so only those acknowledged from now on are checked.
    pub(crate) async fn finish_after_restore(self, cluster: &TestCluster) {
        self.shared.acknowledged.lock().unwrap().clear();
        self.wait_for_progress(&(0..cluster.servers.len()).collect::<Vec<_>>()).await;
        self.finish(cluster).await;
    }

    /// Stops the load, waits for the servers to converge, and checks all invariants.
    pub(crate) async fn finish(self, cluster: &TestCluster) {
        assert!(self.tasks.stop(HTTP_TIMEOUT).await, "the load tasks stop");
        self.validate();
        cluster.wait_for_leader().await;
        cluster.wait_for_same_catalog().await;

        let shared = &self.shared;
        let acknowledged = std::mem::take(&mut *shared.acknowledged.lock().unwrap());
        for server in cluster.running() {
            let services = server.get("/v1/catalog/services?stale").await.unwrap();
            let is_lost = |name: &&String| services.get(name.as_str()).is_none();
            let lost: Vec<_> = acknowledged.iter().filter(is_lost).collect();
            assert!(lost.is_empty(), "{} lost {lost:?}", server.name);

            let stride = acknowledged.len() / MAX_SAMPLED_NAMES + 1;
            for name in acknowledged.iter().step_by(stride) {
                assert_eq!(server.addresses(name).await, [SERVICE_IP.to_string()], "{name}");
            }
        }

        let count = |counter: &AtomicU64| counter.load(Ordering::SeqCst);
        let answers = count(&shared.answers);
        let reads = count(&shared.reads);
        eprintln!(
            "load: {} registrations acknowledged, {} of them not visible immediately, {} rejected; {answers} \
             answers, {reads} reads",
            acknowledged.len(),
            count(&shared.not_yet_visible),
            count(&shared.rejected),
        );
        assert!(acknowledged.len() as u64 >= MIN_OPERATIONS);
        assert!(answers >= MIN_OPERATIONS && reads >= MIN_OPERATIONS);
    }
}

impl Shared {
    fn record_violation(&self, description: impl Display) {
        let mut violations = self.violations.lock().unwrap();
        if violations.len() < MAX_VIOLATIONS {
            violations.push(description.to_string());
        }
    }
}

impl Target {
    /// Returns the server's generation, which changes on every start and stop, or `None` if the
    /// server is not expected to respond.
    fn generation(&self) -> Option<u64> {
        let generation = self.generation.load(Ordering::SeqCst);
        let is_up = generation % 2 == 1;
        is_up.then_some(generation)
    }

    fn http(&self) -> HttpClient {
        let address = SocketAddr::from((self.client, HTTP_PORT)).to_string().parse();
        HttpClient::new(address.expect("the address parses"), None, HTTP_TIMEOUT)
    }

    async fn register(&self, name: &str) -> Result<(), RequestError> {
        let body = json!({"Node": format!("node-{name}"), "Address": SERVICE_IP,
            "Service": {"Service": name, "Port": 80}});
        let http = self.http();
        http.put("/v1/catalog/register", &body).await.map(drop)
    }

    async fn query(&self, service: &str) -> Result<Answer, DnsQueryError> {
        let question: Question = format!("{service}.service.consul A").parse().unwrap();
        let server = SocketAddr::from((self.client, DNS_PORT));
        let query = question.with_edns(EDNS_PAYLOAD_BYTES);
        send_query(server, Transport::Udp, &query, DNS_TIMEOUT).await
    }

    /// Resolves `service`. Returns a description of the problem if the response is wrong or
    /// missing. Returns `None` if the response is correct, or if the server has stopped or
    /// restarted since `generation`.
    async fn check_dns(&self, service: &str, generation: u64) -> Option<String> {
        let answer = self.query(service).await;
        let description = match answer {
            Ok(answer) if answer.data() == [SERVICE_IP.to_string()] => return None,
            Ok(answer) => format!("{} {:?}", answer.code(), answer.data()),
            Err(error) => error.to_string(),
        };
        if self.generation() != Some(generation) {
            return None;
        }
        Some(format!("DNS of {}: {service}: {description}", self.name))
    }
}

/// Registers services at one server in a loop.
async fn register(shared: Arc<Shared>, server_index: usize) {
    let target = &shared.targets[server_index];
    let next = &shared.targets[(server_index + 1) % shared.targets.len()];
    // The last generation of the server that has accepted a connection.
    let mut listening_generation = target.generation();
    for number in 0_u64.. {
        tokio::time::sleep(INTERVAL).await;
        let generation = target.generation();
        if generation.is_none() && !shared.fails_over {
            continue;
        }

        let name = format!("at-{}-{number}", target.name);
        let mut result = target.register(&name).await;
        if !matches!(result, Err(RequestError::Connect(..))) {
            listening_generation = generation;
        }
        // The server is down, or its new process does not listen yet, or it has stopped during the
        // request.
        let is_restarting = generation.is_none()
            || generation != listening_generation
            || generation != target.generation();
        let goes_to_next = shared.fails_over && is_restarting && result.is_err();
        if goes_to_next {
            result = next.register(&name).await;
        }

        if let Err(error) = result {
            shared.rejected.fetch_add(1, Ordering::SeqCst);
            if shared.fails_over {
                let last_tried = if goes_to_next { next } else { target };
                shared.record_violation(format!("{name} failed at {}: {error}", last_tried.name));
            }
            continue;
        }

        shared.acknowledged.lock().unwrap().insert(name.clone());
        // The rest applies only to a write that `target` has acknowledged while it was up.
        if goes_to_next {
            continue;
        }
        let Some(generation) = generation else {
            continue;
        };
        // The write is normally visible at once on the server that acknowledged it. If the leader
        // is slow to announce the commit, it becomes visible later. That is no violation, so it is
        // only counted.
        if target.check_dns(&name, generation).await.is_some() {
            shared.not_yet_visible.fetch_add(1, Ordering::SeqCst);
        }
        target.acknowledged.fetch_add(1, Ordering::SeqCst);
    }
}

/// Resolves the steady service at one server in a loop.
async fn resolve(shared: Arc<Shared>, server_index: usize) {
    let target = &shared.targets[server_index];
    // The last generation of the server that has given a correct answer.
    let mut answered_generation = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(generation) = target.generation() else {
            continue;
        };
        let problem = target.check_dns(STEADY, generation).await;
        match problem {
            // `None` is also the result if the server has stopped, which is not an answer.
            None if target.generation() == Some(generation) => {
                answered_generation = Some(generation);
                shared.answers.fetch_add(1, Ordering::SeqCst);
            }
            // A server that is still starting may have no data, so only failures after its first
            // answer count.
            Some(problem) if answered_generation == Some(generation) => {
                shared.record_violation(problem);
            }
            _ => {}
        }
    }
}

/// Polls the Raft index of the service list at one server, and checks that it never decreases.
async fn read(shared: Arc<Shared>, server_index: usize, mode: ReadMode) {
    let target = &shared.targets[server_index];
    let path = match mode {
        ReadMode::Stale => "/v1/catalog/services?stale",
        ReadMode::Default => "/v1/catalog/services",
    };
    let mut last_index = 0;
    let mut last_generation = 0;
    loop {
        tokio::time::sleep(2 * INTERVAL).await;
        let Some(generation) = target.generation() else {
            continue;
        };
        // The index of stale reads may go back when the server restarts.
        if mode == ReadMode::Stale && last_generation != generation {
            last_index = 0;
            last_generation = generation;
        }
        let min_index = match mode {
            ReadMode::Stale => last_index,
            ReadMode::Default => shared.highest_index.load(Ordering::SeqCst),
        };

        let Ok(index) = index(&target.http(), path).await else {
            continue;
        };
        shared.reads.fetch_add(1, Ordering::SeqCst);
        if target.generation() == Some(generation) && index < min_index {
            shared.record_violation(format!("{}: {path}: {index} after {min_index}", target.name));
        }

        if mode == ReadMode::Stale {
            last_index = index;
        } else {
            shared.highest_index.fetch_max(index, Ordering::SeqCst);
        }
    }
}

/// Reads `path`, and returns the `X-Consul-Index` of the response.
async fn index(http: &HttpClient, path: &str) -> Result<u64, RequestError> {
    let (headers, _) = http.send_and_decode::<Value>(Method::GET, path, String::new()).await?;
    let index = headers.get("X-Consul-Index").expect("reads have an index");
    Ok(index.to_str().unwrap().parse().unwrap())
}
