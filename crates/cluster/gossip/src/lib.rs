//! Gossip membership and failure detection, wire-compatible with memberlist and serf. Every agent
//! is in the LAN pool of its datacenter (port 8301), and servers are also in the WAN pool (port
//! 8302).
//!
//! The protocol is two state machines with no I/O, clock or randomness of their own. [`swim`]
//! probes peers and spreads state updates (SWIM with the Lifeguard extensions). [`serf`] wraps it
//! and adds tags, join and leave intents, user events, queries and network coordinates. Both take
//! an input and the time, and append to `Actions`. [`wire`] encodes their messages and
//! [`transport`] has the sockets. [`pool`] drives all of this from one task. Callers hold a `Pool`,
//! which sends commands to that driver and reads the member list that it publishes.
//!
//! # A packet
//!
//! 1. The driver reads the packet, and `PacketCodec` removes label, encryption, checksum and
//!    compression.
//! 2. Pings and acks are handled immediately. Other messages wait in the `Backlog`.
//! 3. `Swim` updates its `NodeTable` and queues anything new for broadcast.
//! 4. `SerfLayer` turns the change into a `Notice`. The driver logs it, writes it to the snapshot
//!    file (which preserves the members across restarts) and publishes the new member list.
//!
//! # A join
//!
//! 1. `Pool::join` fetches the member list of the agent to join, without revealing this node.
//! 2. The `Admission` rules check those members' datacenter and node IDs, and whether their
//!    servers run herald or Consul.
//! 3. A push/pull exchanges the full state over TCP, and this node broadcasts a join intent.
//!
//! # A failure
//!
//! 1. A member that misses the direct, indirect and TCP pings becomes suspect. It can refute the
//!    suspicion by raising its incarnation, the version number of its own state. Otherwise it is
//!    declared dead, sooner if other members confirm the suspicion.
//! 2. Serf reports the member as left if it had broadcast an intent to leave, and as failed
//!    otherwise. Intents are ordered by Lamport time, not by arrival.
//! 3. These steps take about five seconds, so servers also run a `FastProber`. After a sign of
//!    failure, such as a closed RPC connection, it pings the member every 50 ms and reports the
//!    member's `Reachability` within about 600 ms. The result never changes the SWIM state.
//!
//! **Invariant**: a single task, the driver, changes the state of a pool and reads its packets. TCP
//! streams run in separate tasks, which pass complete messages to the driver. No task holds a lock
//! while waiting.
//!
//! # Example
//!
//! The crate can be used without the rest of herald. This joins a serf pool and prints its members:
//!
//! `cargo run -p herald-gossip --example join -- NAME BIND [PEER…]`

pub mod actions;
pub mod admission;
pub mod coordinate;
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

pub use herald_runtime::keyring;

// These types are re-exported because they appear in the API of `Pool`, so a program needs only
// this crate.
pub use herald_runtime::metrics::Metrics;
pub use herald_runtime::task::Tasks;
pub use herald_types::{Member, MemberStatus, Network};
