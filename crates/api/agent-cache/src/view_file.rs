//! The file in which a client agent saves its names, so that it can answer for them after a restart
//! even if no server is reachable.
//!
//! The file is one record in the store's binary encoding, followed by its CRC-32C. It is only a
//! cache: one that is damaged, too old or made for another token is ignored.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use herald_api::DnsToken;
use herald_runtime::{clock, fs, private_file};
use herald_store::partial::CatalogKey;
use herald_store::stored::{Decoder, Encoder, Stored, StoredError, record};
use herald_subscription::protocol::{Position, Update, decode, encode};
use herald_types::{Index, Timestamp};

/// The name of the file in the data directory.
const FILE_NAME: &str = "views";

/// Where a cache saves its names, and what an earlier process has left there.
pub struct ViewFile {
    pub(super) path: PathBuf,
    /// Describes the current DNS token.
    pub(super) token: Box<dyn Fn() -> DnsToken + Send + Sync>,
    pub(super) loaded: Option<SavedViews>,
}

/// The content of the file.
#[derive(Debug, Default)]
pub(super) struct SavedViews {
    pub(super) token_digest: String,
    /// Zero if the token does not expire.
    pub(super) token_expires: Timestamp,
    /// When the names were last known to be current.
    pub(super) current_at: Timestamp,
    /// `None` if the names have not come from a subscription.
    pub(super) position: Option<Position>,
    pub(super) names: Vec<SavedName>,
}

/// A name that exists.
#[derive(Debug)]
pub(super) struct SavedName {
    pub(super) key: CatalogKey,
    /// The index after which a server need only send changes, or 0.
    pub(super) index: Index,
    pub(super) content: Update,
}

/// Why the file is ignored.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is damaged")]
    Damaged,
    #[error(transparent)]
    Unreadable(#[from] StoredError),
    #[error("it was saved with another DNS token or datacenter")]
    OtherToken,
    #[error("the DNS token has expired")]
    TokenExpired,
    #[error("it is older than dns_config.max_stale")]
    TooOld,
}

impl ViewFile {
    /// Reads the file in `directory`, if it is there, and uses it if it is at most `max_age` old.
    /// This blocks.
    pub fn open(
        directory: &Path,
        max_age: Duration,
        token: impl Fn() -> DnsToken + Send + Sync + 'static,
    ) -> Self {
        let path = directory.join(FILE_NAME);
        let bytes = fs::read(&path).map_err(LoadError::from);
        let loaded =
            match bytes.and_then(|bytes| SavedViews::load(&bytes, &token().digest, max_age)) {
                Ok(saved) => Some(saved),
                Err(LoadError::Io(error)) if error.kind() == io::ErrorKind::NotFound => None,
                Err(error) => {
                    tracing::info!("ignoring the names saved in {}: {error}", path.display());
                    None
                }
            };
        Self { path, token: Box::new(token), loaded }
    }

    /// If names were loaded, returns how long the token with which they were read stays valid.
    pub fn valid_for(&self) -> Option<Duration> {
        self.loaded.as_ref().map(SavedViews::token_lifetime)
    }
}

impl SavedViews {
    /// Returns the time since the names were last known to be current.
    pub(super) fn age(&self) -> Duration {
        Duration::from_millis(clock::timestamp().0.saturating_sub(self.current_at.0))
    }

    /// Replaces the file at `path`, or removes it if there are no names. This blocks.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        if !self.names.is_empty() {
            return private_file::replace(path, &self.to_bytes());
        }
        if fs::exists(path)? {
            fs::remove_file(path)?;
            fs::sync_name(path)?;
        }
        Ok(())
    }

    fn token_lifetime(&self) -> Duration {
        match self.token_expires.known() {
            Some(expires) => Duration::from_millis(expires.0.saturating_sub(clock::timestamp().0)),
            None => Duration::MAX,
        }
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = encode(self);
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes
    }

    fn load(bytes: &[u8], token_digest: &str, max_age: Duration) -> Result<Self, LoadError> {
        let (content, checksum) = bytes.split_last_chunk().ok_or(LoadError::Damaged)?;
        if crc32c::crc32c(content) != u32::from_le_bytes(*checksum) {
            return Err(LoadError::Damaged);
        }
        let saved: Self = decode(content)?;
        if saved.token_digest != token_digest {
            return Err(LoadError::OtherToken);
        }
        if saved.token_lifetime().is_zero() {
            return Err(LoadError::TokenExpired);
        }
        if saved.age() > max_age {
            return Err(LoadError::TooOld);
        }
        Ok(saved)
    }
}

record!(SavedViews, "bytes after the last field of the saved views" {
    token_digest: required,
    token_expires: required,
    current_at: required,
    position: required,
    names: required,
});

record!(SavedName, "bytes after the last field of a saved name" {
    key: required,
    index: required,
    content: required,
});

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn saved_now() -> SavedViews {
        SavedViews {
            token_digest: "a".to_owned(),
            current_at: clock::timestamp(),
            ..SavedViews::default()
        }
    }

    #[test]
    fn any_changed_or_missing_byte_is_noticed() {
        let bytes = saved_now().to_bytes();
        SavedViews::load(&bytes, "a", HOUR).unwrap();

        for position in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[position] ^= 1;
            assert!(matches!(SavedViews::load(&changed, "a", HOUR), Err(LoadError::Damaged)));
            assert!(matches!(
                SavedViews::load(&bytes[..position], "a", HOUR),
                Err(LoadError::Damaged)
            ));
        }
    }

    #[test]
    fn names_of_another_or_an_expired_token_and_old_ones_are_ignored() {
        let load = |saved: SavedViews, digest| SavedViews::load(&saved.to_bytes(), digest, HOUR);
        let long_ago = Timestamp(1);

        assert!(matches!(load(saved_now(), "b"), Err(LoadError::OtherToken)));
        let expired = SavedViews { token_expires: long_ago, ..saved_now() };
        assert!(matches!(load(expired, "a"), Err(LoadError::TokenExpired)));
        let old = SavedViews { current_at: long_ago, ..saved_now() };
        assert!(matches!(load(old, "a"), Err(LoadError::TooOld)));
    }
}
