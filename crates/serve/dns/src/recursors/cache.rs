//! Caches the recursors' responses. Each is stored whole, and expires when the lowest TTL of its
//! records has passed.
//!
//! A response is only ever served for the request that it answered, so its records cannot poison
//! another name.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;

use arrayvec::ArrayVec;
use hickory_proto::op::{Edns, Message, MessageType, ResponseCode};
use hickory_proto::rr::RecordType;
use hickory_proto::serialize::binary::BinEncodable as _;
use parking_lot::RwLock;
use tokio::time::Instant;

use herald_runtime::clock;

use super::cached_answer::CachedAnswer;
use super::exchange::{DnssecFlags, Request};
use crate::wire::name::MAX_NAME_BYTES;
use crate::wire::response::{extended_errors, has_type, shuffle_addresses};

/// Maximum size of a cached response.
const MAX_RESPONSE_BYTES: usize = 1_232;

/// Maximum size of a key: a name, two bytes for the type, and one byte for each of three flags.
const MAX_KEY_BYTES: usize = MAX_NAME_BYTES + 2 + 3;

/// A bounded cache with two generations. When the young generation is full, the old one is evicted
/// and the young one takes its place.
pub(super) struct Cache {
    /// Maximum number of entries per generation.
    generation_entries: usize,
    generations: RwLock<Generations>,
}

#[derive(Default)]
struct Generations {
    young: HashMap<Box<[u8]>, Entry>,
    old: HashMap<Box<[u8]>, Entry>,
}

#[derive(Clone)]
struct Entry {
    answer: Arc<CachedAnswer>,
    stored_at: Instant,
    ttl_seconds: u32,
}

/// The name of a request in lower case and wire format, its type, and its DO, AD and CD flags.
/// Whether the request has an OPT record is not part of the key, because that does not affect the
/// records.
pub(super) struct Key(ArrayVec<u8, MAX_KEY_BYTES>);

impl Key {
    /// Builds a key from `name`, which must be in lower case and wire format. Returns `None` if the
    /// name is too long.
    pub(super) fn new(name: &[u8], query_type: u16, flags: DnssecFlags) -> Option<Self> {
        let flag_bytes =
            [flags.dnssec_ok, flags.authentic_data, flags.checking_disabled].map(u8::from);
        let mut key = ArrayVec::new();
        for part in [name, &query_type.to_be_bytes(), &flag_bytes] {
            key.try_extend_from_slice(part).ok()?;
        }
        Some(Self(key))
    }

    fn of(request: &Request) -> Option<Self> {
        let name = request.question.name.to_lowercase().to_bytes().ok()?;
        Self::new(&name, request.question.query_type.into(), request.flags)
    }
}

impl Entry {
    /// Returns the age in seconds, unless the entry has expired. An expired entry is not removed; it
    /// is overwritten, or evicted with its generation.
    fn age(&self) -> Option<u32> {
        let age = u32::try_from((clock::now() - self.stored_at).as_secs()).ok()?;
        (age < self.ttl_seconds).then_some(age)
    }
}

impl Cache {
    /// Creates a cache of `max_entries` responses, rounded up to an even number. With 0 nothing is
    /// cached.
    pub(super) fn new(max_entries: usize) -> Self {
        Self { generation_entries: max_entries.div_ceil(2), generations: RwLock::default() }
    }

    /// Returns the cached response with its remaining TTLs and its addresses reshuffled.
    pub(super) fn get(&self, request: &Request) -> Option<Message> {
        let Key(key) = Key::of(request)?;
        let entry = {
            let mut generations = self.generations.write();
            // Move a hit from the old generation to the young one, so that it survives the next
            // eviction.
            if let Some((key, entry)) = generations.old.remove_entry(&*key) {
                generations.insert(key, entry, self.generation_entries);
            }
            generations.young.get(&*key)?.clone()
        };
        let age = entry.age()?;

        let mut response = Message::from_vec(&entry.answer.message).ok()?;
        let sections =
            [&mut response.answers, &mut response.authorities, &mut response.additionals];
        for record in sections.into_iter().flatten() {
            record.decrement_ttl(age);
        }
        shuffle_addresses(&mut response.answers);
        Some(response)
    }

    /// Calls `inspect` with the cached answer and its age in seconds. This never waits for the
    /// lock. It returns `None` if the answer is missing or expired, if the cache is being changed,
    /// or if the answer is in the old generation, from which only [`Cache::get`] promotes it.
    pub(super) fn try_inspect<T>(
        &self,
        Key(key): &Key,
        inspect: impl FnOnce(&CachedAnswer, u32) -> Option<T>,
    ) -> Option<T> {
        let generations = self.generations.try_read()?;
        let entry = generations.young.get(&**key)?;
        inspect(&entry.answer, entry.age()?)
    }

    /// Caches a NOERROR or NXDOMAIN response if it is not truncated, is small, and has a TTL above
    /// 0.
    pub(super) fn insert(&self, request: &Request, response: &Message) {
        let ttl_seconds = response.all_sections().map(|record| record.ttl).min().unwrap_or(0);
        if self.generation_entries == 0 || ttl_seconds == 0 || response.truncation {
            return;
        }
        // A negative answer gets its TTL from the SOA record, so it is not cached without one
        // (RFC 2308 §5).
        if is_negative(request, response) && !has_type(&response.authorities, RecordType::SOA) {
            return;
        }

        let Some(Key(key)) = Key::of(request) else {
            return;
        };
        let Some(answer) = CachedAnswer::new(&stored_form(request, response)) else {
            return;
        };
        if answer.message.len() > MAX_RESPONSE_BYTES {
            return;
        }

        let entry = Entry { answer: Arc::new(answer), stored_at: clock::now(), ttl_seconds };
        self.generations.write().insert(key.as_slice().into(), entry, self.generation_entries);
    }

    pub(super) fn clear(&self) {
        *self.generations.write() = Generations::default();
    }
}

impl Generations {
    fn insert(&mut self, key: Box<[u8]>, entry: Entry, generation_entries: usize) {
        self.old.remove(&key);
        // Rotating drops the old generation, which holds the entries unused since the last
        // rotation.
        if self.young.len() >= generation_entries && !self.young.contains_key(&key) {
            self.old = mem::take(&mut self.young);
        }
        self.young.insert(key, entry);
    }
}

/// Returns the copy of `response` that is stored in the cache.
fn stored_form(request: &Request, response: &Message) -> Message {
    let mut stored = response.clone();
    stored.metadata.message_type = MessageType::Response;
    // Some servers omit the question.
    stored.queries = vec![request.question.clone()];

    // Of the OPT record, only the extended errors are passed on.
    stored.edns = None;
    let errors = extended_errors(response);
    if !errors.is_empty() {
        stored.edns.insert(Edns::new()).options_mut().options = errors;
    }
    stored
}

/// Returns whether a response has none of the requested records. A negative answer may still
/// contain CNAME records.
pub(super) fn is_negative(request: &Request, response: &Message) -> bool {
    let has_records = match request.question.query_type {
        RecordType::ANY => !response.answers.is_empty(),
        query_type => has_type(&response.answers, query_type),
    };
    response.response_code == ResponseCode::NXDomain || !has_records
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hickory_proto::op::{OpCode, Query};
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{RData, Record};

    use super::*;

    /// Caches an address for `name` with a TTL of 10 s, and returns the request that finds it.
    fn store(cache: &Cache, name: &str) -> Request {
        let question = Query::query(name.parse().unwrap(), RecordType::A);
        let mut response = Message::response(0, OpCode::Query);
        let address = RData::A(A::new(192, 0, 2, 1));
        response.add_answer(Record::from_rdata(question.name.clone(), 10, address));
        let request = Request::plain(question);
        cache.insert(&request, &response);
        request
    }

    #[tokio::test(start_paused = true)]
    async fn ttl_counts_down_until_entry_expires() {
        let cache = Cache::new(2);
        let request = store(&cache, "a.example.");

        tokio::time::advance(Duration::from_secs(9)).await;
        assert_eq!(cache.get(&request).unwrap().answers[0].ttl, 1);

        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(cache.get(&request).is_none());
    }

    #[test]
    fn full_cache_retains_entries_in_use() {
        let cache = Cache::new(8);
        let used = store(&cache, "used.example.");
        let unused = store(&cache, "unused.example.");

        for number in 0..100 {
            store(&cache, &format!("n{number}.example."));
            assert!(cache.get(&used).is_some());
        }

        assert!(cache.get(&unused).is_none());
        let generations = cache.generations.read();
        assert!(generations.young.len() + generations.old.len() <= 8);
    }
}
