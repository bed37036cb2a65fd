//! Takes on another configuration while the agent runs: services, checks, metadata of the node,
//! answers of DNS, watches, limits, log level.
//!
//! **Invariant**: a configuration is taken on whole or not at all. What fails, fails before the
//! first change; what only a restart can change is named in the log and stays as it is.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use serde_json::Value;
use tokio::sync::{Mutex, Semaphore, oneshot};

use herald_api::Capacity;
use herald_base::task::Tasks;
use herald_dns as dns;
use herald_http as http;
use herald_http::control::{ReloadError, ReloadFuture};
use herald_local::{FilesError, Local};
use herald_types::Network;

use super::answers::{Answers, NextAnswers};
use super::descriptors;
use super::logging::Dial;
use crate::config::{Config, ConfigError, KeyValues};
use crate::watch::Watches;

/// Reloads that may be under way or wait for the one that is.
const RELOADS_MAX: usize = 16;

/// What a reload changes.
#[derive(Debug)]
pub(super) struct Parts {
    pub(super) local: Local,
    pub(super) answers: Option<Answers>,
    /// How much the catalog may take.
    pub(super) capacity: Arc<Capacity>,
    /// Connections of one address to the agent RPC, on a server.
    pub(super) rpc_connections_of_client_max: Option<Arc<AtomicUsize>>,
    /// The log, where this agent has the process for itself.
    pub(super) dial: Option<Dial>,
    /// Runs the reloads.
    pub(super) tasks: Tasks,
}

/// Reloads the configuration, one at a time.
#[derive(Debug)]
pub(super) struct Reloader {
    parts: Parts,
    /// Set once HTTP and the watches have started, which are last.
    front: OnceLock<(http::Handle, Watches)>,
    /// What was written when the agent started.
    started: KeyValues,
    running: Mutex<Config>,
    shown: ArcSwap<Value>,
    turns: Arc<Semaphore>,
}

/// A reload failed, and changed nothing.
#[derive(Debug, thiserror::Error)]
enum ReloadFailure {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Definitions(#[from] FilesError),
    #[error(transparent)]
    Answers(#[from] dns::SettingsError),
    #[error("the agent is still starting")]
    Starting,
    #[error("reading the configuration was given up")]
    GivenUp,
}

impl Reloader {
    /// For an agent that runs with `config`.
    pub(super) fn new(config: &Config, parts: Parts) -> Self {
        Self {
            parts,
            front: OnceLock::new(),
            started: config.written.clone(),
            shown: ArcSwap::from_pointee(config.shown()),
            running: Mutex::new(config.clone()),
            turns: Arc::new(Semaphore::new(RELOADS_MAX)),
        }
    }

    /// HTTP runs: from here on reloads are taken.
    pub(super) fn started(&self, http: http::Handle, watches: Watches) {
        drop(self.front.set((http, watches)));
    }

    /// The configuration in force, for people to read.
    pub(super) fn shown(&self) -> Arc<Value> {
        self.shown.load_full()
    }

    /// Begins a reload, which goes on though no caller waits for it: it must not stop half-way with
    /// the request that asked for it. The result, which is also logged.
    pub(super) fn begin(self: &Arc<Self>) -> ReloadFuture {
        let Ok(turn) = Arc::clone(&self.turns).try_acquire_owned() else {
            let reason = format!("{RELOADS_MAX} reloads are under way, which is the limit");
            return Box::pin(std::future::ready(Err(ReloadError { reason })));
        };
        let (tell, told) = oneshot::channel();
        let reloader = Arc::clone(self);
        self.parts.tasks.spawn(async move {
            let result = reloader.reload().await;
            match &result {
                Ok(()) => tracing::info!(target: "herald::agent", "configuration reloaded"),
                Err(reason) => tracing::error!(
                    target: "herald::agent",
                    "the configuration was not reloaded, nothing changed: {reason}"
                ),
            }
            let result = result.map_err(|reason| ReloadError {
                reason: reason.to_string(),
            });
            drop(tell.send(result));
            drop(turn);
        });
        let stopping = || ReloadError {
            reason: "agent is stopping".to_owned(),
        };
        Box::pin(async move { told.await.unwrap_or_else(|_| Err(stopping())) })
    }

    async fn reload(&self) -> Result<(), ReloadFailure> {
        let mut running = self.running.lock().await;
        let (http, watches) = self.front.get().ok_or(ReloadFailure::Starting)?;
        let flags = running.flags.clone();
        let read = tokio::task::spawn_blocking(move || Config::load(&flags));
        let new = read.await.map_err(|_| ReloadFailure::GivenUp)??;
        let warnings = new.warnings.iter();
        for warning in warnings.filter(|warning| !running.warnings.contains(warning)) {
            tracing::warn!(target: "herald::agent", "{warning}");
        }
        let keys = self.started.needing_restart(&new.written).join(", ");
        let mut next = running.reloaded(&new);
        descriptors::leave_room(&mut next);
        let answers = self.answers(&next)?;
        let limits = next.local.limits.clone();
        self.parts.local.load(&next.definitions, limits).await?;
        if let (Some(running), Some(settings)) = (&self.parts.answers, answers) {
            running.store(settings);
        }
        super::shared::limit_memory(&self.parts.capacity, &next);
        http.set_client_connections_max(next.http.client_connections_max);
        if let (Some(max), Some(rpc)) = (&self.parts.rpc_connections_of_client_max, &next.rpc) {
            max.store(rpc.connections_of_client_max, Ordering::Relaxed);
        }
        if let Some(dial) = &self.parts.dial {
            dial.set(next.log.level);
        }
        watches.load(&next.watches);
        self.shown.store(Arc::new(next.shown()));
        let meta = next.local.node.meta.clone();
        *running = next;
        self.parts.local.set_meta(meta).await;
        if !keys.is_empty() {
            tracing::warn!(
                target: "herald::agent",
                "these keys are not what this agent was started with, and take a restart to change: {keys}"
            );
        }
        Ok(())
    }

    /// Has DNS know that this machine's interfaces are in these networks now.
    pub(super) async fn set_own_networks(&self, networks: Vec<Network>) {
        let mut running = self.running.lock().await;
        if running.answers.own_networks == networks {
            return;
        }
        running.answers.own_networks = networks;
        match self.answers(&running) {
            Ok(None) => {}
            Ok(Some(settings)) => {
                if let Some(answers) = &self.parts.answers {
                    answers.store(settings);
                }
            }
            Err(error) => tracing::error!(
                target: "herald::agent",
                "DNS does not follow a change of interfaces: {error}"
            ),
        }
    }

    fn answers(&self, next: &Config) -> Result<Option<NextAnswers>, dns::SettingsError> {
        let answers = self.parts.answers.as_ref();
        answers.map(|it| it.prepare(&next.answers)).transpose()
    }
}
