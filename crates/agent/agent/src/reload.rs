//! Configuration reload: services, checks, node metadata, DNS settings, TLS files, ACL tokens,
//! watches, scheduled snapshots, limits and log level.
//!
//! **Invariant**: a configuration is applied completely or not at all. Every step that can fail
//! runs before the first change. Settings that need a restart are logged and stay unchanged.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use serde_json::Value;
use tokio::sync::{Mutex, Semaphore, oneshot, watch};

use herald_api::Capacity;
use herald_dns as dns;
use herald_dns_tap::Tap;
use herald_http as http;
use herald_http::control::{ReloadError, ReloadFuture};
use herald_local::{FilesError, Local};
use herald_operator::backups;
use herald_runtime::rate_limit::RequestLimiter;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_tls::{Renewal, TlsError};
use herald_types::Network;

use herald_config::{Config, ConfigError, RestartKeys};
use herald_hooks::watch::Watches;

use super::descriptors;
use super::dns_setup::ActiveDnsSettings;
use super::logging::LevelHandle;

/// Maximum reloads running or queued.
const MAX_RELOADS: usize = 16;

/// How often `auto_reload_config` looks at the files.
const FILE_POLL_INTERVAL: Duration = Duration::from_millis(700);

/// The components that a reload updates.
#[derive(Debug)]
pub(super) struct ReloadTargets {
    pub(super) local: Local,
    pub(super) dns_settings: Option<ActiveDnsSettings>,
    /// Counts the callers. `None` if DNS is disabled.
    pub(super) tap: Option<Tap>,
    /// The schedule of a server's snapshots.
    pub(super) backups: watch::Sender<backups::Config>,
    /// The catalog's memory limits.
    pub(super) capacity: Arc<Capacity>,
    /// The per-address connection limit of the RPC server. `None` on a client agent.
    pub(super) max_rpc_connections_per_client: Option<Arc<AtomicUsize>>,
    /// The rate limits of HTTP and of the RPC server.
    pub(super) request_limiter: Arc<RequestLimiter>,
    /// The log level, if this agent owns the process's log.
    pub(super) log_level: Option<LevelHandle>,
    /// Runs the reloads.
    pub(super) tasks: Tasks,
}

/// The components that a reload updates, and that start after the [`Reloader`] is created.
#[derive(Debug)]
struct FrontTargets {
    http: http::Handle,
    watches: Watches,
}

/// Reloads the configuration. Only one reload runs at a time.
#[derive(Debug)]
pub(super) struct Reloader {
    targets: ReloadTargets,
    /// Unset until these components are running.
    front: OnceLock<FrontTargets>,
    /// The values at startup of the settings that cannot change without a restart.
    initial_values: RestartKeys,
    /// The configuration that is currently in effect.
    running: Mutex<Config>,
    /// The configuration in effect as JSON, for `/v1/agent/self`.
    debug_config: ArcSwap<Value>,
    /// One permit for each reload that may be running or queued.
    permits: Arc<Semaphore>,
}

/// A reload failed, and changed nothing.
#[derive(Debug, thiserror::Error)]
enum ReloadFailure {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Definitions(#[from] FilesError),
    #[error(transparent)]
    DnsSettings(#[from] dns::SettingsError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the agent is still starting")]
    Starting,
    #[error("reading the configuration was aborted")]
    Aborted,
}

impl Reloader {
    /// Creates a reloader for an agent running with `config`.
    pub(super) fn new(config: &Config, targets: ReloadTargets) -> Self {
        Self {
            targets,
            front: OnceLock::new(),
            initial_values: config.restart_keys.clone(),
            debug_config: ArcSwap::from_pointee(config.to_debug_json()),
            running: Mutex::new(config.clone()),
            permits: Arc::new(Semaphore::new(MAX_RELOADS)),
        }
    }

    /// Enables reloads, once HTTP is running.
    pub(super) fn set_started(&self, http: http::Handle, watches: Watches) {
        drop(self.front.set(FrontTargets { http, watches }));
    }

    /// Reloads whenever the configuration files have changed, if `auto_reload_config` is set.
    pub(super) fn watch_files(self: &Arc<Self>, config: &Config, tasks: &Tasks) {
        if !config.auto_reload {
            return;
        }
        let reloader = Arc::clone(self);
        let flags = Arc::new(config.flags.clone());
        // The versions of the files at the last load. `None` means that a file could not be read.
        let mut loaded = config.file_versions.clone();
        tasks.spawn_named("config-files", async move {
            let mut previous = loaded.clone();
            loop {
                tokio::time::sleep(FILE_POLL_INTERVAL).await;
                let flags = Arc::clone(&flags);
                let current =
                    spawn_blocking(move || flags.file_versions()).await.unwrap_or_default();
                // Reload only once two polls have seen the same versions. A file that is half
                // written may be valid, but lack some services.
                if current == previous && current != loaded {
                    loaded.clone_from(&current);
                    // The reload logs its own result.
                    drop(reloader.start().await);
                }
                previous = current;
            }
        });
    }

    /// Returns the active configuration, for display.
    pub(super) fn debug_config(&self) -> Arc<Value> {
        self.debug_config.load_full()
    }

    /// Starts a reload and returns a future of its result, which is also logged. The reload
    /// continues if the future is dropped, so a cancelled request cannot stop it halfway.
    pub(super) fn start(self: &Arc<Self>) -> ReloadFuture {
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            let reason =
                format!("{MAX_RELOADS} reloads are already in progress, which is the limit");
            return Box::pin(std::future::ready(Err(ReloadError { reason })));
        };
        let (sender, receiver) = oneshot::channel();
        let reloader = Arc::clone(self);
        self.targets.tasks.spawn(async move {
            let result = reloader.reload().await;
            match &result {
                Ok(()) => tracing::info!("configuration reloaded"),
                Err(reason) => {
                    tracing::error!(
                        "the configuration was not reloaded, nothing changed: {reason}"
                    );
                }
            }
            let result = result.map_err(|reason| ReloadError { reason: reason.to_string() });
            // The requester may have gone; the result is logged above.
            drop(sender.send(result));
            drop(permit);
        });
        let stopping = || ReloadError { reason: "agent is stopping".to_owned() };
        Box::pin(async move { receiver.await.unwrap_or_else(|_| Err(stopping())) })
    }

    async fn reload(&self) -> Result<(), ReloadFailure> {
        // Hold the lock for the whole reload, so that reloads never interleave.
        let mut running = self.running.lock().await;
        let front = self.front.get().ok_or(ReloadFailure::Starting)?;

        // Re-read the files with the original flags, which still override them.
        let flags = running.flags.clone();
        let read = spawn_blocking(move || Config::load(&flags));
        let from_files = read.await.map_err(|_| ReloadFailure::Aborted)??;
        for warning in &from_files.warnings {
            // Skip the warnings that were already logged for the running configuration.
            if !running.warnings.contains(warning) {
                tracing::warn!("{warning}");
            }
        }
        // Compare with the values at startup, so that the warning repeats until a restart.
        let changed_keys = self.initial_values.needing_restart(&from_files.restart_keys).join(", ");

        let mut effective = running.reloaded(&from_files);
        // The new per-client connection limits must also fit the total connection limits, which the
        // file descriptor limit may have reduced at startup.
        descriptors::cap_per_client_limits(&mut effective);
        let active_dns = self.targets.dns_settings.as_ref();
        let dns_settings = match active_dns {
            Some(active) => Some(active.prepare(&effective.dns_options)?),
            None => None,
        };
        let renewals = read_tls_files(&running).await?;
        let limits = effective.local.limits.clone();
        // This is the last step that can fail, and the first that changes anything.
        self.targets.local.load(&effective.definitions, limits).await?;

        // Nothing below can fail, so the reload applies completely from here on.
        if let Some(active) = active_dns
            && let Some(settings) = dns_settings
        {
            active.apply(settings);
        }
        if let Some(tap) = &self.targets.tap {
            tap.set_counting(effective.counts_callers());
        }
        for renewal in renewals {
            renewal.apply();
        }
        self.apply_limits(&effective, &front.http);
        if let Some(log_level) = &self.targets.log_level {
            log_level.set(effective.log.level);
        }
        effective.api.access.tokens.reload(&effective.acl);
        front.watches.load(&effective.watches);
        if effective.backups != running.backups {
            self.targets.backups.send_replace(effective.backups.clone());
        }
        self.debug_config.store(Arc::new(effective.to_debug_json()));
        let meta = effective.local.node.meta.clone();
        let locality = effective.local.node.locality.clone();
        *running = effective;
        self.targets.local.set_meta(meta, locality).await;

        if !changed_keys.is_empty() {
            tracing::warn!(
                "these settings have changed since startup and require a restart: {changed_keys}"
            );
        }
        Ok(())
    }

    /// Applies the limits on memory, connections and request rates.
    fn apply_limits(&self, config: &Config, http: &http::Handle) {
        super::state::apply_memory_limits(&self.targets.capacity, config);
        http.set_max_connections_per_client(config.http.max_connections_per_client);
        if let Some(max) = &self.targets.max_rpc_connections_per_client
            && let Some(rpc) = &config.rpc
        {
            max.store(rpc.max_conns_per_client, Ordering::Relaxed);
        }
        self.targets.request_limiter.set_limits(config.request_limits);
    }

    /// Updates DNS with the current networks of the host's interfaces.
    pub(super) async fn set_local_networks(&self, networks: Vec<Network>) {
        let mut running = self.running.lock().await;
        // Applying settings flushes the recursor cache, so skip it if nothing changed.
        if running.dns_options.local_networks == networks {
            return;
        }
        running.dns_options.local_networks = networks;
        self.apply_dns_options(&running);
    }

    /// Updates DNS with what its token may read.
    pub(super) async fn set_dns_access(&self, access: dns::Access) {
        let mut running = self.running.lock().await;
        running.dns_options.access = access;
        self.apply_dns_options(&running);
    }

    fn apply_dns_options(&self, running: &Config) {
        let Some(dns_settings) = &self.targets.dns_settings else {
            return;
        };
        match dns_settings.prepare(&running.dns_options) {
            Ok(settings) => dns_settings.apply(settings),
            Err(error) => tracing::error!("cannot apply a change to DNS: {error}"),
        }
    }
}

/// Reads the TLS files that are in use again, without applying them.
async fn read_tls_files(running: &Config) -> Result<Vec<Renewal>, ReloadFailure> {
    let in_use = running.certificates.clone();
    let read = move || -> Result<Vec<Renewal>, TlsError> {
        in_use.iter().map(|(_, tls)| tls.read_again()).collect()
    };
    let renewals = spawn_blocking(read).await.map_err(|_| ReloadFailure::Aborted)??;
    Ok(renewals)
}
