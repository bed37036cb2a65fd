//! Tests of the RPC methods, mostly with calls recorded from Consul. Those that must cover the methods
//! of other crates too are in the workspace's `tests/methods`.

mod blocking;
mod newer_agents;
mod queries;
mod recordings;
mod records;
mod replay;
mod response_cache;
mod wan;
