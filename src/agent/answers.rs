//! Starts the agent's DNS server, and applies reloaded settings to it.

use std::sync::Arc;

use arc_swap::ArcSwap;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::watch;

use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_dns as dns;
use herald_leader as leader;
use herald_store as store;

use super::StartError;
use crate::config::Config;

/// The active DNS settings.
#[derive(Clone, Debug)]
pub(super) struct Answers {
    /// The settings that all workers read.
    settings: Arc<ArcSwap<dns::Settings>>,
    /// The zone that this server publishes while it leads. Each reload sends it again.
    pub(super) zone: watch::Sender<Option<leader::ZoneConfig>>,
    /// Origins of the static zones, which are loaded once.
    slow_zones: Vec<String>,
    recursors: dns::Recursors,
}

/// Validated settings that are not active yet.
pub(super) struct NextAnswers(dns::Settings, Option<leader::ZoneConfig>);

impl NextAnswers {
    fn new(options: dns::Options) -> Result<Self, dns::SettingsError> {
        let (domain, secondaries) = (options.domain.clone(), options.transfer.notify.clone());
        let settings = dns::Settings::new(options)?;
        let zone = settings.transferred().map(|settings| leader::ZoneConfig {
            domain,
            settings: Arc::clone(settings),
            secondaries,
        });
        Ok(Self(settings, zone))
    }
}

impl Answers {
    fn new(options: dns::Options, recursors: dns::Recursors) -> Result<Self, dns::SettingsError> {
        let slow_zones = options.slow_zones.clone();
        let NextAnswers(settings, zone) = NextAnswers::new(options)?;
        Ok(Self {
            settings: Arc::new(ArcSwap::from_pointee(settings)),
            zone: watch::Sender::new(zone),
            slow_zones,
            recursors,
        })
    }

    /// Validates the options of a reload.
    pub(super) fn prepare(
        &self,
        options: &dns::Options,
    ) -> Result<NextAnswers, dns::SettingsError> {
        let mut options = options.clone();
        options.slow_zones.clone_from(&self.slow_zones);
        NextAnswers::new(options)
    }

    /// Activates the settings and flushes the recursor cache.
    pub(super) fn store(&self, NextAnswers(settings, zone): NextAnswers) {
        self.settings.store(Arc::new(settings));
        self.recursors.flush();
        self.zone.send_replace(zone);
    }
}

/// The handles through which other components use DNS.
pub(super) struct DnsHandles {
    pub(super) handle: dns::Handle,
    pub(super) answers: Answers,
    pub(super) explainer: dns::Explainer,
}

/// Starts DNS and its explainer, unless DNS is disabled. Static zones load first, since the
/// settings need their origins. Queries that arrive before the first state wait for it.
pub(super) async fn start(
    config: &Config,
    (catalog, freshness): (store::Reader, Arc<dns::Freshness>),
    (behind, datacenters): (dns::Upstream, dns::Datacenters),
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Option<DnsHandles>, StartError> {
    let Some(listen) = &config.dns else {
        return Ok(None);
    };
    let zones = match config.zones_dir.clone() {
        Some(path) => tokio::task::spawn_blocking(move || dns::StaticZones::load(&path))
            .await
            .map_err(|error| StartError::Thread(error.into()))??,
        None => dns::StaticZones::none(),
    };
    let mut options = config.answers.clone();
    options.slow_zones = zones.origins().to_vec();
    let recursors = dns::Recursors::new(listen.slow.forwarded_max, metrics, tasks);
    let answers = Answers::new(options, recursors.clone())?;
    let settings = Arc::clone(&answers.settings);
    let primary = dns::Primary::new(catalog.clone(), metrics);
    if config.identity.server {
        let (own, reloaded) = (listen.addresses.clone(), answers.zone.subscribe());
        primary.notify(own, Arc::clone(&settings), reloaded, tasks);
    }
    let help = dns::Help {
        zones,
        recursors,
        primary,
        behind,
        datacenters: datacenters.clone(),
        settings: Arc::clone(&settings),
        freshness: Arc::clone(&freshness),
    };
    let sources = dns::Sources {
        catalog,
        datacenters,
        settings: Arc::clone(&settings),
        freshness,
        unencodable: metrics.register(
            "dns_unencodable",
            "Records left out of answers because they cannot be encoded",
            Counter::default(),
        ),
        reminders: Some(Arc::default()),
    };
    let explainer = dns::Explainer::new(sources.clone(), help.clone());
    let handlers = move || dns::Responder::new(sources.clone());
    let handle = dns::start(listen, help, handlers, metrics, tasks)?;
    Ok(Some(DnsHandles {
        handle,
        answers,
        explainer,
    }))
}
