//! Follows each service that has subscribers, and encodes its instances for all of them.
//!
//! A service of this datacenter is read from the state. One of another datacenter is followed with
//! blocking queries, which work whether that runs herald or Consul.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{broadcast, watch};

use herald_api::Api;
use herald_api::encode_limiter::EncodeLimiter;
use herald_api::methods::health::ServiceNodes;
use herald_runtime::task::Tasks;
use herald_store::catalog::{CheckEntry, Instance, NodeEntry, WatchKey};
use herald_store::{Reader, Scope, State};
use herald_types::{
    Consistency, Datacenter, Index, Node, RequestContext, ServiceName, TokenSecret,
};
use herald_wire::{CheckServiceNode, ServiceRequest};

use crate::grpc::{self, Code, Status};
use crate::messages::{Batch, Event, InstanceUpdate};

/// By how many changes a subscriber may fall behind. The topic holds them until all have sent them.
const MAX_LAG: usize = 32;

/// Identifies a topic.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    pub(crate) service: ServiceName,
    /// The datacenter, if it is another one, and the token with which it is read.
    pub(crate) remote: Option<(Datacenter, Option<TokenSecret>)>,
}

/// An encoded [`InstanceUpdate`].
#[derive(Clone)]
pub(crate) struct Update {
    pub(crate) node: Arc<str>,
    /// The service's name as it was registered. Unlike topics, ACL rules distinguish its case.
    pub(crate) service: Arc<str>,
    encoded: Bytes,
}

/// An instance as subscribers have it.
pub(crate) struct Row {
    pub(crate) update: Update,
    id: Box<str>,
    /// What it was encoded from, if that is this server's state.
    source: Option<Source>,
}

/// An instance, its node, and the node's own checks.
type Source = (Arc<Instance>, Arc<Node>, Vec<Arc<CheckEntry>>);

/// All instances of a service at one index.
#[derive(Default)]
pub(crate) struct Version {
    /// Counts the topic's versions from 1.
    pub(crate) number: u64,
    pub(crate) index: Index,
    pub(crate) rows: Vec<Arc<Row>>,
}

/// The difference between two versions.
pub(crate) struct Change {
    /// The number of the later one.
    pub(crate) version: u64,
    pub(crate) index: Index,
    pub(crate) updates: Vec<Update>,
    /// The message with all of `updates`.
    pub(crate) frame: Bytes,
}

/// The sending side of a topic. It has an error once it has ended.
#[derive(Clone)]
pub(crate) struct Topic {
    current: watch::Sender<Result<Arc<Version>, Status>>,
    changes: broadcast::Sender<Arc<Change>>,
}

/// The receiving side of a topic, which runs for as long as it has one.
pub(crate) struct Subscription {
    current: watch::Receiver<Result<Arc<Version>, Status>>,
    /// Has every change after any version that [`Subscription::current`] returns.
    pub(crate) changes: broadcast::Receiver<Arc<Change>>,
}

/// The running topics.
pub(crate) struct Topics {
    running: Mutex<HashMap<Key, Topic>>,
    api: Api,
    reader: Reader,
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
    let (mut events, mut out) =
        (updates.map(|it| it.to_event(index)).collect::<Vec<_>>(), Vec::new());
    // An agent's readers wake after each message, so what changed together must arrive together.
    if events.len() > 1 {
        events = vec![Event { index: index.0, batch: Some(Batch { events }), ..Event::default() }];
    }
    if let Some(event) = events.first() {
        grpc::frame(event, &mut out);
    }
    out.into()
}

impl Subscription {
    /// Returns the current instances, once the topic has them.
    pub(crate) async fn current(&mut self) -> Result<Arc<Version>, Status> {
        let current = self.current.wait_for(|it| !it.as_ref().is_ok_and(|it| it.number == 0)).await;
        current.map_or_else(|_| Err(Self::end(None)), |it| it.clone())
    }

    /// Returns why a topic has ended.
    pub(crate) fn end(subscription: Option<&Self>) -> Status {
        let status = subscription.and_then(|it| it.current.borrow().clone().err());
        status.unwrap_or_else(|| Status::new(Code::Unavailable, "the server is stopping"))
    }
}

impl Topics {
    pub(crate) fn new(api: Api, reader: Reader, tasks: Tasks) -> Arc<Self> {
        Arc::new(Self {
            running: Mutex::default(),
            api,
            reader,
            limiter: EncodeLimiter::default(),
            tasks,
        })
    }

    pub(crate) fn subscribe(self: &Arc<Self>, key: Key) -> Subscription {
        let mut running = self.running.lock();
        let topic = running.entry(key).or_insert_with_key(|key| {
            let topic = Topic::new();
            self.tasks.spawn(Box::pin(Arc::clone(self).run(key.clone(), topic.clone())));
            topic
        });
        topic.subscribe()
    }

    async fn run(self: Arc<Self>, key: Key, topic: Topic) {
        let follow = async {
            match &key.remote {
                None => self.follow_local(&key.service, &topic).await,
                Some(remote) => Box::pin(self.follow_remote(&key.service, remote, &topic)).await,
            }
        };
        let unused = async {
            // Subscribers are added under the lock, so look again while holding it.
            while {
                topic.current.closed().await;
                let mut running = self.running.lock();
                !(topic.current.is_closed() && running.remove(&key).is_some())
            } {}
        };
        tokio::select! {
            Err(status) = follow => {
                self.running.lock().remove(&key);
                topic.current.send_modify(|it| *it = Err(status));
            }
            () = unused => {}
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
        let restored_at = self.reader.peek(|state| state.cluster.restored_at());
        let mut version = Arc::<Version>::default();
        loop {
            let state = self.reader.state();
            if state.cluster.restored_at() != restored_at {
                return Err(Status::new(Code::Aborted, "a snapshot was restored"));
            }
            let rows = local_rows(&state, service, self.api.datacenter(), &version);
            version = topic.publish(&version, state.index_of(&scope), rows);
            drop(state);
            watcher.changed().await;
        }
    }

    async fn follow_remote(
        &self,
        service: &ServiceName,
        (datacenter, token): &(Datacenter, Option<TokenSecret>),
        topic: &Topic,
    ) -> Result<Infallible, Status> {
        let request =
            ServiceRequest { service_name: service.as_str().into(), ..ServiceRequest::default() };
        let mut version = Arc::<Version>::default();
        loop {
            let context = RequestContext {
                datacenter: Some(datacenter.clone()),
                consistency: Consistency::Stale,
                index: Some(version.index),
                ..RequestContext::with_token(token.clone())
            };
            let response = self.api.read::<ServiceNodes>(&context, &request).await?;
            let index = response.meta.index.max(Index(1));
            if index < version.index {
                return Err(Status::new(
                    Code::Aborted,
                    "the other datacenter has gone back to an earlier state",
                ));
            }
            let rows = response
                .encode(&self.limiter, |rows| rows.map(|it| Arc::new(Row::new(it))).collect());
            version = topic.publish(&version, index, rows.await?);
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
        let new = Arc::new(Version { number: old.number + 1, index, rows });
        // This comes first, so that a subscriber that has missed the broadcast finds the new version.
        self.current.send_modify(|it| *it = Ok(Arc::clone(&new)));
        if old.number == 0 {
            return new;
        }
        // Agents identify an instance by the exact spelling of its node and its ID.
        let mut missing: HashMap<_, _> =
            old.rows.iter().map(|it| ((&*it.update.node, &*it.id), it)).collect();
        let changed = new.rows.iter().filter(|row| {
            let before = missing.remove(&(&*row.update.node, &*row.id));
            before.is_none_or(|it| !Arc::ptr_eq(it, row) && it.update.encoded != row.update.encoded)
        });
        let mut updates: Vec<_> = changed.map(|it| it.update.clone()).collect();
        updates.extend(missing.into_values().map(|row| {
            Update {
                encoded: InstanceUpdate::removal(&row.update.node, &row.id, &row.update.service)
                    .encode_to_vec()
                    .into(),
                ..row.update.clone()
            }
        }));
        if !updates.is_empty() {
            let frame = frame_change(index, updates.iter());
            // The last subscriber may just have left.
            drop(self.changes.send(Arc::new(Change {
                version: new.number,
                index,
                updates,
                frame,
            })));
        }
        new
    }
}

impl Row {
    pub(crate) fn new(row: CheckServiceNode<'_>) -> Self {
        let node = row.node.as_ref().map_or("", |it| &it.node).into();
        let id = row.service.as_ref().map_or("", |it| &it.id).into();
        let service = row.service.as_ref().map_or("", |it| &it.service).into();
        Self {
            update: Update {
                node,
                service,
                encoded: InstanceUpdate::from(row).encode_to_vec().into(),
            },
            id,
            source: None,
        }
    }

    /// Returns whether the row's node is still as it was encoded. The catalog shares what has not changed.
    fn has_node(&self, entry: &NodeEntry) -> bool {
        self.source.as_ref().is_some_and(|(_, node, checks)| {
            Arc::ptr_eq(node, &entry.node)
                && checks.iter().map(Arc::as_ptr).eq(entry.node_checks().map(Arc::as_ptr))
        })
    }
}

/// Returns the service's instances. Only those that are not in `old` as they are now are encoded.
///
/// Those on unreachable nodes are included: agents filter the rows themselves, so it is unknown whether
/// a reader would be left with another one.
fn local_rows(
    state: &State,
    service: &ServiceName,
    datacenter: &Datacenter,
    old: &Version,
) -> Vec<Arc<Row>> {
    let known = old.rows.iter().filter_map(|row| Some((Arc::as_ptr(&row.source.as_ref()?.0), row)));
    let known: HashMap<_, _> = known.collect();
    let instances = state.catalog.service(service).into_iter().flat_map(|it| it.instances());
    let instances = instances.filter_map(|it| Some((&**state.catalog.node(&it.node)?, it)));
    let to_row =
        |(node, instance): (&NodeEntry, &Arc<Instance>)| match known.get(&Arc::as_ptr(instance)) {
            Some(row) if row.has_node(node) => Arc::clone(row),
            _ => Arc::new(Row {
                source: Some((
                    Arc::clone(instance),
                    Arc::clone(&node.node),
                    node.node_checks().cloned().collect(),
                )),
                ..Row::new(CheckServiceNode::new(node, instance, datacenter))
            }),
        };
    instances.map(to_row).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use herald_store::catalog::{Operation, Registration};
    use herald_store::{Command, Outcome, Writer, open_server};
    use herald_types::{Address, Check, CheckType, Meta, Service, Weights};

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
    fn register(writer: &mut Writer, registration: Registration, old: &Version) -> Version {
        let command = Command::new(0, [Operation::from(registration)]);
        let index = writer.applied().next();
        let outcomes = writer.apply([(index, command)]).unwrap();
        assert!(matches!(outcomes[..], [Outcome::Applied { .. }]));
        let rows =
            local_rows(&writer.state(), &"web".parse().unwrap(), &"dc1".parse().unwrap(), old);
        Version { number: old.number + 1, index, rows }
    }

    /// Registers `web` on `n1` and `n2`, applies `change`, and returns the nodes whose row is encoded again.
    fn encoded_again(change: Registration) -> Vec<String> {
        let (mut writer, _reader) = open_server();
        let first = register(&mut writer, web("n1", 80), &Version::default());
        let before = register(&mut writer, web("n2", 80), &first);
        let after = register(&mut writer, change, &before);
        assert_eq!(after.rows.len(), 2);
        let is_new = |new: &&Arc<Row>| !before.rows.iter().any(|old| Arc::ptr_eq(old, new));
        after.rows.iter().filter(is_new).map(|new| new.update.node.to_string()).collect()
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
        assert_eq!(Subscription::end(Some(&subscription)).code, Code::Aborted);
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
}
