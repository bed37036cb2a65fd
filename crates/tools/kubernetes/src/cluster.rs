//! A copy of a cluster's Services, slices (`EndpointSlice` objects) and nodes.
//!
//! These are the three *kinds* of objects. The copy *follows* a kind by listing its objects and
//! then watching them for changes. It is *complete* while it follows all three.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use herald_http_client::response::or_default;
use herald_http_client::{HttpClient, RequestError, encode};
use herald_runtime::clock;
use herald_runtime::retry::{Backoff, Retry};

use crate::objects::{Key, Metadata, Node, Service, Slice};

/// How often each kind is listed again. A watch can miss changes without saying so.
const LIST_INTERVAL: Duration = Duration::from_secs(300);
/// The server ends a watch after this time.
const WATCH_TIME: Duration = Duration::from_secs(60);
/// A watch that outlasts [`WATCH_TIME`] by this much is assumed to have lost its connection.
const WATCH_GRACE: Duration = Duration::from_secs(10);
/// Minimum time between the starts of two watches.
const MIN_WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The delays before a kind is listed again after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
/// How long the watches after a list must run without an error before the backoff is reset.
const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// How often a wait checks whether the copy is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of objects in one response, which bounds the memory of a list.
const PAGE_LENGTH: usize = 250;

/// The kinds of objects, each identified by its path.
const KINDS: [&str; 3] = [Service::PATH, Slice::PATH, Node::PATH];

/// A Kubernetes API server.
#[derive(Clone, Debug)]
pub struct ApiServer {
    /// Its client, with the CA to trust.
    pub client: HttpClient,
    /// The file with the bearer token. It is read for each request, since Kubernetes rotates the
    /// token.
    pub token_file: PathBuf,
}

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error("cannot read {}: {}", .0.display(), .1)]
    Token(PathBuf, std::io::Error),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the watch has ended: {0}")]
    Watch(String),
}

/// The cluster's objects, and the Services that their changes have affected.
#[derive(Debug, Default)]
pub(crate) struct Objects {
    pub(crate) services: BTreeMap<Key, Service>,
    /// By their Service, and then by their own name.
    pub(crate) slices: BTreeMap<Key, BTreeMap<String, Slice>>,
    pub(crate) nodes: BTreeMap<Key, Node>,
    /// The Service of each slice.
    owners: BTreeMap<Key, Key>,
    /// The Services whose instances may have changed.
    pub(crate) dirty: BTreeSet<Key>,
    /// When each kind was last listed.
    listed: BTreeMap<&'static str, Instant>,
    /// The kinds that have been listed, and have had no failure or refresh since then.
    current: BTreeSet<&'static str>,
}

impl Objects {
    /// Returns whether all kinds are being followed, so that a missing object is known not to exist.
    pub(crate) fn is_complete(&self) -> bool {
        KINDS.iter().all(|kind| self.current.contains(kind))
    }

    /// Returns when the least recently listed kind was listed, or `None` until all kinds have been
    /// listed.
    pub(crate) fn oldest_list(&self) -> Option<Instant> {
        if self.listed.len() < KINDS.len() {
            return None;
        }
        self.listed.values().min().copied()
    }

    /// Stores the slice `name` of `service`, or removes it if `slice` is `None`. Marks the Service
    /// as dirty if that is a change.
    fn replace_slice(&mut self, service: Key, name: String, slice: Option<Slice>) {
        let slices = self.slices.entry(service.clone()).or_default();
        let has_changed = replace(slices, name, slice);
        if slices.is_empty() {
            self.slices.remove(&service);
        }
        if has_changed {
            self.dirty.insert(service);
        }
    }
}

/// The objects, and the notification of their changes.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) objects: Mutex<Objects>,
    /// Wakes the writer.
    pub(crate) changed: Notify,
    /// Interrupts all watches, so that each kind is listed again.
    outdated: Notify,
}

/// A kind of object.
trait Kind: DeserializeOwned {
    const PATH: &'static str;

    fn metadata(&self) -> &Metadata;
    /// Returns the keys of the stored objects of this kind.
    fn keys(objects: &Objects) -> Vec<Key>;
    /// Stores an object, or removes it with `None`. Marks the Services that this affects as dirty.
    fn put(objects: &mut Objects, key: Key, object: Option<Self>);
}

/// Stores or removes a value, and returns whether that has changed anything.
fn replace<K: Ord, V: PartialEq>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> bool {
    let has_changed = map.get(&key) != value.as_ref();
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
    has_changed
}

impl Kind for Service {
    const PATH: &'static str = "/api/v1/services";

    fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    fn keys(objects: &Objects) -> Vec<Key> {
        objects.services.keys().cloned().collect()
    }

    fn put(objects: &mut Objects, key: Key, object: Option<Self>) {
        let has_changed = replace(&mut objects.services, key.clone(), object);
        if has_changed {
            objects.dirty.insert(key);
        }
    }
}

impl Kind for Slice {
    const PATH: &'static str = "/apis/discovery.k8s.io/v1/endpointslices";

    fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    fn keys(objects: &Objects) -> Vec<Key> {
        objects.owners.keys().cloned().collect()
    }

    fn put(objects: &mut Objects, key: Key, object: Option<Self>) {
        let owner =
            object.as_ref().map(|slice| Key::new(&key.namespace, &slice.metadata.labels.service));
        let former_owner = objects.owners.get(&key).cloned();
        replace(&mut objects.owners, key.clone(), owner.clone());

        // The slice was deleted, or its label now names another Service.
        if former_owner != owner
            && let Some(service) = former_owner
        {
            objects.replace_slice(service, key.name.clone(), None);
        }
        if let Some(service) = owner {
            objects.replace_slice(service, key.name, object);
        }
    }
}

impl Kind for Node {
    const PATH: &'static str = "/api/v1/nodes";

    fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    fn keys(objects: &Objects) -> Vec<Key> {
        objects.nodes.keys().cloned().collect()
    }

    fn put(objects: &mut Objects, key: Key, object: Option<Self>) {
        let known_region =
            objects.nodes.get(&key).map_or("", |node| node.metadata.labels.region.as_str());
        let has_new_region =
            object.as_ref().is_some_and(|node| node.metadata.labels.region != known_region);
        let has_changed = replace(&mut objects.nodes, key, object);
        if !has_changed {
            return;
        }

        // The instances of any Service take their region from their node. Only those of a
        // `NodePort` Service also take the node's address.
        for (service_key, service) in &objects.services {
            if has_new_region || service.spec.kind == "NodePort" {
                objects.dirty.insert(service_key.clone());
            }
        }
    }
}

/// The fields that are read from the object of every watch event. Only the object of an `ERROR`
/// event has a message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Versioned {
    #[serde(deserialize_with = "or_default")]
    metadata: Position,
    #[serde(deserialize_with = "or_default")]
    message: String,
}

/// The metadata that says where to continue: `version` for the next watch, and `next_page` for the
/// next request of a list. `next_page` is empty on the last page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Position {
    #[serde(rename = "resourceVersion", deserialize_with = "or_default")]
    version: String,
    #[serde(rename = "continue", deserialize_with = "or_default")]
    next_page: String,
}

/// One response to a list request.
#[derive(Deserialize)]
#[serde(bound = "K: DeserializeOwned")]
struct Page<K> {
    metadata: Position,
    #[serde(default, deserialize_with = "or_default")]
    items: Vec<K>,
}

/// One line of the response to a watch request.
#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    kind: String,
    object: Box<RawValue>,
}

impl ApiServer {
    /// Returns a client with the current token.
    fn authorized(&self) -> Result<HttpClient, ReadError> {
        let token = std::fs::read_to_string(&self.token_file)
            .map_err(|error| ReadError::Token(self.token_file.clone(), error))?;
        let mut client = self.client.clone();
        client.bearer = Some(token.trim().to_owned());
        Ok(client)
    }
}

impl Cluster {
    /// Keeps the objects current. While the server is unreachable, they stay as they are.
    pub(crate) async fn follow(&self, api: &ApiServer) -> Infallible {
        tokio::select! {
            never = self.follow_kind::<Service>(api) => never,
            never = self.follow_kind::<Slice>(api) => never,
            never = self.follow_kind::<Node>(api) => never,
        }
    }

    /// Makes every kind be listed again, and leaves the copy incomplete until then. This rules out
    /// a stale copy: a watch that has silently lost its connection still looks current.
    pub(crate) fn refresh(&self) {
        self.objects.lock().current.clear();
        self.outdated.notify_waiters();
    }

    /// Waits until all kinds are being followed.
    pub(crate) async fn wait_until_complete(&self) {
        self.wait_until_complete_is(true, Duration::ZERO).await;
    }

    /// Waits until the copy has been incomplete for `time` without a break.
    pub(crate) async fn wait_until_incomplete_for(&self, time: Duration) {
        self.wait_until_complete_is(false, time).await;
    }

    /// Waits until [`Objects::is_complete`] has been `expected` for `time`.
    async fn wait_until_complete_is(&self, expected: bool, time: Duration) {
        let mut since = clock::now();
        loop {
            if self.objects.lock().is_complete() != expected {
                // The time counts from the next poll, the first that can see the expected state.
                since = clock::now() + POLL_INTERVAL;
            } else if since.elapsed() >= time {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lists and watches the kind `K` over and over, with a backoff after each failure.
    async fn follow_kind<K: Kind>(&self, api: &ApiServer) -> Infallible {
        let mut retry = Retry::new(BACKOFF);
        loop {
            let list_and_watch = async {
                let version = self.list::<K>(api).await?;
                let mut watches = pin!(self.watch_until_next_list::<K>(api, version));
                // A list alone must not reset the backoff, or a server that refuses only the watches
                // would get one list after another.
                if let Ok(ended_early) = timeout(RECOVERY_TIME, &mut watches).await {
                    return ended_early;
                }
                retry.succeeded(|| tracing::info!("following {} again", K::PATH));
                watches.await
            };
            let result = tokio::select! {
                biased;
                () = self.outdated.notified() => continue,
                result = list_and_watch => result,
            };

            if let Err(error) = result {
                self.objects.lock().current.remove(K::PATH);
                let log = || tracing::warn!("cannot follow {}, will list again: {error}", K::PATH);
                retry.failed(log).await;
            }
        }
    }

    /// Replaces all objects of a kind at once, and returns the version from which to watch.
    async fn list<K: Kind>(&self, api: &ApiServer) -> Result<String, ReadError> {
        // The new value of each object, which is `None` if it no longer exists.
        let mut updates = BTreeMap::new();
        let mut next_page = String::new();
        let version = loop {
            let path = format!("{}?limit={PAGE_LENGTH}&continue={}", K::PATH, encode(&next_page));
            let page: Page<K> = api.authorized()?.get(&path).await?;
            for object in page.items {
                updates.insert(object.metadata().key(), Some(object));
            }
            next_page = page.metadata.next_page;
            if next_page.is_empty() {
                break page.metadata.version;
            }
        };

        let mut objects = self.objects.lock();
        // A stored object that is not in the list has been deleted.
        for key in K::keys(&objects) {
            updates.entry(key).or_insert(None);
        }
        for (key, object) in updates {
            K::put(&mut objects, key, object);
        }
        objects.listed.insert(K::PATH, clock::now());
        objects.current.insert(K::PATH);
        self.changed.notify_one();
        Ok(version)
    }

    /// Runs one watch after another, starting at `version`, until the next list is due.
    async fn watch_until_next_list<K: Kind>(
        &self,
        api: &ApiServer,
        mut version: String,
    ) -> Result<(), ReadError> {
        let listed_at = clock::now();
        while listed_at.elapsed() < LIST_INTERVAL {
            let watch = timeout(WATCH_TIME + WATCH_GRACE, self.watch::<K>(api, &mut version));
            // Each watch takes at least `MIN_WATCH_INTERVAL`, or a server that ends watches at once
            // would cause a busy loop.
            let (ended, ()) = tokio::join!(watch, sleep(MIN_WATCH_INTERVAL));
            let Ok(result) = ended else {
                return Err(ReadError::Watch("the server is silent".to_owned()));
            };
            result?;
        }
        Ok(())
    }

    /// Applies the events after `version` until the server ends the watch. Advances `version` with
    /// each event.
    async fn watch<K: Kind>(&self, api: &ApiServer, version: &mut String) -> Result<(), ReadError> {
        let path = format!(
            "{}?watch=1&allowWatchBookmarks=true&timeoutSeconds={}&resourceVersion={}",
            K::PATH,
            WATCH_TIME.as_secs(),
            encode(version)
        );
        let mut events = api.authorized()?.lines(&path).await?;
        while let Some(Event { kind, object }) = events.next().await? {
            let json = object.get().as_bytes();
            let versioned: Versioned = serde_json::from_slice(json)?;
            match kind.as_str() {
                // A watch from a version that is too old gets status 200, and then this event.
                "ERROR" => return Err(ReadError::Watch(versioned.message)),
                // A bookmark only advances the version.
                "BOOKMARK" => {}
                _ => {
                    let parsed: K = serde_json::from_slice(json)?;
                    let key = parsed.metadata().key();
                    let update = if kind == "DELETED" { None } else { Some(parsed) };
                    K::put(&mut self.objects.lock(), key, update);
                    self.changed.notify_one();
                }
            }
            *version = versioned.metadata.version;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
