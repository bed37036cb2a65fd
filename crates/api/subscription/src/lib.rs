//! An agent's *subscription*: the one stream on which a server sends it the names that it watches,
//! and after that only their changes.
//!
//! A subscription carries *channels*. Each has one token and any number of *watches*, which are
//! services, nodes or addresses. A channel without watches still tells whether its token is valid.
//!
//! # A change
//!
//! 1. The store's `Writer` appends the names of the changed instances to its change log.
//! 2. The server's `Hub` reads the log, marks the affected watches and wakes their sessions.
//! 3. Each `Session` sends one *batch*: an update for each marked watch, and then a commit with the
//!    index of the state from which it has read them. A heartbeat is a batch without updates.
//! 4. At the agent, the channel collects its updates, and returns them together at the commit.
//!
//! After a reconnect, a channel sends the index of its last commit with each watch. Indexes are the
//! same on all servers, so any of them can send the difference.
//!
//! # Invariants
//!
//! - After a commit, every watch that has had an update is current as of the commit's index.
//! - A channel never goes back to an older state of the same cluster, unless the leader has.
//! - A channel receives only what its token may read, and is closed when the permissions change.
//! - A server queues no changes. A slow agent gets fewer and larger batches, and delays nobody.

mod client;
#[cfg(any(test, feature = "test-support"))]
pub mod fixture;
pub mod protocol;
mod server;
#[cfg(test)]
mod tests;

pub use self::client::{
    Batch, Channel, ConnectError, Connector, Event, Interruption, Subscription,
};
pub use self::server::{Host, Peer, Server, ServiceChanges, ServiceFollower};
