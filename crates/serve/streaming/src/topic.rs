//! Follows each service that has subscribers, and encodes its instances for all of them.
//! The feed of one service is a topic. A topic publishes a [`Version`] with all instances whenever
//! the service changes, and broadcasts the [`Change`] from the previous version.
//!
//! A service of this datacenter follows the change log, so a change costs the same in a service of
//! any size. A service of another datacenter is followed with blocking queries, which work whether
//! that datacenter runs herald or Consul.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use herald_api::Api;
use herald_api::encode_limiter::EncodeLimiter;
use herald_api::methods::health::ServiceNodes;
use herald_runtime::task::Tasks;
use herald_store::catalog::{Instance, NodeEntry, WatchKey};
use herald_store::{Reader, Scope};
use herald_subscription::ServiceChanges;
use herald_types::{Consistency, Datacenter, Index, RequestContext, ServiceName, TokenSecret};
use herald_wire::{CheckServiceNode, ServiceRequest};

use crate::grpc::{self, Code, Status};
use crate::messages::{Batch, Event, InstanceUpdate};

/// By how many changes a subscriber may fall behind. The topic holds a change until all subscribers
/// have received it.
const MAX_LAG: usize = 32;

/// Identifies a topic.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    pub(crate) service: ServiceName,
    /// `None` for a service of this datacenter.
    pub(crate) remote: Option<Remote>,
}

/// Another datacenter, and the token with which it is read.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Remote {
    pub(crate) datacenter: Datacenter,
    pub(crate) token: Option<TokenSecret>,
}

/// An encoded [`InstanceUpdate`].
#[derive(Clone)]
pub(crate) struct Update {
    pub(crate) node: Arc<str>,
    /// The service's name as it was registered. ACL rules are case-sensitive, whereas one topic
    /// covers all spellings of a name.
    pub(crate) service: Arc<str>,
    encoded: Bytes,
}

/// An instance in the encoded form that subscribers receive.
pub(crate) struct Row {
    pub(crate) update: Update,
    /// The instance's ID on its node.
    id: Arc<str>,
}

/// The node and the ID, by whose exact spelling agents identify an instance.
type Identity = (Arc<str>, Arc<str>);

/// All instances of a service at one index.
#[derive(Default)]
pub(crate) struct Version {
    /// Counts the topic's versions from 1. It is 0 for the placeholder before the first.
    pub(crate) number: u64,
    pub(crate) index: Index,
    pub(crate) rows: OrdMap<Identity, Arc<Row>>,
}

/// The difference between two versions.
pub(crate) struct Change {
    /// The number of the later version.
    pub(crate) version: u64,
    pub(crate) index: Index,
    pub(crate) updates: Vec<Update>,
    /// The gRPC message with all of `updates`, which all subscribers that may see every update
    /// share.
    pub(crate) frame: Bytes,
}

/// Rows that replace some rows of a version.
struct Patch {
    /// The instances whose rows are dropped, if the version has them.
    outdated: Vec<Identity>,
    rows: Vec<Arc<Row>>,
}

/// The latest version of a topic, or the status with which it has ended.
type Current = Result<Arc<Version>, Status>;

/// The sending side of a topic.
#[derive(Clone)]
pub(crate) struct Topic {
    current: watch::Sender<Current>,
    changes: broadcast::Sender<Arc<Change>>,
}

/// The receiving side of a topic. A topic runs for as long as it has a subscription.
pub(crate) struct Subscription {
    current: watch::Receiver<Current>,
    /// Receives every change after the version that [`Subscription::current`] returns. It may also
    /// receive changes that this version already includes.
    changes: broadcast::Receiver<Arc<Change>>,
}

/// The running topics.
pub(crate) struct Topics {
    running: Mutex<HashMap<Key, Topic>>,
    api: Api,
    reader: Reader,
    changes: Arc<herald_subscription::Server>,
    limiter: EncodeLimiter,
    tasks: Tasks,
}

impl Update {
    pub(crate) fn to_event(&self, index: Index) -> Event {
        Event { index: index.0, instance: Some(self.encoded.clone()), ..Event::default() }
    }
}

/// Returns one message with all `updates`, or no bytes if there are none.
pub(crate) fn frame_change<'a>(index: Index, updates: impl Iterator<Item = &'a Update>) -> Bytes {
    let events: Vec<_> = updates.map(|update| update.to_event(index)).collect();
    let mut out = Vec::new();
    if events.len() > 1 {
        // Use one batch. An agent wakes its blocking queries after each message, so separate
        // messages would show them half of a change.
        let batch = Event { index: index.0, batch: Some(Batch { events }), ..Event::default() };
        grpc::frame(&batch, &mut out);
    } else if let Some(event) = events.first() {
        grpc::frame(event, &mut out);
    }
    out.into()
}

impl Subscription {
    /// Returns the current instances, once the topic has them.
    pub(crate) async fn current(&mut self) -> Result<Arc<Version>, Status> {
        let is_placeholder =
            |current: &Current| matches!(current, Ok(version) if version.number == 0);
        match self.current.wait_for(|current| !is_placeholder(current)).await {
            Ok(current) => current.clone(),
            Err(_) => Err(server_stopping()),
        }
    }

    /// Waits for the next change. Fails if the topic has ended, or has had more than [`MAX_LAG`]
    /// changes since the last one that was received.
    pub(crate) async fn next_change(&mut self) -> Result<Arc<Change>, Status> {
        match self.changes.recv().await {
            Ok(change) => Ok(change),
            Err(RecvError::Lagged(_)) => {
                Err(Status::new(Code::Aborted, "the subscriber is too slow"))
            }
            Err(RecvError::Closed) => Err(self.end_status()),
        }
    }

    /// Returns why the topic has ended.
    fn end_status(&self) -> Status {
        match &*self.current.borrow() {
            Err(status) => status.clone(),
            Ok(_) => server_stopping(),
        }
    }
}

/// Returns the status of a topic whose task was stopped.
fn server_stopping() -> Status {
    Status::new(Code::Unavailable, "the server is stopping")
}

impl Topics {
    pub(crate) fn new(
        api: Api,
        reader: Reader,
        changes: Arc<herald_subscription::Server>,
        tasks: Tasks,
    ) -> Arc<Self> {
        Arc::new(Self {
            running: Mutex::default(),
            api,
            reader,
            changes,
            limiter: EncodeLimiter::default(),
            tasks,
        })
    }

    /// Joins the topic `key`, and starts it if it is not running.
    pub(crate) fn subscribe(self: &Arc<Self>, key: Key) -> Subscription {
        let mut running = self.running.lock();
        let topic = running.entry(key).or_insert_with_key(|key| {
            let topic = Topic::new();
            let task = Arc::clone(self).run(key.clone(), topic.clone());
            self.tasks.spawn_named("streaming-topic", task);
            topic
        });
        topic.subscribe()
    }

    /// Publishes the versions of a topic, until that fails or the last subscriber has left.
    async fn run(self: Arc<Self>, key: Key, topic: Topic) {
        let follow = async {
            match &key.remote {
                None => self.follow_local(&key.service, &topic).await,
                Some(remote) => Box::pin(self.follow_remote(&key.service, remote, &topic)).await,
            }
        };
        tokio::select! {
            Err(status) = follow => {
                self.running.lock().remove(&key);
                topic.current.send_modify(|current| *current = Err(status));
            }
            () = self.remove_when_unused(&key, &topic) => {}
        }
    }

    /// Waits until a topic has no subscriber, and removes it from the running ones.
    async fn remove_when_unused(&self, key: &Key, topic: &Topic) {
        loop {
            topic.current.closed().await;
            // A subscriber may have joined since. Subscribers join under this lock, so check again
            // while holding it.
            let mut running = self.running.lock();
            if topic.current.is_closed() {
                running.remove(key);
                return;
            }
        }
    }

    async fn follow_local(
        &self,
        service: &ServiceName,
        topic: &Topic,
    ) -> Result<Infallible, Status> {
        let scope = Scope::from(WatchKey::ServiceHealth(service.clone()));
        // Subscribe before reading the state, or a change between the two would be missed.
        let mut watcher = self.reader.watch(&scope);
        let mut follower = self.changes.follow(service.clone());
        let restored_at = self.reader.peek(|state| state.cluster.restored_at());
        let mut version = Arc::<Version>::default();
        loop {
            let changes = follower.take_changes();
            // A restore replaces the whole state, so the agents have to subscribe again.
            if changes.state.cluster.restored_at() != restored_at {
                return Err(Status::new(Code::Aborted, "a snapshot was restored"));
            }
            let index = changes.state.index_of(&scope);
            let patch = local_patch(&changes, service, self.api.datacenter(), &version);
            version = topic.publish_patch(&version, index, patch);
            // The wait may be long, and must not keep an old state in memory.
            drop(changes);
            watcher.changed().await;
        }
    }

    async fn follow_remote(
        &self,
        service: &ServiceName,
        remote: &Remote,
        topic: &Topic,
    ) -> Result<Infallible, Status> {
        let request =
            ServiceRequest { service_name: service.as_str().into(), ..ServiceRequest::default() };
        let mut version = Arc::<Version>::default();
        loop {
            let context = RequestContext {
                datacenter: Some(remote.datacenter.clone()),
                consistency: Consistency::Stale,
                index: Some(version.index),
                ..RequestContext::with_token(remote.token.clone())
            };
            let response = self.api.read::<ServiceNodes>(&context, &request).await?;

            // The next query waits for a change after this index, and would not block with 0.
            let index = response.meta.index.max(Index(1));
            if index < version.index {
                let message = "the other datacenter has gone back to an earlier state";
                return Err(Status::new(Code::Aborted, message));
            }

            let rows = response
                .encode(&self.limiter, |rows| rows.map(|row| Arc::new(Row::new(row))).collect())
                .await?;
            version = topic.publish(&version, index, rows);
        }
    }
}

impl Topic {
    /// Creates a topic that has no version yet.
    pub(crate) fn new() -> Self {
        Self {
            current: watch::Sender::new(Ok(Arc::default())),
            changes: broadcast::Sender::new(MAX_LAG),
        }
    }

    pub(crate) fn subscribe(&self) -> Subscription {
        Subscription { current: self.current.subscribe(), changes: self.changes.subscribe() }
    }

    /// Makes `rows` the version after `old`, and broadcasts how they differ.
    pub(crate) fn publish(&self, old: &Version, index: Index, rows: Vec<Arc<Row>>) -> Arc<Version> {
        self.publish_patch(old, index, Patch::whole(old, rows))
    }

    fn publish_patch(&self, old: &Version, index: Index, patch: Patch) -> Arc<Version> {
        let mut rows = old.rows.clone();
        let mut dropped = BTreeMap::new();
        for identity in patch.outdated {
            if let Some(row) = rows.remove(&identity) {
                dropped.insert(identity, row);
            }
        }
        rows.extend(patch.rows.iter().map(|row| (row.identity(), Arc::clone(row))));

        let new = Arc::new(Version { number: old.number + 1, index, rows });
        // Store the version before the broadcast, so that a subscriber that joins too late for the
        // broadcast finds the new version.
        self.current.send_modify(|current| *current = Ok(Arc::clone(&new)));
        // The first version needs no broadcast: subscribers wait for it, and send it as their
        // snapshot.
        if old.number == 0 {
            return new;
        }

        let updates = difference(dropped, &patch.rows);
        if !updates.is_empty() {
            let frame = frame_change(index, updates.iter());
            let change = Change { version: new.number, index, updates, frame };
            // This fails if the last subscriber has just left.
            drop(self.changes.send(Arc::new(change)));
        }
        new
    }
}

impl Patch {
    /// Replaces all rows of `old`.
    fn whole(old: &Version, rows: Vec<Arc<Row>>) -> Self {
        Self { outdated: old.rows.keys().cloned().collect(), rows }
    }
}

/// Returns the updates that turn `old` into `new`, with the removals last.
fn difference(mut old: BTreeMap<Identity, Arc<Row>>, new: &[Arc<Row>]) -> Vec<Update> {
    let mut updates = Vec::new();
    for row in new {
        let before = old.remove(&row.identity());
        if before.is_none_or(|before| before.update.encoded != row.update.encoded) {
            updates.push(row.update.clone());
        }
    }
    updates.extend(old.into_values().map(|row| row.removal()));
    updates
}

impl Row {
    /// Encodes a row of a response.
    pub(crate) fn new(row: CheckServiceNode<'_>) -> Self {
        let node = row.node.as_ref().map_or("", |node| &node.node).into();
        let id = row.service.as_ref().map_or("", |instance| &instance.id).into();
        let service = row.service.as_ref().map_or("", |instance| &instance.service).into();
        let encoded = InstanceUpdate::from(row).encode_to_vec().into();
        Self { update: Update { node, service, encoded }, id }
    }

    fn identity(&self) -> Identity {
        (Arc::clone(&self.update.node), Arc::clone(&self.id))
    }

    /// Returns the update that removes this instance.
    fn removal(&self) -> Update {
        let removal = InstanceUpdate::removal(&self.update.node, &self.id, &self.update.service);
        Update { encoded: removal.encode_to_vec().into(), ..self.update.clone() }
    }
}

/// Encodes the instances of `service` that have changed since `old`.
///
/// Instances on nodes that the servers cannot reach are included. An ordinary read hides them only
/// if a healthy instance remains in its result. Here the agents filter the rows themselves, so the
/// server cannot tell whether one would remain.
fn local_patch(
    changes: &ServiceChanges,
    service: &ServiceName,
    datacenter: &Datacenter,
    old: &Version,
) -> Patch {
    let catalog = &changes.state.catalog;
    let encode = |node: &NodeEntry, instance: &Instance| {
        Arc::new(Row::new(CheckServiceNode::new(node, instance, datacenter)))
    };

    let Some(names) = &changes.instances else {
        let mut rows = Vec::new();
        for instance in catalog.service(service).into_iter().flat_map(|entry| entry.instances()) {
            if let Some(node) = catalog.node(&instance.node) {
                rows.push(encode(node, instance));
            }
        }
        return Patch::whole(old, rows);
    };

    // Each subscriber applies its own permissions later.
    let current = catalog.difference(names.iter(), |_, _| true).changed;
    Patch {
        outdated: names
            .iter()
            .map(|name| (name.node.as_str().into(), name.id.as_str().into()))
            .collect(),
        rows: current.into_iter().map(|(node, instance)| encode(node, instance)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use herald_store::catalog::{Operation, Registration};
    use herald_store::{Command, Outcome, Writer, open_server};
    use herald_types::{Address, Check, CheckType, Meta, Node, Service, Weights};

    use super::*;
    use crate::fixtures::{describe, row};

    /// Returns the messages that are broadcast when `old` at index 5 becomes `new` at index 6.
    fn broadcast_between(old: Vec<Arc<Row>>, new: Vec<Arc<Row>>) -> Vec<String> {
        let topic = Topic::new();
        let mut subscription = topic.subscribe();
        let first = topic.publish(&Version::default(), Index(5), old);
        assert!(subscription.changes.is_empty());

        topic.publish(&first, Index(6), new);

        let Ok(change) = subscription.changes.try_recv() else {
            return Vec::new();
        };
        assert_eq!(change.version, 2);
        assert!(!change.updates.is_empty());
        describe(&change.frame)
    }

    /// Returns the registration of a node, without a service.
    fn node(name: &str, address: &str) -> Registration {
        let node = Node::new(name.parse().unwrap(), Address::from_text(address));
        Registration { node, skip_node_update: false, service: None, checks: Vec::new() }
    }

    /// Returns the registration of the instance `web-1` on a node at 10.0.0.1.
    fn web(node_name: &str, port: u16) -> Registration {
        let service = Service {
            id: "web-1".parse().unwrap(),
            name: "web".parse().unwrap(),
            tags: [].into(),
            address: Address::from_text(""),
            port,
            meta: Meta::default(),
            weights: Weights::default(),
            enable_tag_override: false,
            tagged_addresses: None,
            passthrough: None,
        };
        Registration { service: Some(service), ..node(node_name, "10.0.0.1") }
    }

    /// Applies `registration`, and returns the version of `web` after `old`.
    fn register(writer: &mut Writer, registration: Registration, old: &Version) -> Arc<Version> {
        let since = writer.state().latest_index();
        let request_id = 0;
        let command = Command::new(request_id, [Operation::from(registration)]);
        let outcomes = writer.apply([(writer.applied().next(), command)]).unwrap();
        assert!(matches!(outcomes[..], [Outcome::Applied { .. }]));

        let state = writer.state();
        let logged = state.change_log.instances_after(since).unwrap();
        let of_web = logged.filter(|name| name.service.as_str().eq_ignore_ascii_case("web"));
        let instances = Some(of_web.cloned().collect());
        next_version(&ServiceChanges { state, instances }, old)
    }

    fn next_version(changes: &ServiceChanges, old: &Version) -> Arc<Version> {
        let patch = local_patch(changes, &"web".parse().unwrap(), &"dc1".parse().unwrap(), old);
        Topic::new().publish_patch(old, changes.state.latest_index(), patch)
    }

    /// Registers `web` on `n1` and `n2`, applies `change`, and returns the nodes whose row is
    /// encoded again.
    fn encoded_again(change: Registration) -> Vec<String> {
        let (mut writer, _reader) = open_server();
        let first = register(&mut writer, web("n1", 80), &Version::default());
        let before = register(&mut writer, web("n2", 80), &first);
        let after = register(&mut writer, change, &before);
        assert_eq!(after.rows.len(), 2);
        let is_new = |new: &&Arc<Row>| !before.rows.values().any(|old| Arc::ptr_eq(old, new));
        after.rows.values().filter(is_new).map(|new| new.update.node.to_string()).collect()
    }

    #[test]
    fn equal_instances_are_not_broadcast() {
        let shared = row("n1", "web", 80);
        let old = vec![Arc::clone(&shared), row("n2", "web", 80)];
        assert!(broadcast_between(old, vec![row("n2", "web", 80), shared]).is_empty());
    }

    #[test]
    fn single_change_is_a_message_without_a_batch() {
        let old = vec![row("n1", "web", 80), row("n2", "web", 80)];
        let new = vec![row("n1", "web", 80), row("n2", "web", 81)];
        assert_eq!(broadcast_between(old, new), ["6: n2/web-1:81"]);
    }

    #[test]
    fn changes_of_one_version_are_one_batch() {
        let messages = broadcast_between(vec![row("n1", "web", 80)], vec![row("n2", "web", 80)]);
        assert_eq!(messages, ["6: [6: n2/web-1:80, 6: n1/web-1 removed]"]);
    }

    #[test]
    fn node_that_changes_its_spelling_is_removed_under_the_old_one() {
        let messages = broadcast_between(vec![row("n1", "web", 80)], vec![row("N1", "web", 80)]);
        assert_eq!(messages, ["6: [6: N1/web-1:80, 6: n1/web-1 removed]"]);
    }

    #[test]
    fn no_updates_make_no_message() {
        assert!(frame_change(Index(6), std::iter::empty()).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn subscriber_waits_for_the_first_version_even_if_it_is_empty() {
        let topic = Topic::new();
        let mut subscription = topic.subscribe();
        assert!(timeout(Duration::from_secs(60), subscription.current()).await.is_err());
        topic.publish(&Version::default(), Index(5), Vec::new());
        assert_eq!(subscription.current().await.unwrap().index, Index(5));
    }

    #[tokio::test]
    async fn subscriber_learns_why_its_topic_has_ended() {
        let topic = Topic::new();
        let mut subscription = topic.subscribe();
        topic.current.send_modify(|current| *current = Err(Status::new(Code::Aborted, "restored")));
        assert_eq!(subscription.current().await.err().unwrap().code, Code::Aborted);
        assert_eq!(subscription.end_status().code, Code::Aborted);
    }

    #[tokio::test]
    async fn topic_that_stops_without_a_reason_is_unavailable() {
        let mut subscription = Topic::new().subscribe();
        assert_eq!(subscription.current().await.err().unwrap().code, Code::Unavailable);
    }

    #[test]
    fn only_the_changed_instance_is_encoded_again() {
        assert_eq!(encoded_again(web("n2", 81)), ["n2"]);
        assert!(encoded_again(node("n3", "10.0.0.3")).is_empty());
    }

    #[test]
    fn instance_is_encoded_again_when_its_node_changes() {
        assert_eq!(encoded_again(node("n1", "10.0.0.9")), ["n1"]);
    }

    #[test]
    fn instance_is_encoded_again_when_its_node_gets_a_check() {
        let check = Check {
            id: "disk".parse().unwrap(),
            name: "disk".into(),
            status: herald_types::Status::Critical,
            notes: "".into(),
            output: "".into(),
            service_id: None,
            check_type: CheckType::Ttl,
            definition: None,
            passthrough: None,
        };
        let change =
            Registration { checks: vec![check], skip_node_update: true, ..node("n1", "10.0.0.1") };
        assert_eq!(encoded_again(change), ["n1"]);
    }

    proptest::proptest! {
        #[test]
        fn patched_version_equals_one_encoded_whole(
            steps in proptest::collection::vec(("[nN][12]", "[aAb]", "web|Web|db|", 80..82_u16), 1..12),
        ) {
            let encodings = |version: &Version| -> Vec<Bytes> {
                version.rows.values().map(|row| row.update.encoded.clone()).collect()
            };
            let (mut writer, _reader) = open_server();
            let mut version = Arc::<Version>::default();
            for (node_name, id, service_name, port) in steps {
                let mut registration = web(&node_name, port);
                let service = registration.service.take().unwrap();
                // An empty name registers only the node.
                if let Ok(name) = service_name.parse() {
                    registration.service = Some(Service { id: id.parse().unwrap(), name, ..service });
                }
                version = register(&mut writer, registration, &version);

                let unknown = ServiceChanges { state: writer.state(), instances: None };
                assert_eq!(encodings(&version), encodings(&next_version(&unknown, &version)));
            }
        }
    }
}
