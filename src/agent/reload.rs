//! Configuration reload: services, checks, node metadata, DNS settings, watches, limits and log
//! level.
//!
//! **Invariant**: a configuration is applied completely or not at all. Anything that can fail does
//! so before the first change. Settings that need a restart are logged and stay unchanged.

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

/// Maximum reloads running or queued.
const RELOADS_MAX: usize = 16;

/// The components that a reload updates.
#[derive(Debug)]
pub(super) struct Parts {
    pub(super) local: Local,
    pub(super) answers: Option<Answers>,
    /// The catalog's memory limits.
    pub(super) capacity: Arc<Capacity>,
    /// The per-address connection limit of the agent RPC, on a server.
    pub(super) rpc_connections_of_client_max: Option<Arc<AtomicUsize>>,
    /// The log level, if this agent owns the process's log.
    pub(super) dial: Option<Dial>,
    /// Runs the reloads.
    pub(super) tasks: Tasks,
}

/// Reloads the configuration, one at a time.
#[derive(Debug)]
pub(super) struct Reloader {
    parts: Parts,
    /// Set once HTTP and the watches, which start last, are running.
    front: OnceLock<(http::Handle, Watches)>,
    /// The configured values at startup.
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
    #[error("reading the configuration was aborted")]
    GivenUp,
}

impl Reloader {
    /// Creates a reloader for an agent running with `config`.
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

    /// Enables reloads, once HTTP is running.
    pub(super) fn started(&self, http: http::Handle, watches: Watches) {
        drop(self.front.set((http, watches)));
    }

    /// Returns the active configuration, for display.
    pub(super) fn shown(&self) -> Arc<Value> {
        self.shown.load_full()
    }

    /// Starts a reload and returns a future of its result, which is also logged. The reload
    /// continues if the future is dropped, so a cancelled request cannot stop it halfway.
    pub(super) fn begin(self: &Arc<Self>) -> ReloadFuture {
        let Ok(turn) = Arc::clone(&self.turns).try_acquire_owned() else {
            let reason =
                format!("{RELOADS_MAX} reloads are already in progress, which is the limit");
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
        // Nothing below can fail, so the reload applies completely from here on.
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

    /// Updates DNS with the current networks of the host's interfaces.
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
                "cannot apply a change of interfaces to DNS: {error}"
            ),
        }
    }

    fn answers(&self, next: &Config) -> Result<Option<NextAnswers>, dns::SettingsError> {
        let answers = self.parts.answers.as_ref();
        answers.map(|it| it.prepare(&next.answers)).transpose()
    }
}
