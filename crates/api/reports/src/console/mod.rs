//! The reads that serve the web console, `herald status` and `herald history`. Only herald servers
//! implement them.
//!
//! A fault is the main reason why an instance or a node is unhealthy. The `fault` module determines
//! it, `health` aggregates the faults by service and by node, and `overview` aggregates them for
//! the whole datacenter. `quorum` reports the state of the voting servers, and `history` lists
//! recent changes. `summaries` provides the response formats of Consul's own UI. `visible` limits all of
//! this to what the caller may read.

mod fault;
mod headline;
mod health;
mod history;
mod overview;
mod quorum;
mod summaries;
mod visible;

pub use self::health::{
    ListLocks, ListNodes, ListServices, LockHolder, NodeHealth, ServiceHealth, ServicesRequest,
};
pub use self::history::{Change, HistoryRequest, ListChanges};
pub use self::overview::{GetCatalogOverview, GetOverview, Overview};
pub use self::quorum::{Voter, voters};
pub use self::summaries::{CatalogSummary, ServiceSummary};
