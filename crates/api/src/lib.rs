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

mod authorize;
mod cache;
mod call;
mod capacity;
mod config;
mod confirm;
mod datacenters;
pub mod encode_limiter;
mod entries;
mod error;
mod event;
pub mod filter;
mod forward;
mod keyring;
mod method;
pub mod methods;
mod multi_error;
mod response;
mod rpc;
mod selection;
mod server;
pub mod views;
pub mod wire;

pub use self::authorize::{
    AccessDenied, AllowAll, Authorizer, Permission, Resource, TokenPermissions,
};
pub use self::call::Api;
pub use self::capacity::{Capacity, TableBudget, TableFullError};
pub use self::config::{Config, Limits};
pub use self::error::{MethodError, QueryLookupError, RemoteError};
pub use self::event::broadcast_error_message;
pub use self::forward::{CatalogSubset, Servers};
pub use self::keyring::{
    KeyQueryOptions, MAX_RELAY_FACTOR, PoolKeys, RelayFactorError, keyring_errors,
};
pub use self::method::{Lookup, Read, Row, Write};
pub use self::multi_error::multi_error;
pub use self::response::{ReadResponse, RowIter};
pub use self::rpc::RpcService;
pub use self::selection::HealthFilter;
pub use self::server::ReadMeta;
pub use self::views::{AbsentNames, Failovers, Presence, ViewError, ViewKey, Views};
pub use herald_raft::ProposeError;

#[cfg(test)]
mod tests;
