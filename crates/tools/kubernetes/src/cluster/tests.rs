use serde_json::{Value, json};

use herald_testkit::Directory;

use super::*;
use crate::fixture::{FakeServer, Reply, key, service, slice};

/// Shortcuts for the effects of lists and watches. The tests of other modules use them too.
impl Objects {
    pub(crate) fn put_service(&mut self, service: Service) {
        Service::put(self, service.metadata.key(), Some(service));
    }

    pub(crate) fn put_slice(&mut self, name: &str, slice: Slice) {
        Slice::put(self, key(name), Some(slice));
    }

    pub(crate) fn mark_complete(&mut self) {
        self.current.extend(KINDS);
    }

    fn take_dirty_names(&mut self) -> Vec<String> {
        std::mem::take(&mut self.dirty).into_iter().map(|service| service.name).collect()
    }
}

fn api_server(server: &FakeServer, directory: &Directory) -> ApiServer {
    ApiServer { client: server.client.clone(), token_file: directory.write("token", "first\n") }
}

fn object(name: &str, version: &str) -> Value {
    json!({"metadata": {"namespace": "shop", "name": name, "resourceVersion": version}})
}

/// Returns the reply to a watch that has these events, each a type and an object.
fn events(events: &[(&str, Value)]) -> Reply {
    let mut body = String::new();
    for (kind, object) in events {
        body.push_str(&json!({"type": kind, "object": object}).to_string());
        body.push('\n');
    }
    Reply { status: 200, body }
}

#[test]
fn service_is_dirty_only_if_it_has_changed() {
    let mut objects = Objects::default();
    objects.put_service(service("web", &[]));
    assert_eq!(objects.take_dirty_names(), ["web"]);

    objects.put_service(service("web", &[]));
    Service::put(&mut objects, key("absent"), None);
    assert!(objects.dirty.is_empty());

    Service::put(&mut objects, key("web"), None);
    assert_eq!(objects.take_dirty_names(), ["web"]);
    assert!(objects.services.is_empty());
}

#[test]
fn slice_makes_its_service_dirty_only_if_it_has_changed() {
    let mut objects = Objects::default();
    objects.put_slice("a", slice("web", &["10.1.0.1"]));
    assert_eq!(objects.take_dirty_names(), ["web"]);

    objects.put_slice("a", slice("web", &["10.1.0.1"]));
    assert!(objects.dirty.is_empty());
    assert_eq!(Slice::keys(&objects), [key("a")]);

    Slice::put(&mut objects, key("a"), None);
    assert_eq!(objects.take_dirty_names(), ["web"]);
    assert!(objects.slices.is_empty() && objects.owners.is_empty());
}

#[test]
fn slice_that_moves_to_another_service_leaves_the_first() {
    let mut objects = Objects::default();
    objects.put_slice("a", slice("web", &["10.1.0.1"]));
    objects.dirty.clear();

    objects.put_slice("a", slice("api", &["10.1.0.1"]));

    assert_eq!(objects.take_dirty_names(), ["api", "web"]);
    assert_eq!(objects.slices.into_keys().collect::<Vec<_>>(), [key("api")]);
}

#[test]
fn node_affects_node_ports_and_its_region_affects_all_services() {
    let mut objects = Objects::default();
    let mut exposed = service("exposed", &[]);
    exposed.spec.kind = "NodePort".to_owned();
    objects.put_service(exposed);
    objects.put_service(service("web", &[]));
    objects.dirty.clear();
    let mut put_in_region = |region: &str| {
        let mut node = Node::default();
        region.clone_into(&mut node.metadata.labels.region);
        Node::put(&mut objects, key("k1"), Some(node));
        objects.take_dirty_names()
    };

    assert_eq!(put_in_region(""), ["exposed"]);
    assert_eq!(put_in_region("eu"), ["exposed", "web"]);
    assert!(put_in_region("eu").is_empty());
    assert_eq!(Node::keys(&objects), [key("k1")]);
}

#[test]
fn copy_is_complete_only_with_all_kinds_and_until_a_refresh() {
    let cluster = Cluster::default();
    for kind in KINDS {
        assert!(!cluster.objects.lock().is_complete());
        cluster.objects.lock().current.insert(kind);
    }
    assert!(cluster.objects.lock().is_complete());

    cluster.refresh();
    assert!(!cluster.objects.lock().is_complete());
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_state_counts_from_when_it_began() {
    let cluster = Cluster::default();
    let start = clock::now();
    let complete = async {
        sleep(Duration::from_millis(5_050)).await;
        cluster.objects.lock().mark_complete();
    };
    tokio::join!(complete, cluster.wait_until_complete_is(true, Duration::from_secs(20)));
    // About 5 s until the copy is complete, and 20 s from then on.
    assert_eq!(start.elapsed().as_secs(), 25);
}

#[tokio::test]
async fn list_reads_all_pages_and_removes_what_is_in_none() {
    let first = json!({"metadata": {"continue": "next"}, "items": [object("a", "1")]});
    let last = json!({"metadata": {"resourceVersion": "9"}, "items": [object("b", "2")]});
    let server = FakeServer::start(vec![Reply::ok(&first), Reply::ok(&last)]);
    let directory = Directory::new();
    let cluster = Cluster::default();
    cluster.objects.lock().put_service(service("gone", &[]));

    let version = cluster.list::<Service>(&api_server(&server, &directory)).await.unwrap();

    assert_eq!(version, "9");
    assert_eq!(Service::keys(&cluster.objects.lock()), [key("a"), key("b")]);
    assert!(cluster.objects.lock().current.contains(Service::PATH));
    assert_eq!(server.received()[1].path, "/api/v1/services?limit=250&continue=next");
}

#[tokio::test]
async fn list_that_fails_halfway_changes_nothing() {
    let first = json!({"metadata": {"continue": "next"}, "items": [object("a", "1")]});
    let expired = Reply { status: 410, body: String::new() };
    let server = FakeServer::start(vec![Reply::ok(&first), expired]);
    let directory = Directory::new();
    let cluster = Cluster::default();
    cluster.objects.lock().put_service(service("web", &[]));

    let listed = cluster.list::<Service>(&api_server(&server, &directory)).await;

    assert!(matches!(listed, Err(ReadError::Request(_))));
    assert_eq!(Service::keys(&cluster.objects.lock()), [key("web")]);
    assert!(cluster.objects.lock().current.is_empty());
}

#[tokio::test]
async fn token_is_read_again_for_each_request() {
    let server = FakeServer::start(Vec::new());
    let directory = Directory::new();
    let api = api_server(&server, &directory);
    api.authorized().unwrap().get::<Value>("/").await.unwrap();
    directory.write("token", "second");
    api.authorized().unwrap().get::<Value>("/").await.unwrap();
    let sent: Vec<_> =
        server.received().into_iter().filter_map(|request| request.authorization).collect();
    assert_eq!(sent, ["Bearer first", "Bearer second"]);

    std::fs::remove_file(&api.token_file).unwrap();
    assert!(matches!(api.authorized(), Err(ReadError::Token(..))));
}

#[tokio::test]
async fn watch_applies_events_and_continues_from_the_last_bookmark() {
    let server = FakeServer::start(vec![events(&[
        ("ADDED", object("a", "2")),
        ("ADDED", object("b", "3")),
        ("DELETED", object("a", "4")),
        ("BOOKMARK", json!({"metadata": {"resourceVersion": "8"}})),
    ])]);
    let directory = Directory::new();
    let cluster = Cluster::default();
    let mut version = "1".to_owned();

    cluster.watch::<Service>(&api_server(&server, &directory), &mut version).await.unwrap();

    assert_eq!(version, "8");
    assert_eq!(Service::keys(&cluster.objects.lock()), [key("b")]);
    assert!(server.received()[0].path.ends_with("&timeoutSeconds=60&resourceVersion=1"));
}

#[tokio::test]
async fn error_event_ends_the_watch_with_its_message() {
    let server = FakeServer::start(vec![events(&[("ERROR", json!({"message": "too old"}))])]);
    let directory = Directory::new();
    let api = api_server(&server, &directory);
    let error = Cluster::default().watch::<Node>(&api, &mut String::new()).await.unwrap_err();
    assert_eq!(error.to_string(), "the watch has ended: too old");
}

fn unavailable() -> Reply {
    Reply { status: 503, body: String::new() }
}

fn empty_list() -> Reply {
    Reply::ok(&json!({"metadata": {"resourceVersion": "1"}}))
}

/// Follows the Services of a server that gives `replies`, for `seconds`. Returns the time of each
/// list request, in whole seconds since the start.
async fn seconds_of_lists(replies: Vec<Reply>, seconds: u64) -> Vec<u64> {
    let server = FakeServer::start(replies);
    let directory = Directory::new();
    let api = api_server(&server, &directory);
    let cluster = Cluster::default();
    let observe = async {
        let mut times = Vec::new();
        // Count in the middle of each second, when no request is due.
        sleep(Duration::from_millis(500)).await;
        for second in 0..seconds {
            let requests = server.received();
            let lists = requests.iter().filter(|request| request.path.contains("?limit="));
            // Each list that is new since the last count gets the current second.
            times.resize(lists.count(), second);
            sleep(Duration::from_secs(1)).await;
        }
        times
    };
    tokio::select! {
        never = cluster.follow_kind::<Service>(&api) => match never {},
        times = observe => times,
    }
}

#[tokio::test(start_paused = true)]
async fn failed_lists_back_off_up_to_15_seconds() {
    let times = seconds_of_lists(vec![unavailable(); 7], 50).await;
    // The delays are 1, 2, 4, 8, 15 and 15 s.
    assert_eq!(times, [0, 1, 3, 7, 15, 30, 45]);
}

#[tokio::test(start_paused = true)]
async fn lists_back_off_while_only_the_watches_fail() {
    let replies = (0..5).flat_map(|_| [empty_list(), unavailable()]).collect();
    let times = seconds_of_lists(replies, 25).await;
    // Each watch takes a second, to which the backoff is added.
    assert_eq!(times, [0, 2, 5, 10, 19]);
}

#[tokio::test(start_paused = true)]
async fn working_watches_reset_the_backoff() {
    let mut replies = vec![unavailable(); 3];
    replies.push(empty_list());
    replies.extend(vec![events(&[]); 8]);
    replies.extend(vec![unavailable(); 3]);

    let times = seconds_of_lists(replies, 22).await;

    // The list at second 7 succeeds. The ninth watch fails and ends at second 16, and the delays
    // after it start again at 1 s.
    assert_eq!(times, [0, 1, 3, 7, 17, 19]);
}
