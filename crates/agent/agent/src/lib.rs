//! The agent: builds the components from its configuration, starts them in order and stops them in
//! reverse.
//!
//! This crate owns only what concerns the agent as a whole: queries about the agent itself
//! (`control`), its gossip pools, joining and leaving (`pools`, `join`, `leave`), configuration
//! reloads (`reload`), renewed TLS files (`certificates`), who may join (`security`), the log
//! (`logging`), the startup banner, the PID file, and each component's share of the file
//! descriptors (`descriptors`).
//!
//! # Startup
//!
//! The module `start` runs these steps.
//!
//! 1. If the data directory is Consul's, `takeover` reads it. A machine with a join secret joins
//!    its closed cluster. A server binds its RPC port, because
//!    gossip advertises it. It accepts no connections yet.
//! 2. Persisted state is opened before the pools start, so that an agent whose data directory is
//!    locked, or whose Raft log is corrupt, never becomes a member. `local::Storage` locks the
//!    directory. A server then starts DNS, which delays queries until the state is loaded, and
//!    `raft::Storage` verifies the Raft log. A recovery from `peers.json` needs gossip, so it
//!    postpones opening the log to step 4.
//! 3. `pools` loads the keyrings and starts the WAN pool, then the LAN pool, whose tags advertise
//!    the WAN port. Each rejoins the members it knew. An agent without gossip instead looks up the
//!    servers that it is to join.
//! 4. `state` starts Raft, which replays the committed entries after the snapshot, and the leader's
//!    duties. On a client agent it instead starts request forwarding, the cache (local copies of
//!    catalog data, kept current from the servers) and DNS.
//! 5. A restarted client agent waits up to a second to learn of a server. Local services and checks
//!    start, then HTTP. Then the RPC server accepts connections, systemd is notified, and the agent
//!    starts to feed its watchdog.
//! 6. `join` contacts the agents listed in `start_join` before startup completes, and those listed
//!    in `retry_join` in the background. If a server sees another server in the LAN pool but not
//!    in the WAN pool, it joins that server in the WAN pool too.
//!
//! # Shutdown
//!
//! A graceful leave (a signal, or `PUT /v1/agent/leave`) is announced in the WAN pool, then in the
//! LAN pool, while HTTP and DNS keep serving. Only then do the tasks stop, layer by layer, starting
//! with those that serve clients. SIGUSR2 announces a restart to the servers, and then stops the
//! tasks without leaving the cluster.
//!
//! **Invariant**: an agent that fails to start has stopped everything it had started.

mod access;
mod banner;
mod certificates;
mod client;
mod control;
mod datacenters;
mod descriptors;
mod dns_setup;
mod elections;
mod error;
mod join;
mod layers;
mod leave;
pub mod logging;
mod networks;
mod operations;
mod peers;
mod pid_file;
mod pools;
mod readiness;
mod reload;
mod security;
mod server_port;
mod servers;
mod start;
mod state;
mod takeover;
mod version;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use herald_dns as dns;
use herald_gossip::membership::Membership;
use herald_http as http;
use herald_http::control::{LeaveFuture, ReloadFuture};
use herald_http_client::HttpClient;
use herald_local::{self as local, Local};
use herald_raft as raft;
use herald_rpc as rpc;
use herald_runtime::metrics::Metrics;
use herald_store::Reader;

use self::layers::Layers;

pub use banner::{GREETING, banner};
pub use control::build_date;
pub use error::StartError;
pub use herald_raft::{RecoverError, StoppedServer};
pub use join::JoinError;
pub use leave::ExitReason;
pub use pid_file::PidFileError;
pub use pools::PoolsError;
pub use pools::keyring_file::KeyringFileError;
pub use security::{OPEN_NOTICE, setup};
pub use state::recovery_files;
pub use version::{REVISION, VERSION};

/// How long a stopping server waits for the calls that other agents have in flight. That covers
/// a slow sync or an election, and the whole stop still fits in the 10 s that Docker allows.
const RPC_DRAIN_TIMEOUTS: rpc::DrainTimeouts =
    rpc::DrainTimeouts { disconnect: Duration::from_millis(500), calls: Duration::from_secs(3) };
/// Timeout for transferring leadership to another server. It leaves time for a second attempt, and
/// for the followers to learn of the new leader.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// A running agent. Dropping it without [`Agent::stop`] leaves its tasks to the runtime.
#[derive(Debug)]
pub struct Agent {
    layers: Layers,
    metrics: Metrics,
    raft: Option<raft::Raft>,
    reader: Reader,
    dns: Option<dns::Handle>,
    http: http::Handle,
    /// The address of the RPC server. `None` on a client agent.
    rpc: Option<SocketAddr>,
    /// Closes the RPC port and waits for the calls in flight. `None` on a client agent.
    rpc_drain: Option<rpc::Drain>,
    local: Local,
    peers: peers::Peers,
    /// Serves the agents without gossip. `None` on a client agent.
    presence: Option<Arc<herald_presence::Server>>,
    leaver: Arc<leave::LeaveCoordinator>,
    exit: leave::ExitSignal,
    restarts: Option<local::RestartReporter>,
    reloader: Arc<reload::Reloader>,
    pid_file: Option<pid_file::PidFile>,
}

impl Agent {
    /// Returns the addresses on which HTTP is served.
    pub fn http_addresses(&self) -> &[SocketAddr] {
        self.http.addresses()
    }

    /// Returns the addresses on which HTTPS is served.
    pub fn https_addresses(&self) -> &[SocketAddr] {
        self.http.tls_addresses()
    }

    /// Returns the addresses on which DNS over TLS is served.
    pub fn dns_tls_addresses(&self) -> &[SocketAddr] {
        self.dns.as_ref().map_or(&[], dns::Handle::tls_addresses)
    }

    /// Returns the addresses on which DNS is served, over UDP and TCP.
    pub fn dns_addresses(&self) -> &[SocketAddr] {
        self.dns.as_ref().map_or(&[], |handle| handle.addresses())
    }

    /// Returns the services and checks of this node.
    pub fn local(&self) -> &Local {
        &self.local
    }

    /// Returns the agent's gossip pools, or `None` if it runs without gossip.
    pub fn membership(&self) -> Option<&Membership> {
        self.peers.gossip()
    }

    /// Returns a client of the agent's HTTP API that needs no socket.
    pub fn http_client(&self) -> &HttpClient {
        self.http.client()
    }

    /// Returns a server's Raft handle, or `None` on a client agent.
    pub fn raft(&self) -> Option<&raft::Raft> {
        self.raft.as_ref()
    }

    /// Returns a server's replicated state, or the part of it that a client agent has cached.
    pub fn state(&self) -> &Reader {
        &self.reader
    }

    /// Returns the agent's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns the address of the RPC server, or `None` on a client agent.
    pub fn rpc_address(&self) -> Option<SocketAddr> {
        self.rpc
    }

    /// Leaves the pools, like [`http::control::Control::leave`]. Starts immediately and continues
    /// even if the future is dropped. HTTP and DNS keep serving until [`Agent::stop`].
    pub fn leave(&self) -> LeaveFuture {
        self.leaver.start()
    }

    /// Announces to the servers that this agent is about to stop and start again, so that the
    /// servers leave its instances as they are meanwhile. This takes at most 3 seconds.
    pub async fn announce_restart(&self) {
        if let Some(restarts) = &self.restarts {
            restarts.announce().await;
        }
    }

    /// Waits until the agent must exit on its own, because it has left or cannot continue.
    pub async fn wait_for_exit(&self) -> ExitReason {
        self.exit.wait().await
    }

    /// Reloads the configuration, like [`http::control::Control::reload`]. Starts immediately and
    /// continues even if the future is dropped.
    pub fn reload(&self) -> ReloadFuture {
        self.reloader.start()
    }

    /// Stops accepting connections, lets work in flight finish, and stops every task and thread.
    /// This takes at most 9 seconds. Returns whether everything finished in time.
    ///
    /// A leader first transfers leadership, and a server then sends client agents to the other
    /// servers, so that no write fails and no client waits for an election.
    pub async fn stop(self) -> bool {
        // Transfer leadership before the drain closes the RPC port. The new leader has to connect
        // to that port, or this server would never learn the outcome of the writes in flight.
        if let Some(raft) = &self.raft {
            // If the transfer times out, the other servers elect a leader as usual.
            drop(tokio::time::timeout(LEADER_TRANSFER_TIMEOUT, raft.step_down()).await);
        }
        if let Some(presence) = &self.presence {
            presence.stop();
        }
        if let Some(drain) = &self.rpc_drain {
            drain.run(RPC_DRAIN_TIMEOUTS).await;
        }
        let finished = self.layers.stop().await;
        // Remove the PID file only once the ports are closed.
        drop(self.pid_file);
        finished
    }
}
