use tokio::time::advance;

use super::*;
use crate::fixture::{FakeServer, Reply, key, service, slice};

const MILLISECOND: Duration = Duration::from_millis(1);
const SYNCED: &[(&str, &str)] = &[("sync", "true")];
/// Only Services with the annotation `sync` are synced.
const SYNC_ALL: bool = false;

/// A cluster whose Service `web` has the endpoint 10.1.0.1, and a catalog.
struct Fixture {
    server: FakeServer,
    catalog: Catalog,
    cluster: Cluster,
}

impl Fixture {
    fn new(replies: Vec<Reply>) -> Self {
        let server = FakeServer::start(replies);
        let fixture = Self { catalog: server.catalog(), server, cluster: Cluster::default() };
        fixture.cluster.objects.lock().mark_complete();
        fixture.annotate("web", SYNCED);
        fixture.set_endpoints("web", &["10.1.0.1"]);
        fixture
    }

    fn annotate(&self, name: &str, annotations: &[(&str, &str)]) {
        self.cluster.objects.lock().put_service(service(name, annotations));
    }

    fn set_endpoints(&self, name: &str, addresses: &[&str]) {
        self.cluster.objects.lock().put_slice(name, slice(name, addresses));
    }

    /// Returns a writer whose first read has found no node in the catalog.
    fn writer(&self) -> Writer<'_> {
        let writer = Writer::new(&self.catalog, &self.cluster, SYNC_ALL);
        writer.apply_read(None);
        writer
    }
}

/// Plans and writes one round. Returns each ID without its namespace, after `set` or `delete`.
async fn write_round(writer: &Writer<'_>) -> Vec<String> {
    let changes: Vec<_> = writer.plan().changes.into_values().flatten().collect();
    writer.write(&changes).await.unwrap();
    let describe = |(id, instance): &Change| {
        let verb = if instance.is_some() { "set" } else { "delete" };
        format!("{verb} {}", id.trim_start_matches("shop:"))
    };
    changes.iter().map(describe).collect()
}

fn reject_web(writer: &Writer<'_>) {
    let retry_at = clock::now() + REJECTION_DELAY;
    let rejection = Rejection { reason: "denied".to_owned(), retry_at };
    writer.state.lock().rejected.insert(key("web"), rejection);
}

/// Returns a plan that has no changes now, but expects some after `delay`.
fn due_in(delay: Duration) -> Plan {
    Plan { changes: BTreeMap::new(), next_due: Some(clock::now() + delay) }
}

#[tokio::test]
async fn nothing_is_written_before_the_catalog_is_read_and_all_kinds_are_listed() {
    let fixture = Fixture::new(Vec::new());
    let writer = Writer::new(&fixture.catalog, &fixture.cluster, SYNC_ALL);
    assert!(write_round(&writer).await.is_empty());

    writer.apply_read(None);
    fixture.cluster.refresh();
    assert!(write_round(&writer).await.is_empty());

    fixture.cluster.objects.lock().mark_complete();
    assert_eq!(write_round(&writer).await, ["set web:10.1.0.1:8080"]);
}

#[tokio::test]
async fn only_the_difference_is_written_and_the_node_only_once() {
    let fixture = Fixture::new(Vec::new());
    let writer = fixture.writer();
    write_round(&writer).await;

    fixture.set_endpoints("web", &["10.1.0.1", "10.1.0.2"]);
    assert_eq!(write_round(&writer).await, ["set web:10.1.0.2:8080"]);
    let received = fixture.server.received();
    // A transaction that creates the node does so in the operation after the check of the lock.
    assert!(received[0].body[1]["Node"].is_object());
    assert!(received[1].body[1]["Node"].is_null());
}

#[tokio::test(start_paused = true)]
async fn address_that_is_in_no_slice_is_removed_after_two_seconds() {
    let fixture = Fixture::new(Vec::new());
    let writer = fixture.writer();
    write_round(&writer).await;

    fixture.set_endpoints("web", &[]);
    assert_eq!(writer.plan(), due_in(Duration::from_secs(2)));

    advance(Duration::from_millis(1_999)).await;
    assert!(write_round(&writer).await.is_empty());

    advance(MILLISECOND).await;
    assert_eq!(write_round(&writer).await, ["delete web:10.1.0.1:8080"]);
    assert_eq!(writer.plan(), Plan::default());
    assert!(!writer.state.lock().is_registered(&key("web")));
}

#[tokio::test(start_paused = true)]
async fn address_that_returns_in_time_is_never_removed() {
    let fixture = Fixture::new(Vec::new());
    let writer = fixture.writer();
    write_round(&writer).await;

    fixture.set_endpoints("web", &[]);
    assert!(write_round(&writer).await.is_empty());

    fixture.set_endpoints("web", &["10.1.0.1"]);
    assert_eq!(writer.plan(), Plan::default());
}

#[tokio::test(start_paused = true)]
async fn shared_address_fails_two_seconds_after_its_last_endpoint_has_gone() {
    let fixture = Fixture::new(Vec::new());
    let mut web = service("web", SYNCED);
    web.spec.external_ips = vec!["192.0.2.1".to_owned()];
    fixture.cluster.objects.lock().put_service(web);
    let writer = fixture.writer();
    write_round(&writer).await;

    fixture.set_endpoints("web", &[]);
    assert!(write_round(&writer).await.is_empty());

    advance(GRACE).await;
    assert_eq!(write_round(&writer).await, ["set web:192.0.2.1:80"]);
}

#[tokio::test]
async fn service_that_is_no_longer_synced_is_removed_at_once() {
    let fixture = Fixture::new(Vec::new());
    let writer = fixture.writer();
    write_round(&writer).await;

    fixture.annotate("web", &[("sync", "false")]);
    assert_eq!(write_round(&writer).await, ["delete web:10.1.0.1:8080"]);
}

#[tokio::test]
async fn bad_sync_annotation_keeps_a_registered_service_with_a_warning() {
    let fixture = Fixture::new(Vec::new());
    let writer = fixture.writer();
    write_round(&writer).await;

    fixture.annotate("web", &[("sync", "yes")]);
    assert!(write_round(&writer).await.is_empty());
    let warnings = writer.state.lock().warnings[&key("web")].clone();
    assert!(warnings[0].starts_with("has an annotation that is ignored"), "{warnings:?}");

    fixture.annotate("web", SYNCED);
    write_round(&writer).await;
    assert!(writer.state.lock().warnings.is_empty());
}

#[tokio::test]
async fn instance_that_was_removed_from_the_catalog_is_written_again() {
    let fixture = Fixture::new(Vec::new());
    let writer = fixture.writer();
    write_round(&writer).await;

    // The first read may have overlapped the write, so it proves nothing.
    writer.apply_read(Some(BTreeMap::new()));
    assert!(write_round(&writer).await.is_empty());

    writer.state.lock().touched.clear();
    writer.apply_read(Some(BTreeMap::new()));
    assert_eq!(write_round(&writer).await, ["set web:10.1.0.1:8080"]);
}

#[tokio::test]
async fn read_that_finds_what_was_written_makes_nothing_dirty() {
    let fixture = Fixture::new(Vec::new());
    let writer = fixture.writer();
    write_round(&writer).await;

    writer.state.lock().touched.clear();
    let written = writer.state.lock().written.clone();
    writer.apply_read(written);
    assert!(fixture.cluster.objects.lock().dirty.is_empty());
}

#[tokio::test]
async fn instance_of_a_service_that_does_not_exist_is_removed() {
    let fixture = Fixture::new(Vec::new());
    let writer = fixture.writer();
    let leftover = mapping::skipped(&service("old", &[]), "denied");
    writer.apply_read(Some([(key("old"), leftover)].into()));
    assert_eq!(write_round(&writer).await, ["delete old:skipped", "set web:10.1.0.1:8080"]);
}

#[tokio::test(start_paused = true)]
async fn rejected_service_keeps_its_instances_and_is_tried_again_after_30_seconds() {
    let fixture = Fixture::new(Vec::new());
    let writer = fixture.writer();
    write_round(&writer).await;

    reject_web(&writer);
    fixture.annotate("web", &[("sync", "true"), ("name", "forbidden")]);
    fixture.set_endpoints("web", &["10.1.0.1", "10.1.0.2"]);
    assert_eq!(write_round(&writer).await, ["set web:skipped"]);

    advance(Duration::from_millis(29_999)).await;
    assert_eq!(writer.plan(), due_in(MILLISECOND));

    advance(MILLISECOND).await;
    let expected = ["set web:10.1.0.1:8080", "set web:10.1.0.2:8080", "delete web:skipped"];
    assert_eq!(write_round(&writer).await, expected);
}

#[tokio::test]
async fn rejected_service_holds_up_no_other_and_a_lost_lock_ends_the_writer() {
    // Operation 0 is the check of the lock. A failure of any other is a rejection.
    let denied = Reply::failed_operation(2, "denied");
    let accepted = Reply::ok(&serde_json::json!({}));
    let lost = Reply::failed_operation(0, "other session");
    // The writes are: both Services, `api`, `web`, and the marker of `api`.
    let fixture = Fixture::new(vec![denied.clone(), denied, accepted, lost]);
    fixture.annotate("api", SYNCED);
    fixture.set_endpoints("api", &["10.1.0.9"]);
    let writer = fixture.writer();

    assert!(matches!(writer.write_changes().await, WriteError::LockLost(_)));

    assert!(writer.state.lock().is_registered(&key("web")));
    assert!(!writer.state.lock().is_registered(&key("api")));
    // The operations of the fourth write are the lock, the marker, and the marker's check.
    let marker = &fixture.server.received()[3].body[2]["Check"]["Check"];
    assert_eq!(marker["Output"], "Service shop/api is not registered: denied");
}

#[tokio::test]
async fn round_ends_after_eight_full_transactions() {
    let fixture = Fixture::new(Vec::new());
    let addresses: Vec<_> = (0..8 * MAX_CHANGES)
        .map(|number| format!("10.2.{}.{}", number / 256, number % 256))
        .collect();
    fixture.annotate("api", SYNCED);
    fixture.set_endpoints("api", &addresses.iter().map(String::as_str).collect::<Vec<_>>());
    let writer = fixture.writer();
    // `api` sorts first and fills the round, so `web` has to wait for the next.
    assert_eq!(write_round(&writer).await.len(), addresses.len());
    assert_eq!(fixture.server.received().len(), 8);
    assert_eq!(write_round(&writer).await, ["set web:10.1.0.1:8080"]);
}
