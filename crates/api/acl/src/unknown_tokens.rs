//! Remembers which tokens a server has reported as unknown. A server with an outdated state may
//! still accept a deleted token, and must not make that token valid again.

use std::time::Duration;

use parking_lot::Mutex;

use herald_runtime::clock;
use herald_runtime::negative_cache::NegativeCache;
use herald_types::TokenSecret;

use crate::object::Digest;

/// Maximum number of tokens in each of the three sets of [`Digests`].
const MAX_TOKENS: usize = 4_096;
/// How long a token is remembered. A server that is cut off for longer than this has been removed
/// from the member list.
const RETENTION: Duration = Duration::from_secs(72 * 3_600);

/// The tokens that only the leader may declare valid again.
#[derive(Debug)]
pub struct UnknownTokens(Mutex<Digests>);

#[derive(Debug)]
struct Digests {
    /// Unknown tokens that this agent knew to be valid before.
    deleted: NegativeCache<Digest>,
    /// All other unknown tokens. Anyone can invent these, so they must not evict the deleted ones.
    others: NegativeCache<Digest>,
    /// Tokens that a server has accepted. If one is reported as unknown later, it was deleted.
    accepted: NegativeCache<Digest>,
}

impl UnknownTokens {
    /// Records that a server does not know `token`.
    pub fn insert(&self, token: &TokenSecret) {
        let digest = Digest::of(token);
        let mut digests = self.0.lock();
        if digests.accepted.contains(&digest, clock::now()) {
            put_once(&mut digests.deleted, digest);
        } else {
            digests.others.put(digest, clock::now());
        }
    }

    /// Records that a server does not know `token`, which was valid before.
    pub fn insert_deleted(&self, token: &TokenSecret) {
        let digest = Digest::of(token);
        put_once(&mut self.0.lock().deleted, digest);
    }

    /// Records that a server has accepted `token`. This does not make an unknown token valid.
    pub fn note_accepted(&self, token: &TokenSecret) {
        let digest = Digest::of(token);
        put_once(&mut self.0.lock().accepted, digest);
    }

    /// Returns whether a server has reported `token` as unknown.
    pub fn contains(&self, token: &TokenSecret) -> bool {
        let digest = Digest::of(token);
        let now = clock::now();
        let digests = self.0.lock();
        digests.deleted.contains(&digest, now) || digests.others.contains(&digest, now)
    }

    /// Records that the leader knows `token`.
    pub fn remove(&self, token: &TokenSecret) {
        let digest = Digest::of(token);
        let mut digests = self.0.lock();
        digests.deleted.remove(&digest);
        digests.others.remove(&digest);
    }
}

impl Default for UnknownTokens {
    fn default() -> Self {
        Self(Mutex::new(Digests {
            deleted: NegativeCache::new(MAX_TOKENS, RETENTION),
            others: NegativeCache::new(MAX_TOKENS, RETENTION),
            accepted: NegativeCache::new(MAX_TOKENS, RETENTION),
        }))
    }
}

/// Adds `digest` unless it is already there. The cache counts each `put` against its limit, so
/// repeating one digest would evict others.
fn put_once(digests: &mut NegativeCache<Digest>, digest: Digest) {
    let now = clock::now();
    if !digests.contains(&digest, now) {
        digests.put(digest, now);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[test]
    fn made_up_tokens_do_not_displace_a_deleted_one() {
        let tokens = UnknownTokens::default();
        let deleted = TokenSecret::from("deleted");
        tokens.insert_deleted(&deleted);
        let forwarded = TokenSecret::from("forwarded");
        tokens.note_accepted(&forwarded);
        tokens.insert(&forwarded);

        for number in 0..=MAX_TOKENS {
            tokens.insert(&number.to_string().as_str().into());
        }

        assert!(tokens.contains(&deleted));
        assert!(tokens.contains(&forwarded));
        // The made-up tokens exceed the limit by one, so only the oldest of them was evicted.
        assert!(tokens.contains(&"1".into()));
        assert!(!tokens.contains(&"0".into()));
        tokens.remove(&deleted);
        assert!(!tokens.contains(&deleted));
    }

    #[tokio::test(start_paused = true)]
    async fn token_is_forgotten_72_hours_after_its_first_deletion() {
        let tokens = UnknownTokens::default();
        let token = TokenSecret::from("deleted");
        tokens.insert_deleted(&token);
        advance(Duration::from_secs(72 * 3_600 - 1)).await;
        tokens.insert_deleted(&token);
        assert!(tokens.contains(&token));
        advance(Duration::from_secs(1)).await;
        assert!(!tokens.contains(&token));
    }

    #[test]
    fn only_the_leader_makes_an_unknown_token_valid() {
        let tokens = UnknownTokens::default();
        let token = TokenSecret::from("unknown");
        tokens.insert(&token);
        tokens.note_accepted(&token);
        assert!(tokens.contains(&token));
        tokens.remove(&token);
        assert!(!tokens.contains(&token));
    }
}
