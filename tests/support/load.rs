//! Background load that checks a cluster's invariants while a test injects faults.
//!
//! Each server gets three kinds of task: one registers uniquely named services and records which
//! were acknowledged, one queries DNS, and one reads the catalog index. [`Load::finish`] checks
//! that:
//!
//! 1. no acknowledged registration is lost (it also prints how many were not immediately visible
//!    on the server that acknowledged them);
//! 2. once a server has answered a DNS query after starting, it answers all later ones;
//! 3. the index of stale reads never decreases while a server runs, and the index of default reads
//!    never decreases at all, whichever servers are queried in turn;
//! 4. all servers end up with the same catalog.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use herald_base::task::Tasks;
use herald_client::Transport;
use herald_client::dns::{Answer, AskError, Question, ask};
use herald_client::http::{HttpClient, Method, RequestError};

use super::cluster::{TestCluster, within};

/// The service that is registered before the load starts.
const STEADY: &str = "steady";
/// The address of every service that the load registers.
const PLACE: Ipv4Addr = Ipv4Addr::new(10, 9, 9, 9);
/// Interval between two requests of one task. It must let several clusters run on two cores.
const PAUSE: Duration = Duration::from_millis(50);
/// Timeout of a DNS query, including retries. DNS never blocks on other servers.
const DNS: Duration = Duration::from_secs(3);
/// Timeout of an HTTP request: longer than a server holds a request while there is no leader.
const HTTP: Duration = Duration::from_secs(15);
/// Maximum number of names resolved at each server in the final check.
const ASKED_MAX: usize = 50;
/// Minimum number of operations of each kind for the run to be meaningful.
const TURNS_MIN: u64 = 10;

/// The tasks that load a cluster and check its invariants.
pub(crate) struct Load {
    shared: Arc<Shared>,
    tasks: Tasks,
}

struct Shared {
    targets: Vec<Target>,
    /// Names of services.
    acknowledged: Mutex<BTreeSet<String>>,
    /// Descriptions of violated invariants.
    broken: Mutex<Vec<String>>,
    /// The highest index that any server returned for a default read.
    highest: AtomicU64,
    answers: AtomicU64,
    reads: AtomicU64,
    refused: AtomicU64,
    late: AtomicU64,
}

/// One server, as the tasks see it.
struct Target {
    name: String,
    client: Ipv4Addr,
    life: Arc<AtomicU64>,
    acknowledged: AtomicU64,
}

impl Load {
    /// Starts the load on the cluster's current servers, once all of them resolve a first service.
    pub(crate) async fn begin(cluster: &TestCluster) -> Self {
        within(async || cluster.servers[0].register(STEADY, PLACE).await.is_ok()).await;
        cluster.all_answer(STEADY, &[PLACE]).await;
        let target = |server: &super::cluster::Server| Target {
            name: server.name.clone(),
            client: server.client,
            life: Arc::clone(&server.life),
            acknowledged: AtomicU64::new(0),
        };
        let load = Self {
            shared: Arc::new(Shared {
                targets: cluster.servers.iter().map(target).collect(),
                acknowledged: Mutex::default(),
                broken: Mutex::default(),
                highest: AtomicU64::new(0),
                answers: AtomicU64::new(0),
                reads: AtomicU64::new(0),
                refused: AtomicU64::new(0),
                late: AtomicU64::new(0),
            }),
            tasks: Tasks::new(),
        };
        for place in 0..load.shared.targets.len() {
            let shared = || Arc::clone(&load.shared);
            load.tasks.spawn(register(shared(), place));
            load.tasks.spawn(resolve(shared(), place));
            load.tasks.spawn(read(shared(), place, true));
            load.tasks.spawn(read(shared(), place, false));
        }
        load
    }

    /// Returns how many registrations a server has acknowledged so far.
    pub(crate) fn acknowledged_by(&self, place: usize) -> u64 {
        self.shared.targets[place]
            .acknowledged
            .load(Ordering::SeqCst)
    }

    /// Waits until each of these servers has acknowledged several more registrations, and checks
    /// the invariants.
    pub(crate) async fn goes_on_at(&self, places: &[usize]) {
        self.validate();
        let before: Vec<_> = places.iter().map(|it| self.acknowledged_by(*it)).collect();
        within(async || {
            let mut pairs = places.iter().zip(&before);
            pairs.all(|(place, before)| self.acknowledged_by(*place) >= before + 5)
        })
        .await;
        self.validate();
    }

    /// Panics if an invariant has already been violated.
    #[track_caller]
    pub(crate) fn validate(&self) {
        let broken = self.shared.broken.lock().unwrap();
        assert!(broken.is_empty(), "{}", broken.join("\n"));
    }

    /// Stops the load, waits for the servers to converge, and checks all invariants.
    pub(crate) async fn finish(self, cluster: &TestCluster) {
        assert!(self.tasks.stop(HTTP).await, "the load tasks stop");
        self.validate();
        cluster.elects().await;
        cluster.same_catalogs().await;
        let shared = &self.shared;
        let acknowledged = std::mem::take(&mut *shared.acknowledged.lock().unwrap());
        for server in cluster.running() {
            let services = server.get("/v1/catalog/services?stale").await.unwrap();
            let is_lost = |name: &&String| services.get(name.as_str()).is_none();
            let lost: Vec<_> = acknowledged.iter().filter(is_lost).collect();
            assert!(lost.is_empty(), "{} lost {lost:?}", server.name);
            for name in acknowledged
                .iter()
                .step_by(acknowledged.len() / ASKED_MAX + 1)
            {
                assert_eq!(server.addresses(name).await, [PLACE.to_string()], "{name}");
            }
        }
        let figure = |figure: &AtomicU64| figure.load(Ordering::SeqCst);
        let (answers, reads) = (figure(&shared.answers), figure(&shared.reads));
        eprintln!(
            "load: {} registrations acknowledged, {} of them not visible immediately, {} rejected; {answers} \
             answers, {reads} reads",
            acknowledged.len(),
            figure(&shared.late),
            figure(&shared.refused),
        );
        assert!(acknowledged.len() as u64 >= TURNS_MIN);
        assert!(answers >= TURNS_MIN && reads >= TURNS_MIN);
    }
}

impl Shared {
    fn broken(&self, what: impl Display) {
        let mut broken = self.broken.lock().unwrap();
        // The first few are enough for a diagnosis.
        if broken.len() < 20 {
            broken.push(what.to_string());
        }
    }
}

impl Target {
    /// Returns the server's generation if it is expected to respond.
    fn life(&self) -> Option<u64> {
        Some(self.life.load(Ordering::SeqCst)).filter(|life| life % 2 == 1)
    }

    fn http(&self) -> HttpClient {
        let address = SocketAddr::from((self.client, 8500)).to_string().parse();
        HttpClient::new(address.expect("it is an address"), None, HTTP)
    }

    async fn ask(&self, service: &str) -> Result<Answer, AskError> {
        let question: Question = format!("{service}.service.consul A").parse().unwrap();
        let server = SocketAddr::from((self.client, 8600));
        ask(server, Transport::Udp, &question.with_edns(1232), DNS).await
    }

    /// Resolves `service` and describes a bad response, unless the server has since stopped or
    /// restarted.
    async fn wrong(&self, service: &str, life: u64) -> Option<String> {
        let answer = self.ask(service).await;
        let what = match answer {
            Ok(answer) if answer.data() == [PLACE.to_string()] => return None,
            Ok(answer) => format!("{} {:?}", answer.code(), answer.data()),
            Err(error) => error.to_string(),
        };
        (self.life() == Some(life)).then(|| format!("DNS of {}: {service}: {what}", self.name))
    }
}

/// Registers services at one server in a loop.
async fn register(shared: Arc<Shared>, place: usize) {
    let target = &shared.targets[place];
    for number in 0_u64.. {
        tokio::time::sleep(PAUSE).await;
        let Some(life) = target.life() else { continue };
        let name = format!("at-{}-{number}", target.name);
        let body = json!({"Node": format!("node-{name}"), "Address": PLACE,
            "Service": {"Service": name, "Port": 80}});
        if target
            .http()
            .put("/v1/catalog/register", &body)
            .await
            .is_err()
        {
            shared.refused.fetch_add(1, Ordering::SeqCst);
            continue;
        }
        // The acknowledging server shows the write immediately, unless the leader is slow to
        // announce the commit.
        if target.wrong(&name, life).await.is_some() {
            shared.late.fetch_add(1, Ordering::SeqCst);
        }
        shared.acknowledged.lock().unwrap().insert(name);
        target.acknowledged.fetch_add(1, Ordering::SeqCst);
    }
}

/// Resolves the steady service at one server in a loop.
async fn resolve(shared: Arc<Shared>, place: usize) {
    let target = &shared.targets[place];
    let mut answered = None;
    loop {
        tokio::time::sleep(PAUSE).await;
        let Some(life) = target.life() else { continue };
        let wrong = target.wrong(STEADY, life).await;
        match wrong {
            None if target.life() == Some(life) => {
                answered = Some(life);
                shared.answers.fetch_add(1, Ordering::SeqCst);
            }
            // A server that is still starting may have no data, so only failures after its first
            // answer count.
            Some(wrong) if answered == Some(life) => shared.broken(wrong),
            _ => {}
        }
    }
}

/// Polls the catalog index at one server, and checks that it never decreases.
async fn read(shared: Arc<Shared>, place: usize, stale: bool) {
    let target = &shared.targets[place];
    let path = if stale {
        "/v1/catalog/services?stale"
    } else {
        "/v1/catalog/services"
    };
    let (mut seen, mut seen_in) = (0, 0);
    loop {
        tokio::time::sleep(2 * PAUSE).await;
        let Some(life) = target.life() else { continue };
        if stale && seen_in != life {
            (seen, seen_in) = (0, life);
        }
        let least = if stale {
            seen
        } else {
            shared.highest.load(Ordering::SeqCst)
        };
        let Ok(index) = index(&target.http(), path).await else {
            continue;
        };
        shared.reads.fetch_add(1, Ordering::SeqCst);
        if target.life() == Some(life) && index < least {
            shared.broken(format!("{}: {path}: {index} after {least}", target.name));
        }
        if stale {
            seen = index;
        } else {
            shared.highest.fetch_max(index, Ordering::SeqCst);
        }
    }
}

async fn index(http: &HttpClient, path: &str) -> Result<u64, RequestError> {
    let (headers, _) = http.read::<Value>(Method::GET, path, String::new()).await?;
    let index = headers.get("X-Consul-Index").expect("reads have an index");
    Ok(index.to_str().unwrap().parse().unwrap())
}
