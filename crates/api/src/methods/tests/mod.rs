//! Tests of all RPC methods, with calls recorded from Consul and with arbitrary bytes.

mod blocking;
mod hidden;
mod newer_agents;
mod permissions;
mod queries;
mod random;
mod recordings;
mod records;
mod replay;
mod response_cache;
mod tree;
mod wan;
