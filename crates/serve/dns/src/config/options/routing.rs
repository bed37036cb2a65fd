//! The settings of zone-aware answers, which prefer the instances in the client's availability
//! zone, and of the guard, which keeps critical instances in answers while too few are healthy.

use std::sync::Arc;
use std::time::Duration;

use herald_document::{Field, keys};
use herald_store::catalog::index::RoutePolicy;
use herald_types::{Locality, LocalityMode, Network};

keys! {
    /// Which of a service's instances a client gets.
    #[derive(Clone, Debug)]
    pub struct RoutingOptions {
        /// The `dns-locality` of services that state none: `off`, `zone` or `zone+srv`. See
        /// [Zones](routing.md#zones). Default: `off`.
        mode: LocalityMode
            => key_with("dns_config.locality.default", |field| field.parse("a string", str::parse))
                .reloads(),
        /// The localities of clients by network, as in `{ "10.1.0.0/16" = "eu/eu-1a" }`. The longest
        /// prefix wins. Default: none.
        networks: Vec<(Network, Arc<Locality>)> => key_with("dns_config.locality.networks", networks).reloads(),
        /// Networks of the resolvers whose EDNS client subnet locates the client. Default: none.
        trusted_resolvers: Vec<Network> => key("dns_config.locality.trusted_resolvers").reloads(),
        /// Healthy instances that a zone or a region needs to serve its clients alone.
        min_instances: usize = 2 => integer("dns_config.locality.min_instances", 1..=1_000_000).reloads(),
        /// Percentage of its own instances that must be healthy for that.
        min_healthy_percent: usize = 70 => integer("dns_config.locality.min_healthy_percent", 0..=100).reloads(),
        /// How long after its failure [the guard](routing.md#the-guard) may keep an instance in answers.
        hold: Duration = Duration::from_secs(600)
            => duration_within("dns_config.guard.hold", Duration::ZERO..=Duration::from_secs(604_800)).reloads(),
        /// The locality of this agent's node.
        own: Option<Arc<Locality>> => derived().reloads(),
    }
}

impl RoutingOptions {
    /// Returns the settings that decide which instances count as healthy, and how many suffice.
    pub(crate) fn policy(&self, only_passing: bool) -> RoutePolicy {
        RoutePolicy {
            only_passing,
            hold: self.hold,
            min_instances: self.min_instances,
            min_healthy_percent: self.min_healthy_percent,
        }
    }
}

/// Reads a map from networks to localities.
fn networks(field: &mut Field<'_>) -> Option<Vec<(Network, Arc<Locality>)>> {
    let pairs = field.map(|entry| entry.parse("a string", str::parse::<Locality>))?;
    let parsed = pairs
        .into_iter()
        .map(|(key, locality)| key.parse().map(|network| (network, Arc::new(locality))));
    field.ok_or_reject(parsed.collect::<Result<_, _>>())
}
