//! The procedures of `docs/operating.md`. A plan schedules them like faults.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use futures_util::FutureExt as _;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::sleep;

use herald_http_client::{Method, require_ok};
use herald_runtime::fs::{self, File};

use super::client::{CallError, Client};
use crate::agent::AgentHost;
use crate::datacenter::Datacenter;
use crate::plan::{Fault, FaultKind};
use crate::report::Property;
use crate::settings::{DATA_DIR, raft_directory};
use crate::shell::Shell;
use crate::world::{RPC_PORT, World, ip_of};

const KEYRING_PATH: &str = "/v1/operator/keyring";
/// How long the operator repeats a step that must succeed. All faults end long before that.
const STEP_LIMIT: Duration = Duration::from_secs(240);

/// A procedure that an operator has begun.
pub(crate) struct Procedure {
    has_ended: Arc<AtomicBool>,
}

struct Operator {
    fault: Fault,
    /// The agent that the operator uses first.
    agent: usize,
    world: World,
    shell: Shell,
}

/// Why a step of a procedure has failed.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("not all agents have followed: {0:?}")]
    Keyring(Vec<PoolKeys>),
    #[error("not all servers vote again")]
    Voters,
}

/// How many members of a gossip pool have each key.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PoolKeys {
    keys: BTreeMap<String, usize>,
    primary_keys: BTreeMap<String, usize>,
}

impl Procedure {
    /// Starts a procedure at `agent`. Returns `None` if `fault` is none.
    pub(crate) fn start(fault: Fault, agent: usize, world: &World, shell: &Shell) -> Option<Self> {
        let operator = Operator { fault, agent, world: world.clone(), shell: shell.clone() };
        let steps = match fault.kind {
            FaultKind::TransferLeader => operator.transfer_leader().boxed(),
            FaultKind::Restore => operator.save_and_restore().boxed(),
            FaultKind::RotateGossipKey => operator.rotate_gossip_key().boxed(),
            FaultKind::Recover => operator.recover().boxed(),
            FaultKind::Rebuild => operator.rebuild().boxed(),
            _ => return None,
        };

        let procedure = Self { has_ended: Arc::default() };
        let has_ended = Arc::clone(&procedure.has_ended);
        let world = world.clone();
        world.tasks.clone().spawn(async move {
            match steps.await {
                Ok(()) => {
                    world.count(&format!("{} succeeds", fault.kind));
                    world.note(&format!("#{} succeeds", fault.number));
                }
                Err(error) => world.note(&format!("#{} fails: {error}", fault.number)),
            }
            has_ended.store(true, Ordering::Relaxed);
        });
        Some(procedure)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}

impl Operator {
    async fn transfer_leader(self) -> Result<(), StepError> {
        self.call(Method::POST, "/v1/operator/raft/transfer-leader", Bytes::new()).await.map(drop)
    }

    async fn save_and_restore(self) -> Result<(), StepError> {
        let archive = self.call(Method::GET, "/v1/snapshot", Bytes::new()).await?;
        sleep(self.fault.duration).await;
        self.call(Method::PUT, "/v1/snapshot", archive).await.map(drop)
    }

    /// Installs a new key, makes it the primary one, and puts it into the join secrets.
    async fn rotate_gossip_key(self) -> Result<(), StepError> {
        let key = BASE64.encode(&self.fault.seed.to_be_bytes().repeat(4));
        self.repeat(|| self.change_keyring(Method::POST, &key)).await?;
        self.repeat(|| self.change_keyring(Method::PUT, &key)).await?;
        let renew_secrets = |datacenter: &mut Datacenter| {
            datacenter.secrets = datacenter.hosts[0].read_join_secrets();
        };
        self.shell.run(renew_secrets).await;
        Ok(())
    }

    /// Installs a key with POST, or uses it with PUT, and checks that this has reached every agent.
    /// The request itself succeeds without the agents that are failed. Agents without gossip have no
    /// keyring.
    async fn change_keyring(&self, method: Method, key: &str) -> Result<(), StepError> {
        self.call(method.clone(), KEYRING_PATH, json!({"Key": key}).to_string().into()).await?;

        let pools: Vec<PoolKeys> = Client::new(&self.world, self.agent).get(KEYRING_PATH).await?;
        let mut members = 0;
        for pool in &pools {
            let keys = if method == Method::POST { &pool.keys } else { &pool.primary_keys };
            members += keys.get(key).unwrap_or(&0);
        }
        let cluster = &self.world.cluster;
        let wan_members = (0..cluster.agents()).filter(|agent| cluster.is_server(*agent)).count();
        if members != cluster.agents() - cluster.without_gossip.len() + wan_members {
            return Err(StepError::Keyring(pools));
        }
        Ok(())
    }

    /// Loses a majority of the servers, and recovers the others. The lost ones return with their logs.
    async fn recover(self) -> Result<(), StepError> {
        let count = self.world.cluster.servers;
        let mut survivors: Vec<_> =
            (0..count).map(|offset| (self.agent + offset) % count).collect();
        let lost = survivors.split_off(count / 2);
        let stopped = lost.clone();
        let lose_majority = move |datacenter: &mut Datacenter| {
            datacenter.set_recovering(true);
            for host in &mut datacenter.hosts[..count] {
                host.kill();
            }
            for server in stopped {
                datacenter.hosts[server].holds += 1;
            }
            let peers: Value =
                survivors.iter().map(|server| peer(&datacenter.hosts[*server])).collect();
            for server in survivors {
                write_peers(&datacenter.hosts[server], &peers);
            }
        };
        self.shell.run(lose_majority).await;

        sleep(self.fault.duration).await;
        for server in lost {
            self.shell.run(move |datacenter| datacenter.hosts[server].holds -= 1).await;
        }
        self.finish_recovery().await
    }

    /// Saves a snapshot, starts all servers without their logs, and restores the snapshot.
    async fn rebuild(self) -> Result<(), StepError> {
        let archive = self.call(Method::GET, "/v1/snapshot", Bytes::new()).await?;
        self.world.state().has_been_rebuilt = true;
        self.world.note("all servers lose their logs");
        let count = self.world.cluster.servers;
        let wipe_servers = move |datacenter: &mut Datacenter| {
            datacenter.set_recovering(true);
            datacenter.awaits_restore = true;
            for host in &mut datacenter.hosts[..count] {
                host.kill();
                host.wipe(&raft_directory());
            }
        };
        self.shell.run(wipe_servers).await;

        sleep(self.fault.duration).await;
        self.repeat(|| self.call(Method::PUT, "/v1/snapshot", archive.clone())).await?;
        self.finish_recovery().await
    }

    async fn finish_recovery(&self) -> Result<(), StepError> {
        let try_finish = |datacenter: &mut Datacenter| {
            if !datacenter.is_at_full_strength() {
                return Err(StepError::Voters);
            }
            datacenter.set_recovering(false);
            Ok(())
        };
        self.repeat(|| self.shell.run(try_finish)).await
    }

    /// Repeats a step that the operator cannot give up. If it never succeeds, the run fails.
    async fn repeat<T, F: Future<Output = Result<T, StepError>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, StepError> {
        let result = self.world.eventually(STEP_LIMIT, step).await;
        if let Err(error) = &result {
            let details = format!("{}: {error}", self.fault.kind);
            self.world.check(Err(Property::ProceduresSucceed.violated(details)));
        }
        result
    }

    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, StepError> {
        let response = Client::new(&self.world, self.agent).send(method, path, body).await?;
        Ok(require_ok(response).map_err(CallError::from)?.body)
    }
}

/// Returns a server's entry in `peers.json`.
fn peer(host: &AgentHost) -> Value {
    let read = host.machine.administer(|| fs::read_to_string(Path::new(DATA_DIR).join("node-id")));
    let id = read.expect("a server that has run has an ID");
    json!({"id": id.trim(), "address": format!("{}:{RPC_PORT}", ip_of(host.number))})
}

fn write_peers(host: &AgentHost, peers: &Value) {
    let path = raft_directory().join("peers.json");
    let written = host.machine.administer(|| {
        fs::write(&path, peers.to_string())?;
        File::open(&path)?.sync_all()?;
        fs::sync_name(&path)
    });
    written.expect("a server that has run has a Raft directory");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    #[tokio::test(start_paused = true)]
    async fn step_that_never_succeeds_is_a_violation() {
        let world = World::example();
        let fault = Plan::new(0).faults[0];
        let operator = Operator { fault, agent: 0, world: world.clone(), shell: Shell::default() };
        let step = || async {
            world.advance(STEP_LIMIT / 3);
            Err::<(), _>(StepError::Voters)
        };

        operator.repeat(step).await.unwrap_err();

        assert_eq!(world.report().violation.unwrap().property, Property::ProceduresSucceed);
    }
}
