//! Limits the memory of the responses and messages that a server is sending.

use herald_runtime::conn_limit::quota::QuotaPool;

/// Responses up to this size do not count against the quota for response memory. They are small
/// enough that every stream may hold one.
pub(super) const UNMETERED_RESPONSE_BYTES: usize = 4_096;
/// The unit in which larger responses are counted, in bytes.
const RESPONSE_QUOTA_UNIT: usize = 1_024;
/// Maximum bytes of pending responses, across all streams.
const MAX_RESPONSE_MEMORY: usize = 256 << 20;
/// Maximum bytes of pending responses per peer address. A single response that is larger than this
/// is still sent, and takes the address's whole quota.
const MAX_RESPONSE_MEMORY_PER_PEER: usize = 64 << 20;

/// Creates the response memory quota that all streams share.
pub(super) fn response_quota() -> QuotaPool {
    QuotaPool::new(
        MAX_RESPONSE_MEMORY / RESPONSE_QUOTA_UNIT,
        MAX_RESPONSE_MEMORY_PER_PEER / RESPONSE_QUOTA_UNIT,
    )
}

/// Returns the units of the response quota that this many bytes cost.
pub(super) fn response_units(bytes: usize) -> usize {
    if bytes <= UNMETERED_RESPONSE_BYTES {
        return 0;
    }
    // Cap the charge, or a response larger than the quota could never be sent.
    bytes.min(MAX_RESPONSE_MEMORY_PER_PEER).div_ceil(RESPONSE_QUOTA_UNIT)
}
