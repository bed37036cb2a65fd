//! Starts the servers and the workers, and reads their counters.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use itertools::Itertools;
use tokio::net::TcpStream;
use tokio::time::timeout;

use herald_pki::ClusterCa;

use super::protocol::{Assignment, Report, Request, WORKERS, receive, send};
use crate::agent::{Agent, Launch};
use crate::bench::Bench;
use crate::cluster::Cluster;
use crate::cluster::tokens::{create_tokens, secret_id};
use crate::daemon::{Daemon, number_after, output};
use crate::http::Connection;
use crate::time::{CONVERGENCE, scaled};

const SERVER_ACL: &str = r#"-hcl=acl { enabled = true default_policy = "deny"
    tokens { initial_management = "root" agent = "root" } }"#;
const AGENT_RULES: &str =
    r#"node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }"#;
const WORKER_PORT: u16 = 8400;

pub(super) struct Fleet {
    pub(super) size: usize,
    pub(super) workers: Vec<WorkerProcess>,
    pub(super) cluster: Cluster,
    /// What the next [`Fleet::report`] sends to the workers.
    pub(super) request: Request,
    network: Ipv4Addr,
    /// The bytes of each connection at the previous reading.
    traffic: HashMap<String, u64>,
}

pub(super) struct WorkerProcess {
    pub(super) daemon: Daemon,
    address: SocketAddr,
}

impl Fleet {
    /// Starts the servers, and workers that have no agents yet.
    pub(super) async fn start(bench: &Bench, size: usize) -> Result<Self> {
        let cluster = start_servers(bench)?;
        let leader = cluster.leader().await?;
        let has_acls = async || connect(leader).await?.get("/v1/acl/token/self").await;
        leader.daemon.wait_until(has_acls).await?;
        create_tokens(&mut connect(leader).await?, 0, AGENT_RULES).await?;
        let data_directory = enrol(bench, &cluster.servers[0])?;

        let network = Ipv4Addr::new(127, leader.ip.octets()[1], 128, 0);
        let program = std::env::current_exe()?.display().to_string();
        let mut workers = Vec::new();
        for index in 0..WORKERS {
            let address = SocketAddr::from((bench.new_address(), WORKER_PORT));
            let assignment = serde_json::to_string(&Assignment {
                index,
                size,
                listen: address,
                servers: cluster.servers.iter().map(Agent::rpc).collect(),
                network,
                data_directory: data_directory.clone(),
                token: secret_id(0),
            })?;
            let command =
                ["nice", "-n", "10", program.as_str(), "fleet-worker", assignment.as_str()];
            let daemon = Daemon::spawn(bench, command.map(str::to_owned).to_vec())?;
            let worker = WorkerProcess { daemon, address };
            worker.daemon.wait_until(async || worker.exchange(Request::default()).await).await?;
            workers.push(worker);
        }
        let request = Request::default();
        Ok(Self { size, workers, cluster, request, network, traffic: HashMap::new() })
    }

    pub(super) fn print_process_ids(&self) {
        let describe = |server: &Agent| {
            format!("{} {} ({})", server.name, server.daemon.process.id(), server.ip)
        };
        let servers = self.running_servers().map(describe).join(", ");
        let workers = self.workers.iter().map(|worker| worker.daemon.process.id()).join(", ");
        println!("- PIDs: {servers}; workers {workers}");
    }

    pub(super) fn running_servers(&self) -> impl Iterator<Item = &Agent> {
        self.cluster.servers.iter().filter(|server| server.daemon.process.is_running())
    }

    /// Sends the current request to all workers, and adds up their reports.
    pub(super) async fn report(&self) -> Result<Report> {
        let exchanges = self.workers.iter().map(|worker| worker.exchange(self.request));
        let mut total = Report::default();
        for report in try_join_all(exchanges).await? {
            total.merge(report);
        }
        Ok(total)
    }

    /// Reads a metric at each running server. One that does not respond yields 0.
    pub(super) async fn metric(&self, name: &str) -> Vec<u64> {
        let mut values = Vec::new();
        for server in self.running_servers() {
            values.push(read_metric(server, name).await.unwrap_or(0));
        }
        values
    }

    pub(super) async fn max_metric(&self, name: &str) -> u64 {
        self.metric(name).await.into_iter().max().unwrap_or(0)
    }

    /// Counts the occurrences of `text` in the servers' logs, including those of earlier starts.
    pub(super) fn count_logged(&self, text: &str) -> usize {
        let logs = self.cluster.servers.iter().map(|server| server.daemon.process.log());
        logs.map(|log| log.matches(text).count()).sum()
    }

    pub(super) fn worker_cpu(&self) -> Result<Duration> {
        self.workers.iter().map(|worker| worker.daemon.cpu_time()).sum()
    }

    pub(super) fn worker_bytes(&self) -> Result<u64> {
        self.workers.iter().map(|worker| worker.daemon.resident_bytes()).sum()
    }

    /// Returns the TCP payload of the agents' open connections since the previous call.
    pub(super) fn advance_traffic(&mut self) -> Result<u64> {
        let filter = format!("dport = :8300 and src {}/17", self.network);
        let previous = std::mem::take(&mut self.traffic);
        let mut growth = 0;
        for line in output(&["ss", "-HOtin", &filter])?.lines() {
            // `ss` omits counters that are zero.
            let number = |key| number_after(key, line).unwrap_or(0);
            let addresses: String = line.split_whitespace().skip(3).take(2).collect();
            let bytes = number("bytes_sent:") + number("bytes_received:");
            growth += bytes.saturating_sub(*previous.get(&addresses).unwrap_or(&0));
            self.traffic.insert(addresses, bytes);
        }
        Ok(growth)
    }
}

impl WorkerProcess {
    async fn exchange(&self, request: Request) -> Result<Report> {
        let exchange = async {
            let mut stream = TcpStream::connect(self.address).await?;
            send(&mut stream, &request).await?;
            receive::<Report>(&mut stream).await
        };
        let result = timeout(scaled(CONVERGENCE), exchange).await.context("a worker hangs")?;
        result.with_context(|| format!("a worker's log ends with:\n{}", self.daemon.log_tail()))
    }
}

/// Opens a connection with the management token.
pub(super) async fn connect(server: &Agent) -> Result<Connection> {
    let mut connection = server.connect().await?;
    connection.headers.push(("X-Consul-Token", "root".to_owned()));
    Ok(connection)
}

async fn read_metric(server: &Agent, name: &str) -> Result<u64> {
    let response = connect(server).await?.get("/v1/agent/metrics?format=prometheus").await?;
    let text = String::from_utf8_lossy(response.body());
    number_after(&format!("\nherald_{name} "), &text).context("no such metric")
}

fn start_servers(bench: &Bench) -> Result<Cluster> {
    let ca = ClusterCa::create()?;
    let ca_file = bench.new_directory()?.join("ca.pem");
    std::fs::write(&ca_file, format!("{}{}", ca.certificate, ca.key))?;
    let secure = format!(
        r#"-hcl=secure = true secure_ca {{ cert_file = "{0}" key_file = "{0}" }}"#,
        ca_file.display()
    );

    let ips = (0..3).map(|_| bench.new_address()).collect_vec();
    let mut servers: Vec<Agent> = Vec::new();
    for (number, &ip) in (1..).zip(&ips) {
        // The leader logs failed and unreachable nodes at this level.
        let flags = ["-server", "-bootstrap-expect=3", "-log-level=info", SERVER_ACL, &secure];
        let mut launch = Launch::new(&format!("s{number}"), &flags);
        launch.ip = Some(ip);
        let others = ips.iter().filter(|other| **other != ip);
        launch.flags.extend(others.map(|other| format!("-retry-join={other}")));
        servers.push(Agent::spawn(bench, &bench.herald, launch)?);
    }
    Ok(Cluster::from_servers(&bench.herald, servers))
}

/// Sets up a client agent, and returns its data directory. It never runs, so it has no node.
fn enrol(bench: &Bench, server: &Agent) -> Result<PathBuf> {
    let herald = bench.herald.path.as_str();
    let server_data = format!("-data-dir={}", server.data_directory.display());
    let secret = output(&[herald, "join-secret", "create", &server_data])?;

    let directory = bench.new_directory()?;
    let secret_flag = format!("-secret={}", secret.lines().next().context("no secret")?);
    let join = format!("-join={}", server.ip);
    let config = format!("-config-dir={}", directory.display());
    let data = format!("-data-dir={}", directory.display());
    output(&[
        herald,
        "init",
        "-no-gossip",
        "-node=template",
        "-bind=127.0.0.1",
        &secret_flag,
        &join,
        &config,
        &data,
    ])?;
    Ok(directory)
}
