//! Starts the agent's DNS server, and applies reloaded settings to it.

use std::sync::Arc;

use arc_swap::ArcSwap;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::watch;

use herald_config::Config;
use herald_dns as dns;
use herald_leader as leader;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_store as store;

use super::StartError;

/// The active DNS settings.
#[derive(Clone, Debug)]
pub(super) struct ActiveDnsSettings {
    /// The settings that all DNS worker threads read.
    settings: Arc<ArcSwap<dns::Settings>>,
    /// The zone that this server publishes for zone transfers while it is the leader. Each reload
    /// sends a new value.
    pub(super) zone: watch::Sender<Option<leader::ZoneConfig>>,
    /// Origins of the static zones, which are loaded from zone files once, at startup.
    static_origins: Vec<String>,
    recursors: dns::Recursors,
    catalog: store::Reader,
}

/// Validated settings that are not active yet, and the zone that the leader will publish for zone
/// transfers once they are.
pub(super) struct PendingDnsSettings {
    settings: dns::Settings,
    zone: Option<leader::ZoneConfig>,
}

impl PendingDnsSettings {
    fn new(options: dns::Options) -> Result<Self, dns::SettingsError> {
        let domain = options.domain.clone();
        let secondaries = options.transfer.notify.clone();
        let has_access = !matches!(options.access, dns::Access::Unavailable);
        let settings = dns::Settings::new(options)?;

        // Publish no zone while the permissions of the DNS token are unavailable. The zone would be
        // empty, and would wipe the records of the secondaries. This way they keep the last zone.
        let zone = match settings.transfer_settings() {
            Some(transfer) if has_access => {
                Some(leader::ZoneConfig { domain, settings: Arc::clone(transfer), secondaries })
            }
            _ => None,
        };
        Ok(Self { settings, zone })
    }
}

impl ActiveDnsSettings {
    fn new(
        options: dns::Options,
        recursors: dns::Recursors,
        catalog: store::Reader,
    ) -> Result<Self, dns::SettingsError> {
        let static_origins = options.static_zones.clone();
        let PendingDnsSettings { settings, zone } = PendingDnsSettings::new(options)?;
        Ok(Self {
            settings: Arc::new(ArcSwap::from_pointee(settings)),
            zone: watch::Sender::new(zone),
            static_origins,
            recursors,
            catalog,
        })
    }

    /// Validates the options of a reload.
    pub(super) fn prepare(
        &self,
        options: &dns::Options,
    ) -> Result<PendingDnsSettings, dns::SettingsError> {
        let mut options = options.clone();
        // Static zones are not reloaded, so carry over their origins.
        options.static_zones.clone_from(&self.static_origins);
        PendingDnsSettings::new(options)
    }

    /// Activates the settings and flushes the recursor cache.
    pub(super) fn apply(&self, pending: PendingDnsSettings) {
        let PendingDnsSettings { settings, zone } = pending;
        let activate = || self.settings.store(Arc::new(settings));
        // `copies` are the answers that are cached in the kernel. They were computed with the old
        // settings, so remove all of them (`None`). `invalidate` calls `activate` before it caches
        // any new answer.
        match self.catalog.dns().copies.get() {
            Some(copies) => copies.invalidate(None, Box::new(activate)),
            None => activate(),
        }
        self.recursors.flush();
        self.zone.send_replace(zone);
    }
}

/// The data from which DNS answers.
pub(super) struct DnsData {
    pub(super) catalog: store::Reader,
    /// The staleness of `catalog`.
    pub(super) freshness: Arc<dns::Freshness>,
    /// Where DNS gets what `catalog` cannot answer.
    pub(super) upstream: dns::Upstream,
    pub(super) datacenters: dns::Datacenters,
}

/// The handles through which other components use DNS.
pub(super) struct DnsHandles {
    pub(super) handle: dns::Handle,
    pub(super) settings: ActiveDnsSettings,
    pub(super) explainer: dns::Explainer,
}

/// Starts the DNS server and the explainer behind `herald explain`, unless DNS is disabled. The
/// static zones are loaded first, since the settings need their origins. Queries wait until
/// `data.freshness` reports that the catalog has been loaded.
pub(super) async fn start(
    config: &Config,
    data: DnsData,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Option<DnsHandles>, StartError> {
    let DnsData { catalog, freshness, upstream, datacenters } = data;
    let Some(listen) = &config.dns else {
        return Ok(None);
    };
    if config.acl.enabled {
        // Queries also wait until `access::restrict_dns` has applied the DNS token's permissions.
        freshness.require_access();
    }

    let zones = match config.zones_dir.clone() {
        Some(path) => spawn_blocking(move || dns::StaticZones::load(&path)).await??,
        None => dns::StaticZones::none(),
    };
    let mut options = config.dns_options.clone();
    options.static_zones = zones.origins().to_vec();
    let recursors = dns::Recursors::new(listen.slow.max_forwarded, metrics, tasks);
    let active = ActiveDnsSettings::new(options, recursors.clone(), catalog.clone())?;
    let settings = Arc::clone(&active.settings);

    // The tap observes queries for the query log, dnstap and the counting of callers.
    let tap = herald_dns_tap::Tap::new(catalog.clone(), metrics, tasks);
    let primary = dns::Primary::new(catalog.clone(), metrics);
    // Only a server is a primary for zone transfers.
    if config.identity.server {
        let reloaded = active.zone.subscribe();
        primary.start_notifying(listen.addresses.clone(), Arc::clone(&settings), reloaded, tasks);
    }

    // The slow path handles the queries that a worker cannot answer at once from the in-memory
    // catalog.
    let slow_path_sources = dns::SlowPathSources {
        zones,
        recursors,
        primary,
        upstream,
        datacenters: datacenters.clone(),
        settings: Arc::clone(&settings),
        freshness: Arc::clone(&freshness),
        tap: tap.clone(),
    };
    let sources = dns::Sources {
        catalog,
        datacenters,
        settings: Arc::clone(&settings),
        freshness,
        tap,
        unencodable: metrics.register(
            "dns_unencodable",
            "Records omitted from answers because they cannot be encoded",
            Counter::default(),
        ),
        partial_answer_log: Some(Arc::default()),
    };
    let explainer = dns::Explainer::new(sources.clone(), slow_path_sources.clone());
    register_guarded_services(explainer.clone(), metrics);

    let handle = dns::start_responders(listen, slow_path_sources, sources.clone(), metrics, tasks)?;
    herald_dns_kernel::start(&listen.kernel_interfaces, &handle, sources, metrics, tasks);
    Ok(Some(DnsHandles { handle, settings: active, explainer }))
}

/// Exports the number of services whose answers include critical instances, because too few of
/// their instances are healthy.
fn register_guarded_services(explainer: dns::Explainer, metrics: &Metrics) {
    let help = "Services to whose answers the guard (dns-min-healthy) adds critical instances";
    metrics.register_gauge_fn("dns_guarded_services", help, move || {
        u32::try_from(explainer.guarded().len()).unwrap_or(u32::MAX).into()
    });
}
