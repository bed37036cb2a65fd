//! The reads that serve the console, `herald status` and `herald history`. Only herald servers
//! implement them.
//!
//! `fault` explains why an instance is unhealthy, `health` aggregates faults by service and by
//! node, and `overview` for the whole datacenter. `quorum` adds the servers. `summaries` provides
//! the formats of Consul's own UI.

mod fault;
mod health;
mod history;
mod overview;
mod quorum;
mod summaries;

pub use self::health::{ListLocks, ListNodes, ListServices};
#[cfg(any(test, feature = "test-support"))]
pub use self::health::{LockHolder, NodeHealth};
pub use self::history::{HistoryRequest, ListChanges};
pub use self::overview::{GetOverview, Overview};
pub use self::summaries::{CatalogSummary, ServiceSummary};
