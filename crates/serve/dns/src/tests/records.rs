//! Tests the records in DNS answers: owners, TTLs, weights, CNAME chains, glue, SOA and NS.

use std::time::Duration;

use hickory_proto::rr::{RData, Record, RecordType};

use herald_store::QueryInstances;
use herald_types::{Address, Status, Weights};

use super::fixture::{Answer, Fixture, meta, new_query, wire};
use crate::UpstreamResults;

/// Returns the TTLs of the records in the answer and additional sections.
fn ttls(answer: &Answer) -> Vec<u32> {
    let message = &answer.message;
    let records = message.answers.iter().chain(&message.additionals);
    records.map(|record| record.ttl).collect()
}

#[test]
fn records_use_the_configured_node_or_service_ttl() {
    let mut fixture = Fixture::with_options(|options| {
        options.node_ttl = Duration::from_secs(7);
        options.service_ttl = [("w*".to_owned(), Duration::from_secs(9))].into();
    });
    fixture.node_with("n1", "10.0.0.1", |node| node.meta = meta(&[("a", "b")]));
    fixture.instance("n1", "web", |_| {});

    // The A record, and the TXT record that holds the node's metadata.
    assert_eq!(ttls(&fixture.send(&new_query("n1.node.consul", "A"))), [7, 7]);
    // The SRV record, the target's address and the TXT record.
    assert_eq!(ttls(&fixture.send(&new_query("WEB.service.consul", "SRV"))), [9, 9, 9]);
    assert_eq!(ttls(&fixture.send(&new_query("_web._tcp.consul", "SRV"))), [9, 9, 9]);
    // `addr` names and reverse names use the node TTL.
    assert_eq!(ttls(&fixture.send(&new_query("0a000001.addr.consul", "A"))), [7]);
    assert_eq!(ttls(&fixture.send(&new_query("1.0.0.10.in-addr.arpa", "PTR"))), [7]);
}

#[test]
fn reload_changes_ttls_immediately() {
    let mut fixture = Fixture::new();
    fixture.node("n1", "10.0.0.1").instance("n1", "web", |_| {});
    let question = new_query("web.service.consul", "A");
    assert_eq!(ttls(&fixture.send(&question)), [0]);

    fixture.reload(|options| {
        options.service_ttl.insert("web".to_owned(), Duration::from_secs(3));
    });
    assert_eq!(ttls(&fixture.send(&question)), [3]);
}

#[test]
fn srv_weight_depends_on_check_status() {
    let mut fixture = Fixture::new();
    fixture.node("n1", "10.0.0.1").instance("n1", "web", |service| {
        service.weights = Weights { passing: 10, warning: 3 };
    });
    let priority_and_weight = |fixture: &mut Fixture| {
        let answer = fixture.send(&new_query("web.service.consul", "SRV"));
        match &answer.message.answers[0].data {
            RData::SRV(srv) => (srv.priority, srv.weight),
            other => panic!("{other}"),
        }
    };
    assert_eq!(priority_and_weight(&mut fixture), (1, 10));

    fixture.check("n1", "disk", None, Status::Warning);
    assert_eq!(priority_and_weight(&mut fixture), (1, 3));
}

#[test]
fn srv_answer_has_node_metadata_in_the_additional_section() {
    let mut fixture = Fixture::new();
    fixture.node_with("n1", "10.0.0.1", |node| node.meta = meta(&[("rack", "7")]));
    fixture.instance("n1", "web-1", |service| service.address = Address::from_text("10.1.0.1"));

    let answer = fixture.send(&new_query("web.service.consul", "SRV"));
    assert_eq!(
        answer.additionals(),
        ["0a010001.addr.dc1.consul. A 10.1.0.1", "n1.node.dc1.consul. TXT rack=7"]
    );

    fixture.reload(|options| options.enable_additional_node_meta_txt = false);
    let answer = fixture.send(&new_query("web.service.consul", "SRV"));
    assert_eq!(answer.additionals(), ["0a010001.addr.dc1.consul. A 10.1.0.1"]);
}

/// If several SRV records have the same target, its address is repeated for each of them, because
/// HAProxy assigns each address record to only one SRV record.
#[test]
fn additional_section_repeats_addresses_but_not_metadata() {
    let mut fixture = Fixture::new();
    fixture
        .node_with("n1", "10.0.0.1", |node| {
            node.meta = meta(&[("rack", "7"), ("row", "2")]);
            let v6 = Address::from_text("2001:db8::1");
            node.tagged_addresses.insert("lan_ipv6".into(), v6);
        })
        .node_with("n2", "10.0.0.2", |node| node.meta = meta(&[("rack", "8")]));
    for number in 0..3 {
        fixture.instance("n1", &format!("web-{number}"), |service| {
            service.port = 80 + number;
        });
    }
    fixture.instance("n2", "web-4", |service| {
        service.address = Address::from_text("10.1.0.4");
    });

    let answer = fixture.send(&new_query("web.service.consul", "SRV"));

    let targets: Vec<String> = answer.message.answers.iter().map(target_of).collect();
    let additionals = &answer.message.additionals;
    // Each SRV record has an A record, in the same order. The three on `n1` also have an AAAA.
    assert_eq!(owners(additionals, RecordType::A), targets);
    assert_eq!(owners(additionals, RecordType::AAAA), ["n1.node.dc1.consul."; 3]);

    let mut type_order: Vec<RecordType> = additionals.iter().map(Record::record_type).collect();
    type_order.dedup();
    assert_eq!(type_order, [RecordType::A, RecordType::AAAA, RecordType::TXT]);

    // The metadata appears once for each node: two keys of `n1`, and one of `n2`.
    let mut txt_owners = owners(additionals, RecordType::TXT);
    txt_owners.sort();
    assert_eq!(txt_owners, ["n1.node.dc1.consul.", "n1.node.dc1.consul.", "n2.node.dc1.consul."]);
}

/// Returns the owner names of the records of one type, in order.
fn owners(records: &[Record], record_type: RecordType) -> Vec<String> {
    let matching = records.iter().filter(|record| record.record_type() == record_type);
    matching.map(|record| record.name.to_string()).collect()
}

fn target_of(record: &Record) -> String {
    match &record.data {
        RData::SRV(srv) => srv.target.to_string(),
        other => panic!("{other}"),
    }
}

/// RFC 2782: "name compression is not to be used for this field." Go's resolver up to 1.21 rejects
/// answers that compress it.
#[test]
fn srv_target_is_not_compressed() {
    let mut fixture = Fixture::new();
    fixture
        .node("n1", "10.0.0.1")
        .node("N2.rack", "2001:db8::2")
        .instance("n1", "web-1", |_| {})
        .instance("N2.rack", "web-2", |_| {});
    for (id, address) in
        [("web-3", "10.1.0.3"), ("web-4", "2001:db8::4"), ("web-5", "www.service.consul")]
    {
        fixture.instance("n1", id, |service| {
            service.address = Address::from_text(address);
        });
    }

    for name in ["web.service.consul", "_web._tcp.service.DC1.consul"] {
        let answer = fixture.send(&new_query(name, "SRV").over_tcp());
        assert_eq!(answer.answers().len(), 5);
        for target in answer.message.answers.iter().map(target_of) {
            let uncompressed = wire(&target);
            let mut windows = answer.bytes.windows(uncompressed.len());
            assert!(windows.any(|window| window == uncompressed), "{target} in {name}");
        }
    }
}

#[test]
fn duplicate_records_are_answered_once() {
    let mut fixture = Fixture::new();
    fixture.node("n1", "10.0.0.1").node("n2", "10.0.0.1");
    for (id, port) in [("web-1", 80), ("web-2", 80), ("web-3", 81)] {
        fixture.instance("n1", id, |service| service.port = port);
    }
    fixture.instance("n2", "web-4", |_| {});
    // `web-2` duplicates `web-1`, even though its status differs.
    fixture.check("n1", "web-2", Some("web-2"), Status::Warning);

    let answer = fixture.send(&new_query("web.service.consul", "A"));
    assert_eq!(answer.answers(), ["web.service.consul. A 10.0.0.1"]);
    let answer = fixture.send(&new_query("web.service.consul", "SRV"));
    assert_eq!(
        answer.answers(),
        [
            "web.service.consul. SRV 1 1 80 n1.node.dc1.consul.",
            "web.service.consul. SRV 1 1 80 n2.node.dc1.consul.",
            "web.service.consul. SRV 1 1 81 n1.node.dc1.consul.",
        ]
    );
}

#[test]
fn soa_and_ns_answers_list_only_servers_with_valid_host_names() {
    let mut fixture =
        Fixture::with_options(|options| options.soa.min_ttl = Duration::from_secs(30));
    fixture.node("N1", "10.0.0.1").node("bad_name", "10.0.0.2").node("n3", "2001:db8::3");
    // The `consul` service marks a node as a server.
    for node in ["N1", "bad_name", "n3"] {
        fixture.instance(node, "consul", |_| {});
    }

    let answer = fixture.send(&new_query("consul", "SOA"));
    let RData::SOA(soa) = &answer.message.answers[0].data else {
        panic!("{answer:?}");
    };
    assert_eq!(soa.mname.to_string(), "ns.consul.");
    assert_eq!(soa.rname.to_string(), "hostmaster.consul.");
    assert_eq!((soa.refresh, soa.retry, soa.expire, soa.minimum), (3600, 600, 86400, 30));
    assert_eq!(answer.message.answers[0].ttl, 30);
    // The serial is the current Unix time.
    assert!(soa.serial > 1_700_000_000);
    // `bad_name` is left out, because a host name cannot contain an underscore.
    let servers = ["consul. NS n1.node.dc1.consul.", "consul. NS n3.node.dc1.consul."];
    assert_eq!(answer.authorities(), servers);
    let addresses = ["n1.node.dc1.consul. A 10.0.0.1", "n3.node.dc1.consul. AAAA 2001:db8::3"];
    assert_eq!(answer.additionals(), addresses);

    let answer = fixture.send(&new_query("Consul", "NS"));
    assert_eq!(answer.answers().len(), 2);
    assert_eq!(answer.additionals(), addresses);
}

#[test]
fn zone_without_servers_has_soa_but_no_ns() {
    let mut fixture = Fixture::new();
    let answer = fixture.send(&new_query("consul", "NS"));
    assert!(answer.is_authoritative());
    assert!(answer.answers().is_empty() && answer.additionals().is_empty());
    assert_eq!(fixture.send(&new_query("consul", "SOA")).answers().len(), 1);
}

#[test]
fn no_more_than_three_servers_are_named() {
    let mut fixture = Fixture::new();
    for number in 1..=9 {
        fixture.node(&format!("n{number}"), &format!("10.0.0.{number}"));
        fixture.instance(&format!("n{number}"), "consul", |_| {});
    }

    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..100 {
        let answer = fixture.send(&new_query("consul", "NS"));
        assert_eq!(answer.answers().len(), 3);
        assert_eq!(answer.additionals().len(), 3);
        seen.extend(answer.answers());
    }
    // The three are picked at random, so each server is named sooner or later.
    assert_eq!(seen.len(), 9);
}

#[test]
fn host_name_becomes_a_cname_that_is_followed_within_the_zone() {
    let mut fixture = Fixture::new();
    fixture
        .node("n1", "10.0.0.1")
        .node("ext", "Db.Example.com")
        .instance("n1", "alias", |service| {
            service.address = Address::from_text("target.service.consul");
        })
        .instance("n1", "target", |_| {})
        .instance("ext", "db", |_| {});

    let name = "alias.service.consul";
    let answer = fixture.send(&new_query(name, "A"));
    assert_eq!(
        answer.answers(),
        [
            format!("{name}. CNAME target.service.consul."),
            "target.service.consul. A 10.0.0.1".to_owned(),
        ]
    );
    assert_eq!(
        fixture.send(&new_query(name, "CNAME")).answers(),
        [format!("{name}. CNAME target.service.consul.")]
    );

    for name in ["ext.node.consul", "db.service.consul"] {
        for qtype in ["A", "AAAA", "ANY", "CNAME"] {
            let answer = fixture.send(&new_query(name, qtype));
            assert_eq!(answer.answers(), [format!("{name}. CNAME Db.Example.com.")]);
        }
    }
}

#[test]
fn srv_target_that_is_a_host_name_gets_its_addresses() {
    let mut fixture = Fixture::new();
    fixture
        .node("n1", "10.0.0.1")
        .node("n2", "10.0.0.2")
        .instance("n1", "a-1", |service| {
            service.address = Address::from_text("n2.node.consul");
        })
        .instance("n1", "b-1", |service| {
            service.address = Address::from_text("www.example.com");
        });
    let answer = fixture.send(&new_query("a.service.consul", "SRV"));
    assert_eq!(answer.answers(), ["a.service.consul. SRV 1 1 80 n2.node.consul."]);
    assert_eq!(answer.additionals(), ["n2.node.consul. A 10.0.0.2"]);

    let answer = fixture.send(&new_query("b.service.consul", "SRV"));
    assert_eq!(answer.answers(), ["b.service.consul. SRV 1 1 80 www.example.com."]);
    assert!(answer.additionals().is_empty());
}

#[test]
fn srv_target_is_resolved_if_the_node_address_is_a_host_name() {
    let mut fixture = Fixture::new();
    fixture.node("n2", "10.0.0.2").node("n3", "n2.node.consul").instance("n3", "a-1", |_| {});
    let answer = fixture.send(&new_query("a.service.consul", "SRV"));
    assert_eq!(answer.answers(), ["a.service.consul. SRV 1 1 80 n2.node.consul."]);
    let address = "n2.node.consul. A 10.0.0.2";
    assert_eq!(answer.additionals(), [address]);

    // The target is also resolved if the node has metadata.
    fixture.node_with("n3", "n2.node.consul", |node| {
        node.meta = meta(&[("k", "v")]);
    });
    let answer = fixture.send(&new_query("a.service.consul", "SRV"));
    assert_eq!(answer.additionals(), [address, "n3.node.dc1.consul. TXT k=v"]);
}

#[test]
fn service_that_points_to_itself_resolves_to_its_node() {
    let mut fixture = Fixture::new();
    fixture.node("n1", "10.0.0.1").instance("n1", "web", |service| {
        service.address = Address::from_text("web.service.consul");
    });
    let name = "web.service.consul";
    assert_eq!(fixture.send(&new_query(name, "A")).answers(), [format!("{name}. A 10.0.0.1")]);
    assert_eq!(
        fixture.send(&new_query(name, "SRV")).answers(),
        [format!("{name}. SRV 1 1 80 n1.node.dc1.consul.")]
    );

    // If the query uses another name for the service, the address is an ordinary CNAME target.
    let other_name = "_web._tcp.service.consul";
    let answer = fixture.send(&new_query(other_name, "A"));
    assert_eq!(answer.answers()[0], format!("{other_name}. CNAME web.service.consul."));
}

#[test]
fn only_passing_excludes_warnings() {
    let mut fixture = Fixture::with_options(|options| options.only_passing = true);
    fixture
        .node("n1", "10.0.0.1")
        .node("n2", "10.0.0.2")
        .instance("n1", "web-1", |_| {})
        .instance("n2", "web-2", |_| {})
        .check("n2", "load", None, Status::Warning);
    for qtype in ["A", "SRV", "ANY"] {
        assert_eq!(fixture.send(&new_query("web.service.consul", qtype)).answers().len(), 1);
    }

    fixture.check("n1", "c", Some("web-1"), Status::Warning);
    let answer = fixture.send(&new_query("web.service.consul", "A"));
    assert!(answer.is_nodata());
    assert_eq!(answer.errors(), [(0, "2 instances: 2 warning".to_owned())]);

    fixture.reload(|options| options.only_passing = false);
    assert_eq!(fixture.send(&new_query("web.service.consul", "A")).answers().len(), 2);
}

/// Returns the records of each section. SOA records are left out, because their serial is the
/// current time.
fn sections_without_soa(answer: &Answer) -> [Vec<String>; 3] {
    let mut sections = [answer.answers(), answer.authorities(), answer.additionals()];
    for records in &mut sections {
        records.retain(|record| !record.contains(" SOA "));
    }
    sections
}

#[test]
fn compression_can_be_turned_off() {
    let mut fixture = Fixture::new();
    fixture
        .node_with("n1", "10.0.0.1", |node| node.meta = meta(&[("a", "b")]))
        .node("n2", "10.0.0.2")
        .instance("n1", "web-1", |_| {})
        .instance("n2", "web-2", |_| {})
        .instance("n1", "consul", |_| {});
    let questions = [
        ("web.service.consul", "SRV"),
        ("web.service.consul", "A"),
        ("consul", "SOA"),
        ("no.service.consul", "A"),
        ("1.0.0.10.in-addr.arpa", "PTR"),
        ("9.0.0.10.in-addr.arpa", "PTR"),
    ];
    let query_all = |fixture: &mut Fixture| {
        questions.map(|(name, qtype)| fixture.send(&new_query(name, qtype)))
    };

    let with_compression = query_all(&mut fixture);
    fixture.reload(|options| options.disable_compression = true);
    let without_compression = query_all(&mut fixture);

    for (compressed, uncompressed) in with_compression.iter().zip(&without_compression) {
        assert_eq!(sections_without_soa(compressed), sections_without_soa(uncompressed));
        assert!(compressed.bytes.len() < uncompressed.bytes.len());
    }

    let answer = fixture.send(&new_query("web.service.consul", "SRV"));
    // The bytes between the header (12 bytes) and the OPT record (11 bytes) contain no compression
    // pointer to the question name.
    let records = &answer.bytes[12..answer.bytes.len() - 11];
    assert!(!records.windows(2).any(|pair| pair == [0xc0, 0x0c]));
}

#[test]
fn prepared_query_keeps_its_subnet_scope_behind_a_cname_to_a_zone_aware_service() {
    let mut fixture = Fixture::new();
    fixture
        .node("n1", "10.0.0.1")
        .instance("n1", "web", |service| service.meta = meta(&[("dns-locality", "zone")]))
        .instance("n1", "alias", |service| {
            service.address = Address::from_text("web.service.consul");
        });
    let slot = fixture.sources.catalog.dns().service(b"alias").unwrap();
    let view = slot.load().clone().unwrap();
    let mut results = UpstreamResults::without_upstream();
    results.query = Some(QueryInstances {
        service: Some(view.name.clone()),
        datacenter: None,
        ttl: None,
        stated_ttl: None,
        views: view.all.eligible(false).instances().iter().cloned().collect(),
    });
    let mut question = new_query("alias.query.consul", "A");
    // The client subnet 10.1.2.0/24, from a resolver that is not trusted for zone-aware answers.
    question.options = b"\0\x08\0\x07\0\x01\x18\0\x0a\x01\x02".to_vec();

    let answer = fixture.send_with_results(&question.encode(), &results);

    // The CNAME and the address of `web`.
    assert_eq!(answer.answers().len(), 2);
    // The same subnet, with the scope 24 (`\x18`) in place of 0.
    let scoped = b"\0\x08\0\x07\0\x01\x18\x18\x0a\x01\x02";
    assert!(answer.bytes.windows(scoped.len()).any(|bytes| bytes == scoped));
}
