//! What the measurement and its workers agree on. Each exchange is a TCP connection with one JSON
//! message in each direction.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub(super) const WORKERS: usize = 4;
/// The instances of each agent, and of each ordinary service.
pub(super) const INSTANCES: usize = 10;
/// The ordinary names that each agent watches.
pub(super) const NAMES: usize = 50;
/// The service that all agents watch. The first agents have one instance of it each.
pub(super) const SHARED_SERVICE: &str = "shared";
pub(super) const SHARED_INSTANCES: usize = 100;

/// The settings of a worker. It runs the agents whose number modulo [`WORKERS`] is `index`.
#[derive(Serialize, Deserialize)]
pub(super) struct Assignment {
    pub(super) index: usize,
    /// The number of agents in all workers, and of ordinary services.
    pub(super) size: usize,
    pub(super) listen: SocketAddr,
    pub(super) servers: Vec<SocketAddr>,
    /// The start of the /17 that has the agents' addresses.
    pub(super) network: Ipv4Addr,
    /// The data directory of a client agent that has received its certificate.
    pub(super) data_directory: PathBuf,
    pub(super) token: String,
}

/// The stages of a run, in order.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Phase {
    #[default]
    Idle,
    Register,
    Fetch,
    /// Checks change, and their latency is sampled.
    Measure,
    /// Checks keep changing.
    Change,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) phase: Phase,
    /// How many instances the measurement has added to [`SHARED_SERVICE`].
    pub(super) markers: usize,
}

/// A worker's totals since its start. Each latency is reported only once.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) started: usize,
    /// Agents that have all their names and all markers, and whose server reports to a leader.
    pub(super) current: usize,
    pub(super) changes: usize,
    pub(super) lookups: usize,
    pub(super) failed_lookups: usize,
    pub(super) ordinary_latencies: Vec<Duration>,
    pub(super) shared_latencies: Vec<Duration>,
}

impl Report {
    pub(super) fn merge(&mut self, other: Self) {
        self.started += other.started;
        self.current += other.current;
        self.changes += other.changes;
        self.lookups += other.lookups;
        self.failed_lookups += other.failed_lookups;
        self.ordinary_latencies.extend(other.ordinary_latencies);
        self.shared_latencies.extend(other.shared_latencies);
    }
}

pub(super) async fn send(stream: &mut TcpStream, message: &impl Serialize) -> Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    Ok(stream.shutdown().await?)
}

pub(super) async fn receive<T: DeserializeOwned>(stream: &mut TcpStream) -> Result<T> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}
