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

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use tokio::sync::Notify;

use herald_acl::{Permission, Permissions, Resource};
use herald_base::clock;
use herald_base::conn_limit::quota::SharedBytes;
use herald_base::metrics::{Metrics, metrics, set_count};
use herald_store::{Reader, Scope};
use herald_types::Index;
use herald_wire::response_field;

use super::encode_limiter::EncodeLimiter;
use super::meta::ReadMeta;
use super::rows::{EncodeError, Encoding, Origin, RowSource, Rows};

/// Maximum size of one transport's cache. A larger response is not shared.
const MAX_BYTES: u64 = 64 << 20;
/// The memory of an entry besides its key and its body. Most of it is HTTP headers.
const ENTRY_OVERHEAD_BYTES: usize = 2_560;
/// How many encodings of other versions a caller waits for before it encodes its own alongside.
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
    slots: Cache<Vec<u8>, (Arc<Slot<T>>, usize), BySize>,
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

/// The place of one form and audience.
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
    /// The size of a forwarded response that only this caller keeps in memory.
    own_bytes: usize,
}

enum Version {
    /// Rows of this server's state, which change only with the index of their scopes.
    Local(LocalRead),
    /// A server's response, whose rows start at this offset. Its index does not identify it, because
    /// indexes start over when a cluster is replaced.
    Forwarded(Bytes, usize),
}

/// What is needed to decide whether a response answers a request, without parsing the request.
struct LocalRead {
    scopes: Vec<Scope>,
    /// The required permissions, with their names stored separately.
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
    /// Identifies a response whose rows are in `field` if it was forwarded. Returns `None` if it
    /// cannot be cached.
    pub fn new(
        form: &[u8],
        origin: Origin,
        rows: &Rows,
        (field, resources, needed): (&'static str, &'static [Resource], &[Permission<'_>]),
    ) -> Option<Self> {
        match (origin, &rows.source) {
            (Origin::Local(scopes), RowSource::State(state)) => {
                let audience = if rows.viewer.reads_all(resources) {
                    Audience::Unrestricted
                } else {
                    Audience::Restricted(&rows.viewer)
                };
                let owned = |it: &Permission<'_>| {
                    let unnamed = it.resource.access(it.access, "");
                    (Permission { is_tree: it.is_tree, ..unnamed }, it.name.into())
                };
                let read = LocalRead {
                    scopes,
                    needed: needed.iter().map(owned).collect(),
                    resources,
                    dry_run_period: audience.dry_run_period(),
                    acl_index: state.acl.last_change(),
                };
                Some(Self { key: audience.key(form), version: Version::Local(read), own_bytes: 0 })
            }
            (Origin::Remote { token, is_shared }, RowSource::Forwarded(bytes)) => {
                // Skip the fields before the rows, among which is the ever-changing last contact.
                let start = bytes.len() - response_field(bytes, field).ok()?.remaining().len();
                Some(Self {
                    key: Audience::Token(token.as_deref().unwrap_or_default()).key(form),
                    version: Version::Forwarded(bytes.clone(), start),
                    own_bytes: if is_shared { 0 } else { bytes.len() },
                })
            }
            _ => None,
        }
    }
}

impl<T> Entry<T> {
    /// Returns the metadata with which this entry answers a read, or `None` if it does not. The read
    /// saw `version`, with `meta`, at `read_at`.
    fn answer(&self, version: &Version, meta: ReadMeta, read_at: Instant) -> Option<ReadMeta> {
        // When a change wakes thousands of readers, the next one often arrives before the last of
        // them runs. A newer response serves them as well, and spares each an encoding of its own.
        let is_newer = self.index > meta.index;
        let is_usable = match (&self.version, version) {
            (Version::Local(cached), Version::Local(read)) => {
                // The caller's permissions may have ended before a newer response.
                let is_authorized = cached.acl_index == read.acl_index;
                (self.index == meta.index || (is_newer && is_authorized))
                    && cached.dry_run_period == read.dry_run_period
            }
            (Version::Forwarded(cached, at), Version::Forwarded(read, start)) => {
                if cached.as_ptr() == read.as_ptr() || cached[*at..] == read[*start..] {
                    return Some(meta);
                }
                is_newer && self.stored_at > read_at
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
        let mut options = OptionsBuilder::new();
        // An entry must fit in its shard, so there is only one.
        options.shards(1).weight_capacity(max_bytes).estimated_items_capacity(1_024);
        let options = options.build().expect("the options are complete");
        let all = metrics.get_or_register(CacheMetrics::new);
        Self {
            slots: Cache::with_options(
                options,
                BySize,
                DefaultHashBuilder::default(),
                DefaultLifecycle::default(),
            ),
            hits: all.hits.with([transport]).clone(),
            misses: all.misses.with([transport]).clone(),
            bytes: all.bytes.with([transport]).clone(),
        }
    }

    /// Returns the response to a read of `form`, if it is current in the state of `reader`, is newer
    /// than `seen`, and `permissions` allow it. Its metadata has the freshness of `meta`.
    pub fn get(
        &self,
        form: &[u8],
        permissions: &Permissions,
        reader: &Reader,
        seen: Option<Index>,
        meta: ReadMeta,
    ) -> Option<(Arc<T>, ReadMeta)> {
        let is_allowed = |(it, name): &(Permission<'_>, Box<str>)| {
            permissions.allows(Permission { name, ..*it })
        };
        let answer = |audience: Audience<'_>| {
            let (slot, _) = self.slots.get(&audience.key(form))?;
            let entry = slot.latest.lock().clone()?;
            let Version::Local(read) = &entry.version else {
                return None;
            };
            let is_member = matches!(audience, Audience::Restricted(_))
                || permissions.reads_all(read.resources);
            let is_valid = is_member
                && seen < Some(entry.index)
                && read.dry_run_period == audience.dry_run_period()
                && read.needed.iter().all(is_allowed)
                && reader.peek(|state| state.read_index(&read.scopes)) == entry.index;
            is_valid.then_some(entry)
        };
        let entry = match answer(Audience::Unrestricted) {
            None if permissions.accessor.is_some() => answer(Audience::Restricted(permissions))?,
            found => found?,
        };
        self.hits.inc();
        let meta = ReadMeta { index: entry.index, is_filtered: entry.is_filtered, ..meta };
        Some((Arc::clone(&entry.response), meta))
    }

    /// Returns the cached response for `identity`, or else runs `encoding` and caches the result.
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
        let (slot, read_at) = (self.slot(&key), clock::monotonic());
        let cached = || {
            let entry = slot.latest.lock().clone()?;
            let meta = entry.answer(&version, meta, read_at)?;
            self.hits.inc();
            Some((Arc::clone(&entry.response), meta))
        };
        let (mut waits, mut turn) = (0, None);
        loop {
            // Register before looking, or the end of an encoding in between would be missed.
            let ended = slot.encoding_ended.notified();
            if let Some(found) = cached() {
                return Ok(found);
            }
            if turn.is_some() {
                break;
            } else if !slot.is_encoding.swap(true, Ordering::AcqRel) {
                // Look once more, since another encoding may have ended just now.
                turn = Some(Turn(&slot));
            } else if waits < MAX_WAITS {
                waits += 1;
                let _reservation = limiter.reserve(own_bytes)?;
                ended.await;
            } else {
                return encode().await;
            }
        }
        let (response, meta) = encode().await?;
        let retained_bytes = match &version {
            Version::Forwarded(bytes, _) => bytes.len(),
            // The key holds the names of the scopes and permissions too.
            Version::Local(_) => 2 * key.len(),
        };
        let size = ENTRY_OVERHEAD_BYTES + key.len() + retained_bytes + response.size();
        *slot.latest.lock() = Some(Arc::new(Entry {
            response: Arc::clone(&response),
            index: meta.index,
            is_filtered: meta.is_filtered,
            version,
            stored_at: clock::monotonic(),
        }));
        self.slots.insert(key, (Arc::clone(&slot), size));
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
            Ok::<_, std::convert::Infallible>((Arc::new(slot), ENTRY_OVERHEAD_BYTES + key.len()))
        };
        let Ok((slot, _)) = self.slots.get_or_insert_with(key, create);
        slot
    }
}

/// The right to encode for a slot. Dropping it wakes the waiting callers, one of which takes over if
/// the encoding has failed or was cancelled.
struct Turn<'a, T>(&'a Slot<T>);

impl<T> Drop for Turn<'_, T> {
    fn drop(&mut self) {
        self.0.is_encoding.store(false, Ordering::Release);
        self.0.encoding_ended.notify_waiters();
    }
}

#[derive(Clone)]
struct BySize;

impl<K, V> Weighter<K, (V, usize)> for BySize {
    fn weight(&self, _: &K, (_, size): &(V, usize)) -> u64 {
        *size as u64
    }
}
