//! Joins other agents: once at startup, and again whenever no server is known. A server also joins
//! the other servers of its datacenter in the WAN pool.

use std::net::SocketAddr;
use std::time::Duration;

use herald_config::{Config, Join};
use herald_discover::Source;
use herald_gossip::membership::Membership;
use herald_gossip::pool::{
    JoinFailure, JoinOutcome, JoinTarget, Pool, format_join_failures, retry_join,
};
use herald_gossip::tags::{Role, Server};
use herald_raft::Raft;
use herald_runtime::clock;
use herald_runtime::retry::FailureLog;
use herald_runtime::task::Tasks;
use herald_types::{Datacenter, Member, MemberStatus};

use super::leave::{ExitReason, ExitSignal};

/// Interval between searches for servers that are missing from the WAN pool (see
/// `spawn_flood_join`). A member change also triggers a search.
const FLOOD_INTERVAL: Duration = Duration::from_secs(60);

/// Minimum interval between two searches.
const MIN_FLOOD_INTERVAL: Duration = Duration::from_millis(200);

/// None of the agents listed in `start_join` was reached. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[error("cannot join the {pool} pool: {}", format_join_failures(.failed))]
pub struct JoinError {
    /// `LAN` or `WAN`.
    pub pool: &'static str,
    /// Each target and why it was not reached.
    pub failed: Vec<(JoinTarget, JoinFailure)>,
}

/// A pool that the agent can join.
struct JoinablePool<'a> {
    /// `LAN` or `WAN`.
    name: &'static str,
    join: &'a Join,
    pool: &'a Pool,
}

/// Returns the LAN pool, and then the WAN pool if the agent has one.
fn pools<'a>(config: &'a Config, membership: &'a Membership) -> Vec<JoinablePool<'a>> {
    let lan = JoinablePool { name: "LAN", join: &config.gossip.lan.join, pool: &membership.lan };
    let mut pools = vec![lan];
    if let Some(wan_config) = &config.gossip.wan
        && let Some(pool) = &membership.wan
    {
        pools.push(JoinablePool { name: "WAN", join: &wan_config.join, pool });
    }
    pools
}

/// Joins `targets`, and ignores the user events from before the join.
async fn join_targets(pool: &Pool, targets: &[JoinTarget]) -> JoinOutcome {
    let ignore_old = true;
    pool.join(targets, ignore_old).await
}

/// Replaces each `exec=…` or `provider=…` entry with the addresses that it finds. `Pool::join` does
/// not do this itself, because its targets may come from an HTTP request, which must not be able to
/// run a program.
pub(super) async fn discover(configured: &[JoinTarget]) -> Vec<JoinTarget> {
    let mut targets = Vec::new();
    for target in configured {
        // Any other entry is a plain address. `parse` does not fail here, because loading the
        // configuration has rejected invalid entries.
        let Ok(Some(source)) = Source::parse(target) else {
            targets.push(target.clone());
            continue;
        };
        match source.addresses().await {
            Ok(addresses) => {
                tracing::debug!("{source} finds {addresses:?}");
                targets.extend(addresses);
            }
            Err(error) => {
                tracing::warn!("cannot get addresses to join from {source}: {error}");
            }
        }
    }
    targets
}

/// Joins the agents listed in `start_join`. At least one of them must be reached.
///
/// # Errors
/// In one of the pools, none of the listed agents was reached.
pub(super) async fn start_join(config: &Config, membership: &Membership) -> Result<(), JoinError> {
    for JoinablePool { name, join, pool } in pools(config, membership) {
        if join.start.is_empty() {
            continue;
        }
        let targets = discover(&join.start).await;
        let JoinOutcome { reached, failed } = join_targets(pool, &targets).await;
        if reached == 0 {
            return Err(JoinError { pool: name, failed });
        }
        tracing::info!("joined the {name} pool through {reached} agents");
    }
    Ok(())
}

/// Runs `retry_join` in the background, and makes the agent exit if every attempt fails. After a
/// success, the agent joins again whenever it knows no server, because the configured host names
/// may now resolve to new servers.
///
/// A server joins the WAN pool only once it is in a Raft cluster. Before that it cannot distinguish
/// its own datacenter from another of the same name.
pub(super) fn spawn_retry_join(
    config: &Config,
    membership: &Membership,
    raft: Option<&Raft>,
    exit: &ExitSignal,
    tasks: &Tasks,
) {
    for JoinablePool { name, join, pool } in pools(config, membership) {
        if join.retry.is_empty() {
            continue;
        }
        let join = join.clone();
        let pool = pool.clone();
        let exit = exit.clone();
        let waits_for_raft = name == "WAN";
        let status = if waits_for_raft { raft.map(Raft::subscribe_status) } else { None };
        tasks.spawn_named("retry-join", async move {
            if let Some(mut status) = status {
                // The wait fails only if Raft has stopped. Try to join regardless.
                drop(status.wait_for(|status| status.is_initialized()).await);
            }
            let targets = || discover(&join.retry);
            match retry_join(&pool, targets, join.interval, join.max_attempts).await {
                Ok(reached) => {
                    tracing::info!("joined the {name} pool through {reached} agents");
                    rejoin_when_isolated(name, &join, &pool).await;
                }
                Err(error) => {
                    let reason = format!("cannot join the {name} pool: {error}");
                    exit.trigger(ExitReason::Failed(reason));
                }
            }
        });
    }
}

/// Rejoins whenever no other server is known, at most once per `retry_interval`. Returns when the
/// pool stops.
async fn rejoin_when_isolated(name: &str, join: &Join, pool: &Pool) {
    let mut members_changed = pool.members_changed();
    let mut next_attempt = clock::now();
    let mut failure_log = FailureLog::default();
    loop {
        // Mark all member changes as seen before reading the members, so that a change in between
        // wakes the `select!` below.
        members_changed.mark_unchanged();
        let is_isolated = !knows_server(&pool.members(), pool.name());
        if !is_isolated {
            failure_log.reset();
        }
        if is_isolated && next_attempt <= clock::now() {
            let targets = discover(&join.retry).await;
            let JoinOutcome { reached, failed } = join_targets(pool, &targets).await;
            next_attempt = clock::now() + join.interval;
            if reached == 0 {
                failure_log.failed(|| {
                    let interval = join.interval;
                    let reasons = format_join_failures(&failed);
                    tracing::info!(
                        "no other server is left in the {name} pool, and retry_join reached no \
                         agent; retrying every {interval:?}: {reasons}"
                    );
                });
            }
            // The join took time and may have changed the members, so check again.
            continue;
        }
        tokio::select! {
            () = tokio::time::sleep_until(next_attempt), if is_isolated => {}
            changed = members_changed.changed() => if changed.is_err() {
                return;
            }
        }
    }
}

/// Returns whether a server other than `local` is alive.
fn knows_server(members: &[Member], local: &str) -> bool {
    members
        .iter()
        .filter(|member| member.status == MemberStatus::Alive)
        .any(|member| member.name != local && Role::from_tags(&member.tags) == Role::Server)
}

/// Spawns a task that joins, in the WAN pool, each server of this datacenter that is known only in
/// the LAN pool. Consul calls this flood joining.
pub(super) fn spawn_flood_join(datacenter: Datacenter, membership: &Membership, tasks: &Tasks) {
    let Some(wan) = membership.wan.clone() else {
        return;
    };
    let lan = membership.lan.clone();
    tasks.spawn_named("flood-join", async move {
        let mut members_changed = lan.members_changed();
        loop {
            members_changed.mark_unchanged();
            let targets = missing_from_wan(&datacenter, &lan.members(), &wan.members());
            if !targets.is_empty() {
                let JoinOutcome { failed, .. } = join_targets(&wan, &targets).await;
                for (target, reason) in failed {
                    tracing::debug!("cannot join {target} in the WAN pool, will retry: {reason}");
                }
            }
            // A flapping member must not turn this into a busy loop.
            tokio::time::sleep(MIN_FLOOD_INTERVAL).await;
            let wakeup = tokio::time::timeout(FLOOD_INTERVAL, members_changed.changed()).await;
            let has_pool_stopped = matches!(wakeup, Ok(Err(_)));
            if has_pool_stopped {
                return;
            }
        }
    });
}

/// Returns the WAN addresses of the servers of `datacenter` that are alive in the LAN pool but not
/// in the WAN pool.
fn missing_from_wan(datacenter: &Datacenter, lan: &[Member], wan: &[Member]) -> Vec<JoinTarget> {
    let alive = |member: &&Member| member.status == MemberStatus::Alive;
    let is_in_wan = |name: &str| wan.iter().filter(alive).any(|member| member.name == name);
    lan.iter()
        .filter(alive)
        .filter_map(Server::from_member)
        .filter(|server| server.datacenter == *datacenter)
        // Members of the WAN pool are named `node.datacenter`.
        .filter(|server| !is_in_wan(&format!("{}.{datacenter}", server.name)))
        .filter_map(|server| {
            let port = server.wan_join_port?;
            Some(SocketAddr::new(server.address.ip(), port).to_string())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use herald_gossip::transport::ResolveError;

    use super::*;
    use herald_gossip::tags::{AgentTags, ServerTags};
    use herald_types::NodeId;

    /// Builds an alive server whose tags advertise `wan_join_port` as its WAN gossip port.
    fn server(node: &str, datacenter: &str, wan_join_port: Option<u16>) -> Member {
        let agent = AgentTags {
            node: node.parse().unwrap(),
            id: NodeId::random(),
            datacenter: datacenter.parse().unwrap(),
            version: "0.1.0".to_owned(),
            consul_version: herald_types::CONSUL_VERSION,
            server: Some(ServerTags {
                port: 8300,
                wan_join_port,
                bootstrap: false,
                expect: 0,
                tls: false,
                max_command_kind: 1,
            }),
        };
        Member {
            name: node.to_owned(),
            address: [127, 0, 0, 1].into(),
            port: 8301,
            tags: agent.lan_tags().into(),
            status: MemberStatus::Alive,
            // The minimum, maximum and current protocol version of memberlist, then of serf.
            versions: [1, 5, 2, 2, 5, 4],
        }
    }

    #[test]
    fn lan_servers_missing_from_wan_are_joined() {
        let datacenter: Datacenter = "dc1".parse().unwrap();
        // Each member has a different WAN port, which identifies it in the resulting targets.
        let mut failed = server("failed", "dc1", Some(3));
        failed.status = MemberStatus::Failed;
        let mut client = server("client", "dc1", Some(6));
        std::sync::Arc::make_mut(&mut client.tags).insert("role".to_owned(), "node".to_owned());
        let mut v6 = server("v6", "dc1", Some(7));
        v6.address = "::1".parse().unwrap();
        let lan = [
            server("known", "dc1", Some(1)),
            server("gone", "dc1", Some(2)),
            failed,
            server("other", "dc2", Some(4)),
            server("alone", "dc1", None),
            client,
            v6,
        ];
        let mut known = server("known.dc1", "dc1", None);
        let mut gone = server("gone.dc1", "dc1", None);
        gone.status = MemberStatus::Failed;
        // The targets are `gone`, which has failed in the WAN pool, and `v6`, which is not in it.
        let targets = missing_from_wan(&datacenter, &lan, &[known.clone(), gone]);
        assert_eq!(targets, ["127.0.0.1:2", "[::1]:7"]);
        // A WAN member of another datacenter does not match, so `known` becomes a target too.
        known.name = "known.dc2".to_owned();
        assert_eq!(missing_from_wan(&datacenter, &lan, &[known]).len(), 3);
    }

    #[test]
    fn only_another_alive_server_counts_as_known() {
        let mut other = server("other", "dc1", None);
        let mut client = server("client", "dc1", None);
        std::sync::Arc::make_mut(&mut client.tags).insert("role".to_owned(), "node".to_owned());
        let local = server("own", "dc1", None);
        assert!(knows_server(&[local.clone(), other.clone()], "own"));
        other.status = MemberStatus::Failed;
        assert!(!knows_server(&[local, client, other], "own"));
    }

    #[test]
    fn a_failed_join_names_each_target() {
        let failed = vec![
            ("a".to_owned(), ResolveError::NoAddresses("a".to_owned()).into()),
            ("b:1".to_owned(), JoinFailure::Remote("refused".to_owned())),
        ];
        let error = JoinError { pool: "LAN", failed };
        let text =
            "cannot join the LAN pool: a: lookup a: no such host; b:1: remote error: refused";
        assert_eq!(error.to_string(), text);
    }
}
