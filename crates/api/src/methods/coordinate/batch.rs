//! Batches coordinate updates. Every agent reports its coordinate periodically, and one command per
//! report would flood the Raft log.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use rand::RngExt;
use tokio::sync::Notify;

use herald_base::clock;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_gossip::pool::Pool;
use herald_store::coordinate::Location;
use herald_types::{Coordinate, NodeName, RequestContext};

use super::Update;
use crate::server::Server;
use crate::{Api, MethodError, ProposeError};

/// Minimum interval between two reports of one agent.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// A coordinate that has moved less than this since its last report counts as settled.
const SETTLED: Duration = Duration::from_micros(500);
/// Maximum number of consecutive reports that a settled coordinate skips. It is then sent again, in
/// case the catalog has lost it.
const SKIPS_MAX: u32 = 3;
/// Target rate of reports from all agents of a datacenter together.
const REPORTS_PER_SECOND: u64 = 64;
/// Minimum interval between two batch writes. Updates that arrive in between are queued.
const WRITE_PERIOD: Duration = Duration::from_secs(5);

/// Starts reporting this agent's LAN coordinate and, on a server, writing the reported coordinates.
pub(crate) fn start(api: &Api, node: &NodeName, lan: &Pool, metrics: &Metrics, tasks: &Tasks) {
    api.write_locations(WRITE_PERIOD, metrics, tasks);
    let (api, node, lan) = (api.clone(), node.clone(), lan.clone());
    let look = move || (lan.members().len(), lan.coordinate());
    tasks.spawn(async move { api.report(node, look).await });
}

impl Api {
    /// Starts writing reported coordinates: the first immediately, then a batch at most once per
    /// `period`. Does nothing on a client agent.
    pub fn write_locations(&self, period: Duration, metrics: &Metrics, tasks: &Tasks) {
        let Ok(server) = self.server().cloned() else {
            return;
        };
        let waiting = pending(&server);
        show_waiting(&waiting, metrics);
        let failures: Counter = metrics.register(
            "directory_coordinates_failures",
            "Coordinate writes that failed and were retried",
            Counter::default(),
        );

        tasks.spawn(async move {
            let mut told = false;
            loop {
                waiting.filled.notified().await;
                let next = clock::now() + period;
                match flush(&server).await {
                    Ok(()) => told = false,

                    Err(error) => {
                        failures.inc();
                        // Log only the first of a run of failures.
                        if !std::mem::replace(&mut told, true) {
                            tracing::warn!("coordinates could not be written, will retry: {error}");
                        }
                        waiting.filled.notify_one();
                    }
                }
                tokio::time::sleep_until(next).await;
            }
        });
    }

    /// Periodically reports this node's coordinate. The callback returns the member count and the
    /// current coordinate.
    async fn report(&self, node: NodeName, look: impl Fn() -> (usize, Coordinate)) {
        let context = RequestContext::default();
        let mut told = false;
        let (mut reported, mut skips) = (None, 0);
        loop {
            let interval = interval(look().0);
            // Add jitter, so that agents that started together do not report together.
            let stagger = interval.mul_f64(rand::rng().random());
            tokio::time::sleep(interval + stagger).await;
            let (node, (_, coordinate)) = (node.clone(), look());
            if skips < SKIPS_MAX && reported.is_some_and(|it| coordinate.shift(&it) < SETTLED) {
                skips += 1;
                continue;
            }
            let location = Location { node, coordinate };
            match self.write(&context, Update(location)).await {
                Ok(()) => (told, reported, skips) = (false, Some(coordinate), 0),
                // Having no known server is not a coordinate problem, so do not warn.
                Err(error @ MethodError::NoServers) => {
                    tracing::debug!("failed to update this node's coordinate: {error}");
                }
                Err(error) => {
                    if !std::mem::replace(&mut told, true) {
                        tracing::warn!("failed to update this node's coordinate: {error}");
                    }
                }
            }
        }
    }
}

/// Returns the minimum interval between an agent's reports, scaled to cap the datacenter's total
/// rate.
fn interval(members: usize) -> Duration {
    let members = u64::try_from(members).unwrap_or(u64::MAX);
    REPORT_INTERVAL.max(Duration::from_secs(members / REPORTS_PER_SECOND))
}

/// Registers a gauge of the pending coordinates. It holds only a weak reference.
#[expect(clippy::cast_precision_loss, reason = "a metric value")]
fn show_waiting(waiting: &Arc<PendingLocations>, metrics: &Metrics) {
    let waiting = Arc::downgrade(waiting);
    let help = "Nodes with a coordinate waiting to be written";
    metrics.show("directory_coordinates_waiting", help, move || {
        waiting.upgrade().map_or(0, |waiting| waiting.len()) as f64
    });
}

/// Commits all pending coordinates. Each was authorized when it was queued.
async fn flush(server: &Server) -> Result<(), MethodError> {
    loop {
        let locations = pending(server).take();
        if locations.is_empty() {
            return Ok(());
        }
        let operations = vec![herald_store::Operation::Coordinate(locations.clone())];
        if let Err(error) = server.commit(&RequestContext::default(), operations).await {
            pending(server).give_back(locations);
            return Err(error);
        }
    }
}

/// Maximum number of nodes with a pending coordinate.
const NODES_MAX: usize = 16_384;

/// Maximum number of coordinates per command, which bounds its size in the log.
const COMMAND_MAX: usize = 512;

/// Coordinates waiting to be written: the latest of each node.
#[derive(Debug, Default)]
pub(super) struct PendingLocations {
    newest: Mutex<BTreeMap<NodeName, Coordinate>>,
    filled: Notify,
}

impl PendingLocations {
    /// Queues a node's coordinate, replacing any pending one.
    ///
    /// # Errors
    /// Fails if too many nodes are pending; nothing is queued.
    pub(super) fn put(&self, location: Location) -> Result<(), ProposeError> {
        let mut newest = self.lock();
        let full = newest.len() >= NODES_MAX;
        match newest.entry(location.node) {
            Entry::Vacant(_) if full => return Err(ProposeError::Busy { limit: NODES_MAX }),
            Entry::Vacant(entry) => drop(entry.insert(location.coordinate)),
            Entry::Occupied(mut entry) => drop(entry.insert(location.coordinate)),
        }
        self.filled.notify_one();
        Ok(())
    }

    /// Removes and returns up to [`COMMAND_MAX`] coordinates, ordered by node name.
    fn take(&self) -> Vec<Location> {
        let mut newest = self.lock();
        let taken = std::iter::from_fn(|| newest.pop_first());
        let locations = taken.map(|(node, coordinate)| Location { node, coordinate });
        locations.take(COMMAND_MAX).collect()
    }

    /// Requeues coordinates that could not be written, unless a newer one is pending.
    fn give_back(&self, locations: Vec<Location>) {
        let mut newest = self.lock();
        for Location { node, coordinate } in locations {
            newest.entry(node).or_insert(coordinate);
        }
    }

    fn len(&self) -> usize {
        self.lock().len()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeName, Coordinate>> {
        self.newest.lock().expect("the lock is not poisoned")
    }
}

/// Returns the pending coordinates of `server`.
pub(super) fn pending(server: &Server) -> Arc<PendingLocations> {
    server.unreplicated()
}
#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::Config;

    use herald_raft as raft;
    use herald_store::catalog::Operation;
    use herald_store::catalog::Registration;
    use herald_store::open_server;
    use herald_types::{Address, Meta, Node};

    fn location(node: &str, place: u32) -> Location {
        let mut coordinate = Coordinate::START;
        coordinate.vector[0] = place.into();
        let node = node.parse().unwrap();
        Location { node, coordinate }
    }

    async fn api(tasks: &Tasks) -> Api {
        let (writer, reader) = open_server();
        let metrics = Metrics::new();
        let proposer = raft::alone(writer, &metrics, tasks).await;
        Api::new(bounds(), reader, proposer)
    }

    fn bounds() -> Config {
        Config {
            datacenter: "dc1".parse().unwrap(),
            address: ([127, 0, 0, 1], 8300).into(),
            wait_default: Duration::from_secs(300),
            wait_max: Duration::from_secs(600),
            translate_wan_addrs: false,
            limits: crate::Limits::default(),
        }
    }

    async fn register(api: &Api, node: &str) {
        let node = Node {
            id: None,
            name: node.parse().unwrap(),
            address: Address::None,
            tagged_addresses: BTreeMap::new(),
            meta: Meta::default(),
        };
        let registration = Registration {
            node,
            skip_node_update: false,
            service: None,
            checks: Vec::new(),
        };
        let operation = Operation::Register(Box::new(registration));
        let context = RequestContext::default();
        api.apply(&context, vec![operation]).await.unwrap();
    }

    /// Waits until the state has this coordinate.
    async fn becomes(api: &Api, location: Location) {
        let key = herald_store::coordinate::Coordinates::scope_of(&location.node).into();
        let mut watcher = api.reader().watch(&key);
        loop {
            let state = api.reader().state();
            let found = state.coordinates.of(&location.node);
            if found.is_some_and(|found| found.value.coordinate == location.coordinate) {
                return;
            }
            watcher.changed().await;
        }
    }

    #[tokio::test]
    async fn the_first_coordinate_is_written_at_once_and_the_next_ones_together() {
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        let context = RequestContext::default();
        for node in ["a", "b"] {
            register(&api, node).await;
        }
        api.write_locations(Duration::from_millis(200), &Metrics::new(), &tasks);
        let locate = async |node, place| {
            api.write(&context, Update(location(node, place)))
                .await
                .unwrap();
        };
        locate("a", 1).await;
        locate("nobody", 1).await;
        becomes(&api, location("a", 1)).await;
        let first = api.reader().applied();
        for place in 2..50 {
            locate("a", place).await;
            locate("b", place).await;
        }
        becomes(&api, location("b", 49)).await;
        becomes(&api, location("a", 49)).await;
        // On a busy machine, further periods may have started in between.
        assert!(api.reader().applied().0 - first.0 < 10);
        assert!(tasks.stop(Duration::from_secs(10)).await);
    }

    #[tokio::test]
    async fn a_client_agent_without_servers_and_another_datacenter_take_none() {
        let context = RequestContext::default();
        let refused = Api::client(bounds())
            .write(&context, Update(location("a", 1)))
            .await;
        assert_eq!(refused, Err(MethodError::NoServers));
        let elsewhere = RequestContext {
            datacenter: Some("dc2".parse().unwrap()),
            ..context
        };
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        let refused = api.write(&elsewhere, Update(location("a", 1))).await;
        assert_eq!(refused, Err(MethodError::NoPathToDatacenter));
        assert_eq!(pending(api.server().unwrap()).len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_reports_where_it_is_every_15_to_30_seconds() {
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        let looks = std::cell::Cell::new(0);
        let look = || {
            looks.set(looks.get() + 1);
            (3, location("a", looks.get()).coordinate)
        };
        let begin = clock::now();
        let report = api.report("a".parse().unwrap(), look);
        drop(tokio::time::timeout(Duration::from_secs(300), report).await);
        assert_eq!(begin.elapsed(), Duration::from_secs(300));
        // Two samples per report, plus one before the report that never happened.
        assert!((21..=41).contains(&looks.get()), "{}", looks.get());
        let waiting = pending(api.server().unwrap()).take();
        assert_eq!(waiting, [location("a", looks.get() - 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_settled_coordinate_is_reported_every_fourth_time() {
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        let reports = std::cell::RefCell::new(Vec::new());
        let look = || {
            reports
                .borrow_mut()
                .push(pending(api.server().unwrap()).take().len());
            (3, Coordinate::START)
        };
        let report = api.report("a".parse().unwrap(), look);
        drop(tokio::time::timeout(Duration::from_secs(300), report).await);
        // The first sample of each round sees the previous round's report.
        let turns: Vec<_> = reports.take().into_iter().step_by(2).skip(1).collect();
        assert_eq!(turns[..9], [1, 0, 0, 0, 1, 0, 0, 0, 1]);
    }

    #[test]
    fn many_agents_report_less_often() {
        assert_eq!(interval(1), Duration::from_secs(15));
        assert_eq!(interval(64 * 15), Duration::from_secs(15));
        assert_eq!(interval(64 * 100), Duration::from_secs(100));
    }

    #[test]
    fn the_newest_coordinate_of_a_node_wins() {
        let waiting = PendingLocations::default();
        for (node, place) in [("b", 1), ("a", 2), ("B", 3)] {
            waiting.put(location(node, place)).unwrap();
        }
        let taken = waiting.take();
        assert_eq!(taken, [location("a", 2), location("b", 3)]);
        waiting.put(location("b", 4)).unwrap();
        waiting.give_back(taken);
        assert_eq!(waiting.take(), [location("a", 2), location("b", 4)]);
    }

    #[test]
    fn too_many_nodes_are_refused_and_known_ones_are_not() {
        let waiting = PendingLocations::default();
        for number in 0..NODES_MAX {
            waiting.put(location(&format!("n{number}"), 0)).unwrap();
        }
        let refused = waiting.put(location("one-more", 0));
        assert_eq!(refused, Err(ProposeError::Busy { limit: NODES_MAX }));
        waiting.put(location("n7", 1)).unwrap();
        assert_eq!(waiting.len(), NODES_MAX);
        assert_eq!(waiting.take().len(), COMMAND_MAX);
        waiting.put(location("one-more", 0)).unwrap();
    }
}
