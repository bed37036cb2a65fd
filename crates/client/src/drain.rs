//! The answer and the bounds of `/v1/agent/service/drain`, which `http` and `herald services drain` share.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Longest wait for the servers, unless the caller names one.
pub const WAIT_DEFAULT: Duration = Duration::from_secs(2);
/// Longest wait that a caller may name.
pub const WAIT_MAX: Duration = Duration::from_secs(30);

/// The living servers, by whether they have applied the begin or end of a drain.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DrainReport {
    /// Servers whose answers show it.
    pub confirmed: Vec<SocketAddr>,
    /// Servers that did not say so within the wait.
    pub unconfirmed: Vec<SocketAddr>,
}
