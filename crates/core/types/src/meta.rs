//! Metadata: sorted string pairs on nodes and services.

use super::{Failover, FailoverError};

/// Maximum number of pairs on one node or service.
const MAX_PAIRS: usize = 64;
/// Maximum key length in bytes.
const MAX_KEY_BYTES: usize = 128;
/// Maximum value length in bytes.
const MAX_VALUE_BYTES: usize = 512;

/// Metadata pairs with unique keys, sorted by key. Cheap when empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta(Box<[(Box<str>, Box<str>)]>);

/// The metadata is invalid. The messages match Consul's, because clients display them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// More than 64 pairs.
    #[error("Node metadata cannot contain more than 64 key/value pairs")]
    TooManyPairs,
    /// The value of the key `dns-failover`, a list of datacenters that DNS fails over to, is
    /// malformed.
    #[error(transparent)]
    Failover(#[from] FailoverError),
    /// One pair is invalid.
    #[error("Couldn't load metadata pair ('{key}', '{value}'): {reason}")]
    InvalidPair {
        /// The pair's key.
        key: String,
        /// The pair's value.
        value: String,
        /// The rule it violates.
        reason: MetaPairError,
    },
}

/// The rule that a metadata pair violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaPairError {
    /// The key is empty.
    #[error("Key cannot be blank")]
    BlankKey,
    /// The key has a character that is not allowed.
    #[error("Key contains invalid characters")]
    KeyCharacters,
    /// The key has more than 128 bytes.
    #[error("Key is too long (limit: 128 characters)")]
    KeyTooLong,
    /// The key starts with `consul-`.
    #[error("Key prefix 'consul-' is reserved for internal use")]
    ReservedKey,
    /// The value has more than 512 bytes.
    #[error("Value is too long (limit: 512 characters)")]
    ValueTooLong,
}

impl Meta {
    /// Collects pairs without validation, as the catalog API does. For duplicate keys the last
    /// value wins.
    pub fn from_pairs(pairs: impl IntoIterator<Item = (String, String)>) -> Self {
        let boxed = |(key, value): (String, String)| (key.into(), value.into());
        let pairs: Box<[(Box<str>, Box<str>)]> = pairs.into_iter().map(boxed).collect();
        // Fast path: pairs from the Raft log or a snapshot are already sorted, and a snapshot can
        // hold millions of them. The strict `<` also rules out duplicate keys.
        if pairs.is_sorted_by(|(left, _), (right, _)| left < right) {
            return Self(pairs);
        }
        // Collecting into a map sorts the pairs and keeps the last value of a repeated key.
        let sorted: std::collections::BTreeMap<_, _> = pairs.into_iter().collect();
        Self(sorted.into_iter().collect())
    }

    /// Collects node metadata and validates it as the agent API does: at most 64 pairs, keys of 1
    /// to 128 bytes of `[A-Za-z0-9_-]` without the reserved prefix `consul-`, and values of up to
    /// 512 bytes.
    ///
    /// # Errors
    /// The first pair that breaks a rule.
    pub fn validated(pairs: impl IntoIterator<Item = (String, String)>) -> Result<Self, MetaError> {
        let meta = Self::from_pairs(pairs);
        meta.validate(|character| character.is_ascii_alphanumeric() || "-_".contains(character))?;
        Ok(meta)
    }

    /// Validates service metadata like [`Meta::validated`]. Service metadata never appears in DNS
    /// records, so its keys may contain anything except control characters.
    ///
    /// # Errors
    /// The first pair that breaks a rule.
    pub fn validate_for_service(&self) -> Result<(), MetaError> {
        self.validate(|character| !character.is_control())?;
        // The key `dns-failover` lists the datacenters that DNS fails over to. A malformed list is
        // an error too.
        Failover::from_meta(self)?;
        Ok(())
    }

    /// Checks the limits, and that keys contain only characters that `allowed` accepts.
    fn validate(&self, allowed: fn(char) -> bool) -> Result<(), MetaError> {
        if self.0.len() > MAX_PAIRS {
            return Err(MetaError::TooManyPairs);
        }
        for (key, value) in self.iter() {
            if let Some(reason) = pair_problem(key, value, allowed) {
                return Err(MetaError::InvalidPair {
                    key: key.to_owned(),
                    value: value.to_owned(),
                    reason,
                });
            }
        }
        Ok(())
    }

    /// Returns the value of `key`, which is case-sensitive.
    pub fn get(&self, key: &str) -> Option<&str> {
        let position = self.0.binary_search_by(|(stored_key, _)| (**stored_key).cmp(key)).ok()?;
        self.0.get(position).map(|(_, value)| &**value)
    }

    /// Iterates over the pairs in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (&**key, &**value))
    }

    /// Whether there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn pair_problem(key: &str, value: &str, allowed: fn(char) -> bool) -> Option<MetaPairError> {
    if key.is_empty() {
        Some(MetaPairError::BlankKey)
    } else if !key.chars().all(allowed) {
        Some(MetaPairError::KeyCharacters)
    } else if key.len() > MAX_KEY_BYTES {
        Some(MetaPairError::KeyTooLong)
    } else if key.starts_with("consul-") {
        Some(MetaPairError::ReservedKey)
    } else if value.len() > MAX_VALUE_BYTES {
        Some(MetaPairError::ValueTooLong)
    } else {
        None
    }
}

impl Failover {
    /// Parses the list from service metadata. Returns `None` if the key is absent.
    ///
    /// # Errors
    /// [`FailoverError`].
    pub fn from_meta(meta: &Meta) -> Result<Option<Self>, FailoverError> {
        meta.get(Self::KEY).map(str::parse).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validate_pair(key: &str, value: &str) -> Result<Meta, MetaError> {
        Meta::validated([(key.to_owned(), value.to_owned())])
    }

    #[test]
    fn limits_are_exact() {
        assert!(validate_pair(&"k".repeat(128), &"v".repeat(512)).is_ok());
        assert!(validate_pair(&"k".repeat(129), "").is_err());
        assert!(validate_pair("k", &"v".repeat(513)).is_err());
        assert!(validate_pair("a b", "x").is_err());
        assert!(validate_pair("consul-x", "x").is_err());

        let pairs = |count: usize| (0..count).map(|number| (number.to_string(), String::new()));
        assert!(Meta::validated(pairs(64)).is_ok());
        assert_eq!(Meta::validated(pairs(65)), Err(MetaError::TooManyPairs));
    }

    #[test]
    fn service_keys_allow_any_printable_character() {
        let validate_key = |key: &str| {
            let meta = Meta::from_pairs([(key.to_owned(), "x".to_owned())]);
            meta.validate_for_service().map(|()| meta)
        };
        for key in ["spring.profiles.active", "a b", "a/b", "a:b[0]", "caf\u{e9}"] {
            assert_eq!(validate_key(key).unwrap().get(key), Some("x"));
            assert!(Meta::validated([(key.to_owned(), String::new())]).is_err());
        }
        for key in ["", "a\nb", "consul-x", &"k".repeat(129)] {
            assert!(validate_key(key).is_err(), "{key:?}");
        }
    }

    #[test]
    fn pairs_are_found_by_key() {
        let meta = Meta::from_pairs([("b".into(), "2".into()), ("a".into(), "1".into())]);
        assert_eq!(meta.get("a"), Some("1"));
        assert_eq!(meta.get("c"), None);
        assert_eq!(meta.iter().collect::<Vec<_>>(), [("a", "1"), ("b", "2")]);
    }
}
