//! The background tasks of a closed cluster's servers.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use herald_runtime::retry::FailureLog;
use herald_runtime::task::Tasks;
use herald_store::catalog::{Deregistration, Operation};

use crate::keys::{Keys, Stage};
use crate::member::Member;
use crate::protocol::Failure;
use crate::registrar::Registrar;
use crate::tables::{Machine, Row as _, keys_scope, stored_keys};

/// How often a server tries to store its own record, which its DNS may be waiting for.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often a server checks its own record, and the leader forgets what has expired.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(3_600);
/// The time from the removal of a gossip key to that of the members which had only that key.
const EVICTION_DELAY: Duration = Duration::from_secs(2);

/// Starts the tasks of a server.
pub fn start_duties(registrar: &Arc<Registrar>, tasks: &Tasks) {
    tasks.spawn_named("evictions", evict(Arc::clone(registrar)));
    if registrar.installer.member().is_home_server() {
        tasks.spawn_named("machine-records", maintain_records(Arc::clone(registrar)));
        tasks.spawn_named("stored-keys", follow_stored_keys(Arc::clone(registrar)));
        tasks.spawn_named("restored-nodes", evict_after_restores(Arc::clone(registrar)));
        tasks.spawn_named("key-stages", advance_stages(Arc::clone(registrar)));
    }
}

async fn maintain_records(registrar: Arc<Registrar>) {
    // The version with which this server has started, whatever it has learned since.
    let first_version = registrar.installer.member().grant.keys.version;
    let mut failure_log = FailureLog::default();
    loop {
        let member = registrar.installer.member();
        let storing = registrar.transact(|registry| {
            registry.initialize(member.founding.as_ref(), first_version);
            registry.renew(&member.credential())
        });
        match storing.await {
            Ok(_) => {}
            Err(Failure::Refused(reason)) => {
                tracing::error!("the cluster refuses this server: {reason}");
            }
            Err(Failure::Unavailable(reason)) => {
                if registrar.api.freshness().has_leader() {
                    failure_log.failed(|| {
                        tracing::info!("cannot store this server's record yet: {reason}");
                    });
                }
                sleep(RETRY_DELAY).await;
                continue;
            }
        }
        registrar.api.access().is_storing_tokens.send_replace(false);
        end_founding(&registrar);

        sleep(UPKEEP_INTERVAL).await;
        if registrar.api.is_leader() {
            let forgetting = registrar.transact(|registry| {
                registry.forget_expired();
                Ok(())
            });
            // The next round finds the same rows.
            drop(forgetting.await);
        }
    }
}

fn end_founding(registrar: &Registrar) {
    loop {
        let member = registrar.installer.member();
        if member.founding.is_none() {
            return;
        }
        let mut founded = Member::clone(&member);
        founded.founding = None;
        registrar.installer.replace(&member, founded);
    }
}

/// Uses each new version in this server's state.
async fn follow_stored_keys(registrar: Arc<Registrar>) {
    let mut changes = registrar.reader.watch(&keys_scope());
    let mut failure_log = FailureLog::default();
    loop {
        let member = registrar.installer.member();
        if let Some(keys) = stored_keys(&registrar.reader.state())
            && keys.shared.version > member.grant.keys.version
            && !keys.server.is_locked_out(&member.grant.identity.holder())
        {
            match member.reissue(&member.application, keys) {
                Ok(renewed) => {
                    registrar.installer.replace(&member, renewed);
                    continue;
                }
                Err(error) => {
                    failure_log
                        .failed(|| tracing::error!("cannot use the cluster's keys: {error}"));
                }
            }
        }
        changes.changed().await;
    }
}

/// As the leader, ends each stage of a replacement once the agents have had their time.
async fn advance_stages(registrar: Arc<Registrar>) {
    let Registrar { api, reader, .. } = &*registrar;
    let mut changes = reader.watch(&keys_scope());
    loop {
        let stored = stored_keys(&reader.state());
        let Some(keys) = stored.filter(|keys| !keys.server.is_settled()) else {
            changes.changed().await;
            continue;
        };
        let datacenters = api.datacenters().map_or(1, |datacenters| datacenters.len());
        let stage_time = Keys::stage_time(reader.peek(|state| state.trust.count()), datacenters);
        // A new leader starts the time again, because agents may not have reached any server.
        let was_leader = api.is_leader();
        if timeout(stage_time, changes.changed()).await.is_err() && was_leader {
            let advancing = registrar.transact(|registry| {
                registry.advance(keys.shared.version);
                Ok(())
            });
            if advancing.await.is_ok() && keys.server.stage == Stage::Exclusive {
                tracing::info!("the cluster accepts only its new keys now");
            }
        }
    }
}

/// As the leader, removes the machines that have been locked out of this datacenter. They would
/// otherwise stay as failed members.
async fn evict(registrar: Arc<Registrar>) {
    let mut members = registrar.installer.subscribe();
    let prefix = format!("{}/", registrar.api.datacenter());
    // Only a version that has just arrived is surely current. Later, another machine may have the name.
    while members.changed().await.is_ok() {
        let Some(keys) = members.borrow_and_update().grant.server_keys.clone() else {
            return;
        };
        if keys.evicted.is_empty() {
            continue;
        }
        if keys.stage == Stage::Exclusive {
            // Until the other agents have dropped the old key, the machine can refute its removal.
            sleep(EVICTION_DELAY).await;
        }
        for node in keys.evicted.iter().filter_map(|name| name.strip_prefix(&prefix)) {
            remove_node(&registrar, node, keys.stage).await;
        }
    }
}

/// As the leader, removes what a restore has brought back of machines that are locked out.
async fn evict_after_restores(registrar: Arc<Registrar>) {
    let reader = &registrar.reader;
    let prefix = format!("{}/", registrar.api.datacenter());
    // A restore wakes every watcher.
    let mut changes = reader.watch(&keys_scope());
    let mut handled = reader.peek(|state| state.cluster.restored_at());
    loop {
        changes.changed().await;
        let restored_at = reader.peek(|state| state.cluster.restored_at());
        if restored_at == handled {
            continue;
        }
        handled = restored_at;
        let Some(keys) = stored_keys(&reader.state()) else {
            continue;
        };
        for name in keys.server.lock_outs.keys() {
            let has_successor = Machine::find(&reader.state(), name).is_some();
            if !has_successor && let Some(node) = name.strip_prefix(&prefix) {
                remove_node(&registrar, node, Stage::Settled).await;
            }
        }
    }
}

/// After a failure, the node stays as a failed one, which `herald force-leave` removes.
async fn remove_node(registrar: &Registrar, node: &str, stage: Stage) {
    if !registrar.api.is_leader() {
        return;
    }
    let lan = &registrar.membership.lan;
    for member in lan.members().iter() {
        if stage == Stage::Exclusive && member.name.eq_ignore_ascii_case(node) {
            let prune = false;
            drop(lan.force_leave(&member.name, prune).await);
        }
    }
    if let Ok(name) = node.parse()
        && registrar.reader.catalog().node(&name).is_some()
    {
        let removal = Operation::Deregister(Deregistration::Node(name));
        drop(registrar.api.commit(vec![removal.into()]).await);
    }
}
