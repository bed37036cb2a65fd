//! `herald demo -cluster`: three servers and a client agent in this process, on free ports.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use herald_agent::Agent;
use herald_config::{Config, Flags};
use herald_http_client::HttpClient;
use herald_runtime::fs::{PRIVATE_DIRECTORY, create_dir_all};

use super::shop::Shop;
use crate::cli::interrupt::InterruptListener;
use crate::cli::print;

const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const CLIENT: &str = "client-1";
/// Timeout for the bootstrap, and for each request.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs until it is interrupted, and leaves no files behind.
pub(super) async fn run() -> Result<()> {
    let mut interruption = InterruptListener::listen()?;
    let directory =
        std::env::temp_dir().join(format!("herald-demo-{:016x}", rand::random::<u64>()));
    create_dir_all(&directory, PRIVATE_DIRECTORY)
        .with_context(|| format!("cannot create {}", directory.display()))?;

    let mut agents = Vec::new();
    let result = async {
        // A start is not interrupted, because only an agent that has started can be stopped.
        start_agents(&directory, &mut agents).await?;
        tokio::select! {
            result = show(&agents) => result,
            () = interruption.wait() => Ok(()),
        }
    }
    .await;

    futures_util::future::join_all(agents.into_iter().map(Agent::stop)).await;
    std::fs::remove_dir_all(&directory)
        .with_context(|| format!("cannot remove {}", directory.display()))?;
    result
}

async fn start_agents(directory: &Path, agents: &mut Vec<Agent>) -> Result<()> {
    print("Starting three servers and a client agent.\n");
    for name in SERVERS.into_iter().chain([CLIENT]) {
        let pools = agents.iter().filter_map(Agent::membership);
        let peers: Vec<_> = pools.map(|membership| membership.lan.address()).collect();
        let settings = settings(name, &directory.join(name), &peers);
        let variable = Some(("the demo's settings".to_owned(), settings.to_string()));
        let config = Config::load(&Flags { variable, ..Flags::default() })?;
        agents.push(Agent::start(&config).await.with_context(|| format!("cannot start {name}"))?);
    }
    Ok(())
}

fn settings(name: &str, data_dir: &Path, peers: &[SocketAddr]) -> Value {
    let mut settings = json!({
        "node_name": name,
        "data_dir": data_dir,
        "bind_addr": "127.0.0.1",
        "retry_join": peers,
        "ui": true,
        "ports": {"dns": 0, "http": 0, "serf_lan": 0, "serf_wan": 0, "server": 0},
        "dns_config": {"callers": {"report_interval": "2s"}},
    });
    if name != CLIENT {
        settings["server"] = true.into();
        settings["bootstrap_expect"] = SERVERS.len().into();
        settings["snapshots"] = json!({"dir": data_dir.join("snapshots")});
    }
    settings
}

/// Runs the services. Returns only if they cannot be set up.
async fn show(agents: &[Agent]) -> Result<()> {
    let http = *agents[0].http_addresses().first().context("HTTP is disabled")?;
    let resolvers: Vec<_> = agents.iter().flat_map(Agent::dns_addresses).copied().collect();
    let dns = *resolvers.last().context("DNS is disabled")?;
    let all_joined = async {
        while agents[0].state().catalog().node_count() < agents.len() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(TIMEOUT, all_joined).await.context("the cluster has not formed")?;

    let client = HttpClient::new(http.to_string().parse()?, None, TIMEOUT);
    let shop = Shop::open(client, resolvers).await?;
    print(
        "A simulated web shop is running. One service is down, one flaps, and one is being deployed.\n",
    );
    print(&format!(
        "\nConsole: http://{http}/ui/\n\n\
         Or try these commands in another terminal. Press ^C to stop the cluster.\n\n\
         export HERALD_HTTP_ADDR={http}\n\
         herald status\n\
         herald dns callers payments\n\
         herald explain search.service.consul\n\
         dig @{} -p {} api.service.consul SRV\n",
        dns.ip(),
        dns.port()
    ));
    shop.run().await;
    Ok(())
}
