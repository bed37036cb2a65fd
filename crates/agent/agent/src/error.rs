//! Why an agent fails to start.

use std::io;

use herald_config::NodeIdFileError;
use herald_dns as dns;
use herald_http as http;
use herald_local as local;
use herald_operator::{data_dir, recovery};
use herald_raft as raft;
use herald_rpc as rpc;

use super::join::JoinError;
use super::pid_file::PidFileError;
use super::pools::PoolsError;
use super::security::setup::SetupError;

/// The agent failed to start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A thread could not be created.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
    /// The local services and checks could not be started.
    #[error(transparent)]
    Local(#[from] local::StartError),
    /// Raft failed to start because the Raft log cannot be read.
    #[error(transparent)]
    Raft(#[from] raft::StartError),
    /// The data directory is Consul's, and cannot be taken over.
    #[error(transparent)]
    Import(#[from] herald_import::ImportError),
    /// A later release has written the Raft log.
    #[error(transparent)]
    Format(#[from] data_dir::NewerFormat),
    /// The recovery that `peers.json` asks for failed.
    #[error(transparent)]
    Recovery(#[from] recovery::RecoveryError),
    /// The services or checks in the configuration files cannot be registered.
    #[error(transparent)]
    Definitions(#[from] local::FilesError),
    /// The DNS settings are inconsistent.
    #[error(transparent)]
    DnsSettings(#[from] dns::SettingsError),
    /// A static zone cannot be loaded.
    #[error(transparent)]
    Zones(#[from] dns::ZonesError),
    /// DNS failed to start, possibly because its port is in use.
    #[error(transparent)]
    Dns(#[from] dns::StartError),
    /// The query log cannot be opened.
    #[error(transparent)]
    QueryLog(std::io::Error),
    /// HTTP failed to start, possibly because its port is in use.
    #[error(transparent)]
    Http(#[from] http::StartError),
    /// The RPC server failed to start, possibly because its port is in use.
    #[error(transparent)]
    Rpc(#[from] rpc::StartError),
    /// A gossip pool failed to start, possibly because its port is in use.
    #[error(transparent)]
    Pools(#[from] PoolsError),
    /// None of the agents listed in `start_join` was reached.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// An agent without gossip has reached none of the servers in `start_join`.
    #[error("cannot join: no server accepts a connection at {0:?}")]
    NoServer(Vec<std::net::SocketAddr>),
    /// The persisted tokens or the audit log cannot be opened.
    #[error(transparent)]
    Access(#[from] herald_acl::StartError),
    /// A closed cluster cannot be joined, or its files cannot be used.
    #[error(transparent)]
    ClosedCluster(#[from] SetupError),
    /// The snapshot from which the cluster is to be rebuilt cannot be read.
    #[error("cannot read the snapshot of `herald init -restore`: {0}")]
    Snapshot(#[from] herald_store::archive::ArchiveError),
    /// The node ID cannot be persisted.
    #[error(transparent)]
    NodeId(#[from] NodeIdFileError),
    /// The PID file cannot be written.
    #[error(transparent)]
    PidFile(#[from] PidFileError),
}

impl From<tokio::task::JoinError> for StartError {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Thread(error.into())
    }
}
