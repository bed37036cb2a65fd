//! Tests answers for instances on nodes that are marked unreachable, which means that the servers
//! cannot reach the node's agent.

use herald_store::catalog::Operation;
use herald_types::{Address, Status};

use super::fixture::{Fixture, new_query, tags};

fn set_unreachable(fixture: &mut Fixture, node: &str) {
    fixture.apply(vec![Operation::SetUnreachable(node.parse().unwrap(), true)]);
}

fn set_reachable(fixture: &mut Fixture, node: &str) {
    fixture.apply(vec![Operation::SetUnreachable(node.parse().unwrap(), false)]);
}

/// Returns the number of answer records.
fn answer_count(fixture: &mut Fixture, name: &str, qtype: &str) -> usize {
    let answer = fixture.send(&new_query(&format!("{name}.service.consul"), qtype));
    answer.answers().len()
}

/// Registers `web` on n1 (IPv4), n2 (IPv4) and n3 (IPv6). Each instance has the tag `all`, and its
/// node's name as a tag.
fn three_instances() -> Fixture {
    let mut fixture = Fixture::new();
    for (node, address) in [("n1", "10.0.0.1"), ("n2", "10.0.0.2"), ("n3", "2001:db8::3")] {
        fixture.node(node, address);
        fixture.instance(node, &format!("web-{node}"), |service| {
            service.tags = tags(&["all", node]);
        });
    }
    fixture
}

#[test]
fn unreachable_instances_are_returned_only_as_a_last_resort() {
    let mut fixture = three_instances();
    set_unreachable(&mut fixture, "n1");
    // `n2` and `n3` remain, of which only `n2` has an IPv4 address.
    assert_eq!(answer_count(&mut fixture, "web", "A"), 1);
    assert_eq!(answer_count(&mut fixture, "web", "SRV"), 2);
    // These names match only the unreachable instance.
    assert_eq!(answer_count(&mut fixture, "n1.web", "A"), 1);
    assert_eq!(answer_count(&mut fixture, "all.n1.web", "A"), 1);

    // If all instances are unreachable, all are returned.
    set_unreachable(&mut fixture, "n2");
    set_unreachable(&mut fixture, "n3");
    assert_eq!(answer_count(&mut fixture, "web", "SRV"), 3);

    set_reachable(&mut fixture, "n1");
    assert_eq!(answer_count(&mut fixture, "web", "SRV"), 1);

    // Without the only reachable instance, the two unreachable ones return.
    fixture.remove("n1", "web-n1");
    assert_eq!(answer_count(&mut fixture, "web", "SRV"), 2);
}

#[test]
fn unreachable_instance_is_returned_if_no_other_has_the_address_family() {
    let mut fixture = three_instances();
    set_unreachable(&mut fixture, "n3");
    assert_eq!(answer_count(&mut fixture, "web", "AAAA"), 1);
    assert_eq!(answer_count(&mut fixture, "web", "A"), 2);

    // Add a reachable instance whose address is a host name. Other reachable instances have IP
    // addresses, so the host name yields no CNAME, and the unreachable `n3` still answers AAAA.
    fixture.instance("n1", "web-host", |service| {
        service.address = Address::from_text("h.example");
    });
    let records =
        |fixture: &mut Fixture| fixture.send(&new_query("web.service.consul", "AAAA")).answers();
    assert!(records(&mut fixture)[0].contains("AAAA"));

    // Now the host name is the only reachable address, so its CNAME replaces the AAAA record.
    fixture.remove("n1", "web-n1").remove("n2", "web-n2");
    assert!(records(&mut fixture)[0].contains("CNAME"));
}

#[test]
fn unreachable_instances_are_returned_if_only_passing_excludes_the_others() {
    let mut fixture = three_instances();
    set_unreachable(&mut fixture, "n1");
    for node in ["n2", "n3"] {
        fixture.check(node, "disk", None, Status::Warning);
    }
    assert_eq!(answer_count(&mut fixture, "web", "SRV"), 2);

    // This excludes the two instances with warnings, which leaves the unreachable one.
    fixture.reload(|options| options.only_passing = true);
    assert_eq!(answer_count(&mut fixture, "web", "SRV"), 1);
}

#[test]
fn unreachable_instance_yields_no_cname_if_a_reachable_one_has_an_ip_address() {
    let mut fixture = three_instances();
    // Remove the only IPv6 address, so that an AAAA query can get only a CNAME or nothing.
    fixture.remove("n3", "web-n3");
    fixture.instance("n2", "web-n2", |service| {
        service.address = Address::from_text("h.example");
    });
    set_unreachable(&mut fixture, "n2");
    assert_eq!(answer_count(&mut fixture, "web", "A"), 1);
    assert!(fixture.send(&new_query("web.service.consul", "AAAA")).is_nodata());
}
