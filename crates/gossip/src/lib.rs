//! Gossip membership: joins, leaves, failure detection and messages between members. Runs on port
//! 8301 (LAN, the agents of a datacenter) and 8302 (WAN, the servers of all datacenters), and is
//! wire-compatible with memberlist and serf.
//!
//! The protocol has two layers, neither with its own I/O, clock or randomness. [`swim`] detects
//! failures (SWIM with the Lifeguard extensions), and [`serf`] adds tags, ordered intents, events
//! and queries on top. [`wire`] encodes and decodes their messages, and [`transport`] owns the
//! sockets. [`pool`] drives all of them from one task and is the handle that other components use.
//! `snapshot` persists the members across restarts.
//!
//! **Invariant**: a single task changes the state of a pool and reads its packets. Streams run in
//! separate tasks, which pass it complete messages. No task holds a lock while waiting.

pub mod actions;
pub mod admission;
pub mod coordinate;
pub mod keyring;
pub mod membership;
mod node;
mod notice;
pub mod pool;
pub mod serf;
mod snapshot;
pub mod swim;
pub mod tags;
pub mod transport;
pub mod wire;

// What a pool takes and returns, so that a program needs only this crate.
pub use herald_base::metrics::Metrics;
pub use herald_base::task::Tasks;
pub use herald_types::{Member, MemberStatus, Network};
