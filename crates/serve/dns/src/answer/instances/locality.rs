//! Determines a client's locality (its region and availability zone) from its address.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use herald_runtime::clock;
use herald_store::Reader;
use herald_types::{Locality, is_localhost};

use crate::config::options::RoutingOptions;

/// How long a worker remembers a client's locality.
const LIFETIME: Duration = Duration::from_secs(1);

/// Number of entries in the cache: one for each result of [`cache_position`].
const CACHE_ENTRIES: usize = 256;

/// The cached locality of one client.
#[derive(Clone, Debug)]
struct Entry {
    client: IpAddr,
    locality: Option<Arc<Locality>>,
    expires: Instant,
}

/// A direct-mapped cache of the localities of recent clients. Allocates on first use.
#[derive(Debug, Default)]
pub(crate) struct LocalityCache(Vec<Option<Entry>>);

impl LocalityCache {
    /// Returns the locality of `client`, if it is known.
    pub(crate) fn get(
        &mut self,
        client: IpAddr,
        options: &RoutingOptions,
        catalog: &Reader,
    ) -> Option<&Locality> {
        self.0.resize(CACHE_ENTRIES, None);
        let entry = &mut self.0[cache_position(client)];
        let now = clock::monotonic();
        let is_cached =
            entry.as_ref().is_some_and(|entry| entry.client == client && now < entry.expires);
        if !is_cached {
            let locality = find(client.to_canonical(), options, catalog);
            *entry = Some(Entry { client, locality, expires: now + LIFETIME });
        }
        entry.as_ref()?.locality.as_deref()
    }
}

/// Hashes an address to one byte. The last byte is not enough, because it is 0 in an EDNS client
/// subnet. So the last byte of a /24 or /56 prefix is mixed in.
fn cache_position(client: IpAddr) -> usize {
    let byte = match client {
        IpAddr::V4(ip) => ip.octets()[3] ^ ip.octets()[2],
        IpAddr::V6(ip) => ip.octets()[15] ^ ip.octets()[6],
    };
    usize::from(byte)
}

/// Looks for the client in the configured networks, and then in the catalog. Failing that, a
/// loopback client has this agent's own locality.
#[cold]
fn find(client: IpAddr, options: &RoutingOptions, catalog: &Reader) -> Option<Arc<Locality>> {
    let most_specific = options
        .networks
        .iter()
        .filter(|(network, _)| network.contains(client))
        .max_by_key(|(network, _)| network.prefix);
    if let Some((_, locality)) = most_specific {
        return Some(Arc::clone(locality));
    }
    // Instances on any node may have registered a localhost address, so the catalog cannot locate
    // such a client.
    if !is_localhost(client)
        && let Some(locality) = catalog.dns().locality_of(client)
    {
        return Some(locality);
    }
    if client.is_loopback() { options.own.clone() } else { None }
}
