//! Starts the agent under systemd, and waits until it is ready.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde::de::IgnoredAny;
use tokio::time::sleep;

use herald_config::Config;
use herald_http_client::{HttpClient, encode};
use herald_runtime::clock;
use herald_trust::Member;

use super::options::DEFAULT_CONFIG_DIR;

const UNIT: &str = "herald.service";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A shorter wait is not worth a line.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// Enables and starts the unit, unless it runs already. Returns false if no unit reads `config_dir`.
pub(super) fn start(config_dir: &Path) -> Result<bool> {
    // sd_booted(3) makes the same test.
    if config_dir != Path::new(DEFAULT_CONFIG_DIR) || !Path::new("/run/systemd/system").exists() {
        return Ok(false);
    }
    let systemctl = |arguments: &[&str]| {
        Command::new("systemctl").args(arguments).arg(UNIT).output().context("cannot run systemctl")
    };
    if !systemctl(&["cat"])?.status.success() {
        return Ok(false);
    }
    let output = systemctl(&["enable", "--now", "--quiet", "--no-ask-password"])?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "Error starting {UNIT}: {}", message.trim());
    Ok(true)
}

/// Waits until the agent's node is in the catalog, and says what it waits for.
pub(super) async fn wait_until_ready(
    config: &Config,
    member: &Member,
    limit: Duration,
) -> Result<()> {
    // Without HTTP, systemd's word has to do.
    let Some(address) = config.http.listen.first() else {
        return Ok(());
    };
    let token = member.tokens().agent.to_string();
    let client = HttpClient::new(address.to_string().parse()?, Some(token), REQUEST_TIMEOUT);
    let started = clock::now();
    let mut reported = "";
    while let Some(missing) = find_missing(&client, config.identity.node.as_str()).await {
        if started.elapsed() >= limit {
            bail!("The agent runs, but still waits for {missing}. See `journalctl -u herald`.");
        }
        if started.elapsed() >= QUIET_TIME && missing != reported {
            eprintln!("Waiting for {missing}.");
            reported = missing;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn find_missing(client: &HttpClient, node: &str) -> Option<&'static str> {
    let Ok(leader) = client.get::<String>("/v1/status/leader").await else {
        return Some("contact with a server, on the ports 8300 and 8301");
    };
    if leader.is_empty() {
        return Some("the servers to elect a leader");
    }
    let path = format!("/v1/catalog/node/{}", encode(node));
    match client.get::<Option<IgnoredAny>>(&path).await {
        Ok(Some(_)) => None,
        _ => Some("its node to appear in the catalog"),
    }
}
