//! Tests of blocking queries, and of the visibility of acknowledged writes.

use std::net::Ipv4Addr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use herald_raft as raft;
use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::catalog::{Deregistration, Operation, Registration};
use herald_store::{Reader, open_server};
use herald_types::{
    Address, Consistency, Index, Meta, Node, RequestContext, Service, ServiceName, Weights,
};

use super::methods::health::ServiceNodes;
use super::response::ReadResponse;
use super::server::FUTURE_INDEX_WAIT;
use super::wire::ServiceRequest;
use super::*;

/// The wait time of blocking queries. A server may add up to 1/16 of it as jitter.
const WAIT: Duration = Duration::from_secs(160);

/// Starts a single-server cluster and returns its API.
async fn api(tasks: &Tasks) -> Api {
    let (writer, reader) = open_server();
    let metrics = Metrics::new();
    let raft_node = raft::start_single_node(writer, &metrics, tasks).await;
    let config = Config::new("dc1".parse().unwrap(), (Ipv4Addr::LOCALHOST, 8300).into());
    Api::new(config, reader, raft_node)
}

/// Builds the operations that register an instance of `service` on the node `n1`.
fn register(service: &str, port: u16) -> Vec<Operation> {
    let node = Node {
        id: None,
        name: "n1".parse().unwrap(),
        address: Address::from_text("10.0.0.1"),
        tagged_addresses: std::collections::BTreeMap::new(),
        meta: Meta::default(),
        locality: None,
    };
    let service = Service {
        id: service.parse().unwrap(),
        name: service.parse().unwrap(),
        tags: Arc::new([]),
        address: Address::None,
        port,
        meta: Meta::default(),
        weights: Weights::default(),
        enable_tag_override: false,
        tagged_addresses: None,
        passthrough: None,
    };
    vec![Operation::Register(Box::new(Registration {
        node,
        skip_node_update: false,
        service: Some(service),
        checks: Vec::new(),
    }))]
}

/// Adds a passing check of `service` to the registration that is first in `operations`.
fn add_check(operations: &mut [Operation], id: &str, service: &str) {
    if let Some(Operation::Register(registration)) = operations.first_mut() {
        registration.checks.push(herald_types::Check {
            id: id.parse().unwrap(),
            name: "".into(),
            status: herald_types::Status::Passing,
            notes: "".into(),
            output: "".into(),
            service_id: Some(service.parse().unwrap()),
            check_type: herald_types::CheckType::Unknown,
            definition: None,
            passthrough: None,
        });
    }
}

/// Reads the health of `web`.
async fn read_web(
    api: &Api,
    context: &RequestContext,
) -> Result<ReadResponse<ServiceNodes>, MethodError> {
    let request = ServiceRequest { service_name: "web".into(), ..ServiceRequest::default() };
    api.read(context, &request).await
}

/// Returns the context of a blocking query that waits for a change after `index`.
fn blocking(index: Index) -> RequestContext {
    RequestContext {
        index: Some(index),
        wait: Some(WAIT),
        // A stale read subscribes on its first poll, without first waiting for another thread.
        consistency: Consistency::Stale,
        ..RequestContext::default()
    }
}

async fn write(api: &Api, operations: Vec<Operation>) -> Index {
    let context = RequestContext::default();
    api.apply(&context, operations).await.unwrap()
}

/// Returns whether `read` is still pending after all ready tasks have run.
macro_rules! still_waits {
    ($read:expr) => {
        tokio::time::timeout(Duration::from_millis(1), $read).await.is_err()
    };
}

#[tokio::test]
async fn acknowledged_write_is_visible_in_state_and_dns() {
    let tasks = Tasks::new();
    let api = api(&tasks).await;
    let web: ServiceName = "web".parse().unwrap();
    for port in 1..200 {
        let index = write(&api, register("web", port)).await;
        let reader = api.reader();
        assert_eq!(reader.applied(), index);
        let state = reader.state();
        let instance = state.catalog.service(&web).unwrap().instances().next().unwrap();
        assert_eq!((instance.service.port, instance.modify_index), (port, index));
        // DNS reads its own precomputed copy of the service.
        let slot = reader.dns().service(b"web").unwrap();
        let view = slot.load().clone().unwrap();
        let only_passing = false;
        assert_eq!(view.all.eligible(only_passing).instances()[0].port, port);
    }
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn full_catalog_rejects_inserts_but_accepts_updates_and_removals() {
    let tasks = Tasks::new();
    let api = api(&tasks).await;
    write(&api, register("web", 1)).await;
    // With a limit of one byte, the catalog is already full.
    api.capacity().catalog.set_max_bytes(1);
    let rejection_message = async |operations| {
        let context = RequestContext::default();
        let error = api.apply(&context, operations).await.unwrap_err();
        assert!(error.is_rejection() && error.is_full(), "{error}");
        // A client agent receives only the message, and must recognize the error from it.
        let parsed = MethodError::from_server(&error.to_string());
        assert!(parsed.is_full());
        error.to_string()
    };

    let message = rejection_message(register("db", 1)).await;
    assert!(message.starts_with("failed inserting service \"db\": "), "{message}");
    assert!(message.ends_with("at most 1 are allowed (limits.catalog_max_bytes)"), "{message}");

    let mut with_new_check = register("web", 1);
    add_check(&mut with_new_check, "c", "web");
    let message = rejection_message(with_new_check).await;
    assert!(message.starts_with("failed inserting check \"c\": "), "{message}");

    // Updates, maintenance checks and removals are still accepted.
    write(&api, register("web", 2)).await;
    let mut in_maintenance = register("web", 2);
    add_check(&mut in_maintenance, "_service_maintenance:web", "web");
    write(&api, in_maintenance).await;
    let node = "n1".parse().unwrap();
    write(&api, vec![Operation::Deregister(Deregistration::Node(node))]).await;
    assert_eq!(api.reader().catalog().bytes(), 0);
    // Even the empty catalog has no capacity for the node.
    let message = rejection_message(register("web", 1)).await;
    assert!(message.starts_with("failed inserting node \"n1\": "), "{message}");

    // A limit of 0 means unlimited.
    api.capacity().catalog.set_max_bytes(0);
    write(&api, register("db", 1)).await;
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn rejected_write_returns_the_store_error() {
    let tasks = Tasks::new();
    let api = api(&tasks).await;
    let mut operations = register("web", 1);
    // The check refers to the service `other`, which is not registered.
    add_check(&mut operations, "c", "other");
    let context = RequestContext::default();
    let rejected = api.apply(&context, operations).await;
    assert!(matches!(rejected, Err(MethodError::Rejected(_))));
    assert_eq!(api.reader().catalog().nodes().count(), 0);
}

#[tokio::test]
async fn unknown_datacenter_is_an_error() {
    let tasks = Tasks::new();
    let api = api(&tasks).await;
    let context =
        RequestContext { datacenter: Some("dc2".parse().unwrap()), ..RequestContext::default() };
    let read = read_web(&api, &context).await;
    assert_eq!(read.err().unwrap(), MethodError::NoPathToDatacenter);
    let write = api.apply(&context, register("web", 1)).await;
    assert_eq!(write.unwrap_err(), MethodError::NoPathToDatacenter);
}

#[tokio::test]
async fn read_without_index_does_not_block() {
    let tasks = Tasks::new();
    let api = api(&tasks).await;
    for index in [None, Some(Index::ZERO)] {
        let context = RequestContext { index, ..RequestContext::default() };
        let response = read_web(&api, &context).await.unwrap();
        // An empty state reports the index 1.
        assert_eq!(response.meta.index, Index(1));
    }
}

#[tokio::test]
async fn blocking_query_wakes_only_when_its_service_changes() {
    let tasks = Tasks::new();
    let api = api(&tasks).await;
    let index = write(&api, register("web", 1)).await;
    let context = blocking(index);
    let mut read = pin!(read_web(&api, &context));
    assert!(still_waits!(&mut read));

    // Neither a write to another service nor an identical registration wakes the query.
    write(&api, register("db", 1)).await;
    write(&api, register("web", 1)).await;
    assert!(still_waits!(&mut read));

    let change_index = write(&api, register("web", 2)).await;
    let response = read.await.unwrap();
    assert_eq!(response.meta.index, change_index);
    let port = response.encode_now(|mut rows| Some(rows.next()?.service?.port));
    assert_eq!(port, Ok(Some(2)));
}

#[tokio::test]
async fn blocking_query_returns_immediately_after_a_missed_change() {
    let tasks = Tasks::new();
    let api = api(&tasks).await;
    let first = write(&api, register("web", 1)).await;
    let second = write(&api, register("web", 2)).await;
    let response = read_web(&api, &blocking(first)).await;
    assert_eq!(response.unwrap().meta.index, second);
}

#[tokio::test]
async fn blocking_query_wakes_when_service_is_added_or_removed() {
    let tasks = Tasks::new();
    let api = api(&tasks).await;
    write(&api, register("other", 1)).await;
    let missing = read_web(&api, &RequestContext::default()).await;
    let context = blocking(missing.unwrap().meta.index);
    let mut read = pin!(read_web(&api, &context));
    assert!(still_waits!(&mut read));
    write(&api, register("other", 2)).await;
    assert!(still_waits!(&mut read));
    let appeared = write(&api, register("web", 1)).await;
    assert_eq!(read.await.unwrap().meta.index, appeared);

    let context = blocking(appeared);
    let mut read = pin!(read_web(&api, &context));
    assert!(still_waits!(&mut read));
    let node = "n1".parse().unwrap();
    let id = "web".parse().unwrap();
    let deregister = Operation::Deregister(Deregistration::Service(node, id));
    let gone = write(&api, vec![deregister]).await;
    assert_eq!(read.await.unwrap().meta.index, gone);
}

mod waits {
    use super::*;

    /// Returns how long a read with `context` takes when nothing changes, and the index of the
    /// response.
    async fn timed_read(context: RequestContext) -> (Duration, Index) {
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        // The paused clock advances only when all tasks are idle, so setup is not counted.
        let start = clock::now();
        let response = read_web(&api, &context).await.unwrap();
        (clock::now() - start, response.meta.index)
    }

    #[tokio::test(start_paused = true)]
    async fn timed_out_query_returns_the_same_index() {
        // Repeat the query, because the jitter is random.
        for _ in 0..20 {
            let (elapsed, index) = timed_read(blocking(Index(1))).await;
            assert!((WAIT..=WAIT * 17 / 16 + Duration::from_millis(1)).contains(&elapsed));
            assert_eq!(index, Index(1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn query_with_a_future_index_returns_the_current_index_after_a_second() {
        let (elapsed, index) = timed_read(blocking(Index(1_000))).await;
        assert!((FUTURE_INDEX_WAIT..FUTURE_INDEX_WAIT * 2).contains(&elapsed), "{elapsed:?}");
        assert_eq!(index, Index(1));

        // If the requested wait is shorter than that second, the query returns after the requested
        // wait.
        let short =
            RequestContext { wait: Some(Duration::from_millis(100)), ..blocking(Index(1_000)) };
        let (elapsed, _) = timed_read(short).await;
        assert!(elapsed < Duration::from_millis(200));
    }

    #[tokio::test]
    async fn query_with_a_future_index_returns_at_the_next_change() {
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        write(&api, register("web", 1)).await;
        let context = blocking(Index(1_000));
        let mut read = pin!(read_web(&api, &context));
        assert!(still_waits!(&mut read));
        let changed = write(&api, register("web", 2)).await;
        assert_eq!(read.await.unwrap().meta.index, changed);
    }

    #[tokio::test]
    async fn query_keeps_blocking_when_a_lagging_server_catches_up() {
        let tasks = Tasks::new();
        let api = api(&tasks).await;
        let known = write(&api, register("web", 1)).await;
        // The client has already seen the next change on another server.
        let context = blocking(Index(known.0 + 1));
        let mut read = pin!(read_web(&api, &context));
        assert!(still_waits!(&mut read));
        write(&api, register("web", 2)).await;
        assert!(still_waits!(&mut read));
        let changed = write(&api, register("web", 3)).await;
        assert_eq!(read.await.unwrap().meta.index, changed);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_time_has_a_default_and_a_maximum() {
        // Each case is the requested wait and the expected wait, in seconds.
        for (wait, expected) in [(None, 300), (Some(0), 300), (Some(9_999), 600)] {
            let context =
                RequestContext { wait: wait.map(Duration::from_secs), ..blocking(Index(1)) };
            let (elapsed, _) = timed_read(context).await;
            let expected = Duration::from_secs(expected);
            assert!((expected..=expected * 17 / 16 + Duration::from_millis(1)).contains(&elapsed));
        }
    }
}

impl Api {
    /// Creates the API of a client agent that knows no servers.
    pub fn client(config: Config) -> Self {
        let pools = herald_rpc::PoolConfig::default();
        Self::for_client(config, Servers::new(&pools, &Metrics::new(), &Tasks::new()))
    }

    /// Returns a server's state reader, bypassing access control.
    pub(crate) fn reader(&self) -> &Reader {
        &self.server().unwrap().reader
    }
}
