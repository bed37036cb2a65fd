//! The reads behind the console, `herald status` and `herald history`. Only herald's servers have them.
//!
//! `fault` says why one instance is not well, `health` sums that up by service and by node, and `overview`
//! for the datacenter. `quorum` adds the servers. `summaries` has the shapes of Consul's own console.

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
