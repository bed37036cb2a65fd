//! The API of the replicated state. Each method is defined once and serves HTTP clients, agents and
//! other servers.
//!
//! A method implements `Read`, `Write` or `Lookup`. Its requests and rows are `record!` types from
//! `wire`, which encode as msgpack for the agent RPC and as JSON for HTTP. To add one, define it in
//! a module of `methods` and list it in the table there. The crate `reports` defines further methods
//! with the same traits, and the agent adds them to `RpcService::extensions`.
//!
//! # Reads
//!
//! 1. The HTTP layer, or `RpcService` on port 8300, decodes the request and calls `Api::read`.
//! 2. `Read::new` validates it, and `Api::route` decides whether it runs here or is forwarded.
//! 3. The server resolves the token (`authorize`), which must have the method's required
//!    permissions.
//! 4. On a server, `Server::blocking_query` ensures the requested consistency. It then waits until
//!    one of the method's scopes (the parts of the state that the read depends on) changes, the
//!    wait times out, the token's permissions change or the leader is lost. If the read is
//!    forwarded, a `Forwarder` sends it to a server instead, and retries on another server if the
//!    connection breaks. Equal blocking queries share one call.
//! 5. The token is checked again. `ReadResponse` selects and redacts the rows. The rows borrow from
//!    the state, and are passed to the transport's encoder one at a time. If an equal read has been
//!    encoded since the last change, the transport's `ResponseCache` has the bytes already.
//!
//! # Writes
//!
//! A write is routed the same way and authorized on the server. `Server::commit` restricts it to
//! the kinds of Raft operation that all servers can apply, reserves its memory in `Capacity` and
//! proposes it to Raft. A forwarded write is retried only if it cannot have been applied. When an
//! instance is drained (put into maintenance), `Api::confirm_check` then waits until every live
//! server has applied the change.
//!
//! # Client agents and remote datacenters
//!
//! A client agent does not hold the catalog, and no agent holds that of another datacenter. In both
//! cases the crate `herald-agent-cache` watches each name through a `CacheClient`. It also serves
//! `?cached` reads and blocking queries for health, as a `ReadCache`. A client agent reaches other
//! datacenters through its own servers, whose `WanRouter` has one `Forwarder` per datacenter.
//!
//! # Invariants
//!
//! - No method returns rows or changes state before its token has been authorized.
//! - A read that is not stale returns within 2 s of its server losing the leader.
//! - A call crosses the WAN at most once, and an unresponsive datacenter does not delay local
//!   reads.
//! - Session TTLs and lock-delays are timed on the leader, not in the log. Each new leader restarts
//!   them in full, so none expires early.

mod authorize;
mod auto_encrypt;
mod cache;
mod call;
mod config;
mod confirm;
mod datacenters;
pub mod encoding;
mod entries;
mod error;
mod event;
mod forward;
mod keyring;
mod method;
pub mod methods;
mod multi_error;
mod problem;
mod read_cache;
mod remote_tokens;
mod response;
mod rpc;
mod selection;
mod server;

pub use self::authorize::{DRY_RUN_REVIEW_INTERVAL, DnsPermissions};
pub use self::auto_encrypt::AutoEncrypt;
pub use self::cache::{DnsToken, FailoverPolicies};
pub use self::call::Api;
pub use self::call::read::PreparedRead;
pub use self::config::{Config, Limits};
pub use self::encoding::{Cacheable, ReadMeta, ResponseCache, encode_limiter};
pub use self::error::{MethodError, QueryLookupError, RemoteError};
pub use self::event::broadcast_error_message;
pub use self::forward::{CacheClient, CatalogSubset, Servers};
pub use self::keyring::{
    KeyQueryOptions, MAX_RELAY_FACTOR, PoolKeys, RelayFactorError, keyring_errors,
};
pub use self::method::{Enforcement, Lookup, Read, Row, Write};
pub use self::multi_error::multi_error;
pub use self::problem::{Problem, ProblemKind, Problems};
pub use self::read_cache::{
    CacheRequest, CacheResult, HealthRead, HealthRequest, MIN_READ_INTERVAL, ReadCache,
};
pub use self::response::{AnyResponse, Encoder, ReadResponse, RowIter, encoder};
pub use self::rpc::{MethodEntry, RpcService, read, write};
pub use self::selection::{HealthFilter, instances_of};
pub use self::server::{FUTURE_INDEX_WAIT, Server};
pub use herald_acl::{
    AccessDenied, DRY_RUN_REPORT_INTERVAL, MAX_RULES_PER_REPORT, Permission, Permissions, Resource,
    TokenKind, Viewer,
};
pub use herald_filter as filter;
pub use herald_raft::ProposeError;
pub use herald_rpc::Archive;
pub use herald_store::capacity::{Capacity, TableBudget, TableFullError};
pub use herald_subscription::protocol::MAX_LAST_CONTACT;
pub use herald_wire as wire;

#[cfg(test)]
mod tests;
