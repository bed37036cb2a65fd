//! Shares one encoding of a response among all callers who would get the same bytes.
//!
//! A response is stored under its *form* (the request and the encoder, as the transport describes
//! them) and its *audience* (the callers who see the same rows). The first caller after a change
//! encodes it, and the others wait for that. Nothing is invalidated: each caller compares the cached
//! response with the state that it has just read.
//!
//! **Invariant**: the cache saves only the encoding. The token, the permissions and the consistency
//! mode are checked for every request.
//!
//! **Invariant**: a cached response equals a fresh encoding at the index that is reported with it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use tokio::sync::Notify;

use herald_acl::{Permission, Permissions, Resource};
use herald_runtime::clock;
use herald_runtime::conn_limit::quota::SharedBytes;
use herald_runtime::metrics::{Metrics, metrics, set_count};
use herald_store::{Reader, Scope, State};
use herald_types::Index;
use herald_wire::response_field;

use super::encode_limiter::EncodeLimiter;
use super::meta::ReadMeta;
use super::rows::{EncodeError, Encoding, Origin, RowSource, Rows};

/// Maximum size of one transport's cache. A larger response is not shared.
const MAX_BYTES: u64 = 64 * 1024 * 1024;
/// The memory of an entry besides its key and its body. Most of it is HTTP headers.
const ENTRY_OVERHEAD_BYTES: usize = 2_560;
/// How often a caller waits for another caller's encoding that turns out not to answer its read.
/// After that it encodes its own response, which is not cached.
const MAX_WAITS: usize = 3;

/// An encoded response.
pub trait Cacheable: Send + Sync + 'static {
    /// Returns the size of its body, in bytes.
    fn size(&self) -> usize;
}

impl Cacheable for SharedBytes {
    fn size(&self) -> usize {
        self.bytes.len()
    }
}

/// The encoded responses of one transport.
#[derive(derive_more::Debug)]
#[debug("ResponseCache {{ .. }}")]
pub struct ResponseCache<T> {
    /// Each slot is stored with its size, which must not change while it is in the cache.
    slots: Cache<Vec<u8>, Weighted<Arc<Slot<T>>>, BySize>,
    hits: Counter,
    misses: Counter,
    bytes: Gauge,
}

metrics! {
    struct CacheMetrics {
        hits: Counter[transport] = "response_cache_hits",
            "Reads answered with a response that was already encoded";
        misses: Counter[transport] = "response_cache_misses",
            "Reads whose response was encoded and then cached";
        bytes: Gauge[transport] = "response_cache_bytes",
            "Size of the cached responses, at most 64 MiB per transport";
    }
}

/// The latest response for one form and audience, and the lock on encoding the next one.
struct Slot<T> {
    latest: Mutex<Option<Arc<Entry<T>>>>,
    is_encoding: AtomicBool,
    /// Notified when an encoding ends, for whatever reason.
    encoding_ended: Notify,
}

struct Entry<T> {
    response: Arc<T>,
    index: Index,
    is_filtered: bool,
    version: Version,
    stored_at: Instant,
}

/// The key of a read's response, and the version of the rows that the read has seen.
pub struct Identity {
    key: Vec<u8>,
    version: Version,
    /// The size of the forwarded response, if only this caller keeps it in memory. Otherwise 0.
    own_bytes: usize,
}

/// What identifies the rows that a response was encoded from.
enum Version {
    /// Rows of this server's state, which change only with the index of their scopes.
    Local(LocalRead),
    /// Another server's response, whose rows start at the offset `rows_at`. The bytes are kept for
    /// comparison. The index does not identify the rows, because indexes start over when a cluster
    /// is replaced.
    Forwarded { response: Bytes, rows_at: usize },
    /// A state that a client agent has built from a server's rows. Only its address is compared.
    Built(Weak<State>),
}

/// What is needed to decide whether a response answers a request, without parsing the request.
struct LocalRead {
    scopes: Vec<Scope>,
    /// The required permissions. A `Permission` borrows its name, so each is stored with an empty
    /// name, beside an owned copy of the real one.
    needed: Vec<(Permission<'static>, Box<str>)>,
    /// The types of resource whose rules decide which rows are visible.
    resources: &'static [Resource],
    /// See [`Permissions::dry_run_period`]. It is 0 for the audience that may read everything.
    dry_run_period: u64,
    /// The last change of the tokens and policies by which the read was authorized.
    acl_index: Index,
}

/// The callers who see the same rows.
#[derive(Clone, Copy)]
enum Audience<'a> {
    /// Those who may read every row.
    Unrestricted,
    /// Those whose rules for reading equal these.
    Restricted(&'a Permissions),
    /// Those who send this token to another server.
    Token(&'a str),
}

impl Audience<'_> {
    fn key(self, form: &[u8]) -> Vec<u8> {
        let (kind, name) = match self {
            Self::Unrestricted => (0, &[][..]),
            Self::Restricted(permissions) => (1, permissions.read_digest().as_bytes()),
            Self::Token(token) => (2, token.as_bytes()),
        };
        // The length of the name marks where the form begins.
        [&[kind][..], &name.len().to_le_bytes(), name, form].concat()
    }

    fn dry_run_period(self) -> u64 {
        match self {
            Self::Restricted(permissions) => permissions.dry_run_period(),
            Self::Unrestricted | Self::Token(_) => 0,
        }
    }
}

impl Identity {
    /// Identifies a response. Returns `None` if it cannot be cached.
    ///
    /// `field` is the key of the rows in a forwarded response. For a local response, the rules for
    /// `resources` decide which rows are visible, and `needed` are the permissions that the read
    /// requires.
    pub fn new(
        form: &[u8],
        origin: Origin,
        rows: &Rows,
        field: &'static str,
        resources: &'static [Resource],
        needed: &[Permission<'_>],
    ) -> Option<Self> {
        match (origin, &rows.source) {
            (Origin::Local(scopes), RowSource::State(state)) => {
                let audience = if rows.viewer.reads_all(resources) {
                    Audience::Unrestricted
                } else {
                    Audience::Restricted(&rows.viewer)
                };
                let split_name = |permission: &Permission<'_>| {
                    let unnamed = permission.resource.access(permission.access, "");
                    (Permission { is_tree: permission.is_tree, ..unnamed }, permission.name.into())
                };
                let read = LocalRead {
                    scopes,
                    needed: needed.iter().map(split_name).collect(),
                    resources,
                    dry_run_period: audience.dry_run_period(),
                    acl_index: state.acl.last_change(),
                };
                Some(Self { key: audience.key(form), version: Version::Local(read), own_bytes: 0 })
            }
            (Origin::Remote { token, is_shared }, RowSource::Forwarded(bytes)) => {
                // Skip the fields before the rows, among which is the ever-changing last contact.
                let rows_at = bytes.len() - response_field(bytes, field).ok()?.remaining().len();
                Some(Self {
                    key: Audience::Token(token.as_deref().unwrap_or_default()).key(form),
                    version: Version::Forwarded { response: bytes.clone(), rows_at },
                    own_bytes: if is_shared { 0 } else { bytes.len() },
                })
            }
            (Origin::Remote { token, .. }, RowSource::State(state)) => Some(Self {
                key: Audience::Token(token.as_deref().unwrap_or_default()).key(form),
                version: Version::Built(Arc::downgrade(state)),
                own_bytes: 0,
            }),
            (Origin::Local(_), RowSource::Forwarded(_)) => None,
        }
    }
}

impl<T> Entry<T> {
    /// Returns the metadata to report if this entry can answer a read, and `None` otherwise.
    /// `version` and `meta` are what the read itself saw, at the time `read_at`.
    fn answer(&self, version: &Version, meta: ReadMeta, read_at: Instant) -> Option<ReadMeta> {
        // When a change wakes thousands of readers, the next change often arrives before the last
        // reader runs. A newer response serves those readers as well, and spares each an encoding
        // of its own.
        let is_newer = self.index > meta.index;
        let is_usable = match (&self.version, version) {
            (Version::Local(cached), Version::Local(read)) => {
                // The caller was authorized for the state that it read. That also holds for a newer
                // response only if no token or policy has changed in between.
                let is_authorized = cached.acl_index == read.acl_index;
                let is_current = self.index == meta.index || (is_newer && is_authorized);
                is_current && cached.dry_run_period == read.dry_run_period
            }
            (
                Version::Forwarded { response: cached, rows_at: cached_start },
                Version::Forwarded { response: read, rows_at: read_start },
            ) => {
                let is_same_buffer = cached.as_ptr() == read.as_ptr();
                if is_same_buffer || cached[*cached_start..] == read[*read_start..] {
                    return Some(meta);
                }
                // A higher index alone could be that of a cluster that has since been replaced, so
                // the entry must also have been stored after the read.
                is_newer && self.stored_at > read_at
            }
            (Version::Built(cached), Version::Built(read)) => {
                cached.ptr_eq(read) || (is_newer && self.stored_at > read_at)
            }
            _ => false,
        };
        is_usable.then_some(ReadMeta { index: self.index, is_filtered: self.is_filtered, ..meta })
    }
}

impl<T: Cacheable> ResponseCache<T> {
    /// Creates an empty cache, whose metrics have the label `transport`.
    pub fn new(transport: &'static str, metrics: &Metrics) -> Self {
        Self::with_capacity(MAX_BYTES, transport, metrics)
    }

    /// Like [`ResponseCache::new`], with a bound of `max_bytes`.
    #[expect(clippy::missing_panics_doc, reason = "the options are complete")]
    pub fn with_capacity(max_bytes: u64, transport: &'static str, metrics: &Metrics) -> Self {
        let options = OptionsBuilder::new()
            // An entry must fit in its shard, so there is only one.
            .shards(1)
            .weight_capacity(max_bytes)
            .estimated_items_capacity(1_024)
            .build()
            .expect("the options are complete");
        let families = metrics.get_or_register(CacheMetrics::new);
        Self {
            slots: Cache::with_options(
                options,
                BySize,
                DefaultHashBuilder::default(),
                DefaultLifecycle::default(),
            ),
            hits: families.hits.with([transport]).clone(),
            misses: families.misses.with([transport]).clone(),
            bytes: families.bytes.with([transport]).clone(),
        }
    }

    /// Returns the cached response to a read of `form`. The response must be current in the state
    /// of `reader`, newer than the index `seen` of a blocking query, and allowed by `permissions`.
    /// The returned metadata has the index of the response and the freshness of `meta`.
    pub fn get(
        &self,
        form: &[u8],
        permissions: &Permissions,
        reader: &Reader,
        seen: Option<Index>,
        meta: ReadMeta,
    ) -> Option<(Arc<T>, ReadMeta)> {
        let find = |audience| self.find_current(audience, form, permissions, reader, seen);
        let entry = match find(Audience::Unrestricted) {
            Some(entry) => entry,
            // Without an accessor, ACLs are disabled and there is no restricted audience.
            None if permissions.accessor.is_some() => find(Audience::Restricted(permissions))?,
            None => return None,
        };

        self.hits.inc();
        let meta = ReadMeta { index: entry.index, is_filtered: entry.is_filtered, ..meta };
        Some((Arc::clone(&entry.response), meta))
    }

    /// Returns the entry of `audience`, if it meets the conditions of [`ResponseCache::get`].
    fn find_current(
        &self,
        audience: Audience<'_>,
        form: &[u8],
        permissions: &Permissions,
        reader: &Reader,
        seen: Option<Index>,
    ) -> Option<Arc<Entry<T>>> {
        let slot = self.slots.get(&audience.key(form))?.value;
        let entry = slot.latest.lock().clone()?;
        let Version::Local(read) = &entry.version else {
            return None;
        };

        // The caller belongs to the restricted audience, whose key is made from the caller's own
        // rules. Membership of the unrestricted audience must be checked.
        let is_in_audience =
            matches!(audience, Audience::Restricted(_)) || permissions.reads_all(read.resources);
        let is_allowed = |(unnamed, name): &(Permission<'_>, Box<str>)| {
            permissions.require(&[Permission { name, ..*unnamed }]).is_ok()
        };
        let is_valid = is_in_audience
            && seen.is_none_or(|seen| seen < entry.index)
            && read.dry_run_period == audience.dry_run_period()
            && read.needed.iter().all(is_allowed)
            && reader.peek(|state| state.read_index(&read.scopes)) == entry.index;
        is_valid.then_some(entry)
    }

    /// Returns the cached response for `identity`, or else runs `encoding` and caches the result.
    /// Without an `identity`, nothing is cached.
    ///
    /// # Errors
    /// [`EncodeError`].
    pub async fn get_or_encode(
        &self,
        identity: Option<Identity>,
        meta: ReadMeta,
        encoding: Encoding<T>,
        limiter: &EncodeLimiter,
    ) -> Result<(Arc<T>, ReadMeta), EncodeError> {
        let encode = async || Ok((Arc::new(encoding.run(limiter).await?), meta));
        let Some(Identity { key, version, own_bytes }) = identity else {
            return encode().await;
        };
        let slot = self.slot(&key);
        let read_at = clock::monotonic();
        let cached = || {
            let entry = slot.latest.lock().clone()?;
            let meta = entry.answer(&version, meta, read_at)?;
            self.hits.inc();
            Some((Arc::clone(&entry.response), meta))
        };

        let mut waits = 0;
        let _turn = loop {
            // Register before looking, or the end of an encoding in between would be missed.
            let ended = slot.encoding_ended.notified();
            if let Some(found) = cached() {
                return Ok(found);
            }
            if let Some(turn) = slot.try_take_turn() {
                break turn;
            }
            if waits == MAX_WAITS {
                return encode().await;
            }
            waits += 1;
            // The caller's forwarded response stays in memory during the wait, so count it.
            let _reservation = limiter.reserve(own_bytes)?;
            ended.await;
        };
        // Look once more, since another encoding may have ended just now.
        if let Some(found) = cached() {
            return Ok(found);
        }

        let (response, meta) = encode().await?;
        let retained_bytes = match &version {
            Version::Forwarded { response: bytes, .. } => bytes.len(),
            // An estimate for the names in the scopes and the permissions, which occur in the key
            // too.
            Version::Local(_) => 2 * key.len(),
            Version::Built(_) => size_of::<State>(),
        };
        let size = ENTRY_OVERHEAD_BYTES + key.len() + retained_bytes + response.size();
        *slot.latest.lock() = Some(Arc::new(Entry {
            response: Arc::clone(&response),
            index: meta.index,
            is_filtered: meta.is_filtered,
            version,
            stored_at: clock::monotonic(),
        }));
        self.slots.insert(key, Weighted { value: Arc::clone(&slot), size });
        self.misses.inc();
        set_count(&self.bytes, self.slots.weight());
        Ok((response, meta))
    }

    fn slot(&self, key: &[u8]) -> Arc<Slot<T>> {
        let create = || {
            let slot = Slot {
                latest: Mutex::default(),
                is_encoding: AtomicBool::new(false),
                encoding_ended: Notify::new(),
            };
            let size = ENTRY_OVERHEAD_BYTES + key.len();
            Ok::<_, std::convert::Infallible>(Weighted { value: Arc::new(slot), size })
        };
        let Ok(weighted) = self.slots.get_or_insert_with(key, create);
        weighted.value
    }
}

impl<T> Slot<T> {
    /// Takes the turn to encode, unless another caller has it.
    fn try_take_turn(&self) -> Option<Turn<'_, T>> {
        let was_taken = self.is_encoding.swap(true, Ordering::AcqRel);
        if was_taken {
            return None;
        }
        Some(Turn(self))
    }
}

/// The lock on encoding for a slot. Dropping it wakes the waiting callers, one of which takes over if
/// the encoding has failed or was cancelled.
struct Turn<'a, T>(&'a Slot<T>);

impl<T> Drop for Turn<'_, T> {
    fn drop(&mut self) {
        self.0.is_encoding.store(false, Ordering::Release);
        self.0.encoding_ended.notify_waiters();
    }
}

/// A value with its size in bytes.
#[derive(Clone)]
struct Weighted<V> {
    value: V,
    size: usize,
}

#[derive(Clone)]
struct BySize;

impl<K, V> Weighter<K, Weighted<V>> for BySize {
    fn weight(&self, _: &K, weighted: &Weighted<V>) -> u64 {
        weighted.size as u64
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};
    use std::time::Duration;

    use herald_acl::Viewer;
    use herald_acl::object::ANONYMOUS_ID;
    use herald_store::catalog::WatchKey;
    use herald_store::open_server;
    use herald_wire::decode;

    use super::*;
    use crate::encoding::encode_limiter::EncodeLimitError;

    const FORM: &[u8] = b"nodes";

    type Body = &'static str;
    type Served = Result<(Arc<Body>, ReadMeta), EncodeError>;

    impl Cacheable for Body {
        fn size(&self) -> usize {
            self.len()
        }
    }

    /// A cache in front of an empty state, whose index is 1.
    struct Fixture {
        cache: ResponseCache<Body>,
        reader: Reader,
        limiter: EncodeLimiter,
    }

    impl Fixture {
        fn new() -> Self {
            let cache = ResponseCache::new("test", &Metrics::new());
            Self { cache, reader: open_server().1, limiter: EncodeLimiter::default() }
        }

        fn local(&self, permissions: Permissions, needed: &[Permission<'_>]) -> Identity {
            let rows = rows(RowSource::State(self.reader.state()), permissions);
            let origin = Origin::Local(vec![Scope::from(WatchKey::Nodes)]);
            Identity::new(FORM, origin, &rows, "Nodes", &[Resource::Node], needed).unwrap()
        }

        fn unrestricted(&self) -> Identity {
            self.local(Permissions::unrestricted(), &[])
        }

        /// Serves a read whose own encoding would be `body`.
        async fn serve(&self, identity: Identity, meta: ReadMeta, body: Body) -> Served {
            self.cache.get_or_encode(Some(identity), meta, encoding(body), &self.limiter).await
        }

        /// Serves a read at `index` whose own encoding would be `body`, and returns what it gets.
        async fn body(&self, identity: Identity, index: u64, body: Body) -> Body {
            *self.serve(identity, meta_at(index), body).await.unwrap().0
        }

        /// Looks up the response in the cache, without encoding one. `seen` is the index of a
        /// blocking query.
        fn get(&self, permissions: &Permissions, seen: Option<Index>) -> Option<Body> {
            let found = self.cache.get(FORM, permissions, &self.reader, seen, ReadMeta::FRESH);
            found.map(|(body, _)| *body)
        }
    }

    fn rows(source: RowSource, permissions: Permissions) -> Rows {
        let viewer = Viewer::new(Arc::new(permissions));
        Rows { source, origin: None, datacenter: "dc1".parse().unwrap(), viewer }
    }

    fn encoding(body: Body) -> Encoding<Body> {
        Encoding { estimated_rows: 1, forwarded_bytes: 0, encode: Box::new(move || Ok(body)) }
    }

    fn meta_at(index: u64) -> ReadMeta {
        ReadMeta { index: Index(index), ..ReadMeta::FRESH }
    }

    /// Returns the permissions of a token without rules, to which everything is denied.
    fn token(accessor: &str) -> Permissions {
        let mut permissions = Permissions::default();
        permissions.accessor = Some(accessor.into());
        permissions
    }

    /// Returns a server's response in msgpack, with a number below 128 in place of the rows.
    fn response(last_contact: u8, nodes: u8) -> Bytes {
        [b"\x82\xabLastContact".as_slice(), &[last_contact], b"\xa5Nodes", &[nodes]].concat().into()
    }

    /// Identifies a forwarded `response` to a caller with the token `secret`. `is_shared` says
    /// whether equal reads have received the same buffer.
    fn forwarded(response: Bytes, secret: &str, is_shared: bool) -> Option<Identity> {
        let rows = rows(RowSource::Forwarded(response), Permissions::unrestricted());
        let origin = Origin::Remote { token: Some(secret.into()), is_shared };
        Identity::new(FORM, origin, &rows, "Nodes", &[], &[])
    }

    /// Returns the version of a local read that has no scopes and needs no permissions.
    fn local_version(acl_index: u64, dry_run_period: u64) -> Version {
        Version::Local(LocalRead {
            scopes: Vec::new(),
            needed: Vec::new(),
            resources: &[],
            dry_run_period,
            acl_index: Index(acl_index),
        })
    }

    /// Returns an entry at index 5.
    fn entry(version: Version, stored_at: Instant) -> Entry<()> {
        Entry { response: Arc::new(()), index: Index(5), is_filtered: true, version, stored_at }
    }

    fn poll_once<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    /// Acts as a caller who has begun to encode for `slot`.
    fn take_turn(slot: &Slot<Body>) -> Turn<'_, Body> {
        slot.try_take_turn().unwrap()
    }

    #[tokio::test]
    async fn equal_reads_share_one_encoding_until_the_index_rises() {
        let fixture = Fixture::new();
        assert_eq!(fixture.body(fixture.unrestricted(), 1, "first").await, "first");
        assert_eq!(fixture.body(fixture.unrestricted(), 1, "second").await, "first");
        assert_eq!(fixture.body(fixture.unrestricted(), 2, "third").await, "third");
        assert_eq!(fixture.cache.hits.get(), 1);
        assert_eq!(fixture.cache.misses.get(), 2);
    }

    #[tokio::test]
    async fn read_without_an_identity_is_encoded_every_time() {
        let Fixture { cache, limiter, .. } = Fixture::new();
        for body in ["first", "second"] {
            let served = cache.get_or_encode(None, meta_at(1), encoding(body), &limiter).await;
            assert_eq!(served.unwrap(), (Arc::new(body), meta_at(1)));
        }
    }

    #[tokio::test]
    async fn restricted_callers_share_a_response_only_if_they_read_alike() {
        let fixture = Fixture::new();
        fixture.body(fixture.unrestricted(), 1, "all").await;
        assert_eq!(fixture.get(&token("a"), None), None);
        assert_eq!(fixture.body(fixture.local(token("a"), &[]), 1, "none").await, "none");
        assert_eq!(fixture.get(&token("b"), None), Some("none"));
        // The anonymous token has the same rules, but its responses are never marked as filtered.
        assert_eq!(fixture.get(&token(ANONYMOUS_ID), None), None);
        assert_eq!(fixture.get(&Permissions::unrestricted(), None), Some("all"));
    }

    #[tokio::test]
    async fn lookup_checks_the_permissions_that_the_read_needs() {
        let fixture = Fixture::new();
        let identity = fixture.local(Permissions::unrestricted(), &[Resource::Key.write("a")]);
        fixture.body(identity, 1, "all").await;
        let mut read_only = Permissions::unrestricted();
        read_only.accessor = Some("a".into());
        assert_eq!(fixture.get(&read_only, None), None);
        assert_eq!(fixture.get(&Permissions::unrestricted(), None), Some("all"));
    }

    #[test]
    fn identity_keeps_the_name_and_extent_of_a_needed_permission() {
        let needed = [Resource::Key.read("a/").for_tree()];
        let Version::Local(read) = Fixture::new().local(token("a"), &needed).version else {
            panic!("the read is local");
        };
        assert_eq!(read.needed, [(Resource::Key.read("").for_tree(), Box::from("a/"))]);
    }

    #[tokio::test]
    async fn lookup_finds_only_a_response_that_is_newer_than_the_caller_has_seen() {
        let fixture = Fixture::new();
        fixture.body(fixture.unrestricted(), 1, "all").await;
        let get = |seen| fixture.get(&Permissions::unrestricted(), Some(Index(seen)));
        // The response is at index 1.
        assert_eq!([0, 1, 2].map(get), [Some("all"), None, None]);
    }

    #[tokio::test]
    async fn lookup_ignores_a_response_at_another_index_than_the_state() {
        let fixture = Fixture::new();
        fixture.body(fixture.unrestricted(), 2, "all").await;
        assert_eq!(fixture.get(&Permissions::unrestricted(), None), None);
    }

    #[tokio::test]
    async fn lookup_ignores_a_response_of_another_dry_run_period() {
        let fixture = Fixture::new();
        // The period of the unrestricted audience is always 0.
        let other_period = 1;
        let identity =
            Identity { version: local_version(0, other_period), ..fixture.unrestricted() };
        fixture.body(identity, 1, "all").await;
        assert_eq!(fixture.get(&Permissions::unrestricted(), None), None);
    }

    #[tokio::test]
    async fn lookup_reports_the_index_of_the_response_and_the_freshness_of_the_read() {
        let fixture = Fixture::new();
        let stored = ReadMeta { is_filtered: true, ..ReadMeta::FRESH };
        fixture.serve(fixture.unrestricted(), stored, "all").await.unwrap();
        let read = ReadMeta { index: Index(9), ..ReadMeta::NEVER_CONTACTED };
        let found =
            fixture.cache.get(FORM, &Permissions::unrestricted(), &fixture.reader, None, read);
        assert_eq!(found.unwrap().1, ReadMeta { is_filtered: true, ..ReadMeta::NEVER_CONTACTED });
        assert_eq!(fixture.cache.hits.get(), 1);
    }

    #[test]
    fn newer_local_response_serves_a_read_only_under_the_same_tokens_and_policies() {
        let now = clock::monotonic();
        let cached = entry(local_version(2, 0), now);
        let answered = Some(ReadMeta { is_filtered: true, ..meta_at(5) });
        // The entry has the index 5, the ACL index 2 and the period 0. Each case describes a read.
        for (index, acl_index, dry_run_period, expected) in [
            // At the entry's own index, the ACL index does not matter.
            (5, 2, 0, answered),
            (5, 1, 0, answered),
            // The entry is newer than the read.
            (4, 2, 0, answered),
            (4, 1, 0, None),
            // The entry is older than the read, or from another period.
            (6, 2, 0, None),
            (5, 2, 1, None),
        ] {
            let answer =
                cached.answer(&local_version(acl_index, dry_run_period), meta_at(index), now);
            assert_eq!(answer, expected, "{index} {acl_index} {dry_run_period}");
        }
    }

    #[test]
    fn other_forwarded_rows_serve_a_read_only_if_they_are_newer_and_were_stored_after_it() {
        let before = clock::monotonic();
        let stored_at = before + Duration::from_secs(1);
        let cached = entry(Version::Forwarded { response: response(0, 1), rows_at: 0 }, stored_at);
        let read = Version::Forwarded { response: response(0, 2), rows_at: 0 };
        let answer = |index, read_at| cached.answer(&read, meta_at(index), read_at);
        // The entry has the index 5.
        assert_eq!(answer(4, before), Some(ReadMeta { is_filtered: true, ..meta_at(5) }));
        assert_eq!(answer(4, stored_at), None);
        assert_eq!(answer(5, before), None);
        assert_eq!(answer(6, before), None);
        assert_eq!(cached.answer(&local_version(0, 0), meta_at(5), before), None);
    }

    #[tokio::test]
    async fn equal_forwarded_rows_share_an_encoding_whatever_precedes_them() {
        let fixture = Fixture::new();
        let identity =
            |last_contact, nodes| forwarded(response(last_contact, nodes), "a", false).unwrap();
        fixture.body(identity(1, 7), 5, "first").await;
        let served = fixture.serve(identity(2, 7), meta_at(6), "second").await;
        assert_eq!(served.unwrap(), (Arc::new("first"), meta_at(6)));
        assert_eq!(fixture.body(identity(2, 8), 5, "third").await, "third");
    }

    #[tokio::test]
    async fn forwarded_response_is_not_shared_between_tokens() {
        let fixture = Fixture::new();
        for secret in ["a", "b"] {
            let identity = forwarded(response(0, 7), secret, true).unwrap();
            assert_eq!(fixture.body(identity, 5, secret).await, secret);
        }
    }

    #[test]
    fn keys_tell_the_kind_of_audience_its_name_and_the_form_apart() {
        assert_ne!(Audience::Token("ab").key(b"c"), Audience::Token("a").key(b"bc"));
        assert_ne!(Audience::Token("").key(FORM), Audience::Unrestricted.key(FORM));
        assert_ne!(Audience::Unrestricted.key(b"a"), Audience::Unrestricted.key(b"b"));
    }

    #[test]
    fn malformed_response_and_rows_of_another_origin_have_no_identity() {
        // A map that declares one entry and then ends.
        assert!(forwarded(Bytes::from_static(b"\x81"), "a", false).is_none());
        let rows = rows(RowSource::Forwarded(response(0, 7)), Permissions::unrestricted());
        assert!(Identity::new(FORM, Origin::Local(Vec::new()), &rows, "Nodes", &[], &[]).is_none());
    }

    #[test]
    fn only_an_unshared_response_counts_as_the_memory_of_its_caller() {
        let own_bytes = |is_shared| forwarded(response(0, 7), "a", is_shared).unwrap().own_bytes;
        assert_eq!([false, true].map(own_bytes), [response(0, 7).len(), 0]);
    }

    #[tokio::test]
    async fn size_of_an_entry_includes_what_it_retains() {
        let local = Fixture::new();
        let key_bytes = local.unrestricted().key.len();
        local.body(local.unrestricted(), 1, "body").await;
        // The overhead, the key, twice the key for the names that the entry retains, and the body.
        assert_eq!(usize::try_from(local.cache.bytes.get()), Ok(2_560 + 3 * key_bytes + 4));

        let remote = Fixture::new();
        let identity = forwarded(response(0, 7), "a", true).unwrap();
        let expected = 2_560 + identity.key.len() + response(0, 7).len() + 4;
        remote.body(identity, 1, "body").await;
        assert_eq!(usize::try_from(remote.cache.bytes.get()), Ok(expected));
        assert_eq!(SharedBytes::new(vec![0_u8; 9]).size(), 9);
    }

    #[tokio::test]
    async fn response_that_is_larger_than_the_cache_is_not_kept() {
        let cache = ResponseCache::with_capacity(4_096, "test", &Metrics::new());
        let fixture = Fixture { cache, ..Fixture::new() };
        let large: Body = "x".repeat(4_096).leak();
        assert_eq!(fixture.body(fixture.unrestricted(), 1, large).await, large);
        assert_eq!(fixture.get(&Permissions::unrestricted(), None), None);
    }

    #[tokio::test]
    async fn failed_encoding_is_not_cached() {
        let fixture = Fixture::new();
        let error = decode::<u64>(&[]).unwrap_err();
        let failing = Encoding { encode: Box::new(move || Err(error)), ..encoding("") };
        let identity = Some(fixture.unrestricted());
        let failed = fixture.cache.get_or_encode(identity, meta_at(1), failing, &fixture.limiter);
        assert!(matches!(failed.await, Err(EncodeError::Decode(_))));
        assert_eq!(fixture.body(fixture.unrestricted(), 1, "next").await, "next");
    }

    #[tokio::test]
    async fn waiting_callers_share_the_encoding_of_the_one_that_takes_over() {
        let fixture = Fixture::new();
        let slot = fixture.cache.slot(&fixture.unrestricted().key);
        let cancelled = take_turn(&slot);
        let mut first = pin!(fixture.body(fixture.unrestricted(), 1, "first"));
        let mut second = pin!(fixture.body(fixture.unrestricted(), 1, "second"));
        assert!(poll_once(first.as_mut()).is_pending());
        assert!(poll_once(second.as_mut()).is_pending());
        drop(cancelled);
        assert_eq!(poll_once(first), Poll::Ready("first"));
        assert_eq!(poll_once(second), Poll::Ready("first"));
    }

    #[tokio::test]
    async fn caller_encodes_alongside_after_waiting_for_three_others() {
        let fixture = Fixture::new();
        let slot = fixture.cache.slot(&fixture.unrestricted().key);
        let mut caller = pin!(fixture.body(fixture.unrestricted(), 1, "own"));
        for _ in 0..3 {
            let _other = take_turn(&slot);
            assert!(poll_once(caller.as_mut()).is_pending());
        }
        let _other = take_turn(&slot);
        assert_eq!(poll_once(caller), Poll::Ready("own"));
        assert_eq!(fixture.get(&Permissions::unrestricted(), None), None);
    }

    #[tokio::test]
    async fn caller_does_not_wait_with_a_response_that_exceeds_the_backlog() {
        let fixture = Fixture::new();
        // One reservation counts for at most half of the backlog.
        let reserve_half = || fixture.limiter.reserve(usize::MAX).unwrap();
        let _full = [reserve_half(), reserve_half()];
        let identity = Identity { own_bytes: 1 << 20, ..fixture.unrestricted() };
        let slot = fixture.cache.slot(&identity.key);
        let _other = take_turn(&slot);
        let served = poll_once(pin!(fixture.serve(identity, meta_at(1), "own")));
        assert!(matches!(served, Poll::Ready(Err(EncodeError::Limit(EncodeLimitError::Busy)))));
    }
}
