//! Decides which failures of the catalog sync are logged.

use std::time::Duration;

use herald_api::MethodError;

/// How long an agent may take to find a server before a warning is logged.
const JOIN_GRACE: Duration = Duration::from_secs(10);

/// How long a new cluster may take to elect its first leader before a warning is logged. Operators
/// often start servers by hand, one at a time.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(300);

/// Returns whether `error` is expected while the agent, which started `age` ago, has not reached
/// the catalog yet.
pub(super) fn is_expected_at_startup(error: &MethodError, age: Duration) -> bool {
    match error {
        MethodError::NoServers => age < JOIN_GRACE,
        _ => age < BOOTSTRAP_GRACE && error.is_no_leader(),
    }
}
