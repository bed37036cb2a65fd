//! DNS of the agent: what it answers from, and as what.

use std::sync::Arc;

use arc_swap::ArcSwap;
use prometheus_client::metrics::counter::Counter;

use super::StartError;
use super::reload::Answers;
use crate::config::Config;
use crate::dns;
use crate::metrics::Metrics;
use crate::store;
use crate::task::Tasks;

/// DNS as the other parts see it.
pub(super) struct DnsHandles {
    pub(super) handle: dns::Handle,
    pub(super) answers: Answers,
    pub(super) explainer: dns::Explainer,
}

/// Starts DNS, unless it is off, and what explains its answers: static zones first, since the
/// answers must know their names. Queries that come before there is a first state wait for it.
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
    let slow_zones = options.slow_zones.clone();
    let settings = Arc::new(ArcSwap::from_pointee(dns::Settings::new(options)?));
    let help = dns::Help {
        zones,
        recursors: dns::Recursors::new(listen.slow.forwarded_max, metrics),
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
    let answers = Answers {
        settings,
        slow_zones,
    };
    Ok(Some(DnsHandles {
        handle,
        answers,
        explainer,
    }))
}
