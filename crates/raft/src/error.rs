//! Failures of a start, a write, a read and a change of the servers.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Failure to start Raft.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The system refuses a thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] std::io::Error),
    /// The log cannot be opened or read; the text names the file and, where it is damaged, the
    /// repair.
    #[error("{0}")]
    Log(String),
}

/// Failure to change the servers of the cluster. Safe to try again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This server does not lead.
    #[error("this server does not lead")]
    NotLeading,
    /// Another change is under way.
    #[error("another change of the servers is under way")]
    UnderWay,
    /// It failed for another reason.
    #[error("{0}")]
    Failed(String),
}

/// Failure to make a read as fresh as requested. Nothing changed; safe to retry.
///
/// Servers send it to each other: the order of the variants is fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum FreshError {
    /// There is no leader, or none was heard in time.
    #[error("No cluster leader")]
    NoLeader,
    /// The leader could not show in time that it leads still.
    #[error("not ready to serve consistent reads")]
    NotReady,
}

/// Failure to get the outcome of a command.
///
/// Servers send it to each other: the order of the variants is fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProposeError {
    /// The queue is full. Nothing changed; safe to retry after a pause.
    #[error("too many writes are waiting, at most {limit} may")]
    Busy {
        /// Commands that may wait.
        limit: usize,
    },
    /// Not applied in time. It may still be applied; registrations may be repeated safely.
    #[error("write may have been stored, but has no outcome (waited at most {limit:?})")]
    Deadline {
        /// Longest wait.
        limit: Duration,
    },
    /// There is no leader, the agent stops, or this server has stopped writing. Nothing changed.
    #[error("No cluster leader")]
    NoLeader,
    /// Its operations are too many, or too long, for one entry of the log. Nothing changed; the same
    /// command fails again.
    #[error("write has {octets} octets, at most {limit} are taken at once")]
    TooLarge {
        /// Octets of the command in its stored form.
        octets: usize,
        /// Octets that are taken.
        limit: usize,
    },
    /// The disk of this server is full: it can neither store anything nor follow a leader. Nothing
    /// changed; safe to retry, at another server at once. Begins with the text by which client agents
    /// know that.
    #[error("No cluster leader: no room for writes on the disk of this server")]
    // A leader answers `NoLeader` instead, so that the follower waits for another one.
    #[serde(skip)]
    NoRoom,
    /// The writes that wait take too much memory. Nothing changed; safe to retry after a pause.
    #[error("too many writes are waiting, at most {max_bytes} bytes may")]
    #[serde(skip)]
    Backlog {
        /// Bytes that may wait.
        max_bytes: usize,
    },
}
