//! The procedures of `docs/operating.md`. A plan schedules them like faults.

mod closed_cluster;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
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
    #[error(transparent)]
    Command(#[from] herald_trust::Failure),
    #[error("{0} lacks the current keys")]
    Keys(String),
    #[error("not all servers vote again")]
    Voters,
}

impl Procedure {
    /// Starts a procedure at `agent`. Returns `None` if `fault` is none.
    pub(crate) fn start(fault: Fault, agent: usize, world: &World, shell: &Shell) -> Option<Self> {
        let operator = Operator { fault, agent, world: world.clone(), shell: shell.clone() };
        let steps = match fault.kind {
            FaultKind::TransferLeader => operator.transfer_leader().boxed(),
            FaultKind::Restore => operator.save_and_restore().boxed(),
            FaultKind::RotateGossipKey => operator.rotate_keys().boxed(),
            FaultKind::Replace => operator.replace_machine().boxed(),
            FaultKind::Rebuild if world.cluster.is_closed && world.cluster.has_acls => {
                operator.init_from_snapshot().boxed()
            }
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
