//! The API of the replicated state. Each method is defined once and serves HTTP clients, agents and
//! other servers.
//!
//! - `methods` lists the methods, one module per group; `method` defines their three traits.
//! - `call` is the single entry point: route by datacenter, authorize, ensure consistency, block,
//!   read, redact.
//! - `server` executes a call on a server; `forward` sends it to a server from a client agent, or
//!   to one of the remote `datacenters`.
//! - `wire` defines requests and rows for msgpack and JSON; `rpc` serves the agent RPC.
//! - `confirm` checks that every server has applied a change.
//! - `views` caches the names that DNS looks up on a client agent or in a remote datacenter;
//!   `cache` serves `?cached` reads from them.
//!
//! **Invariant**: no method returns rows or changes state before the [`Authorizer`] has been
//! consulted.

mod answer;
mod authorize;
mod cache;
mod call;
mod capacity;
mod config;
mod confirm;
mod datacenters;
mod entries;
mod error;
mod event;
pub mod filter;
mod forward;
mod keyring;
mod method;
pub mod methods;
mod rpc;
mod selection;
mod server;
mod several;
pub mod turns;
pub mod views;
pub mod wire;

pub use self::answer::{Answer, RowIter};
pub use self::authorize::{AllowAll, Authorizer, Denial, Grants, Resource, Right};
pub use self::call::Api;
pub use self::capacity::{Budget, Capacity, FullError};
pub use self::config::{Config, Limits};
pub use self::error::{MethodError, QueryMiss, RemoteError};
pub use self::event::unsent;
pub use self::forward::{Excerpt, Servers};
pub use self::keyring::{KeyQueryOptions, PoolKeys, RELAY_FACTOR_MAX, RelayFactorError, mistakes};
pub use self::method::{Lookup, Read, Row, Write};
pub use self::rpc::Methods;
pub use self::selection::HealthFilter;
pub use self::server::ReadMeta;
pub use self::several::several;
pub use self::views::{Absent, Failovers, Presence, ViewKey, Views, WantError};
pub use herald_raft::ProposeError;

#[cfg(test)]
mod tests;
