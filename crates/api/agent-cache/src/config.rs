//! The limits of a cache.

use std::time::Duration;

use smart_default::SmartDefault;

/// The limits whose values differ between the cache of the local datacenter and that of a remote
/// one. The defaults are for the local datacenter.
#[derive(Clone, Copy, Debug, SmartDefault)]
#[expect(clippy::struct_field_names, reason = "every field is a limit")]
pub(super) struct Config {
    /// Maximum number of entries of DNS names.
    #[default(32_768)]
    pub(super) max_entries: usize,
    /// Maximum size of the cached catalog, in bytes. The newest entry is retained whatever its
    /// size. The responses to `?cached` reads have a separate limit.
    #[default(u64::MAX)]
    pub(super) max_bytes: u64,
    /// Maximum delay before retrying a failed read of the `consul` entry, which detects when the
    /// servers are back.
    #[default(Duration::from_secs(5))]
    pub(super) max_heartbeat_backoff: Duration,
    /// Maximum backoff of the other entries. It can be long, because the `consul` entry wakes them
    /// when the servers are back.
    #[default(Duration::from_secs(60))]
    pub(super) max_backoff: Duration,
}

impl Config {
    /// Returns the limits for a remote datacenter. Failed reads are retried sooner, because gossip
    /// does not notify the cache when that datacenter fails or recovers.
    pub(super) fn remote() -> Self {
        Self {
            max_entries: 1_000,
            max_bytes: 64 * 1024 * 1024,
            max_heartbeat_backoff: Duration::from_secs(1),
            max_backoff: Duration::from_secs(5),
        }
    }
}
