//! The table of unhealthy services in `herald status`. Many services with the same state and cause
//! share a row, so that one failed node does not fill the screen.

use itertools::Itertools as _;

use herald_reports::console::ServiceHealth;
use herald_wire::json;

use crate::cli::table::row;
use crate::cli::text::{format_since, with_omitted};

/// Position of the column `State` in the table.
pub(super) const STATE_COLUMN: usize = 1;
/// Maximum number of services with the same state and cause that are named.
const MAX_NAMED_SERVICES: usize = 3;

/// Builds the table in the order of `services`, including its header.
pub(super) fn rows(services: &[ServiceHealth<'_>]) -> Vec<Vec<String>> {
    let key = |service: &ServiceHealth<'_>| (state(service), service.output.to_string());
    let groups = services.iter().into_group_map_by(|service| key(service));

    let mut rows = vec![row!["Service", "State", "Up", "Since", "Why"]];
    for service in services {
        let group = &groups[&key(service)];
        if group.len() <= MAX_NAMED_SERVICES {
            rows.push(group_row(&[service]));
        } else if group[0].name == service.name {
            rows.push(group_row(group));
        }
    }
    rows
}

/// Adds up one or more services that have the same state and cause.
fn group_row(group: &[&ServiceHealth<'_>]) -> Vec<String> {
    let names = group.iter().take(MAX_NAMED_SERVICES).map(|service| &service.name).join(", ");
    let omitted = group.len().saturating_sub(MAX_NAMED_SERVICES) as u64;
    let up = group.iter().map(|service| service.up).fold(0, u64::saturating_add);
    let all = group.iter().map(|service| service.all).fold(0, u64::saturating_add);
    let since = group.iter().map(|service| service.since).min().unwrap_or_default();
    row![
        with_omitted(names, omitted),
        state(group[0]),
        format!("{up} of {all}"),
        format_since(json::time(&since).as_deref()),
        group[0].output
    ]
}

fn state(service: &ServiceHealth<'_>) -> &'static str {
    if service.up == 0 { "down" } else { "degraded" }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE_FAILED: &str = "Node n1 does not answer";

    fn service(name: &str, up: u64, output: &'static str) -> ServiceHealth<'static> {
        ServiceHealth {
            name: name.to_owned().into(),
            up,
            all: up + 1,
            output: output.into(),
            ..ServiceHealth::default()
        }
    }

    #[test]
    fn services_of_a_failed_node_share_a_row_that_hides_no_other_state_or_cause() {
        let mut services = vec![service("db", 0, NODE_FAILED)];
        services.extend((0..61).map(|number| service(&format!("s{number}"), 1, NODE_FAILED)));
        services.insert(30, service("web", 1, "disk full"));

        let expected = [
            row!["db", "down", "0 of 1", "unknown", NODE_FAILED],
            row!["s0, s1, s2 and 58 more", "degraded", "61 of 122", "unknown", NODE_FAILED],
            row!["web", "degraded", "1 of 2", "unknown", "disk full"],
        ];
        assert_eq!(rows(&services)[1..], expected);
    }

    #[test]
    fn few_services_with_one_cause_have_a_row_each() {
        let services = ["a", "b", "c"].map(|name| service(name, 0, NODE_FAILED));
        assert_eq!(rows(&services).len(), 1 + services.len());
    }
}
