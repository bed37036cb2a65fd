//! Turns `start_join` and `retry_join` into the servers that an agent without gossip dials.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::time::{sleep, timeout};

use herald_config::{Config, Join};
use herald_gossip::pool::JoinTarget;
use herald_gossip::transport::resolve;
use herald_presence::Presence;
use herald_runtime::clock;
use herald_runtime::net::TcpStream;
use herald_runtime::retry::FailureLog;
use herald_runtime::task::Tasks;

use crate::StartError;
use crate::join::discover;
use crate::leave::{ExitReason, ExitSignal};

/// Timeout for resolving a name, and for a test connection.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How often names are resolved while the agent has no server. Its node would fail long before the
/// default `retry_interval` is over.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(2);

/// Gives `presence` its seeds, and looks them up again while it has no server. Makes the agent exit
/// if `retry_max` attempts reach none.
pub(super) fn start(config: &Config, presence: &Arc<Presence>, exit: &ExitSignal, tasks: &Tasks) {
    let join = &config.gossip.lan.join;
    let port = config.identity.server_address.port();
    tasks.spawn_named("retry-join", update_seeds(join.clone(), port, Arc::clone(presence)));

    let Join { interval, max_attempts, .. } = *join;
    if max_attempts == 0 {
        return;
    }
    let presence = Arc::clone(presence);
    let exit = exit.clone();
    tasks.spawn_named("retry-max", async move {
        for _ in 0..max_attempts {
            sleep(interval).await;
            if presence.has_joined() {
                return;
            }
        }
        exit.trigger(ExitReason::Failed(format!("no server joined in {max_attempts} attempts")));
    });
}

async fn update_seeds(join: Join, default_port: u16, presence: Arc<Presence>) {
    let configured = [join.start, join.retry].concat();
    let mut failure_log = FailureLog::default();
    loop {
        // This may call a cloud's API, so it is done at most once per `retry_interval`.
        let targets = discover(&configured).await;
        let discovered_at = clock::now();
        while discovered_at.elapsed() < join.interval {
            let seeds = addresses(&targets, default_port, &mut failure_log).await;
            // A failed lookup must not discard addresses that may still work.
            if !seeds.is_empty() {
                presence.set_seeds(seeds);
            }
            sleep(RESOLVE_INTERVAL).await;
            while presence.is_monitored() {
                failure_log.reset();
                sleep(RESOLVE_INTERVAL).await;
            }
        }
    }
}

/// Fails if `start_join` is set, and none of its servers accepts a connection.
pub(super) async fn require_start_join(config: &Config) -> Result<(), StartError> {
    let targets = &config.gossip.lan.join.start;
    if targets.is_empty() {
        return Ok(());
    }
    let port = config.identity.server_address.port();
    let seeds = addresses(&discover(targets).await, port, &mut FailureLog::default()).await;
    if !is_any_listening(&seeds).await {
        return Err(StartError::NoServer(seeds));
    }
    Ok(())
}

async fn addresses(
    targets: &[JoinTarget],
    default_port: u16,
    failure_log: &mut FailureLog,
) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for target in targets {
        // Strip the optional `NODE/` prefix.
        let host = target.rsplit('/').next().unwrap_or(target);
        match resolve(host, default_port, TIMEOUT).await {
            Ok(found) => addresses.extend(found),
            Err(error) => failure_log.failed(|| tracing::warn!("cannot join {target}: {error}")),
        }
    }
    addresses
}

async fn is_any_listening(addresses: &[SocketAddr]) -> bool {
    let mut attempts = Vec::new();
    for address in addresses {
        attempts.push(Box::pin(TcpStream::connect(*address)));
    }
    // `select_ok` panics on an empty list.
    !attempts.is_empty() && matches!(timeout(TIMEOUT, select_ok(attempts)).await, Ok(Ok(_)))
}
