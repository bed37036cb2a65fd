//! Runs `herald agent` as the one server of a cluster, and reads its metrics.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use herald::clock::monotonic;
use serde_json::json;

use super::connection::Connection;
use super::rpc;

/// The loopback address of this bench.
pub(super) const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 23);

/// The service that is asked for. It has three instances, each on a node of its own.
pub(super) const SERVICE: &str = "web";

/// The name of [`SERVICE`] in DNS.
pub(super) const NAME: &str = "web.service.consul";

/// Longest wait for the agent to lead.
const START: Duration = Duration::from_secs(30);

/// The agent's process, which ends with this.
pub(super) struct Agent {
    pub(super) ports: Ports,
    /// Its agent RPC and its CPU time.
    pub(super) process: rpc::Server,
    child: Child,
}

/// The addresses of DNS and HTTP.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub(super) dns: SocketAddr,
    pub(super) http: SocketAddr,
}

/// The UDP queries that the agent has not answered, by its own metrics.
#[derive(Clone, Copy)]
pub(super) struct Counts {
    pub(super) shed: u64,
    pub(super) kernel_drops: u64,
}

impl Agent {
    /// Starts `command` with its data in `directory`, and registers [`SERVICE`] once it leads.
    pub(super) fn start(
        command: &[String],
        directory: &Path,
        recursor: SocketAddr,
    ) -> Result<Self> {
        let [dns, http, server, serf] = free_addresses()?;
        let config = json!({
            "server": true, "bootstrap": true, "node_name": "bench", "log_level": "error",
            "data_dir": directory.join("data"), "bind_addr": ADDRESS, "client_addr": ADDRESS,
            "recursors": [recursor],
            "ports": {
                "dns": dns.port(), "http": http.port(), "server": server.port(),
                "serf_lan": serf.port(), "serf_wan": -1,
            },
        });
        let file = directory.join("agent.json");
        std::fs::write(&file, config.to_string())?;
        let (program, arguments) = command.split_first().context("HERALD is missing")?;
        let child = Command::new(program)
            .args(arguments)
            .args(["agent", "-config-file"])
            .arg(file)
            .stdout(Stdio::null())
            .spawn()
            .with_context(|| program.clone())?;
        let mut agent = Self {
            ports: Ports { dns, http },
            process: format!("herald={}@{server}", child.id()).parse()?,
            child,
        };
        let begin = monotonic();
        // A registration succeeds once the agent listens and leads.
        while let Err(error) = block_on(register(http)) {
            let may_start = agent.child.try_wait()?.is_none() && begin.elapsed() < START;
            ensure!(may_start, "the agent does not start: {error:#}");
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(agent)
    }

    pub(super) fn counts(&self) -> Result<Counts> {
        let answer = block_on(async {
            let mut connection = Connection::open(self.ports.http).await?;
            connection.get("/v1/agent/metrics?format=prometheus").await
        })?;
        let text = str::from_utf8(answer.body())?;
        let count = |name: &str| -> Result<u64> {
            let value = text.lines().find_map(|line| line.strip_prefix(name));
            Ok(value
                .with_context(|| format!("no metric {name}"))?
                .trim()
                .parse()?)
        };
        Ok(Counts {
            shed: count("herald_dns_shed_total{transport=\"udp\"}")?,
            kernel_drops: count("herald_dns_kernel_drops_total")?,
        })
    }
}

impl Counts {
    pub(super) fn since(self, before: Self) -> Self {
        Self {
            shed: self.shed - before.shed,
            kernel_drops: self.kernel_drops - before.kernel_drops,
        }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // Both fail only if it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs `work` on a runtime of this thread alone.
pub(super) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build()?.block_on(work)
}

fn free_addresses() -> Result<[SocketAddr; 4]> {
    // All are held at once, so that they differ.
    let bind = || TcpListener::bind((ADDRESS, 0));
    let held = [bind()?, bind()?, bind()?, bind()?];
    let [dns, http, server, serf] = held.each_ref().map(TcpListener::local_addr);
    Ok([dns?, http?, server?, serf?])
}

async fn register(http: SocketAddr) -> Result<()> {
    let mut connection = Connection::open(http).await?;
    for node in 1..=3 {
        let body = json!({
            "Node": format!("node-{node}"), "Address": format!("10.0.1.{node}"),
            "Service": {"Service": SERVICE, "Port": 8_080},
        });
        connection
            .put("/v1/catalog/register", body.to_string())
            .await?;
    }
    Ok(())
}
