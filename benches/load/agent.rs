//! A herald or Consul agent, with the default ports on its own loopback address.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use herald_dns_client::{Answer, Question, send_query};
use herald_types::Transport;

use crate::bench::{Bench, Program, full_or_smoke};
use crate::daemon::Daemon;
use crate::http::Connection;
use crate::time::{CONVERGENCE, is_scaled, retry, scaled};

/// Timeout of a DNS query. The query is retransmitted once, after half of this time.
const DNS_TIMEOUT: Duration = Duration::from_secs(1);
/// An agent counts as idle if it uses at most this fraction of a CPU core.
const IDLE_SHARE: f64 = 0.04;
/// Maximum number of connections over which [`Agent::register_all`] writes.
const MAX_REGISTERING_CONNECTIONS: usize = 256;
/// Number of connections that [`connect`] opens concurrently.
const CONNECT_BATCH: usize = 64;

/// An agent, running or killed. It has Consul's default ports on the address `ip`.
pub(crate) struct Agent {
    pub(crate) name: String,
    pub(crate) ip: Ipv4Addr,
    pub(crate) data_directory: PathBuf,
    pub(crate) daemon: Daemon,
}

/// The launch options of an agent.
#[derive(Default)]
pub(crate) struct Launch {
    /// The node name.
    pub(crate) name: String,
    /// The agent's address, if it must be known before the agent starts. With `None`, the agent
    /// gets an address from [`Bench::new_address`].
    pub(crate) ip: Option<Ipv4Addr>,
    pub(crate) flags: Vec<String>,
    /// A command that runs the agent, such as `taskset`.
    pub(crate) wrapper: Vec<String>,
}

impl Launch {
    pub(crate) fn new(name: &str, flags: &[&str]) -> Self {
        Self {
            name: name.to_owned(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            ..Self::default()
        }
    }

    /// Pins the agent to the core reserved for servers. The agent is pinned from the start, so that
    /// it sizes its thread pools for one core.
    pub(crate) fn pinned(mut self, bench: &Bench) -> Self {
        self.wrapper.extend(crate::daemon::taskset(bench));
        self
    }
}

impl Agent {
    /// Starts an agent without waiting for it.
    pub(crate) fn spawn(bench: &Bench, program: &Program, launch: Launch) -> Result<Self> {
        let ip = launch.ip.unwrap_or_else(|| bench.new_address());
        let directory = bench.new_directory()?;
        let config_file = directory.join("agent.json");
        let data_directory = directory.join("data");
        fs::write(&config_file, config(bench, program).to_string())?;

        let mut command = launch.wrapper;
        command.extend([
            program.path.clone(),
            "agent".to_owned(),
            format!("-node={}", launch.name),
            format!("-bind={ip}"),
            format!("-client={ip}"),
            format!("-config-file={}", config_file.display()),
        ]);
        // With a data directory, even a `-dev` agent would write its registrations to the disk.
        if !launch.flags.iter().any(|flag| flag == "-dev") {
            command.push(format!("-data-dir={}", data_directory.display()));
        }
        command.extend(launch.flags);
        command.extend_from_slice(&program.flags);

        let daemon = Daemon::spawn(bench, command)?;
        Ok(Self { name: launch.name, ip, data_directory, daemon })
    }

    /// Starts a single-server cluster, and waits until the server is the leader.
    pub(crate) async fn start_single(
        bench: &Bench,
        program: &Program,
        launch: Launch,
    ) -> Result<Self> {
        let agent = Self::spawn(bench, program, launch)?;
        let has_leader = async || {
            ensure!(agent.get("/v1/status/leader").await? != "", "no leader");
            Ok(())
        };
        agent.daemon.wait_until(has_leader).await?;
        Ok(agent)
    }

    pub(crate) fn http(&self) -> SocketAddr {
        SocketAddr::from((self.ip, 8500))
    }

    pub(crate) fn dns(&self) -> SocketAddr {
        SocketAddr::from((self.ip, 8600))
    }

    pub(crate) fn rpc(&self) -> SocketAddr {
        SocketAddr::from((self.ip, 8300))
    }

    pub(crate) async fn connect(&self) -> Result<Connection> {
        Connection::open(self.http()).await
    }

    /// Reads JSON over a new connection.
    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        let response = self.connect().await?.get(path).await?;
        Ok(serde_json::from_slice(response.body())?)
    }

    /// Reads a JSON array over a new connection.
    pub(crate) async fn list(&self, path: &str) -> Result<Vec<Value>> {
        serde_json::from_value(self.get(path).await?).with_context(|| format!("GET {path}"))
    }

    /// Writes one registration to the catalog, and retries until it is acknowledged.
    pub(crate) async fn register(&self, body: String) -> Result<()> {
        let write = async || self.connect().await?.put(CATALOG_REGISTER, body.clone()).await;
        self.daemon.wait_until(write).await
    }

    /// Writes `count` registrations to the catalog concurrently. `body` builds the registration
    /// with the given number.
    pub(crate) async fn register_all(
        &self,
        count: usize,
        body: impl Fn(usize) -> Value,
    ) -> Result<()> {
        let connections =
            connect(std::slice::from_ref(self), count.min(MAX_REGISTERING_CONNECTIONS)).await?;
        let register = async |connection: &mut Connection, number| {
            let body = body(number).to_string();
            connection.put(CATALOG_REGISTER, body).await
        };
        crate::throughput::drive(connections, |number| number < count, register).await?;
        Ok(())
    }

    /// Succeeds if DNS has exactly `count` addresses for `service`.
    pub(crate) async fn expect_addresses(&self, service: &str, count: usize) -> Result<()> {
        let actual = count_addresses(self.dns(), service).await?;
        let name = &self.name;
        ensure!(actual == count, "{name} has {actual} addresses for {service}, not {count}");
        Ok(())
    }
}

/// The path to which [`registration`] is sent.
pub(crate) const CATALOG_REGISTER: &str = "/v1/catalog/register";

/// Builds the JSON body that registers `service` with a passing check on the node `node-{node}`.
/// `node` is also the last byte of the node's address, so it must be below 256.
pub(crate) fn registration(service: &str, node: usize) -> String {
    let body = json!({
        "Node": format!("node-{node}"),
        "Address": format!("10.0.0.{node}"),
        "Service": {"ID": service, "Service": service, "Port": 8080, "Tags": ["bench"]},
        "Check": {
            "CheckID": format!("service:{service}"), "Name": "Service check",
            "Status": "passing", "ServiceID": service,
        },
    });
    body.to_string()
}

/// Queries the A records of a service, and returns the number of answer records.
pub(crate) async fn count_addresses(dns: SocketAddr, service: &str) -> Result<usize> {
    Ok(query_addresses(dns, service).await?.message.answers.len())
}

/// Queries the A records of a service.
pub(crate) async fn query_addresses(dns: SocketAddr, service: &str) -> Result<Answer> {
    let question: Question = format!("{service}.service.consul A").parse()?;
    Ok(send_query(dns, Transport::Udp, &question, scaled(DNS_TIMEOUT)).await?)
}

/// Opens `count` connections, spread evenly over `agents`.
pub(crate) async fn connect<'a>(
    agents: impl IntoIterator<Item = &'a Agent, IntoIter: Clone>,
    count: usize,
) -> Result<Vec<Connection>> {
    let mut connections = Vec::new();
    let targets: Vec<_> = agents.into_iter().cycle().take(count).collect();
    // Connect in batches. Too many simultaneous attempts could overflow a listen backlog, and a
    // dropped attempt is only retried after a second.
    for batch in targets.chunks(CONNECT_BATCH) {
        connections.extend(try_join_all(batch.iter().map(|agent| agent.connect())).await?);
    }
    Ok(connections)
}

pub(crate) fn total_cpu(agents: &[Agent]) -> Result<Duration> {
    agents.iter().map(|agent| agent.daemon.cpu_time()).sum()
}

/// Waits until the agents have finished their deferred work. Returns the total CPU time that they
/// have used since they started.
pub(crate) async fn wait_until_idle(agents: &[Agent]) -> Result<Duration> {
    // The second value applies in a smoke run, which only checks that the measurement works.
    let window = Duration::from_millis(full_or_smoke(500, 200));
    let limit = scaled(window.mul_f64(IDLE_SHARE * agents.len() as f64));
    let is_idle = async || {
        let before = total_cpu(agents)?;
        tokio::time::sleep(window).await;
        let after = total_cpu(agents)?;
        let used = after.saturating_sub(before);
        ensure!(used <= limit, "not idle: {used:?} of CPU in {window:?}, above {limit:?}");
        Ok(after)
    };
    // Each attempt already sleeps for `window`, so no pause is needed between attempts.
    retry(CONVERGENCE, Duration::ZERO, is_idle).await
}

/// The configuration of every agent that is measured. All other settings are defaults.
fn config(bench: &Bench, program: &Program) -> Value {
    let mut config = json!({
        "log_level": "warn",
        "retry_interval": "1s",
        // All load comes from one address.
        "limits": {"http_max_conns_per_client": 10_000, "rpc_max_conns_per_client": 10_000},
    });
    if program.is_consul {
        // The multiplier scales Raft's timeouts. Consul recommends 1 for production. Its default
        // of 5 is meant for very small machines.
        config["performance"] = json!({"raft_multiplier": 1});
        config["disable_update_check"] = json!(true);
        if bench.smoke {
            // A smoke run must be quick. With the default timers, Consul would take seven seconds
            // to detect each dead agent.
            config["gossip_lan"] = json!({"probe_interval": "400ms", "probe_timeout": "250ms"});
        }
    } else if is_scaled() {
        // `HERALD_TIME_SCALE` is set for a slow environment. Double the election timeout (the
        // default multiplier is 5), which a debug build on a busy machine would otherwise exceed.
        config["performance"] = json!({"raft_multiplier": 10});
    }
    config
}
