//! Finds out where a client is.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use herald_runtime::clock;
use herald_store::Reader;
use herald_types::{Locality, is_localhost};

use crate::config::options::RoutingOptions;

/// How long a worker remembers a client's locality.
const LIFETIME: Duration = Duration::from_secs(1);

/// A client, its locality, and until when that holds.
type Entry = (IpAddr, Option<Arc<Locality>>, Instant);

/// The localities of recent clients, by the last byte of their addresses. Allocates on first use.
#[derive(Debug, Default)]
pub(crate) struct LocalityCache(Vec<Option<Entry>>);

impl LocalityCache {
    pub(crate) fn get(
        &mut self,
        client: IpAddr,
        options: &RoutingOptions,
        catalog: &Reader,
    ) -> Option<&Locality> {
        let position = usize::from(match client {
            // A client subnet ends in 0.
            IpAddr::V4(ip) => ip.octets()[3] ^ ip.octets()[2],
            IpAddr::V6(ip) => ip.octets()[15] ^ ip.octets()[6],
        });
        self.0.resize(256, None);
        let (entry, now) = (&mut self.0[position], clock::monotonic());
        if !entry.as_ref().is_some_and(|(known, _, until)| *known == client && now < *until) {
            *entry = Some((client, find(client.to_canonical(), options, catalog), now + LIFETIME));
        }
        entry.as_ref()?.1.as_deref()
    }
}

#[cold]
fn find(client: IpAddr, options: &RoutingOptions, catalog: &Reader) -> Option<Arc<Locality>> {
    let networks = options.networks.iter().filter(|(network, _)| network.contains(client));
    let configured =
        networks.max_by_key(|(network, _)| network.prefix).map(|(_, it)| Arc::clone(it));
    let own = || options.own.clone().filter(|_| client.is_loopback());
    let known = configured
        .or_else(|| (!is_localhost(client)).then(|| catalog.dns().locality_of(client))?);
    known.or_else(own)
}
