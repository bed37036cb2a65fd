//! Turns the callers into a graph of services, for the console's map.
//!
//! DNS shows only a client's address, so the caller is inferred from what is registered there.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use itertools::Itertools as _;

use herald_api::Permissions;
use herald_runtime::clock;
use herald_store::catalog::state::Catalog;
use herald_types::{SERVERS_SERVICE, ServiceName};
use herald_wire::record;

use super::clients::{QueryCount, SumKey, can_read_service, identify};

/// Older counts are left out, because their address may have passed to another service.
const MAX_AGE_MILLIS: u64 = 24 * 3_600_000;
/// If more services than this share an address, its queries are attributed to the node.
const MAX_CANDIDATES: usize = 3;

record! {
    /// The queries of one caller for one service.
    Edge: Deserialize {
        // What `From` names: a `service`, a `node` or an `address`.
        "Kind" kind: String,
        "From" from: String,
        "To" to: String,
        "Queries" queries: u64,
        "LastSeen" last_seen: u64 => time,
        // Whether each of the queries may have come from another service at the same address.
        "Ambiguous" is_ambiguous: bool => omit_zero,
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    kind: &'static str,
    name: String,
}

/// Lists the edges, starting with the most queries.
pub(super) fn edges(
    sums: &BTreeMap<SumKey<'_>, QueryCount>,
    catalog: &Catalog,
    permissions: &Permissions,
) -> Vec<Edge> {
    let mut sources_by_client = HashMap::new();
    let mut edges = BTreeMap::new();
    let now = clock::timestamp().0;
    for (key, count) in sums {
        if now.saturating_sub(count.last_seen) > MAX_AGE_MILLIS {
            continue;
        }
        let Some(target) = find_service(catalog, key.name, permissions) else {
            continue;
        };
        let candidates =
            sources_by_client.entry((key.client, key.local_agent)).or_insert_with(|| {
                let (node, services) = identify(catalog, key.client, key.local_agent, permissions);
                sources(key.client, node, services)
            });
        for source in candidates.iter() {
            let edge = edges.entry((source.clone(), target.clone())).or_insert_with(|| Edge {
                kind: source.kind.to_owned(),
                from: source.name.clone(),
                to: target.to_string(),
                is_ambiguous: true,
                ..Edge::default()
            });
            edge.queries = edge.queries.saturating_add(count.queries);
            edge.last_seen = edge.last_seen.max(count.last_seen);
            edge.is_ambiguous &= candidates.len() > 1;
        }
    }

    edges.into_values().sorted_by_key(|edge| Reverse(edge.queries)).collect()
}

/// Returns the readable service that DNS finds under `label`.
fn find_service(catalog: &Catalog, label: &str, permissions: &Permissions) -> Option<ServiceName> {
    let find = |spelling: &str| {
        let name = &catalog.service(&spelling.parse().ok()?)?.name;
        can_read_service(permissions, name).then(|| name.clone())
    };
    // A service whose last instance has just deregistered still has dependents. A dot marks a prepared
    // query, or a name in another datacenter.
    let unregistered = || {
        let name: ServiceName = label.parse().ok()?;
        (!label.contains('.') && can_read_service(permissions, &name)).then_some(name)
    };
    find(label).or_else(|| find(&label.replace('-', "_"))).or_else(unregistered)
}

/// Returns who may have sent the queries of `client`, which is the address of `node` and `services`.
fn sources(client: IpAddr, node: Option<String>, mut services: BTreeSet<String>) -> Vec<Source> {
    // The servers send no queries for services.
    services.remove(SERVERS_SERVICE);
    if (1..=MAX_CANDIDATES).contains(&services.len()) {
        return services.into_iter().map(|name| Source { kind: "service", name }).collect();
    }
    match node {
        Some(name) => vec![Source { kind: "node", name }],
        None => vec![Source { kind: "address", name: client.to_string() }],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caller_is_named_as_exactly_as_its_address_allows() {
        for (node, services, expected) in [
            (Some("n1"), "consul web", "service web"),
            (Some("n1"), "api web", "service api, service web"),
            (Some("n1"), "a b c d", "node n1"),
            (Some("n1"), "consul", "node n1"),
            (None, "", "address 10.0.0.1"),
        ] {
            let names = services.split_whitespace().map(str::to_owned).collect();

            let found = sources([10, 0, 0, 1].into(), node.map(str::to_owned), names);

            let mut words = found.iter().map(|source| format!("{} {}", source.kind, source.name));
            assert_eq!(words.join(", "), expected);
        }
    }
}
