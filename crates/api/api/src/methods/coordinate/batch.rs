//! Batches coordinate updates. Every agent reports its coordinate periodically, and one command per
//! report would flood the Raft log.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use rand::RngExt;

use herald_gossip::pool::Pool;
use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::retry::FailureLog;
use herald_runtime::task::Tasks;
use herald_store::coordinate::NodeCoordinate;
use herald_types::{Coordinate, NodeName, RequestContext};

use super::{PendingCoordinates, Update, pending};
use crate::server::Server;
use crate::{Api, MethodError};

/// Minimum interval between two reports of one agent.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// A coordinate that has moved less than this since its last report counts as settled. Network
/// coordinates measure distance as round-trip time.
const SETTLED_THRESHOLD: Duration = Duration::from_micros(500);
/// Maximum number of consecutive reports that an agent skips while its coordinate is settled. It
/// then reports the coordinate again, in case the catalog has lost it.
const MAX_SKIPPED_REPORTS: u32 = 3;
/// Target rate of reports from all agents of a datacenter together.
const REPORTS_PER_SECOND: u64 = 64;
/// Minimum interval between two batch writes. Updates that arrive in between are queued.
const WRITE_PERIOD: Duration = Duration::from_secs(5);

/// Starts reporting this agent's LAN coordinate. On a server, also starts writing the coordinates
/// that agents report.
pub(crate) fn start(
    api: &Api,
    node: &NodeName,
    lan: Option<&Pool>,
    metrics: &Metrics,
    tasks: &Tasks,
) {
    api.start_coordinate_writer(WRITE_PERIOD, metrics, tasks);
    let Some(lan) = lan else {
        tracing::info!(
            "without gossip, this node has no network coordinate: `herald rtt` fails for it, and \
             near=_agent does not sort by distance"
        );
        return;
    };

    let api = api.clone();
    let node = node.clone();
    let lan = lan.clone();
    let sample = move || (lan.members().len(), lan.coordinate());
    let reporting = async move { api.report_coordinates(node, sample).await };
    tasks.spawn_named("coordinate-reports", reporting);
}

impl Api {
    /// Starts writing reported coordinates: the first immediately, then a batch at most once per
    /// `period`. Does nothing on a client agent.
    pub fn start_coordinate_writer(&self, period: Duration, metrics: &Metrics, tasks: &Tasks) {
        let Ok(server) = self.server().cloned() else {
            return;
        };
        let queue = pending(&server);
        register_pending_gauge(&queue, metrics);
        let failures: Counter = metrics.register(
            "directory_coordinates_failures",
            "Writes of network coordinates that failed and were retried",
            Counter::default(),
        );

        tasks.spawn_named("coordinate-writes", async move {
            let mut failure_log = FailureLog::default();
            loop {
                queue.non_empty.notified().await;
                // Measure the period from the start of the write, so that a slow commit does not
                // lengthen it.
                let next_write_at = clock::now() + period;
                match flush(&server).await {
                    Ok(()) => {
                        failure_log.succeeded(|| tracing::info!("coordinates are written again"));
                    }
                    Err(error) => {
                        failures.inc();
                        failure_log.failed(|| {
                            tracing::warn!("coordinates could not be written, will retry: {error}");
                        });
                        // The batch was requeued; wake up for it even if no new update arrives.
                        queue.non_empty.notify_one();
                    }
                }
                tokio::time::sleep_until(next_write_at).await;
            }
        });
    }

    /// Periodically reports this node's coordinate. `sample` returns the number of LAN members and
    /// the current coordinate.
    async fn report_coordinates(&self, node: NodeName, sample: impl Fn() -> (usize, Coordinate)) {
        let mut failure_log = FailureLog::default();
        let mut last_reported: Option<Coordinate> = None;
        let mut skipped_reports = 0;
        loop {
            let (member_count, _) = sample();
            let interval = report_interval(member_count);
            // Add jitter, so that agents that started together do not report together.
            let jitter = interval.mul_f64(rand::rng().random());
            tokio::time::sleep(interval + jitter).await;

            // Skipping settled coordinates keeps the Raft log of an idle cluster from growing.
            let (_, coordinate) = sample();
            let is_settled =
                last_reported.is_some_and(|last| coordinate.drift_since(&last) < SETTLED_THRESHOLD);
            if is_settled && skipped_reports < MAX_SKIPPED_REPORTS {
                skipped_reports += 1;
                continue;
            }

            let node_coordinate = NodeCoordinate { node: node.clone(), coordinate };
            let context = self.own_context(crate::TokenKind::Agent);
            match self.write(&context, Update(node_coordinate)).await {
                Ok(()) => {
                    failure_log
                        .succeeded(|| tracing::info!("updating this node's coordinate again"));
                    last_reported = Some(coordinate);
                    skipped_reports = 0;
                }
                // Having no known server is not a coordinate problem, so do not warn.
                Err(error @ MethodError::NoServers) => {
                    tracing::debug!("failed to update this node's coordinate: {error}");
                }
                Err(error) => failure_log.failed(|| {
                    tracing::warn!("failed to update this node's coordinate: {error}");
                }),
            }
        }
    }
}

/// Returns the minimum interval between an agent's reports, scaled to cap the datacenter's total
/// rate.
fn report_interval(members: usize) -> Duration {
    let members = u64::try_from(members).unwrap_or(u64::MAX);
    REPORT_INTERVAL.max(Duration::from_secs(members / REPORTS_PER_SECOND))
}

/// Registers a gauge for the number of pending coordinates. The gauge holds only a weak reference
/// to the queue.
#[expect(clippy::cast_precision_loss, reason = "a metric value")]
fn register_pending_gauge(queue: &Arc<PendingCoordinates>, metrics: &Metrics) {
    let queue = Arc::downgrade(queue);
    let help = "Nodes with a coordinate waiting to be written";
    metrics.register_gauge_fn("directory_coordinates_waiting", help, move || {
        queue.upgrade().map_or(0, |queue| queue.len()) as f64
    });
}

/// Commits all pending coordinates. Each was authorized when it was queued.
async fn flush(server: &Server) -> Result<(), MethodError> {
    // A large queue takes several commands.
    loop {
        let batch = pending(server).take_batch();
        if batch.is_empty() {
            return Ok(());
        }
        let operations = vec![herald_store::Operation::Coordinate(batch.clone())];
        if let Err(error) = server.commit(&RequestContext::default(), operations).await {
            pending(server).requeue(batch);
            return Err(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::methods::coordinate::{MAX_BATCH_LEN, MAX_PENDING_NODES};
    use crate::{Config, ProposeError};

    use herald_raft as raft;
    use herald_store::catalog::Operation;
    use herald_store::catalog::Registration;
    use herald_store::open_server;
    use herald_types::{Address, Meta, Node};

    /// Returns a coordinate for `node` at `position` along the first axis.
    fn node_coordinate_at(node: &str, position: u32) -> NodeCoordinate {
        let mut coordinate = Coordinate::ORIGIN;
        coordinate.vector[0] = position.into();
        let node = node.parse().unwrap();
        NodeCoordinate { node, coordinate }
    }

    async fn api(tasks: &Tasks) -> Api {
        let (writer, reader) = open_server();
        let metrics = Metrics::new();
        let raft_node = raft::start_single_node(writer, &metrics, tasks).await;
        Api::new(config(), reader, raft_node)
    }

    fn config() -> Config {
        Config::new("dc1".parse().unwrap(), ([127, 0, 0, 1], 8300).into())
    }

    async fn register(api: &Api, node: &str) {
        let node = Node {
            id: None,
            name: node.parse().unwrap(),
            address: Address::None,
            tagged_addresses: BTreeMap::new(),
            meta: Meta::default(),
            locality: None,
        };
        let registration =
            Registration { node, skip_node_update: false, service: None, checks: Vec::new() };
        let operation = Operation::Register(Box::new(registration));
        let context = RequestContext::default();
        api.apply(&context, vec![operation]).await.unwrap();
    }

    /// Waits until the state has this coordinate.
    async fn wait_for_coordinate(api: &Api, node_coordinate: NodeCoordinate) {
        let key = herald_store::coordinate::Coordinates::scope_of(&node_coordinate.node).into();
        let mut watcher = api.reader().watch(&key);
        loop {
            let state = api.reader().state();
            let row = state.coordinates.for_node(&node_coordinate.node);
            if row.is_some_and(|row| row.value.coordinate == node_coordinate.coordinate) {
                return;
            }
            watcher.changed().await;
        }
    }

    #[tokio::test]
    async fn first_update_is_written_immediately_and_later_ones_are_batched() {
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        let context = RequestContext::default();
        for node in ["a", "b"] {
            register(&api, node).await;
        }
        api.start_coordinate_writer(Duration::from_millis(200), &Metrics::new(), &tasks);
        let report_position = async |node, position| {
            api.write(&context, Update(node_coordinate_at(node, position))).await.unwrap();
        };
        report_position("a", 1).await;
        // An update for a node that is not registered must not make the batch fail.
        report_position("nobody", 1).await;
        wait_for_coordinate(&api, node_coordinate_at("a", 1)).await;
        let first_index = api.reader().applied();
        for position in 2..50 {
            report_position("a", position).await;
            report_position("b", position).await;
        }
        wait_for_coordinate(&api, node_coordinate_at("b", 49)).await;
        wait_for_coordinate(&api, node_coordinate_at("a", 49)).await;
        // On a busy machine the updates may span several write periods, so allow a few batches.
        assert!(api.reader().applied().0 - first_index.0 < 10);
        assert!(tasks.stop(Duration::from_secs(10)).await);
    }

    #[tokio::test]
    async fn update_fails_without_servers_or_for_unknown_datacenter() {
        let context = RequestContext::default();
        let rejected =
            Api::client(config()).write(&context, Update(node_coordinate_at("a", 1))).await;
        assert_eq!(rejected, Err(MethodError::NoServers));
        let remote = RequestContext { datacenter: Some("dc2".parse().unwrap()), ..context };
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        let rejected = api.write(&remote, Update(node_coordinate_at("a", 1))).await;
        assert_eq!(rejected, Err(MethodError::NoPathToDatacenter));
        assert_eq!(pending(api.server().unwrap()).len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn agent_reports_every_15_to_30_seconds() {
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        let samples = std::cell::Cell::new(0);
        let sample = || {
            samples.set(samples.get() + 1);
            // Three members, and a position that moves with every call, so that no report is
            // skipped.
            (3, node_coordinate_at("a", samples.get()).coordinate)
        };
        let start = clock::now();
        let report = api.report_coordinates("a".parse().unwrap(), sample);
        drop(tokio::time::timeout(Duration::from_secs(300), report).await);
        assert_eq!(start.elapsed(), Duration::from_secs(300));
        // 300 s allow 10 to 20 reports, and each calls `sample` twice. The last call belongs to a
        // report that the timeout cancelled.
        assert!((21..=41).contains(&samples.get()), "{}", samples.get());
        let batch = pending(api.server().unwrap()).take_batch();
        assert_eq!(batch, [node_coordinate_at("a", samples.get() - 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn settled_coordinate_is_reported_every_fourth_time() {
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        let reports = std::cell::RefCell::new(Vec::new());
        // Records how many coordinates were queued since the previous call. Returns three members
        // and a coordinate that never moves.
        let sample = || {
            reports.borrow_mut().push(pending(api.server().unwrap()).take_batch().len());
            (3, Coordinate::ORIGIN)
        };
        let report = api.report_coordinates("a".parse().unwrap(), sample);
        drop(tokio::time::timeout(Duration::from_secs(300), report).await);
        // Each round calls `sample` twice. The first call sees the previous round's report.
        let rounds: Vec<_> = reports.take().into_iter().step_by(2).skip(1).collect();
        // Each report is followed by `MAX_SKIPPED_REPORTS` rounds without one.
        assert_eq!(rounds[..9], [1, 0, 0, 0, 1, 0, 0, 0, 1]);
    }

    #[test]
    fn many_agents_report_less_often() {
        // The interval grows once the agents would exceed 64 reports per second together.
        assert_eq!(report_interval(1), Duration::from_secs(15));
        assert_eq!(report_interval(64 * 15), Duration::from_secs(15));
        assert_eq!(report_interval(64 * 100), Duration::from_secs(100));
    }

    #[test]
    fn latest_coordinate_of_a_node_wins() {
        let queue = PendingCoordinates::default();
        // Node names are case-insensitive, so "B" replaces "b".
        for (node, position) in [("b", 1), ("a", 2), ("B", 3)] {
            queue.enqueue(node_coordinate_at(node, position)).unwrap();
        }
        let batch = queue.take_batch();
        assert_eq!(batch, [node_coordinate_at("a", 2), node_coordinate_at("b", 3)]);
        // A requeued batch does not overwrite a newer coordinate.
        queue.enqueue(node_coordinate_at("b", 4)).unwrap();
        queue.requeue(batch);
        assert_eq!(queue.take_batch(), [node_coordinate_at("a", 2), node_coordinate_at("b", 4)]);
    }

    #[test]
    fn full_queue_rejects_only_new_nodes() {
        let queue = PendingCoordinates::default();
        for number in 0..MAX_PENDING_NODES {
            queue.enqueue(node_coordinate_at(&format!("n{number}"), 0)).unwrap();
        }
        let rejected = queue.enqueue(node_coordinate_at("one-more", 0));
        assert_eq!(rejected, Err(ProposeError::Busy { limit: MAX_PENDING_NODES }));
        queue.enqueue(node_coordinate_at("n7", 1)).unwrap();
        assert_eq!(queue.len(), MAX_PENDING_NODES);
        // Taking a batch makes room for new nodes.
        assert_eq!(queue.take_batch().len(), MAX_BATCH_LEN);
        queue.enqueue(node_coordinate_at("one-more", 0)).unwrap();
    }
}
