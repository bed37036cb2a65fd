//! Reports that tell operators what is going on in a datacenter. They are methods of the API, but
//! neither discovery nor Consul's clients need them, and none changes the replicated state.
//!
//! - [`console`]: what is down, why and since when, and what has changed recently.
//! - [`callers`]: which clients ask DNS for which services, added up over all agents.
//!
//! The HTTP API calls these methods like any other. A server also answers them over the agent RPC, once
//! it has added [`METHODS`] to its `RpcService`.
//!
//! **Invariant**: a report neither names nor counts what its caller may not read.

pub mod callers;
pub mod console;

use herald_api::{MethodEntry, read, write};

/// The methods of this crate, for `RpcService::extensions`.
pub const METHODS: &[MethodEntry] = &[
    read::<console::GetOverview>(),
    read::<console::GetCatalogOverview>(),
    read::<console::ListServices>(),
    read::<console::ListNodes>(),
    read::<console::ListLocks>(),
    read::<console::ListChanges>(),
    write::<callers::Submit>(),
    write::<callers::List>(),
];
