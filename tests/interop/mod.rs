//! Interoperability with Debian's `serf` and with Consul 1.8.7.
//!
//! `.ci/run install` installs both: serf from its package, and Consul in `target/peers`.

mod acl_commands;
pub(crate) mod agents;
mod client;
mod cluster;
mod consul;
mod exec;
mod lock;
mod patterns;
mod pool;
mod python;
mod rpc;
mod serf;
mod swap;
mod unreachable;
