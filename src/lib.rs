//! herald: DNS-first service discovery.
//!
//! ARCHITECTURE.md describes the parts and the two paths (a DNS query, a registration) through
//! them.

pub mod activation;
pub mod agent;
pub mod api;
pub mod cli;
pub mod client;
pub mod clients;
pub mod clock;
pub mod config;
pub mod control;
pub mod dns;
mod document;
pub mod events;
pub mod exec;
pub mod filter;
pub mod gossip;
pub mod health;
pub mod http;
pub mod leader;
pub mod local;
pub mod log;
pub mod metrics;
pub mod msgpack;
mod program;
pub mod raft;
pub mod rpc;
pub mod store;
pub mod task;
pub mod tls;
pub mod types;
pub mod watch;
