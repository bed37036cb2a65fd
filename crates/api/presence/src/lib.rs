//! Membership and failure detection for client agents without gossip.
//!
//! Such an agent registers its own node, with metadata that says that it has no gossip. The catalog
//! is thus the list of these members, and their `serfHealth` checks are their statuses.
//!
//! 1. The agent's [`Presence`] keeps a stream to one server open, and sends heartbeats on it. The
//!    server sends what gossip would have brought: the list of servers, and user events.
//! 2. Each [`Server`] lists its connected agents in a *roster*, and for a few seconds also how it has
//!    lost the others.
//! 3. The leader follows all rosters with blocking queries. Its `Detector` decides which nodes are
//!    unreachable or have failed, and only such changes enter the Raft log.
//!
//! # Invariants
//!
//! - Only a token that may write a node keeps that node alive. It gets only the events that it may
//!   read.
//! - An agent whose server or leader was lost has at least 30 s under the next leader to connect
//!   again.
//! - An agent gives up a working stream only once another server has accepted a new one, or in
//!   order to pass a load balancer again.
//! - The leader calls the servers, never the reverse, so no agent can forge a roster.

mod client;
mod detector;
mod duty;
mod link;
mod protocol;
mod roster;
mod server;

pub use self::client::{Presence, SyncKind, pool_config};
pub use self::duty::start_detector;
pub use self::protocol::ROSTER;
pub use self::server::{Dependencies, Server};
