//! The API of the replicated state: every method once, for HTTP, agents and other servers.
//!
//! - `methods` lists the methods, with a file for each group; `method` has their three traits.
//! - `call` is the one way in: datacenter, rights, freshness, wait, read, redact.
//! - `server` carries a call out on a server; `forward` sends it there from a client agent, or to one of
//!   the other `datacenters`.
//! - `wire` defines requests and rows for msgpack and JSON; `rpc` serves the agent RPC.
//! - `confirm` asks every server whether it has applied a change.
//! - `views` keeps what DNS is asked for on a client agent, or of another datacenter; `cache` answers
//!   `?cached` from there.
//!
//! **Invariant**: no method gives rows or changes the state before the [`Authorizer`] was asked.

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
