//! Membership: joins, leaves, failures and messages between members, on 8301 (the agents of a
//! datacenter) and 8302 (the servers of all of them), wire-compatible with memberlist and serf.
//!
//! Two layers, both without I/O, clock or randomness of their own: [`swim`] detects failures (SWIM
//! with the Lifeguard extensions), [`serf`] stands on it with tags, ordered intents, events and
//! queries. [`wire`] reads and writes their messages; [`transport`] owns sockets; [`pool`] drives
//! them all from one task and is what other parts hold; `snapshot` keeps the members for a restart.
//!
//! **Invariant**: one task alone changes the state of a pool and reads its packets; streams have
//! tasks of their own, which hand it whole messages. No task holds a lock while waiting.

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
