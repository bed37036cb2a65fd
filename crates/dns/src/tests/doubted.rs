//! Tests answers for instances on nodes that are marked unreachable.

use herald_store::catalog::Operation;
use herald_types::{Address, Status};

use super::world::{World, ask, tags};

fn doubt(world: &mut World, node: &str, doubted: bool) {
    world.apply(vec![Operation::Doubt(node.parse().unwrap(), doubted)]);
}

/// Returns the number of answer records.
fn answers(world: &mut World, name: &str, qtype: &str) -> usize {
    let answer = world.ask(&ask(&format!("{name}.service.consul"), qtype));
    answer.answers().len()
}

/// Registers `web` on n1 (IPv4), n2 (IPv4) and n3 (IPv6).
fn three() -> World {
    let mut world = World::new();
    for (node, address) in [
        ("n1", "10.0.0.1"),
        ("n2", "10.0.0.2"),
        ("n3", "2001:db8::3"),
    ] {
        world.node(node, address);
        world.instance(node, &format!("web-{node}"), |service| {
            service.tags = tags(&["all", node]);
        });
    }
    world
}

#[test]
fn are_answered_only_where_nobody_else_is() {
    let mut world = three();
    doubt(&mut world, "n1", true);
    assert_eq!(answers(&mut world, "web", "A"), 1);
    assert_eq!(answers(&mut world, "web", "SRV"), 2);
    // These names match only the unreachable instance.
    assert_eq!(answers(&mut world, "n1.web", "A"), 1);
    assert_eq!(answers(&mut world, "all.n1.web", "A"), 1);
    doubt(&mut world, "n2", true);
    doubt(&mut world, "n3", true);
    assert_eq!(answers(&mut world, "web", "SRV"), 3);
    doubt(&mut world, "n1", false);
    assert_eq!(answers(&mut world, "web", "SRV"), 1);
    world.remove("n1", "web-n1");
    assert_eq!(answers(&mut world, "web", "SRV"), 2);
}

#[test]
fn are_answered_where_others_have_no_address_of_the_family() {
    let mut world = three();
    doubt(&mut world, "n3", true);
    assert_eq!(answers(&mut world, "web", "AAAA"), 1);
    assert_eq!(answers(&mut world, "web", "A"), 2);
    // A reachable host name wins once no other reachable instance has an address.
    world.instance("n1", "web-host", |service| {
        service.address = Address::from_text("h.example");
    });
    let shown = |world: &mut World| world.ask(&ask("web.service.consul", "AAAA")).answers();
    assert!(shown(&mut world)[0].contains("AAAA"));
    world.remove("n1", "web-n1").remove("n2", "web-n2");
    assert!(shown(&mut world)[0].contains("CNAME"));
}

#[test]
fn are_answered_where_others_warn_and_only_passing_ones_count() {
    let mut world = three();
    doubt(&mut world, "n1", true);
    for node in ["n2", "n3"] {
        world.check(node, "disk", None, Status::Warning);
    }
    assert_eq!(answers(&mut world, "web", "SRV"), 2);
    world.reload(|options| options.only_passing = true);
    assert_eq!(answers(&mut world, "web", "SRV"), 1);
}

#[test]
fn give_no_cname_for_a_family_that_the_others_lack() {
    let mut world = three();
    world
        .remove("n3", "web-n3")
        .instance("n2", "web-n2", |service| {
            service.address = Address::from_text("h.example");
        });
    doubt(&mut world, "n2", true);
    assert_eq!(answers(&mut world, "web", "A"), 1);
    assert!(world.ask(&ask("web.service.consul", "AAAA")).is_nodata());
}
