//! A copy of a cluster's Services, slices and nodes, kept current by listing and then watching each kind.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use herald_http_client::response::or_default;
use herald_http_client::{HttpClient, RequestError, encode, responses};
use herald_runtime::clock;

use crate::objects::{Key, Metadata, Node, Service, Slice};

/// How often each kind is listed again. A watch can miss changes without saying so.
const LIST_INTERVAL: Duration = Duration::from_secs(300);
/// The server ends a watch after this time. One that lasts [`WATCH_GRACE`] longer has lost its connection.
const WATCH_TIME: Duration = Duration::from_secs(60);
const WATCH_GRACE: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Objects in one response, which bounds the memory of a list.
const PAGE_LENGTH: usize = 250;

pub(crate) const KINDS: [&str; 3] = [Service::PATH, Slice::PATH, Node::PATH];

/// A Kubernetes API server.
#[derive(Clone, Debug)]
pub struct ApiServer {
    /// Its client, with the CA to trust.
    pub client: HttpClient,
    /// The file with the bearer token. It is read for each request, since Kubernetes replaces it.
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

/// The objects, and which Services they have changed.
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
    pub(crate) listed: BTreeMap<&'static str, Instant>,
    /// The kinds whose list or watch has not failed since.
    current: BTreeSet<&'static str>,
}

impl Objects {
    /// Returns whether all kinds are being followed, so that a missing object is known not to exist.
    pub(crate) fn is_complete(&self) -> bool {
        KINDS.iter().all(|it| self.current.contains(it))
    }
}

/// The objects, and the notification of their changes.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) objects: Mutex<Objects>,
    pub(crate) changed: Notify,
    outdated: Notify,
}

/// A kind of object.
trait Kind: DeserializeOwned {
    const PATH: &'static str;

    fn metadata(&self) -> &Metadata;
    fn keys(objects: &Objects) -> Vec<Key>;
    /// Stores an object, or removes it with `None`.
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
        objects.dirty.extend(replace(&mut objects.services, key.clone(), object).then_some(key));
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
        let owner = object.as_ref().map(|it| (key.0.clone(), it.metadata.labels.service.clone()));
        let former = objects.owners.get(&key).filter(|it| Some(*it) != owner.as_ref()).cloned();
        replace(&mut objects.owners, key.clone(), owner.clone());
        for (service, slice) in [(former, None), (owner, object)] {
            let Some(service) = service else { continue };
            let slices = objects.slices.entry(service.clone()).or_default();
            let has_changed = replace(slices, key.1.clone(), slice);
            if slices.is_empty() {
                objects.slices.remove(&service);
            }
            objects.dirty.extend(has_changed.then_some(service));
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
        // The endpoints of any Service take their region from their node.
        let known_region =
            objects.nodes.get(&key).map_or("", |node| node.metadata.labels.region.as_str());
        let has_new_region =
            object.as_ref().is_some_and(|node| node.metadata.labels.region != known_region);
        if replace(&mut objects.nodes, key, object) {
            let affected = objects
                .services
                .iter()
                .filter(|(_, service)| has_new_region || service.spec.kind == "NodePort");
            objects.dirty.extend(affected.map(|(key, _)| key.clone()));
        }
    }
}

responses! {
    /// The position in the history of a kind, as a list or an object has it.
    Versioned { "metadata" metadata: Position, "message" message: String, }
    Position { "resourceVersion" version: String, "continue" next_page: String, }
}

#[derive(Deserialize)]
#[serde(bound = "K: DeserializeOwned")]
struct Page<K> {
    metadata: Position,
    #[serde(default, deserialize_with = "or_default")]
    items: Vec<K>,
}

#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    kind: String,
    object: Box<RawValue>,
}

impl ApiServer {
    fn authorized(&self) -> Result<HttpClient, ReadError> {
        let token = std::fs::read_to_string(&self.token_file)
            .map_err(|it| ReadError::Token(self.token_file.clone(), it))?;
        let mut client = self.client.clone();
        client.bearer = Some(token.trim().to_owned());
        Ok(client)
    }
}

impl Cluster {
    /// Keeps the objects current. While the server is away, they stay as they are.
    pub(crate) async fn follow(&self, api: &ApiServer) -> Infallible {
        tokio::join!(
            self.follow_kind::<Service>(api),
            self.follow_kind::<Slice>(api),
            self.follow_kind::<Node>(api)
        )
        .0
    }

    /// Lists everything again. A watch that has silently lost its connection still looks current.
    pub(crate) fn refresh(&self) {
        self.objects.lock().current.clear();
        self.outdated.notify_waiters();
    }

    /// Waits until [`Objects::is_complete`] has been `expected` for `time`.
    pub(crate) async fn wait_until_complete_is(&self, expected: bool, time: Duration) {
        let mut since = clock::now();
        loop {
            if self.objects.lock().is_complete() != expected {
                since = clock::now() + POLL_INTERVAL;
            } else if since.elapsed() >= time {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn follow_kind<K: Kind>(&self, api: &ApiServer) -> Infallible {
        let mut is_logged = false;
        loop {
            let result = async {
                let (mut version, listed_at) = (self.list::<K>(api).await?, clock::now());
                is_logged = false;
                while listed_at.elapsed() < LIST_INTERVAL {
                    let watch =
                        timeout(WATCH_TIME + WATCH_GRACE, self.watch::<K>(api, &mut version));
                    // The pause keeps a server that ends each watch at once from causing a busy loop.
                    let (watched, ()) = tokio::join!(watch, sleep(RETRY_DELAY));
                    watched.map_err(|_| ReadError::Watch("the server is silent".to_owned()))??;
                }
                Ok::<_, ReadError>(())
            };
            let result = tokio::select! {
            biased;
            () = self.outdated.notified() => continue,
            result = result => result,
            };
            if let Err(error) = result {
                self.objects.lock().current.remove(K::PATH);
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::warn!("cannot follow {}, will list again: {error}", K::PATH);
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Replaces all objects of a kind at once, and returns the version from which to watch.
    async fn list<K: Kind>(&self, api: &ApiServer) -> Result<String, ReadError> {
        let (mut listed, mut next_page) = (BTreeMap::new(), String::new());
        let version = loop {
            let path = format!("{}?limit={PAGE_LENGTH}&continue={}", K::PATH, encode(&next_page));
            let page: Page<K> = api.authorized()?.get(&path).await?;
            listed.extend(page.items.into_iter().map(|it| (it.metadata().key(), Some(it))));
            next_page = page.metadata.next_page;
            if next_page.is_empty() {
                break page.metadata.version;
            }
        };
        let mut objects = self.objects.lock();
        for key in K::keys(&objects) {
            listed.entry(key).or_insert(None);
        }
        for (key, object) in listed {
            K::put(&mut objects, key, object);
        }
        objects.listed.insert(K::PATH, clock::now());
        objects.current.insert(K::PATH);
        self.changed.notify_one();
        Ok(version)
    }

    async fn watch<K: Kind>(&self, api: &ApiServer, version: &mut String) -> Result<(), ReadError> {
        let (seconds, from) = (WATCH_TIME.as_secs(), encode(version));
        let path = format!(
            "{}?watch=1&allowWatchBookmarks=true&timeoutSeconds={seconds}&resourceVersion={from}",
            K::PATH
        );
        let mut events = api.authorized()?.lines(&path).await?;
        while let Some(Event { kind, object }) = events.next().await? {
            let versioned: Versioned = serde_json::from_slice(object.get().as_bytes())?;
            match &*kind {
                // A version that is too old gets status 200, and then this.
                "ERROR" => return Err(ReadError::Watch(versioned.message)),
                "BOOKMARK" => {}
                _ => {
                    let object: K = serde_json::from_slice(object.get().as_bytes())?;
                    K::put(
                        &mut self.objects.lock(),
                        object.metadata().key(),
                        (kind != "DELETED").then_some(object),
                    );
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
