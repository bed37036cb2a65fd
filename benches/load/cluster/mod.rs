//! Measurements of whole clusters. Servers store their data on a real disk. They share all cores
//! with each other and with the load generator, so throughput is limited by CPU.

pub(crate) mod deaths;
mod detection;
pub(crate) mod fanout;
pub(crate) mod fleet;
pub(crate) mod idle;
pub(crate) mod keys;
pub(crate) mod kills;
pub(crate) mod members;
pub(crate) mod registrations;
pub(crate) mod restart;
pub(crate) mod speed;
pub(crate) mod storm;
pub(crate) mod subscriptions;
pub(crate) mod summary;
pub(crate) mod tokens;
mod traffic;
pub(crate) mod visible;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use itertools::Itertools;
use serde_json::json;

use herald_testkit::Signal;

use crate::agent::{Agent, Launch};
use crate::bench::{Bench, Program, full_or_smoke};
use crate::time::{CONVERGENCE, eventually, retry};

/// Serf's status of a member that is alive.
const MEMBER_ALIVE: u64 = 1;

/// The agents of one datacenter.
struct Cluster {
    /// The heading of this cluster's column in result tables.
    name: &'static str,
    servers: Vec<Agent>,
    clients: Vec<Agent>,
}

/// Returns the number of nodes over which registrations are spread.
fn node_count() -> usize {
    full_or_smoke(100, 10)
}

/// Returns the name of client agent `number`, and of its service.
fn client_name(number: usize) -> String {
    format!("c{number}")
}

impl Cluster {
    /// Starts `count` servers, and waits until they have a leader.
    async fn start(bench: &Bench, program: &Program, count: usize) -> Result<Self> {
        let ips = (0..count).map(|_| bench.new_address()).collect_vec();
        let expect = format!("-bootstrap-expect={count}");
        let mut servers = Vec::new();
        for (number, &ip) in (1..).zip(&ips) {
            let mut launch = Launch::new(&format!("s{number}"), &["-server", &expect]);
            let others = ips.iter().filter(|other| **other != ip);
            launch.flags.extend(others.map(|other| format!("-retry-join={other}")));
            launch.ip = Some(ip);
            servers.push(Agent::spawn(bench, program, launch)?);
        }

        let cluster = Self::from_servers(program, servers);
        cluster.leader_index().await?;
        Ok(cluster)
    }

    /// Starts a cluster of three servers for each program (a herald or Consul binary). The clusters
    /// start concurrently, because an election takes seconds.
    async fn start_each(bench: &Bench, programs: &[&Program]) -> Result<Vec<Self>> {
        try_join_all(programs.iter().map(|program| Self::start(bench, program, 3))).await
    }

    fn from_servers(program: &Program, servers: Vec<Agent>) -> Self {
        Self { name: program.name, servers, clients: Vec::new() }
    }

    /// Starts the next client agent with an instance of each of `services`, without waiting for it.
    fn add_client(&mut self, bench: &Bench, program: &Program, services: &[String]) -> Result<()> {
        let mut launch = Launch::new(&client_name(self.clients.len()), &[]);
        for server in &self.servers {
            launch.flags.push(format!("-retry-join={}", server.ip));
        }
        for name in services {
            launch.flags.push(format!("-hcl=services = [{{ name = {name:?}, port = 80 }}]"));
        }
        self.clients.push(Agent::spawn(bench, program, launch)?);
        Ok(())
    }

    /// Starts `count` client agents, each with one service named after the agent. Waits until every
    /// server has these services in DNS and every agent sees all other agents as alive. The caller
    /// should apply an overall timeout.
    async fn join_clients(&mut self, bench: &Bench, program: &Program, count: usize) -> Result<()> {
        for number in 0..count {
            self.add_client(bench, program, &[client_name(number)])?;
        }
        for client in &self.clients {
            self.wait_for_service(&client.name).await?;
        }

        let expected = self.servers.len() + count;
        for agent in self.servers.iter().chain(&self.clients) {
            let knows_all = async || {
                let members = agent.list("/v1/agent/members").await?;
                let alive =
                    members.iter().filter(|member| member["Status"] == MEMBER_ALIVE).count();
                ensure!(alive == expected, "{} sees {alive} of {expected} members", agent.name);
                Ok(())
            };
            retry(5 * CONVERGENCE, Duration::from_millis(200), knows_all).await?;
        }
        Ok(())
    }

    /// Waits until all servers agree on the leader and count each other as voters. Returns the
    /// leader's index in `servers`.
    async fn leader_index(&self) -> Result<usize> {
        eventually(async || self.agreed_leader_index().await).await.with_context(|| {
            let log = |server: &Agent| format!("--- {}\n{}", server.name, server.daemon.log_tail());
            format!("{} has no leader\n{}", self.name, self.servers.iter().map(log).join("\n"))
        })
    }

    /// Asks each server once for the voters and the leader. Fails unless every server counts all
    /// servers as voters and names the same leader.
    async fn agreed_leader_index(&self) -> Result<usize> {
        let mut leaders = Vec::new();
        for server in &self.servers {
            let voters = server.list("/v1/status/peers").await?.len();
            ensure!(voters == self.servers.len(), "{} knows {voters} voters", server.name);
            leaders.push(server.get("/v1/status/leader").await?);
        }

        let is_leader = |server: &Agent| {
            let address = server.rpc().to_string();
            leaders.iter().all(|leader| *leader == address)
        };
        let index = self.servers.iter().position(is_leader);
        index.with_context(|| format!("the servers name these leaders: {leaders:?}"))
    }

    /// Waits as [`Self::leader_index`] does, and returns the leader.
    async fn leader(&self) -> Result<&Agent> {
        Ok(&self.servers[self.leader_index().await?])
    }

    /// Waits until every server resolves `service` to exactly one address.
    async fn wait_for_service(&self, service: &str) -> Result<()> {
        for server in &self.servers {
            let is_known = async || server.expect_addresses(service, 1).await;
            server.daemon.wait_until(is_known).await.context(self.name)?;
        }
        Ok(())
    }

    /// Waits until every server has each service whose registration was `acknowledged`, with a
    /// passing check.
    async fn verify(&self, acknowledged: &BTreeSet<String>) -> Result<()> {
        for server in &self.servers {
            let has_all = async || {
                let checks = server.list("/v1/health/state/passing?stale").await?;
                let passing: BTreeSet<_> =
                    checks.iter().filter_map(|check| check["ServiceID"].as_str()).collect();
                let services = keys(server, CATALOG_SERVICES).await?;
                let is_present = |id: &str| services.contains(id) && passing.contains(id);
                let lost = acknowledged.iter().filter(|id| !is_present(id)).count();
                ensure!(lost == 0, "{} has lost {lost} acknowledged services", server.name);
                Ok(())
            };
            wait_for_catalog(has_all).await.context(self.name)?;
        }
        Ok(())
    }

    /// Deregisters the nodes `node-0`, `node-1` and so on, on which the measurements register their
    /// services. Then waits until no server has a service whose name starts with `prefix`.
    async fn clear(&self, prefix: &str) -> Result<()> {
        // The preceding load may have caused the cluster to lose its leader, so retry.
        let deregister = async || {
            let mut connection = self.leader().await?.connect().await?;
            for node in 0..node_count() {
                let body = json!({"Node": format!("node-{node}")});
                connection.put("/v1/catalog/deregister", body.to_string()).await?;
            }
            Ok(())
        };
        eventually(deregister).await?;
        for server in &self.servers {
            wait_until_gone(server, CATALOG_SERVICES, prefix).await?;
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Kill all clients before waiting for any of them. On a busy machine, a process is slow to
        // exit while the others are still running.
        for client in self.clients.iter().filter(|client| client.daemon.process.is_running()) {
            drop(client.daemon.process.signal(Signal::SIGKILL));
        }
    }
}

/// The path that lists a server's services without needing a leader.
const CATALOG_SERVICES: &str = "/v1/catalog/services?stale";

/// Reads the JSON object at `path`, and returns its keys, such as the names of services.
async fn keys(agent: &Agent, path: &str) -> Result<BTreeSet<String>> {
    let response = agent.get(path).await?;
    let object = response.as_object().context("the response is not an object")?;
    Ok(object.keys().cloned().collect())
}

/// Waits until the object at `path` has no key that starts with `prefix`.
async fn wait_until_gone(agent: &Agent, path: &str, prefix: &str) -> Result<()> {
    wait_for_catalog(async || {
        let keys = keys(agent, path).await?;
        let remaining = keys.iter().filter(|key| key.starts_with(prefix)).count();
        ensure!(
            remaining == 0,
            "{}{path} still has {remaining} deregistered services",
            agent.http()
        );
        Ok(())
    })
    .await
}

/// Retries `attempt` until it succeeds. Polls slowly, because each attempt reads the whole catalog.
/// An agent syncs all its services to the catalog once a minute, and the timeout is long enough to
/// wait for that.
async fn wait_for_catalog(attempt: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    retry(Duration::from_secs(150), Duration::from_millis(200), attempt).await
}
