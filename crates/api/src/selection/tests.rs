//! Tests on a small catalog whose nodes each have an instance of `web`.

use std::sync::Arc;

use herald_store::catalog::{Operation, Registration};
use herald_store::coordinate::Location;
use herald_store::{Command, open_server};
use herald_types::{Address, Check, CheckType, Coordinate, Meta, Service, Weights};

use super::*;
use crate::filter::{RowKind, ServiceRow};

/// Registers a node with a `web` instance tagged `tag`. `states` are those of the node check and
/// the service check.
fn registration(node: &str, tag: &str, states: [Status; 2]) -> Operation {
    let check = |id: &str, status, service_id| Check {
        id: id.parse().unwrap(),
        name: id.into(),
        status,
        notes: "".into(),
        output: "".into(),
        service_id,
        check_type: CheckType::Unknown,
        definition: None,
        rest: None,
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
        rest: None,
    };
    let of_service = check("own", states[1], Some(service.id.clone()));
    Operation::Register(Box::new(Registration {
        node: Node {
            id: None,
            name: node.parse().unwrap(),
            address: Address::from_text("10.0.0.1"),
            tagged_addresses: std::collections::BTreeMap::new(),
            meta: Meta::from_pairs([("on".to_owned(), node.to_owned())]),
        },
        skip_node_update: false,
        service: Some(service),
        checks: vec![check("node", states[0], None), of_service],
    }))
}

/// Returns a coordinate `seconds` away from the origin.
fn place(node: &str, seconds: f64) -> Location {
    let coordinate = Coordinate::new(&[seconds, 0., 0., 0., 0., 0., 0., 0.], 0.1, 0.0, 0.0);
    Location {
        node: node.parse().unwrap(),
        coordinate: coordinate.unwrap(),
    }
}

/// Builds three nodes, two with coordinates: `b` at the origin and `a` one second away.
fn state() -> Arc<State> {
    let (mut writer, reader) = open_server();
    let operations = vec![
        registration("a", "V1", [Status::Passing, Status::Warning]).into(),
        registration("b", "v2", [Status::Passing; 2]).into(),
        registration("c", "v1", [Status::Critical, Status::Passing]).into(),
        herald_store::Operation::Coordinate(vec![place("a", 1.0), place("b", 0.0)]),
    ];
    let command = Command::new(1, operations);
    writer
        .apply(vec![(herald_types::Index(1), command)])
        .unwrap();
    reader.state()
}

/// Returns the nodes of the selected `web` instances, in order.
fn shown(selection: &Selection) -> String {
    let (state, web) = (state(), "web".parse().unwrap());

    let rows = instances_of(&state, &web)
        .filter(|(node, instance)| selection.takes_healthy(node, instance))
        .filter(|(_, instance)| selection.takes_row(&ServiceRow(&instance.service)));
    let rows = selection.in_order(&state, rows, |(node, _)| node);
    rows.map(|(node, _)| node.node.name.as_str()).collect()
}

fn near(node: &str) -> Selection {
    Selection {
        near: node.parse().ok(),
        ..Selection::default()
    }
}

#[test]
fn nothing_that_is_asked_for_shows_all_by_name() {
    assert_eq!(shown(&Selection::default()), "abc");
}

#[test]
fn an_instance_has_all_tags_in_any_case() {
    for (tags, expected) in [
        (&["v1"][..], "ac"),
        (&["V2"], "b"),
        (&["v1", "ALL"], "ac"),
        (&["v1", "v2"], ""),
    ] {
        let selection = Selection {
            tags: tags.iter().map(ToString::to_string).collect(),
            ..Selection::default()
        };
        assert_eq!(shown(&selection), expected, "{tags:?}");
    }
}

#[test]
fn a_node_has_all_of_the_metadata() {
    let on = |pairs: &[(&str, &str)]| {
        let pairs = pairs.iter().map(|&(key, value)| (key.into(), value.into()));
        Selection {
            node_meta: pairs.collect(),
            ..Selection::default()
        }
    };
    assert_eq!(shown(&on(&[("on", "b")])), "b");
    assert_eq!(shown(&on(&[("on", "b"), ("off", "")])), "");
    assert!(on(&[("on", "b")]).looks_at_nodes());
    assert!(!Selection::default().looks_at_nodes());
}

#[test]
fn neither_a_warning_nor_a_check_of_the_node_may_be_in_the_way_of_passing() {
    let selection = Selection {
        health: HealthFilter::Passing,
        ..Selection::default()
    };
    assert_eq!(shown(&selection), "b");
}

#[test]
fn a_filter_leaves_what_it_matches() {
    let filter = Filter::parse("\"v2\" in Tags", RowKind::Service).unwrap();
    let selection = Selection {
        filter: Some(filter),
        ..Selection::default()
    };
    assert_eq!(shown(&selection), "b");
}

#[test]
fn the_nearest_come_first_and_those_that_are_nowhere_last() {
    assert_eq!(shown(&near("a")), "abc");
    assert_eq!(shown(&near("b")), "bac");
}

#[test]
fn rows_keep_their_order_where_nobody_knows_from_where_to_measure() {
    for asked in ["c", "nobody", "no such name", "_agent"] {
        assert_eq!(shown(&near(asked)), "abc", "{asked}");
    }
}

#[test]
fn a_node_is_found_by_its_name_and_not_by_what_is_none() {
    let state = state();
    let found = find_node(&state, "B").map(|entry| entry.node.name.as_str());
    assert_eq!(found, Some("b"));
    for nobody in [
        "",
        "d",
        "no such name",
        "066b383c-0000-4000-8000-ccfaaa2eaa71",
    ] {
        assert!(find_node(&state, nobody).is_none());
    }
}

#[test]
fn a_service_is_told_with_its_tags_on_the_selected_nodes_alone() {
    let selection = Selection {
        node_meta: vec![("on".into(), "b".into())],
        ..Selection::default()
    };
    let state = state();
    let services: Vec<_> = selection
        .tags_of_matches(&state, &"dc1".parse().unwrap())
        .into_iter()
        .collect();
    let (name, tags) = &services[0];
    assert_eq!((services.len(), *name), (1, "web"));
    assert_eq!(tags.iter().copied().collect::<Vec<_>>(), ["All", "v2"]);
}
