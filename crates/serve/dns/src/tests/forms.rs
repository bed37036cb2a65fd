//! Tests the forms of query names and what they resolve to.
//!
//! `Action::SlowPath` means that a UDP worker hands the query to a task that may wait for other
//! servers. `send_without_upstream` answers as that task would if it could reach no server.

use hickory_proto::op::ResponseCode;

use herald_types::{Address, Status};

use super::fixture::{Fixture, add_tagged_address, meta, new_query, tags, wire};
use crate::{Action, Transport};

/// Builds a catalog with two instances of `web`. Only `web-2` has an address of its own.
fn web() -> Fixture {
    let mut fixture = Fixture::new();
    fixture
        .node("n1", "10.0.0.1")
        .node("n2", "10.0.0.2")
        .instance("n1", "web-1", |service| {
            service.tags = tags(&["v1.0", "Prod"]);
            service.port = 8080;
        })
        .instance("n2", "web-2", |service| {
            service.tags = tags(&["tcp2"]);
            service.address = Address::from_text("10.1.0.2");
        });
    fixture
}

#[test]
fn service_answers_a_and_srv_queries() {
    let mut fixture = web();
    let answer = fixture.send(&new_query("web.service.consul", "A"));
    assert!(answer.is_authoritative() && !answer.is_truncated());
    assert_eq!(
        answer.answers(),
        ["web.service.consul. A 10.0.0.1", "web.service.consul. A 10.1.0.2"]
    );

    let answer = fixture.send(&new_query("web.service.consul", "SRV"));
    assert_eq!(
        answer.answers(),
        [
            "web.service.consul. SRV 1 1 80 0a010002.addr.dc1.consul.",
            "web.service.consul. SRV 1 1 8080 n1.node.dc1.consul.",
        ]
    );
    assert_eq!(
        answer.additionals(),
        ["0a010002.addr.dc1.consul. A 10.1.0.2", "n1.node.dc1.consul. A 10.0.0.1",]
    );
}

#[test]
fn question_letter_case_is_echoed() {
    let mut fixture = web();
    let answer = fixture.send(&new_query("wEb.SeRvIcE.dC1.ConSul", "SRV"));
    assert_eq!(answer.message.queries[0].name.to_string(), "wEb.SeRvIcE.dC1.ConSul.");
    assert_eq!(answer.answers().len(), 2);
    assert!(answer.answers()[0].starts_with("wEb.SeRvIcE.dC1.ConSul. SRV"));
    // Names that the server generates, such as SRV targets, do not copy the case of the question.
    assert!(answer.answers()[0].ends_with("0a010002.addr.dc1.consul."));
}

#[test]
fn tags_and_datacenters_narrow_a_service() {
    let mut fixture = web();
    for (name, address) in [
        ("v1.0.web.service.consul", "10.0.0.1"),
        ("PROD.web.service.dc1.consul", "10.0.0.1"),
        ("_web._tcp2.service.consul", "10.1.0.2"),
        ("_web._prod.service.DC1.consul", "10.0.0.1"),
    ] {
        let answer = fixture.send(&new_query(name, "A"));
        assert_eq!(answer.answers(), [format!("{name}. A {address}")]);
    }

    // In place of a tag, `_tcp` and `_` select all instances.
    for name in ["_web._tcp.service.consul", "_web._TCP.service.consul", "_web._.service.consul"] {
        assert_eq!(fixture.send(&new_query(name, "A")).answers().len(), 2, "{name}");
    }

    for name in [
        "nosuch.web.service.consul",
        "_web._udp.service.consul",
        "nosuch.service.consul",
        "_._tcp.service.consul",
        "web.service.dc9.consul",
        "web.service.x.dc1.consul",
        // The single label `v1.0`, unlike the two labels above, matches no tag.
        "v1\\.0.web.service.consul",
        "a.b.c.d.e.service.consul",
    ] {
        assert!(fixture.send(&new_query(name, "A")).is_nxdomain(), "{name}");
    }
}

#[test]
fn srv_names_may_omit_the_service_keyword() {
    let mut fixture = web();
    for name in ["_web._tcp.consul", "_web._tcp.dc1.consul", "_web._prod.consul"] {
        assert!(!fixture.send(&new_query(name, "SRV")).answers().is_empty(), "{name}");
        // Without the keyword, the name exists but has only SRV records.
        assert!(fixture.send(&new_query(name, "A")).is_nodata(), "{name}");
    }
    assert!(fixture.send(&new_query("_nosuch._tcp.consul", "SRV")).is_nxdomain());
    assert!(fixture.send(&new_query("_nosuch._tcp.consul", "A")).is_nxdomain());
}

#[test]
fn unsupported_forms_are_nxdomain() {
    let mut fixture = web();
    for name in
        ["web.connect.consul", "web.ingress.consul", "web.virtual.consul", "web.query.dc9.consul"]
    {
        assert!(fixture.send(&new_query(name, "A")).is_nxdomain(), "{name}");
    }
}

#[test]
fn worker_defers_prepared_queries_to_the_slow_path() {
    let mut fixture = web();
    let query = new_query("web.query.consul", "A").encode();
    assert_eq!(fixture.send_raw(&query, Transport::Udp), Err(Action::SlowPath));
    assert!(fixture.send_without_upstream(&query).is_nxdomain());
}

#[test]
fn service_with_a_dot_in_its_name_does_not_resolve() {
    let mut fixture = Fixture::new();
    fixture.node("n1", "10.0.0.1").instance("n1", "web", |service| {
        service.name = "a.b".parse().unwrap();
    });
    assert!(fixture.send(&new_query("a.b.service.consul", "A")).is_nxdomain());
    assert!(fixture.send(&new_query("a\\.b.service.consul", "A")).is_nxdomain());
}

#[test]
fn node_name_resolves_to_address_and_metadata() {
    let mut fixture = Fixture::new();
    fixture.node_with("Foo.Bar", "10.0.0.9", |node| {
        node.meta = meta(&[("rack", "7"), ("rfc1035-text", "plain")]);
    });
    let name = "foo.bar.node.consul";
    assert_eq!(fixture.send(&new_query(name, "A")).answers(), [format!("{name}. A 10.0.0.9")]);
    // As in Consul, a key that starts with `rfc1035-` yields only its value.
    let texts = [format!("{name}. TXT plain"), format!("{name}. TXT rack=7")];
    assert_eq!(fixture.send(&new_query(name, "A")).additionals(), texts);
    assert_eq!(fixture.send(&new_query(name, "TXT")).answers(), texts);
    // The address and the two TXT records.
    assert_eq!(fixture.send(&new_query(name, "ANY")).answers().len(), 3);
    assert!(fixture.send(&new_query("foo\\.bar.node.consul", "A")).is_nxdomain());
    let answer = fixture.send(&new_query(name, "AAAA"));
    assert!(answer.is_nodata());
    assert_eq!(answer.additionals(), texts);

    fixture.reload(|options| options.enable_additional_node_meta_txt = false);
    assert!(fixture.send(&new_query(name, "A")).additionals().is_empty());
    assert_eq!(fixture.send(&new_query(name, "TXT")).answers(), texts);
}

#[test]
fn critical_node_still_resolves() {
    let mut fixture = web();
    fixture.check("n1", "serfHealth", None, Status::Critical);
    assert_eq!(fixture.send(&new_query("n1.node.consul", "A")).answers().len(), 1);
    // The node's service instance is excluded, though.
    assert_eq!(fixture.send(&new_query("web.service.consul", "A")).answers().len(), 1);
}

#[test]
fn addr_names_resolve_to_their_address() {
    let mut fixture = Fixture::new();
    let v4 = "0A000001.addr.consul";
    assert_eq!(fixture.send(&new_query(v4, "A")).answers(), [format!("{v4}. A 10.0.0.1")]);
    // The datacenter label of an `addr` name is not checked.
    let v6 = "20010db8000000000000000000000001.addr.anywhere.consul";
    assert_eq!(fixture.send(&new_query(v6, "AAAA")).answers(), [format!("{v6}. AAAA 2001:db8::1")]);
    assert_eq!(fixture.send(&new_query(v6, "ANY")).answers().len(), 1);
    assert!(fixture.send(&new_query("x.0a000001.addr.consul", "A")).is_nxdomain());
}

#[test]
fn reverse_lookup_prefers_nodes_to_services() {
    let mut fixture = web();
    // `N0` shares its address with `n1`, and with `web-1`, which uses its node's address.
    fixture.node("N0", "10.0.0.1").instance("n2", "db", |service| {
        service.address = Address::from_text("2001:db8::1");
    });
    fixture.check("n1", "serfHealth", None, Status::Critical);

    let answer = fixture.send(&new_query("1.0.0.10.IN-addr.arpa", "PTR"));
    assert_eq!(answer.answers(), ["1.0.0.10.IN-addr.arpa. PTR N0.node.dc1.consul."]);

    // No node has the address of `web-2`, so it resolves to the service.
    let answer = fixture.send(&new_query("2.0.1.10.in-addr.arpa", "PTR"));
    assert_eq!(answer.answers(), ["2.0.1.10.in-addr.arpa. PTR web.service.dc1.consul."]);

    let digits = "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2";
    let answer = fixture.send(&new_query(&format!("{digits}.ip6.arpa"), "ANY"));
    assert_eq!(answer.answers(), [format!("{digits}.ip6.arpa. PTR db.service.dc1.consul.")]);
}

#[test]
fn names_outside_every_zone_are_refused() {
    let mut fixture = Fixture::new();
    for name in [".", "com", "xconsul", "foo.service", "consul.example"] {
        let answer = fixture.send(&new_query(name, "A"));
        assert_eq!(answer.rcode(), ResponseCode::Refused, "{name}");
        assert!(!answer.is_authoritative() && answer.authorities().is_empty());
        assert!(answer.message.edns.is_some());
    }
}

#[test]
fn static_zone_names_are_deferred_to_the_slow_path() {
    let mut fixture = Fixture::with_options(|options| {
        options.static_zones = vec!["example.".to_owned(), "static.consul.".to_owned()];
    });
    for name in ["www.example", "example", "a.STATIC.consul"] {
        let query = new_query(name, "A").encode();
        assert_eq!(fixture.send_raw(&query, Transport::Udp), Err(Action::SlowPath));
    }
    assert_eq!(fixture.send(&new_query("com", "A")).rcode(), ResponseCode::Refused);
}

#[test]
fn with_recursors_the_ra_flag_is_set_and_unknown_reverse_names_are_forwarded() {
    let mut fixture = Fixture::with_options(|options| {
        options.recursors.addresses = vec![([192, 0, 2, 53], 53).into()];
    });
    fixture.node("n1", "10.0.0.1");

    let answer = fixture.send(&new_query("n1.node.consul", "A"));
    assert!(answer.message.recursion_available && answer.is_authoritative());

    let unknown = new_query("9.9.9.9.in-addr.arpa", "PTR").encode();
    assert_eq!(fixture.send_raw(&unknown, Transport::Udp), Err(Action::Forward));
    // The address of a node is answered from the catalog.
    assert_eq!(fixture.send(&new_query("1.0.0.10.in-addr.arpa", "PTR")).answers().len(), 1);
}

#[test]
fn only_private_and_listed_networks_may_use_the_recursors() {
    let mut fixture = Fixture::with_options(|options| {
        options.recursors.addresses = vec![([192, 0, 2, 53], 53).into()];
        options.recursors.allowed = vec!["198.51.100.0/24".parse().unwrap()];
    });
    fixture.node("ext", "www.example");
    let external = new_query("www.example", "A");
    let reverse = new_query("9.9.9.9.in-addr.arpa", "A");
    let alias = new_query("ext.node.consul", "A");

    let allowed = "127.0.0.9 10.1.2.3 172.31.0.1 192.168.0.1 100.64.0.1 169.254.0.1 ::1 fd00::1 \
        fe80::1 ::ffff:10.0.0.1 198.51.100.7";
    for client in allowed.split(' ') {
        assert_eq!(fixture.next_step(client, &external), Action::Forward, "{client}");
        assert_eq!(fixture.next_step(client, &reverse), Action::Forward, "{client}");
        assert!(matches!(fixture.next_step(client, &alias), Action::Alias { .. }));
    }

    // Public addresses. Two of them lie just past the end of a private range.
    for client in ["192.0.2.1", "172.32.0.1", "100.128.0.1", "2001:db8::1"] {
        for (question, code) in [
            (&external, ResponseCode::Refused),
            (&reverse, ResponseCode::NXDomain),
            (&alias, ResponseCode::NoError),
        ] {
            let answer = fixture.send_from(client.parse().unwrap(), question);
            assert_eq!(answer.rcode(), code, "{client}");
            assert!(!answer.message.recursion_available, "{client}");
        }
    }
}

#[test]
fn reregistered_service_is_found() {
    let mut fixture = web();
    let question = new_query("web.service.consul", "A");
    assert_eq!(fixture.send(&question).answers().len(), 2);

    fixture.remove("n1", "web-1").remove("n2", "web-2");
    assert!(fixture.send(&question).is_nxdomain());

    fixture.instance("n1", "web-9", |_| {});
    assert_eq!(fixture.send(&question).answers().len(), 1);
}

#[test]
fn tagged_lan_addresses_override_the_address() {
    let mut fixture = Fixture::new();
    fixture.node("n1", "10.0.0.1").instance("n1", "web", |service| {
        service.address = Address::from_text("192.0.2.1");
        add_tagged_address(service, "lan_ipv4", "10.9.0.1");
        add_tagged_address(service, "lan_ipv6", "2001:db8::9");
    });
    let name = "web.service.consul";
    assert_eq!(fixture.send(&new_query(name, "A")).answers(), [format!("{name}. A 10.9.0.1")]);
    assert_eq!(
        fixture.send(&new_query(name, "AAAA")).answers(),
        [format!("{name}. AAAA 2001:db8::9")]
    );
    // ANY and SRV answers have one address for each instance, and prefer `lan_ipv6`.
    assert_eq!(
        fixture.send(&new_query(name, "ANY")).answers(),
        [format!("{name}. AAAA 2001:db8::9")]
    );
    let hex = "20010db8000000000000000000000009.addr.dc1.consul.";
    assert_eq!(
        fixture.send(&new_query(name, "SRV")).answers(),
        [format!("{name}. SRV 1 1 80 {hex}")]
    );
}

#[test]
fn labels_and_names_are_accepted_up_to_their_limits() {
    let mut fixture = Fixture::new();
    let label = "a".repeat(63);
    assert!(fixture.send(&new_query(&format!("{label}.service.consul"), "A")).is_nxdomain());

    // 255 bytes in wire format: three labels of 63 bytes, one of 46, and `service.consul`.
    let name = format!("{}.{label}.{label}.{label}.service.consul", "b".repeat(46));
    assert_eq!(wire(&name).len(), 255);
    assert!(fixture.send(&new_query(&name, "A")).is_nxdomain());

    // A label may contain any bytes.
    let answer = fixture.send(&new_query("\u{0}\u{7f}\u{e9} .service.consul", "A"));
    assert!(answer.is_nxdomain());
}
