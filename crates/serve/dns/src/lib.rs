//! The DNS server on port 8600. It answers service, node, prepared query and reverse names from the
//! catalog, serves static zones, forwards other names to recursors, and transfers the zone to
//! secondaries.
//!
//! A UDP query is answered on one worker thread:
//!
//! 1. `server::socket` binds one UDP socket per address and worker (`SO_REUSEPORT`).
//! 2. `server::udp` receives a batch, sheds queries that have waited too long under overload, and
//!    passes the others to a [`Handler`], in production a [`Responder`].
//! 3. `wire::question` decodes the query, and `answer` finds its zone and parses the name. For a
//!    service, `answer::instances` selects from the service's view: an immutable snapshot of its
//!    instances.
//! 4. `answer::records` writes the response over the query. The [`ResponseLimiter`] truncates it if
//!    the client's network is over its rate limit, and the worker sends the batch.
//!
//! Each answer that was sent is then offered to the `Tap` of `herald-dns-tap`, which passes it on
//! if anything is listening.
//!
//! TCP connections run on tokio and borrow their handlers from a pool.
//!
//! A worker also answers the external names that `Recursors` has cached. With the crate
//! `herald-dns-kernel`, queries for the most used names need not reach a worker: the kernel replies
//! with responses from [`Responder::precompute`].
//!
//! If a worker cannot answer a query, the handler returns an `Action` that sends the query to
//! `server::slow_path`, which may wait:
//!
//! 1. The slow path first tries `StaticZones`.
//! 2. It repeats the worker's lookup to learn which data is missing, as a `LookupMiss`.
//! 3. `Upstream` gets the missing data from the servers: it catches up with the Raft leader,
//!    fetches a name that a client agent has not cached, or executes a prepared query.
//!
//! `Upstream` reaches the servers through the traits `upstream::Cluster` and `upstream::NameCache`,
//! which the agent implements. The slow path also resolves external names through `Recursors`, and
//! follows CNAMEs across all sources in `server::aliases`.
//!
//! The same code answers the names of a remote datacenter. It uses a cache of that datacenter's
//! catalog, which `upstream::remote_dc` fills on the first miss and then keeps up to date. If a
//! service has the `dns-failover` meta key and no eligible local instance, the datacenters that the
//! key lists are queried in the same way.
//!
//! Once the leader has enabled zone transfers, each change to the zone raises its serial, and
//! `transfer::notify` notifies the secondaries. `Primary` builds AXFR and IXFR responses from the
//! catalog and a journal of revisions; it stores no copy of the zone. `Explainer` reports why an
//! answer includes or excludes each instance.
//!
//! # Invariants
//!
//! - In the steady state, a worker's steps 3 and 4 do not lock, allocate or await. So they do not
//!   use the DNS library hickory, which allocates for every record.
//! - A worker takes no lock that a writer of the catalog holds, and never waits for another
//!   worker.
//! - A record that cannot be encoded is omitted; the query is still answered.
//! - An unresponsive remote datacenter delays no local name.
//! - For a given serial, the zone has the same content on all servers, whatever their own
//!   configuration.
//! - DNS reveals only what the agent's DNS token may read. The settings include that token's
//!   permissions, so no query has to look up a token.

pub mod answer;
mod config;
pub mod explain;
pub mod handler;
mod priority;
mod random;
mod server;
pub mod static_zones;
pub mod upstream;
mod wire;

mod recursors;
mod transfer;

pub use self::answer::partial_answer_log::PartialAnswerLog;
pub use self::answer::restriction::Access;
pub use self::config::options::{
    Options, RecursorOptions, RoutingOptions, Secret, SettingsError, Soa, Strategy, TransferOptions,
};
pub use self::config::settings::Settings;
pub use self::server::config::Config;
pub use self::server::metrics::DatagramTotals;
pub use self::server::rate_limit::ResponseLimiter;
pub use self::server::slow_path::SlowPathSources;
pub use self::server::socket::BindError;
pub use self::server::{Handle, StartError, start, start_responders};
pub use self::upstream::freshness::Freshness;
pub use self::upstream::remote_dc::Datacenters;
pub use self::upstream::{LookupMiss, PreparedQueryLimiter, Upstream, UpstreamResults};
pub use self::wire::name::DomainError;
pub use answer::{Responder, Sources};
pub use explain::{Explainer, Explanation};
pub use handler::{Action, Handler, QuerySummary, ReceivedQuery, Transport};
pub use recursors::Recursors;
pub use static_zones::{StaticZones, ZonesError};
pub use transfer::Primary;

#[cfg(test)]
mod tests;
