//! Tests on a small catalog whose nodes each have an instance of `web`.

use std::sync::Arc;

use herald_store::catalog::{Operation, Registration};
use herald_store::coordinate::NodeCoordinate;
use herald_store::{Command, open_server};
use herald_types::{Address, Check, CheckType, Coordinate, Meta, Service, Weights};

use super::*;
use crate::filter::{RowKind, ServiceRow};

/// Builds the registration of a node with a `web` instance tagged `tag` and `All`. The node has the
/// metadata `on=<node>`. `statuses` holds the status of the node check, then that of the service
/// check.
fn registration(node: &str, tag: &str, statuses: [Status; 2]) -> Operation {
    let check = |id: &str, status, service_id| Check {
        id: id.parse().unwrap(),
        name: id.into(),
        status,
        notes: "".into(),
        output: "".into(),
        service_id,
        check_type: CheckType::Unknown,
        definition: None,
        passthrough: None,
    };
    let service = Service {
        id: "web".parse().unwrap(),
        name: "web".parse().unwrap(),
        tags: [tag.into(), "All".into()].into(),
        address: Address::None,
        port: 80,
        meta: Meta::default(),
        weights: Weights::default(),
        enable_tag_override: false,
        tagged_addresses: None,
        passthrough: None,
    };
    let service_check = check("own", statuses[1], Some(service.id.clone()));
    Operation::Register(Box::new(Registration {
        node: Node {
            id: None,
            name: node.parse().unwrap(),
            address: Address::from_text("10.0.0.1"),
            tagged_addresses: std::collections::BTreeMap::new(),
            meta: Meta::from_pairs([("on".to_owned(), node.to_owned())]),
            locality: None,
        },
        skip_node_update: false,
        service: Some(service),
        checks: vec![check("node", statuses[0], None), service_check],
    }))
}

/// Returns a coordinate that is `seconds` away from the origin. Distances are round-trip times.
fn location(node: &str, seconds: f64) -> NodeCoordinate {
    let coordinate = Coordinate::new(&[seconds, 0., 0., 0., 0., 0., 0., 0.], 0.1, 0.0, 0.0);
    NodeCoordinate { node: node.parse().unwrap(), coordinate: coordinate.unwrap() }
}

/// Builds a state with the nodes `a`, `b` and `c`. Node `b` is at the origin, `a` is one second
/// away from it, and `c` has no coordinate.
fn state() -> Arc<State> {
    let (mut writer, reader) = open_server();
    let operations = vec![
        registration("a", "V1", [Status::Passing, Status::Warning]).into(),
        registration("b", "v2", [Status::Passing; 2]).into(),
        registration("c", "v1", [Status::Critical, Status::Passing]).into(),
        herald_store::Operation::Coordinate(vec![location("a", 1.0), location("b", 0.0)]),
    ];
    let command = Command::new(1, operations);
    writer.apply(vec![(herald_types::Index(1), command)]).unwrap();
    reader.state()
}

/// Returns the one-letter node names of the selected `web` instances, concatenated in order.
fn selected(selection: &Selection) -> String {
    let state = state();
    let web = "web".parse().unwrap();

    let rows = instances_of(&state, &web)
        .filter(|(node, instance)| selection.matches_with_health(node, instance))
        .filter(|(_, instance)| selection.matches_row(&ServiceRow(&instance.service)));
    let sorted =
        selection.sort_by_distance(&state, &Permissions::unrestricted(), rows, |(node, _)| node);
    sorted.map(|(node, _)| node.node.name.as_str()).collect()
}

fn near(node: &str) -> Selection {
    Selection { near: node.parse().ok(), ..Selection::default() }
}

#[test]
fn empty_selection_returns_all_by_name() {
    assert_eq!(selected(&Selection::default()), "abc");
}

#[test]
fn instance_must_have_all_tags_ignoring_case() {
    for (tags, expected) in
        [(&["v1"][..], "ac"), (&["V2"], "b"), (&["v1", "ALL"], "ac"), (&["v1", "v2"], "")]
    {
        let selection = Selection {
            tags: tags.iter().map(ToString::to_string).collect(),
            ..Selection::default()
        };
        assert_eq!(selected(&selection), expected, "{tags:?}");
    }
}

#[test]
fn node_must_have_all_metadata() {
    let with_meta = |pairs: &[(&str, &str)]| {
        let pairs = pairs.iter().map(|&(key, value)| (key.into(), value.into()));
        Selection { node_meta: pairs.collect(), ..Selection::default() }
    };
    assert_eq!(selected(&with_meta(&[("on", "b")])), "b");
    assert_eq!(selected(&with_meta(&[("on", "b"), ("off", "")])), "");
    assert!(with_meta(&[("on", "b")]).depends_on_nodes());
    assert!(!Selection::default().depends_on_nodes());
}

#[test]
fn passing_filter_excludes_warnings_and_failed_node_checks() {
    // The instance on `a` has a warning, and the node `c` has a critical check.
    let selection = Selection { health: HealthFilter::Passing, ..Selection::default() };
    assert_eq!(selected(&selection), "b");
}

#[test]
fn filter_selects_matching_rows() {
    let filter = Filter::parse("\"v2\" in Tags", RowKind::Service).unwrap();
    let selection = Selection { filter: Some(filter), ..Selection::default() };
    assert_eq!(selected(&selection), "b");
}

#[test]
fn nearest_come_first_and_unknown_distances_last() {
    assert_eq!(selected(&near("a")), "abc");
    assert_eq!(selected(&near("b")), "bac");
}

#[test]
fn order_is_unchanged_if_the_near_node_has_no_coordinate() {
    for origin in ["c", "nobody", "no such name", "_agent"] {
        assert_eq!(selected(&near(origin)), "abc", "{origin}");
    }
}

#[test]
fn find_node_matches_only_existing_nodes() {
    let state = state();
    let found = find_node(&state, "B").map(|entry| entry.node.name.as_str());
    assert_eq!(found, Some("b"));
    for unknown in ["", "d", "no such name", "066b383c-0000-4000-8000-ccfaaa2eaa71"] {
        assert!(find_node(&state, unknown).is_none());
    }
}

#[test]
fn service_tags_come_only_from_selected_nodes() {
    let selection =
        Selection { node_meta: vec![("on".into(), "b".into())], ..Selection::default() };
    let state = state();
    let services: Vec<_> = selection
        .matching_service_tags(&state, &"dc1".parse().unwrap(), &Permissions::unrestricted())
        .into_iter()
        .collect();
    let (name, tags) = &services[0];
    assert_eq!((services.len(), *name), (1, "web"));
    assert_eq!(tags.iter().copied().collect::<Vec<_>>(), ["All", "v2"]);
}
