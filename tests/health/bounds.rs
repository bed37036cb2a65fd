//! Limits on concurrent check runs, and their metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::AsyncReadExt as _;

use herald_api::{self as api, Api};
use herald_health::{CheckKind, CheckSettings};
use herald_local::{self as local, CheckDefinition, Limits, Local};
use herald_raft as raft;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store as store;
use herald_types::{Meta, NodeId, Status};

use crate::support::eventually;
use crate::support::peers::{Peer, closed_port, http_response};

/// A node's registry of local services and checks, which runs the checks. It is started without the
/// rest of an agent.
struct Node {
    local: Local,
    metrics: Metrics,
    tasks: Tasks,
}

impl Node {
    async fn start(limits: Limits) -> Self {
        let metrics = Metrics::new();
        let tasks = Tasks::new();
        let (writer, reader) = store::open_server();
        let proposer = raft::start_single_node(writer, &metrics, &tasks).await;
        let api_config = api::Config::new("dc1".parse().unwrap(), ([127, 0, 0, 1], 8300).into());
        let api = Api::new(api_config, reader, proposer);

        let id = NodeId::random();
        let name = "n1".parse().unwrap();
        let loopback = [127, 0, 0, 1].into();
        let config = local::Config {
            // The LAN and the WAN address are both `loopback`.
            node: local::node_entry(id, name, loopback, loopback, &Meta::default()),
            server: true,
            limits,
            sync: local::SyncConfig::default(),
            data_dir: None,
        };
        let local = local::start(config, api, &metrics, &tasks).unwrap();
        Self { local, metrics, tasks }
    }

    /// Registers a check that runs every second. Its timeout is so long that a hanging run lasts
    /// for the whole test.
    async fn register_check(&self, id: &str, configure: impl FnOnce(&mut CheckSettings)) {
        let mut settings = CheckSettings {
            interval: Duration::from_secs(1),
            timeout: Duration::from_secs(600),
            ..CheckSettings::default()
        };
        configure(&mut settings);
        let definition = CheckDefinition {
            id: Some(id.parse().unwrap()),
            ..CheckDefinition::new(CheckKind::from_settings(settings).unwrap())
        };
        self.local.register_check(definition).await.unwrap();
    }

    fn status(&self, id: &str) -> Status {
        let state = self.local.state();
        state.check(&id.parse().unwrap()).unwrap().check.status
    }

    /// Returns the value of a metric. `line` is the metric's name with its labels.
    fn metric(&self, line: &str) -> Option<String> {
        let text = self.metrics.to_openmetrics();
        let mut lines = text.lines();
        let found = lines.find_map(|candidate| candidate.strip_prefix(line)?.strip_prefix(' '));
        found.map(str::to_owned)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
    }
}

#[tokio::test]
async fn concurrent_runs_are_limited() {
    let node = Node::start(Limits {
        // `max_runs` limits how many checks may run at the same time.
        max_runs: 3,
        ..Limits::default()
    })
    .await;
    let open = Arc::new(AtomicUsize::new(0));
    let peak = Arc::new(AtomicUsize::new(0));
    let peer_open = Arc::clone(&open);
    let peer_peak = Arc::clone(&peak);
    // The server never responds, and holds each connection open until the check disconnects.
    let peer = Peer::start(None, move |mut stream| {
        let open = Arc::clone(&peer_open);
        let peak = Arc::clone(&peer_peak);
        async move {
            let open_now = open.fetch_add(1, Ordering::SeqCst) + 1;
            peak.fetch_max(open_now, Ordering::SeqCst);
            while matches!(stream.read(&mut [0; 512]).await, Ok(1..)) {}
            open.fetch_sub(1, Ordering::SeqCst);
        }
    })
    .await;

    for number in 0..10 {
        let url = format!("http://{}/", peer.address);
        node.register_check(&format!("c{number}"), |settings| settings.http = url).await;
    }
    eventually(async || open.load(Ordering::SeqCst) == 3).await;
    assert_eq!(node.metric("herald_check_runs_in_flight").as_deref(), Some("3"));

    // Deregistering a running check lets a waiting check start, but never more than three run at
    // once.
    for number in 0..10 {
        let id = format!("c{number}").parse().unwrap();
        node.local.deregister_check(&id).await.unwrap();
    }
    eventually(async || open.load(Ordering::SeqCst) == 0).await;
    eventually(async || node.metric("herald_check_runs_in_flight").as_deref() == Some("0")).await;
    assert_eq!(peak.load(Ordering::SeqCst), 3);
}

#[tokio::test]
async fn hanging_scripts_do_not_block_other_checks() {
    let node = Node::start(Limits {
        enable_script_checks: true,
        max_programs: 1,
        max_runs: 2,
        ..Limits::default()
    })
    .await;

    // Only one script may run at a time (`max_programs`), so the check `waits` is queued behind the
    // check `hangs`. Two checks of any type may run at a time (`max_runs`), and the queued script
    // must leave the second of those slots free for the HTTP check.
    for id in ["hangs", "waits"] {
        let args = ["/bin/sh", "-c", "sleep 1000"].map(str::to_owned);
        node.register_check(id, |settings| settings.args = args.into()).await;
    }
    let running = |node: &Node| node.metric("herald_check_runs_in_flight");
    eventually(async || running(&node).is_some_and(|count| count != "0")).await;

    let peer = Peer::http(None, |_| http_response("200 OK", "")).await;
    let url = format!("http://{}/", peer.address);
    node.register_check("web", |settings| settings.http = url).await;

    eventually(async || node.status("web") == Status::Passing).await;
    // The check `waits` has never run, so it still has its initial status, which is critical.
    assert_eq!(node.status("waits"), Status::Critical);
    assert!(node.tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn runs_are_counted_by_type_and_result() {
    let node = Node::start(Limits::default()).await;
    // A peer that accepts TCP connections and closes them.
    let peer = Peer::start(None, |_| async {}).await;
    let open_target = peer.address.to_string();
    let closed_target = closed_port().to_string();

    node.register_check("good", |settings| settings.tcp = open_target).await;
    node.register_check("bad", |settings| settings.tcp = closed_target).await;

    for result in ["passing", "critical"] {
        let line = format!("herald_check_runs_total{{kind=\"tcp\",result=\"{result}\"}}");
        eventually(async || node.metric(&line).is_some()).await;
        let line = format!("herald_local_checks_by_status{{status=\"{result}\"}}");
        eventually(async || node.metric(&line).as_deref() == Some("1")).await;
    }
    let start_delays = node.metric("herald_check_start_delay_seconds_count").unwrap();
    assert!(start_delays.parse::<u64>().unwrap() >= 2, "{start_delays}");
}
