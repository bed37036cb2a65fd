//! An agent on its machine, and the service manager that starts and stops it.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::oneshot;

use herald_agent::{Agent, ExitReason, StartError, setup};
use herald_config::{Config, Flags, closed_cluster_store};
use herald_local::Local;
use herald_pki::ClusterCa;
use herald_raft::{Raft, Role};
use herald_runtime::fs;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::{Reader, archive};
use herald_trust::{Files, Keys, Member, stored_keys};

use crate::cluster::PRIMARY;
use crate::machine::Machine;
use crate::network::Network;
use crate::settings::{DATA_DIR, JoinSecrets, raft_directory, settings};
use crate::world::World;

/// How long the service manager waits before it restarts an agent that has failed.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The service manager kills an agent that takes longer than this to stop, as herald's unit does.
const STOP_TIMEOUT: Duration = Duration::from_secs(35);
/// The least time without a process. In it, the kernel closes the old process's connections.
const MIN_DOWNTIME: Duration = Duration::from_millis(5);

/// How an agent is asked to stop.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Signal {
    /// Stop without leaving.
    Stop,
    /// Announce a restart first.
    Restart,
    /// Leave the cluster first.
    Leave,
}

/// The handles of a running server, through which its state is checked.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) raft: Raft,
    pub(crate) state: Reader,
}

/// An agent and its machine.
pub(crate) struct AgentHost {
    pub(crate) number: usize,
    pub(crate) name: String,
    pub(crate) machine: Machine,
    /// Whether a bit has changed in the Raft directory, which may then keep the server from starting.
    pub(crate) has_damaged_log: bool,
    /// Whether the disk fails some writes.
    pub(crate) has_io_errors: bool,
    /// Whether the disk has given the current process a reason to stop Raft.
    may_stop_raft: bool,
    /// The number of faults that keep the agent from starting.
    pub(crate) holds: u32,
    next_start: Duration,
    process: Arc<Mutex<ProcessState>>,
    signal: Option<oneshot::Sender<Signal>>,
    world: World,
}

/// What a process reports to its service manager.
#[derive(Default)]
struct ProcessState {
    server: Option<Server>,
    metrics: Option<Metrics>,
    local: Option<Local>,
    /// Whether the process has ended because Raft did not start.
    has_rejected_log: bool,
    /// Why the process has ended.
    exit: Option<String>,
}

impl AgentHost {
    pub(crate) fn new(number: usize, machine: Machine, world: World) -> Self {
        // The operator has created the parent of the data directory.
        let parent = Path::new(DATA_DIR).parent().expect("the path has a directory");
        let created = machine.enter(|| fs::create_dir_all(parent, fs::SHARED_DIRECTORY));
        created.expect("a new disk accepts writes");
        machine.disk().sync_directories();
        Self {
            number,
            name: world.cluster.name(number),
            machine,
            has_damaged_log: false,
            has_io_errors: false,
            may_stop_raft: false,
            holds: 0,
            next_start: Duration::ZERO,
            process: Arc::default(),
            signal: None,
            world,
        }
    }

    /// Returns how often the agent has been started.
    pub(crate) fn starts(&self) -> u32 {
        self.world.state().agents[self.number].starts
    }

    /// Returns whether the agent has been asked to stop, and still runs.
    pub(crate) fn is_stopping(&self) -> bool {
        self.machine.has_process() && self.signal.is_none()
    }

    /// Returns the handles of a server that is running.
    pub(crate) fn server(&self) -> Option<Server> {
        self.process.lock().server.clone()
    }

    /// Returns whether the agent is in the middle of a sync with the catalog.
    pub(crate) fn is_syncing(&self) -> bool {
        let Some(local) = self.process.lock().local.clone() else {
            return false;
        };
        // A pause has to wait exactly if a sync is in flight.
        pin!(local.pause_sync()).poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Returns the metrics of an agent that is running.
    pub(crate) fn metrics(&self) -> Option<Metrics> {
        self.process.lock().metrics.clone()
    }

    /// Does what `herald init -server` does, with `-restore` if there is a `snapshot`. Returns the join
    /// secrets that it writes.
    pub(crate) fn init(&self, snapshot: Option<&[u8]>) -> JoinSecrets {
        let run = || -> anyhow::Result<JoinSecrets> {
            let files = files();
            let config = load_config(&settings(&self.world.cluster, self.number, None))?;
            let keys = if let Some(snapshot) = snapshot {
                files.0.write(&files.snapshot_file(), snapshot)?;
                let state = archive::read(snapshot, archive::MAX_STATE_BYTES)?.decode()?;
                stored_keys(&state).context("the snapshot has no keys")?
            } else {
                Keys::new(ClusterCa::create()?, PRIMARY, None)
            };
            setup::found(&config, &files, keys, None)?;
            let read = |role| {
                fs::read_to_string(files.secret_file(role)).map(|text| text.trim().to_owned())
            };
            Ok(JoinSecrets {
                server: read(herald_pki::Role::Server)?,
                client: read(herald_pki::Role::Client)?,
            })
        };
        self.machine.administer(run).expect("an operator's commands meet no fault of the disk")
    }

    /// Reads the machine's membership in its closed cluster.
    pub(crate) fn member(&self) -> Option<Member> {
        self.machine.administer(|| files().load().ok().flatten())
    }

    /// Does what a service manager does: notices that the process has ended, and starts it again.
    /// In a closed cluster, a new machine joins with `secrets`.
    pub(crate) fn supervise(&mut self, secrets: Option<&JoinSecrets>, network: &mut Network) {
        let exit = self.process.lock().exit.take();
        if let Some(reason) = exit {
            self.world.note(&format!("{} {reason}", self.name));
            let has_failed = self.signal.is_some();
            let has_rejected_log = self.process.lock().has_rejected_log;
            self.kill();
            if has_rejected_log && self.has_damaged_log {
                self.world.count("a damaged log is rejected");
                self.wipe(&raft_directory());
            }
            if has_failed {
                self.world.count("an agent fails");
                self.next_start = self.world.now() + RESTART_DELAY;
            }
        }

        self.may_stop_raft |= self.has_io_errors || self.has_damaged_log;
        let is_due = self.holds == 0 && self.world.now() >= self.next_start;
        if !self.machine.has_process() && is_due {
            self.start(secrets);
            // The old process's connections linger, and turmoil-net has no `SO_REUSEADDR`.
            network.reset_connections(self.machine.ip);
        }
    }

    /// Does what the guide tells an operator to do with a server on which Raft has stopped. A server
    /// that has stopped without a cause is left alone, so that the run fails.
    pub(crate) fn repair(&mut self) {
        let Some(Server { raft, .. }) = self.server() else {
            return;
        };
        let is_left_out = raft.is_left_out();
        let has_stopped = raft.status().role == Role::Stopped;
        // The last handle must be dropped on its machine.
        drop(raft);
        if is_left_out && self.world.state().is_recovering {
            self.world.count("a server stands down");
            self.world.note(&format!("{} has stood down, and its log is removed", self.name));
            self.kill();
            self.wipe(&raft_directory());
        } else if has_stopped && self.may_stop_raft && self.signal.is_some() {
            self.world.count("a disk stops Raft");
            self.world.note(&format!("{} is restarted, because Raft has stopped", self.name));
            self.send_signal(Signal::Stop);
        }
    }

    /// Asks the agent to stop.
    pub(crate) fn send_signal(&mut self, signal: Signal) {
        if let Some(sender) = self.signal.take() {
            // The process may be about to exit by itself.
            let _ = sender.send(signal);
        }
    }

    /// Kills the process, if there is one.
    pub(crate) fn kill(&mut self) {
        let http = self.world.state().agents[self.number].http.take();
        let process = std::mem::take(&mut *self.process.lock());
        self.machine.kill(|| {
            drop(http);
            drop(process);
        });
        self.signal = None;
        self.next_start = self.world.now() + MIN_DOWNTIME;
    }

    /// Removes the data directory or the Raft directory for good. The process must have ended.
    pub(crate) fn wipe(&mut self, directory: &Path) {
        // It may be missing already.
        drop(self.machine.administer(|| fs::remove_dir_all(directory)));
        self.has_damaged_log = false;
        self.machine.disk().sync_directories();
    }

    fn start(&mut self, secrets: Option<&JoinSecrets>) {
        let settings = settings(&self.world.cluster, self.number, secrets);
        let (sender, signal) = oneshot::channel();
        self.signal = Some(sender);
        self.may_stop_raft = false;
        self.world.state().agents[self.number].starts += 1;
        if self.starts() > 1 {
            self.world.note(&format!("{} starts", self.name));
        }

        let process = Process {
            number: self.number,
            world: self.world.clone(),
            state: Arc::clone(&self.process),
        };
        self.machine.start_process(|| {
            Tasks::new().spawn(async move {
                let reason = match process.run(settings, signal).await {
                    Ok(reason) => reason,
                    Err(error) => format!("cannot start: {error}"),
                };
                process.state.lock().exit = Some(reason);
            });
        });
    }
}

/// The main task of an agent's process.
struct Process {
    number: usize,
    world: World,
    state: Arc<Mutex<ProcessState>>,
}

impl Process {
    /// Does what `herald agent` does. Returns why the process ends.
    async fn run(
        &self,
        settings: Value,
        signal: oneshot::Receiver<Signal>,
    ) -> anyhow::Result<String> {
        let config = load_config(&settings)?;
        let started = Agent::start(&config).await;
        self.state.lock().has_rejected_log = matches!(started, Err(StartError::Raft(_)));
        let agent = started?;

        self.world.state().agents[self.number].http = Some(agent.http_client().clone());
        let server = |raft: &Raft| Server { raft: raft.clone(), state: agent.state().clone() };
        self.state.lock().server = agent.raft().map(server);
        self.state.lock().metrics = Some(agent.metrics().clone());
        self.state.lock().local = Some(agent.local().clone());

        let signal = tokio::select! {
            signal = signal => signal?,
            reason = agent.wait_for_exit() => match reason {
                ExitReason::Left => Signal::Stop,
                ExitReason::Failed(reason) => return Ok(format!("fails: {reason}")),
            },
        };
        let stop = async {
            match signal {
                Signal::Stop => {}
                Signal::Restart => agent.announce_restart().await,
                // The agent stops even if the others have not heard of it.
                Signal::Leave => drop(agent.leave().await),
            }
            agent.stop().await
        };
        match tokio::time::timeout(STOP_TIMEOUT, stop).await {
            Ok(_) => Ok("has stopped".to_owned()),
            Err(_) => Ok("is killed, because it has not stopped in time".to_owned()),
        }
    }
}

fn load_config(settings: &Value) -> anyhow::Result<Config> {
    let variable = ("settings".to_owned(), settings.to_string());
    Ok(Config::load(&Flags { variable: Some(variable), ..Flags::default() })?)
}

fn files() -> Files {
    Files(closed_cluster_store(Path::new(DATA_DIR)))
}
