//! An agent on its machine, and the service manager that starts and stops it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::oneshot;

use herald_agent::{Agent, ExitReason};
use herald_config::{Config, Flags};
use herald_raft::Raft;
use herald_runtime::fs;
use herald_runtime::task::Tasks;
use herald_store::Reader;

use crate::machine::Machine;
use crate::network::Network;
use crate::settings::{DATA_DIR, JoinSecrets, settings};
use crate::world::World;

/// How long the service manager waits before it restarts an agent that has failed.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The service manager kills an agent that takes longer than this to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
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
    /// How often the agent has been started.
    pub(crate) starts: u32,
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
            starts: 0,
            holds: 0,
            next_start: Duration::ZERO,
            process: Arc::default(),
            signal: None,
            world,
        }
    }

    /// Returns the handles of a server that is running.
    pub(crate) fn server(&self) -> Option<Server> {
        self.process.lock().server.clone()
    }

    /// Reads the secrets that the first server of a closed cluster writes.
    pub(crate) fn read_join_secrets(&self) -> Option<JoinSecrets> {
        let read = |file: &str| {
            let path = Path::new(DATA_DIR).join("secure").join(file);
            let text = self.machine.enter(|| fs::read_to_string(path)).ok()?;
            Some(text.trim().to_owned())
        };
        Some(JoinSecrets { server: read("server.secret")?, client: read("client.secret")? })
    }

    /// Does what a service manager does: notices that the process has ended, and starts it again.
    /// In a closed cluster, all but the first server wait for `secrets`.
    pub(crate) fn supervise(&mut self, secrets: Option<&JoinSecrets>, network: &mut Network) {
        let exit = self.process.lock().exit.take();
        if let Some(reason) = exit {
            self.world.note(&format!("{} {reason}", self.name));
            let has_failed = self.signal.is_some();
            self.kill();
            if has_failed {
                self.world.count("an agent fails");
                self.next_start = self.world.now() + RESTART_DELAY;
            }
        }

        let lacks_secret = self.world.cluster.is_closed && self.number > 0 && secrets.is_none();
        let is_due = self.holds == 0 && self.world.now() >= self.next_start;
        if !self.machine.has_process() && is_due && !lacks_secret {
            self.start(secrets);
            // The old process's connections linger, and turmoil-net has no `SO_REUSEADDR`.
            network.reset_connections(self.machine.ip);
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

    /// Removes a directory for good. The process must have ended.
    pub(crate) fn wipe(&self, directory: &Path) {
        // It may be missing already.
        drop(self.machine.enter(|| fs::remove_dir_all(directory)));
        self.machine.disk().sync_directories();
    }

    fn start(&mut self, secrets: Option<&JoinSecrets>) {
        let settings = settings(&self.world.cluster, self.number, secrets);
        let (sender, signal) = oneshot::channel();
        self.signal = Some(sender);
        self.starts += 1;
        if self.starts > 1 {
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
        let variable = ("settings".to_owned(), settings.to_string());
        let config = Config::load(&Flags { variable: Some(variable), ..Flags::default() })?;
        let agent = Agent::start(&config).await?;

        self.world.state().agents[self.number].http = Some(agent.http_client().clone());
        let server = |raft: &Raft| Server { raft: raft.clone(), state: agent.state().clone() };
        self.state.lock().server = agent.raft().map(server);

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
