//! The response and limits of `/v1/agent/service/drain`, shared by the HTTP handler and
//! `herald services drain`. A drain takes an instance out of service, as maintenance mode does, and
//! waits for the servers to confirm that.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Default time to wait for the servers.
pub const DEFAULT_WAIT: Duration = Duration::from_secs(2);
/// Maximum wait that a caller may request.
pub const MAX_WAIT: Duration = Duration::from_secs(30);

/// The live servers, split by whether they have applied the requested change (the start or the end
/// of a drain).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DrainReport {
    /// Servers whose responses reflect the change.
    pub confirmed: Vec<SocketAddr>,
    /// Servers that did not confirm the change in time.
    pub unconfirmed: Vec<SocketAddr>,
}
