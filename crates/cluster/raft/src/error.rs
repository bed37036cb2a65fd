//! Errors from starting Raft, writing, reading and changing the membership.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::log_store::remedy;
use crate::types::{MAX_SERVERS, ServerId};

/// Failure to start Raft.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A thread could not be spawned.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] std::io::Error),
    /// The log cannot be opened or read. The message names the file and, if it is corrupt, the
    /// remedy.
    #[error("{0}")]
    Log(Box<dyn std::error::Error + Send + Sync>),
    /// The log is another server's.
    #[error(
        "the log in {} belongs to server {owner}, but this one is {id}: start it with its id \
         (node-id), or move the directory away: the server then starts empty",
        .directory.display()
    )]
    ForeignLog {
        /// Where the log is.
        directory: PathBuf,
        /// The server that wrote the log.
        owner: ServerId,
        /// This server.
        id: ServerId,
    },
    /// The log starts after the latest snapshot ends.
    #[error(
        "the log in {} starts after its newest readable snapshot ends, so the entries between them \
         are lost; {}",
        .directory.display(),
        remedy(.directory)
    )]
    Gap {
        /// Where the log is.
        directory: PathBuf,
    },
    /// The agent stopped first.
    #[error("the log was not opened: the agent is shutting down")]
    ShuttingDown,
}

/// Failure to change the cluster's membership. Safe to retry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This server is not the leader.
    #[error("this server is not the leader")]
    NotLeader,
    /// Another change is in progress.
    #[error("another membership change is in progress")]
    InProgress,
    /// A server that has a log cannot bootstrap a cluster.
    #[error("this server already has a log, so it belongs to a cluster")]
    AlreadyInitialized,
    /// A server can only bootstrap a cluster that it is a voter of.
    #[error("this server is not among the servers that bootstrap the cluster")]
    NotAmongVoters,
    /// The cluster would have too many servers.
    #[error("a cluster has at most {MAX_SERVERS} servers")]
    TooManyServers,
    /// The only server of a new cluster has not elected itself in time.
    #[error("this server is not the leader yet")]
    NotElected,
    /// The leader has not admitted a learner that is to be promoted in time. Until it is admitted,
    /// a server that started without a log acknowledges no entries.
    #[error("a learner has not acknowledged any entry")]
    NotAdmitted,
    /// Too few of the voters that a removal would leave have responded. Nothing changed.
    #[error("the remaining voters that respond would not be a majority")]
    NoMajorityLeft,
    /// The change was not committed within this time, but may still be.
    #[error("not committed within {0:?}")]
    Timeout(Duration),
    /// Raft's thread did not complete the change.
    #[error("this server is shutting down, or is stuck")]
    Stopped,
    /// openraft has refused the change, or openraft or the disk has failed. Holds the error
    /// message.
    #[error("{0}")]
    Failed(String),
}

/// Failure to make a read as fresh as requested. Nothing changed; safe to retry.
///
/// This error is sent between servers, so the order of the variants is fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum FreshnessError {
    /// There is no leader, or it did not respond in time.
    #[error("No cluster leader")]
    NoLeader,
    /// The leader could not confirm its leadership in time.
    #[error("not ready to serve consistent reads")]
    NotReady,
}

/// Failure to get the outcome of a command.
///
/// This error is sent between servers, so the order of the variants is fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProposeError {
    /// The queue is full. Nothing changed; safe to retry after a delay.
    #[error("too many writes are waiting (limit {limit})")]
    Busy {
        /// The maximum number of queued commands.
        limit: usize,
    },
    /// The command was not applied in time, but may still be applied. Registrations are safe to
    /// repeat.
    #[error("write may have been stored, but its outcome is unknown (waited at most {limit:?})")]
    Deadline {
        /// The timeout.
        limit: Duration,
    },
    /// There is no leader, the agent is shutting down, or Raft has stopped on this server. Nothing
    /// changed.
    #[error("No cluster leader")]
    NoLeader,
    /// The command is too large for one log entry. Nothing changed, and a retry would fail again.
    #[error("write has {bytes} bytes, but the limit is {limit}")]
    TooLarge {
        /// The encoded size of the command, in bytes.
        bytes: usize,
        /// The maximum size, in bytes.
        limit: usize,
    },
    /// The writes that wait here or at the leader use too much memory. Nothing changed;
    /// safe to retry after a delay.
    #[error("too many writes are waiting (limit {max_bytes} bytes)")]
    Backlog {
        /// The maximum size of the queued commands, in bytes.
        max_bytes: usize,
    },
    /// This server's disk is full, so it can neither store entries nor follow a leader. Nothing
    /// changed; safe to retry immediately on another server. The message starts with
    /// `No cluster leader`, which makes client agents try another server.
    #[error("No cluster leader: the disk of this server is full")]
    // This variant is never sent between servers: a leader with a full disk responds with
    // `NoLeader`, so that the follower waits for a new leader.
    #[serde(skip)]
    DiskFull,
}
