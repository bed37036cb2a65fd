//! Tests the cases in which herald's answers deliberately differ from Consul's, with one module per
//! difference. A test's name often continues the name of its module.
//!
//! `instance(node, id, change)` registers the service named by `id` up to its first hyphen, and
//! `check(node, id, instance, status)` sets a check, on the node itself if `instance` is `None`.
//! `send` answers as a UDP worker thread does. `Action::SlowPath` means that the worker hands the
//! query to a task that may wait, and `send_without_upstream` answers as that task would if it
//! could reach no server. `errors` returns the extended errors; code 0 is "Other".
//!
//! This file is long because all differences are kept in one file, so that each is easy to find.

use std::time::Duration;

use hickory_proto::op::{OpCode, ResponseCode};

use herald_types::{Address, Status};

use super::fixture::{Fixture, meta, new_query, tags};
use crate::{Action, Transport};

/// Query types other than the address types.
const OTHER_TYPES: [&str; 5] = ["MX", "TXT", "SRV", "CNAME", "DS"];

/// Builds a catalog with one instance of `web`, which has four tags, on node `n1`.
fn single_instance() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.node("n1", "10.0.0.1").instance("n1", "web", |service| {
        service.tags = tags(&["v1.0", "a", "b", "x.y"]);
    });
    fixture
}

/// Negative answers carry an SOA record, so that resolvers can cache them (RFC 2308).
mod rfc2308 {
    use super::*;

    #[test]
    fn every_nodata_answer_carries_the_soa() {
        let mut fixture = single_instance();
        for (name, qtype, owner) in [
            ("n1.node.consul", "AAAA", "node.consul."),
            ("n1.node.consul", "TXT", "node.consul."),
            ("web.service.consul", "AAAA", "service.consul."),
            ("web.service.dc1.consul", "MX", "service.dc1.consul."),
            ("0a000001.addr.consul", "AAAA", "addr.consul."),
            ("consul", "A", "consul."),
            ("consul", "NS", "consul."),
            ("service.consul", "SRV", "service.consul."),
        ] {
            let answer = fixture.send(&new_query(name, qtype));
            assert!(answer.is_nodata(), "{name} {qtype}");
            assert_eq!(answer.soa_owner().as_deref(), Some(owner));
        }
    }

    #[test]
    fn soa_ttl_is_the_negative_ttl() {
        let mut fixture =
            Fixture::with_options(|options| options.soa.min_ttl = Duration::from_secs(15));
        let answer = fixture.send(&new_query("no.node.consul", "A"));
        assert_eq!(answer.message.authorities[0].ttl, 15);
    }
}

/// The name of a node that is not in the catalog does not exist, whatever the query type.
mod missing_node {
    use super::*;

    #[test]
    fn is_nxdomain_for_every_type() {
        let mut fixture = single_instance();
        for qtype in OTHER_TYPES.into_iter().chain(["A", "AAAA", "ANY", "NS", "SOA"]) {
            assert!(fixture.send(&new_query("no.node.consul", qtype)).is_nxdomain(), "{qtype}");
        }
    }
}

/// NXDOMAIN means that nothing exists below a name (RFC 8020), so the parents of an existing name
/// get NODATA.
mod rfc8020 {
    use super::*;

    #[test]
    fn parents_of_existing_names_are_nodata() {
        let mut fixture = single_instance();
        fixture.node("a.b.c", "10.0.0.9");
        for name in [
            "consul",
            "service.consul",
            "node.consul",
            "query.consul",
            "addr.consul",
            "dc1.consul",
            "service.dc1.consul",
            "node.dc1.consul",
            "query.dc1.consul",
            "addr.dc1.consul",
            "dc.consul",
            "dc1.dc.consul",
            "service.dc1.dc.consul",
            // The parents of the names for the tags `v1.0` and `x.y`, and for the node `a.b.c`.
            "0.web.service.consul",
            "y.web.service.dc1.consul",
            "c.node.consul",
            "b.c.node.consul",
            // The parents of names in the form of RFC 2782, such as `_web._a.service.consul`.
            "_a.service.consul",
            "_tcp.service.consul",
            "_.service.consul",
            "_b.service.dc1.consul",
            "_a.consul",
            "_tcp.dc1.consul",
        ] {
            for qtype in ["A", "SRV", "ANY", "NS"] {
                // The apex has NS records as soon as the catalog has a server.
                if name == "consul" && qtype == "NS" {
                    continue;
                }
                assert!(fixture.send(&new_query(name, qtype)).is_nodata(), "{name} {qtype}");
            }
        }

        for name in [
            // No existing name lies below these.
            "_nosuch.service.consul",
            "1.web.service.consul",
            "d.node.consul",
            "addr.any.suffix.consul",
            "any.suffix.consul",
        ] {
            assert!(fixture.send(&new_query(name, "A")).is_nxdomain(), "{name}");
        }
    }

    #[test]
    fn repeated_zone_is_nxdomain() {
        let mut fixture = single_instance();
        for name in ["consul.consul", "web.service.consul.consul", "0a000001.addr.consul.consul"] {
            assert!(fixture.send(&new_query(name, "A")).is_nxdomain(), "{name}");
        }
    }
}

/// If a name matches instances but none is healthy, the answer is NODATA, and an extended error
/// gives the reason.
mod name_without_eligible_instances {
    use super::*;

    #[test]
    fn is_nodata_and_says_why() {
        let mut fixture = single_instance();
        fixture.node("n2", "10.0.0.2").instance("n2", "web-2", |_| {});
        fixture.check("n1", "c", Some("web"), Status::Critical);
        fixture.check("n2", "_node_maintenance", None, Status::Critical);

        for qtype in ["A", "SRV", "MX"] {
            let answer = fixture.send(&new_query("web.service.consul", qtype));
            assert!(answer.is_nodata());
            let text = "2 instances: 1 critical, 1 in maintenance".to_owned();
            assert_eq!(answer.errors(), [(0, text)]);
        }
        // Only the instance on `n1` has these tags.
        for name in ["a.web.service.consul", "a.b.web.service.consul"] {
            let answer = fixture.send(&new_query(name, "A"));
            assert!(answer.is_nodata());
            assert_eq!(answer.errors(), [(0, "1 instance: 1 critical".to_owned())]);
        }
        assert!(fixture.send(&new_query("web.service.consul", "A").without_edns()).is_nodata());
    }

    #[test]
    fn differs_from_a_name_that_matches_nothing() {
        let mut fixture = single_instance();
        fixture.check("n1", "c", None, Status::Critical);
        assert!(fixture.send(&new_query("nosuch.service.consul", "A")).is_nxdomain());
        assert!(fixture.send(&new_query("nosuch.web.service.consul", "A")).is_nxdomain());
        assert!(fixture.send(&new_query("_web._nosuch.service.consul", "A")).is_nxdomain());
    }
}

/// Only the query classes IN and ANY are served.
mod classes {
    use super::*;

    #[test]
    fn other_than_in_and_any_are_refused() {
        let mut fixture = single_instance();
        // Reserved, CSNET, CH, HS, an unassigned class, and NONE. 255, below, is ANY.
        for class in [0, 2, 3, 4, 77, 254] {
            let mut question = new_query("n1.node.consul", "A");
            question.class = class;
            let answer = fixture.send(&question);
            assert_eq!(answer.rcode(), ResponseCode::Refused, "{class}");
            assert!(answer.message.edns.is_some() && !answer.is_authoritative());
        }

        let mut question = new_query("n1.node.consul", "A");
        question.class = 255;
        assert_eq!(fixture.send(&question).answers().len(), 1);
    }
}

/// Opcodes other than QUERY, and zone transfers.
mod operations {
    use super::*;

    #[test]
    fn other_than_query_are_not_implemented() {
        let mut fixture = single_instance();
        for opcode in 1..=15_u8 {
            for edns in [None, Some(1232)] {
                let mut question = new_query("n1.node.consul", "A");
                question.edns = edns;
                let mut bytes = question.encode();
                // The opcode is in bits 3 to 6 of byte 2. RCODE 4 is NOTIMP.
                bytes[2] |= opcode << 3;
                let reply = fixture.send_raw(&bytes, Transport::Udp).unwrap();
                assert_eq!(reply[3] & 0x0f, 4, "{opcode}");
                // The opcode is echoed.
                assert_eq!(reply[2] & 0x78, opcode << 3);
                // The reply has only the header and, with EDNS, an OPT record.
                let length = if edns.is_some() { 12 + 11 } else { 12 };
                assert_eq!(reply.len(), length);
            }
        }
        // The opcodes above include NOTIFY.
        assert_eq!(u8::from(OpCode::Notify), 4);
    }

    #[test]
    fn zone_transfer_is_refused_unless_it_is_configured() {
        let mut fixture = single_instance();
        for name in ["consul", "web.service.consul", "no.node.consul", "10.in-addr.arpa"] {
            for qtype in ["AXFR", "IXFR"] {
                let answer = fixture.send(&new_query(name, qtype));
                assert_eq!(answer.rcode(), ResponseCode::Refused);
                assert!(answer.answers().is_empty() && answer.authorities().is_empty());
            }
        }
    }
}

/// EDNS (RFC 6891). The size limits are tested in `sizes`.
mod rfc6891 {
    use super::*;

    #[test]
    fn answer_has_opt_record_if_query_had_one() {
        let mut fixture = single_instance();
        for name in ["n1.node.consul", "no.node.consul", "com", "consul"] {
            let answer = fixture.send(&new_query(name, "A"));
            let edns = answer.message.edns.unwrap();
            assert_eq!((edns.max_payload(), edns.version()), (1232, 0));
            assert!(!edns.flags().dnssec_ok);
            assert!(fixture.send(&new_query(name, "A").without_edns()).message.edns.is_none());
        }
    }

    #[test]
    fn later_versions_get_badvers() {
        let mut fixture = single_instance();
        for name in ["n1.node.consul", "com"] {
            let mut question = new_query(name, "A");
            question.version = 1;
            let answer = fixture.send(&question);
            // BADVERS is 16: 0 in the header, and 1 in the upper bits, which are in the OPT record.
            assert_eq!(answer.bytes[3] & 0x0f, 0);
            let edns = answer.message.edns.unwrap();
            assert_eq!((edns.rcode_high(), edns.version()), (1, 0));
            assert!(answer.message.answers.is_empty());
            assert_eq!(answer.message.queries.len(), 1);
        }
    }

    #[test]
    fn two_opt_records_are_malformed() {
        let mut fixture = single_instance();
        let mut bytes = new_query("n1.node.consul", "A").encode();
        // Raise the additional count to 2, and append a second OPT record.
        bytes[11] = 2;
        bytes.extend(b"\0\0\x29\x04\xd0\0\0\0\0\0\0");
        let reply = fixture.send_raw(&bytes, Transport::Udp).unwrap();
        // FORMERR (1), with only the header and one OPT record.
        assert_eq!((reply[3] & 0x0f, reply.len()), (1, 12 + 11));
    }

    #[test]
    fn opt_record_in_another_section_is_malformed() {
        let mut fixture = single_instance();
        // Bytes 7 and 9 of the header are the record counts of the answer and authority sections.
        for count_offset in [7, 9] {
            let mut bytes = new_query("n1.node.consul", "A").encode();
            // Move the OPT record from the additional count, in byte 11, to that section's count.
            bytes[11] = 0;
            bytes[count_offset] = 1;
            let reply = fixture.send_raw(&bytes, Transport::Udp).unwrap();
            // FORMERR (1), with only the header.
            assert_eq!((reply[3] & 0x0f, reply.len()), (1, 12));
        }
    }

    #[test]
    fn client_subnet_is_echoed_with_scope_zero() {
        let mut fixture = single_instance();
        for name in ["n1.node.consul", "no.service.consul", "com"] {
            let mut question = new_query(name, "A");
            // A cookie (option 10), and the client subnet 10.1.2.0/24 (option 8). Only the subnet
            // is echoed.
            question.options = b"\0\x0a\0\x08cookie12\0\x08\0\x07\0\x01\x18\0\x0a\x01\x02".to_vec();
            let answer = fixture.send(&question);
            let option = b"\0\x08\0\x07\0\x01\x18\0\x0a\x01\x02";
            assert!(answer.bytes.ends_with(option));
            assert!(!answer.bytes.windows(8).any(|bytes| bytes == b"cookie12"));
        }
    }
}

/// Names that encode an IP address in hex: `<hex>.addr.consul`.
mod addresses {
    use super::*;

    #[test]
    fn wrong_family_is_nodata_and_wrong_length_is_nxdomain() {
        let mut fixture = single_instance();
        for qtype in OTHER_TYPES.into_iter().chain(["AAAA"]) {
            assert!(fixture.send(&new_query("0a000001.addr.consul", qtype)).is_nodata(), "{qtype}");
        }
        // The IPv4-mapped address `::ffff:10.0.0.1` counts as IPv6.
        let v6 = "00000000000000000000ffff0a000001.addr.consul";
        assert!(fixture.send(&new_query(v6, "A")).is_nodata());
        assert_eq!(fixture.send(&new_query(v6, "AAAA")).answers().len(), 1);
        // Too long, too short, and not hexadecimal.
        for digits in ["0a0000011", "0a00", "0a00000z"] {
            assert!(fixture.send(&new_query(&format!("{digits}.addr.consul"), "A")).is_nxdomain());
        }
    }
}

/// Queries for a service with a type other than A, AAAA, SRV or ANY.
mod other_types_of_a_service {
    use super::*;

    #[test]
    fn are_nodata() {
        let mut fixture = single_instance();
        for qtype in ["TXT", "MX", "CNAME", "NS", "SOA", "PTR", "DNSKEY"] {
            assert!(fixture.send(&new_query("web.service.consul", qtype)).is_nodata(), "{qtype}");
        }
    }
}

/// Queries in the zone that `alt_domain` configures.
mod alt_domain {
    use super::*;

    #[test]
    fn generated_names_use_the_queried_zone() {
        let mut fixture =
            Fixture::with_options(|options| options.alt_domain = Some("sub.consul".to_owned()));
        fixture.node("n1", "10.0.0.1").instance("n1", "web", |_| {});
        fixture.instance("n1", "consul", |_| {});

        let answer = fixture.send(&new_query("web.service.sub.consul", "SRV"));
        let endpoint = "web.service.sub.consul. SRV 1 1 80 n1.node.dc1.sub.consul.";
        assert_eq!(answer.answers(), [endpoint]);
        assert_eq!(answer.additionals(), ["n1.node.dc1.sub.consul. A 10.0.0.1"]);

        let answer = fixture.send(&new_query("no.service.sub.consul", "A"));
        assert_eq!(answer.soa_owner().as_deref(), Some("service.sub.consul."));
        assert!(answer.authorities()[0].contains("ns.sub.consul. hostmaster.sub.consul."));

        let answer = fixture.send(&new_query("sub.consul", "NS"));
        assert_eq!(answer.answers(), ["sub.consul. NS n1.node.dc1.sub.consul."]);

        // Reverse lookups always use the primary zone.
        let answer = fixture.send(&new_query("1.0.0.10.in-addr.arpa", "PTR"));
        assert!(answer.answers()[0].ends_with("PTR n1.node.dc1.consul."));
        // This name has one zone in front of the other.
        assert!(fixture.send(&new_query("web.service.consul.sub.consul", "A")).is_nxdomain());
    }
}

/// The name server names in SOA and NS records resolve.
mod name_servers {
    use super::*;

    #[test]
    fn have_addresses() {
        let mut fixture = single_instance();
        // If no node has the `consul` service, `ns.consul` resolves to the agent's own node, `n1`.
        let answer = fixture.send(&new_query("NS.consul", "A"));
        assert_eq!(answer.answers(), ["NS.consul. A 10.0.0.1"]);
        assert!(fixture.send(&new_query("ns.consul", "MX")).is_nodata());

        fixture.node("n7", "10.0.0.7").instance("n7", "consul", |_| {});
        assert_eq!(fixture.send(&new_query("ns.consul", "A")).answers(), ["ns.consul. A 10.0.0.7"]);

        let answer = fixture.send(&new_query("consul", "NS"));
        let target = answer.answers()[0].split(' ').next_back().unwrap().to_owned();
        assert_eq!(
            fixture.send(&new_query(&target, "A")).answers(),
            [format!("{target} A 10.0.0.7")]
        );
    }
}

/// A reverse name has only a PTR record; other query types get NODATA.
mod reverse_names {
    use super::*;

    #[test]
    fn have_ptr_only() {
        let mut fixture = Fixture::with_options(|options| {
            options.reverse_zones = vec!["10.in-addr.arpa".to_owned()];
        });
        fixture.node("n1", "10.0.0.1").node("n2", "192.0.2.2");

        for qtype in ["A", "TXT", "NS", "SOA"] {
            let answer = fixture.send(&new_query("1.0.0.10.in-addr.arpa", qtype));
            assert!(answer.is_nodata(), "{qtype}");
            assert_eq!(answer.soa_owner().as_deref(), Some("10.in-addr.arpa."), "{qtype}");
        }

        for (name, soa_owner) in [
            // Two unknown addresses, a name below an address, and an invalid address.
            ("9.0.0.10.in-addr.arpa", "10.in-addr.arpa."),
            ("9.9.9.9.in-addr.arpa", "in-addr.arpa."),
            ("x.1.0.0.10.in-addr.arpa", "10.in-addr.arpa."),
            ("999.0.0.10.in-addr.arpa", "10.in-addr.arpa."),
        ] {
            let answer = fixture.send(&new_query(name, "PTR"));
            assert!(answer.is_nxdomain(), "{name}");
            assert_eq!(answer.soa_owner().as_deref(), Some(soa_owner), "{name}");
        }

        for (name, soa_owner) in [
            // Partial addresses have no records, but full addresses may lie below them.
            ("0.10.in-addr.arpa", "10.in-addr.arpa."),
            ("2.192.in-addr.arpa", "in-addr.arpa."),
            ("in-addr.arpa", "in-addr.arpa."),
            ("8.b.d.0.ip6.arpa", "ip6.arpa."),
        ] {
            let answer = fixture.send(&new_query(name, "PTR"));
            assert!(answer.is_nodata(), "{name}");
            assert_eq!(answer.soa_owner().as_deref(), Some(soa_owner), "{name}");
        }

        let apex = fixture.send(&new_query("10.in-addr.arpa", "SOA"));
        assert!(
            apex.answers()[0].starts_with("10.in-addr.arpa. SOA ns.consul. hostmaster.consul.")
        );
    }
}

/// Catalog data that exceeds the DNS limits on names, labels or strings.
mod unencodable_records {
    use super::*;

    #[test]
    fn one_bad_record_does_not_suppress_the_answer() {
        let mut fixture = single_instance();
        let zone = format!("{}.consul", "d".repeat(60));
        fixture.reload(|options| options.domain.clone_from(&zone));
        let label = "l".repeat(63);
        // With `.node.dc1.<zone>` appended, this name exceeds the length limit.
        let long = format!("{label}.{label}.{}", "l".repeat(50));
        fixture.node_with(&long, "10.0.0.2", |node| node.meta = meta(&[("k", "v")]));
        fixture.instance(&long, "web-2", |_| {});
        // A label of 64 bytes makes this host name invalid.
        fixture.node("bad", &format!("{}.example", "h".repeat(64)));
        fixture.instance("bad", "web-3", |_| {});

        let name = format!("web.service.{zone}");
        // Only the instance on `n1` gets an SRV record. The one on the long node counts as
        // unencodable.
        let answer = fixture.send(&new_query(&name, "SRV").with_edns_size(4096));
        assert_eq!(answer.answers().len(), 1);
        assert_eq!(fixture.sources.unencodable.get(), 1);

        // An A record does not contain the node's name, so the long node is included here.
        let answer = fixture.send(&new_query(&name, "A").with_edns_size(4096));
        assert_eq!(answer.answers().len(), 2);
        assert!(fixture.send(&new_query(&format!("bad.node.{zone}"), "A")).is_nodata());
    }

    #[test]
    fn long_metadata_is_split() {
        let mut fixture = single_instance();
        let value = "v".repeat(512);
        fixture.node_with("n1", "10.0.0.1", |node| node.meta = meta(&[("k", &value)]));
        let answer = fixture.send(&new_query("n1.node.consul", "TXT"));
        assert_eq!(answer.answers().len(), 1);
        assert!(answer.bytes.len() > 512);

        // Metadata that does not fit must not displace the SRV record.
        let answer = fixture.send(&new_query("web.service.consul", "SRV").without_edns());
        assert_eq!(answer.answers().len(), 1);
    }
}

/// CNAME chains, which arise when the address of an instance is another name in the zone.
mod chains {
    use super::*;

    /// Builds a catalog from pairs of a service name and the host name that is its address.
    fn chain(aliases: &[(&str, &str)]) -> Fixture {
        let mut fixture = Fixture::new();
        fixture.node("n1", "10.0.0.1");
        for (name, target) in aliases {
            fixture.instance("n1", name, |service| {
                service.address = Address::from_text(target);
            });
        }
        fixture
    }

    #[test]
    fn end_at_the_first_repeated_name() {
        let mut fixture = chain(&[("a", "b.service.consul"), ("b", "A.service.CONSUL.")]);
        let answer = fixture.send(&new_query("a.service.consul", "A"));
        assert_eq!(
            answer.answers(),
            [
                "a.service.consul. CNAME b.service.consul.",
                "b.service.consul. CNAME A.service.CONSUL.",
            ]
        );
    }

    #[test]
    fn are_resolved_with_the_query_type() {
        let mut fixture = chain(&[("a", "n1.node.consul")]);
        // The CNAME and the node's address. The node has no IPv6 address, so AAAA gets an SOA.
        assert_eq!(fixture.send(&new_query("a.service.consul", "A")).answers().len(), 2);
        let answer = fixture.send(&new_query("a.service.consul", "AAAA"));
        assert_eq!(answer.answers(), ["a.service.consul. CNAME n1.node.consul."]);
        assert_eq!(answer.soa_owner().as_deref(), Some("node.consul."));
    }

    #[test]
    fn are_followed_for_at_most_four_records_by_a_worker_thread() {
        let mut fixture = chain(&[
            ("a", "b.service.consul"),
            ("b", "c.service.consul"),
            ("c", "d.service.consul"),
            ("d", "e.service.consul"),
            ("e", "n1.node.consul"),
        ]);
        // From `a`, the worker stops after four CNAMEs. From `c`, three CNAMEs and the address fit.
        assert_eq!(fixture.send(&new_query("a.service.consul", "A")).answers().len(), 4);
        assert_eq!(fixture.send(&new_query("c.service.consul", "A")).answers().len(), 4);
        assert_eq!(fixture.send(&new_query("e.service.consul", "A")).answers().len(), 2);

        for (name, qtype, is_complete) in [("a", "A", false), ("c", "A", true), ("c", "AAAA", true)]
        {
            let query = new_query(&format!("{name}.service.consul"), qtype);
            let action = fixture.next_step("127.0.0.1", &query);
            assert_eq!(matches!(action, Action::Send(_)), is_complete, "{name} {qtype}");
        }
    }

    #[test]
    fn respect_the_size_and_record_limits() {
        let mut fixture = chain(&[("a", "many.service.consul")]);
        for number in 1..=60 {
            fixture.instance("n1", &format!("many-{number}"), |service| {
                service.address = Address::from_text(&format!("10.2.0.{number}"));
            });
        }
        let question = new_query("a.service.consul", "A");
        // One CNAME record, plus three addresses, which is the default limit for a client without
        // EDNS.
        assert_eq!(fixture.send(&question.clone().without_edns()).answers().len(), 4);
        assert!(fixture.send(&question.clone().with_edns_size(600)).bytes.len() <= 600);
        // The CNAME record and all 60 addresses.
        assert_eq!(fixture.send(&question.over_tcp()).answers().len(), 61);
    }
}

/// Extended errors (RFC 8914).
mod rfc8914 {
    use super::*;
    use crate::wire::encode::rtype;
    use crate::{Freshness, Handler, QuerySummary};

    // The codes of the extended errors.
    const OTHER: u16 = 0;
    const STALE_ANSWER: u16 = 3;
    const NOT_READY: u16 = 14;
    const STALE_NXDOMAIN: u16 = 19;
    const NO_REACHABLE_AUTHORITY: u16 = 22;

    /// Builds [`single_instance`] with this `freshness`, which tracks whether the catalog is loaded
    /// and when the leader was last heard from. With `Freshness::new()` the catalog is not loaded
    /// yet.
    fn with_freshness(freshness: Freshness) -> Fixture {
        let mut fixture = single_instance();
        fixture.sources.freshness = std::sync::Arc::new(freshness);
        fixture.responder = crate::Responder::new(fixture.sources.clone());
        fixture
    }

    /// Returns the codes of the extended errors in the answer to an A query for `name`.
    fn error_codes(fixture: &mut Fixture, name: &str) -> Vec<u16> {
        let errors = fixture.send(&new_query(name, "A")).errors();
        errors.into_iter().map(|(code, _)| code).collect()
    }

    #[test]
    fn answers_are_stale_after_five_seconds_without_a_leader() {
        let mut fixture = with_freshness(Freshness::fresh());
        assert!(fixture.send(&new_query("n1.node.consul", "A")).errors().is_empty());

        fixture.sources.freshness.set_last_contact(Duration::from_secs(4));
        assert!(fixture.send(&new_query("n1.node.consul", "A")).errors().is_empty());

        fixture.sources.freshness.set_last_contact(Duration::from_secs(6));
        assert_eq!(error_codes(&mut fixture, "n1.node.consul"), [STALE_ANSWER]);
        assert_eq!(error_codes(&mut fixture, "no.node.consul"), [STALE_NXDOMAIN]);
        assert_eq!(error_codes(&mut fixture, "1.0.0.10.in-addr.arpa"), [STALE_ANSWER]);
        // An `addr` name encodes its own address, so its answer does not come from the catalog.
        assert!(error_codes(&mut fixture, "0a000001.addr.consul").is_empty());

        fixture.check("n1", "c", None, Status::Critical);
        // The second error says why the service has no healthy instance.
        assert_eq!(error_codes(&mut fixture, "web.service.consul"), [STALE_ANSWER, OTHER]);

        // The leader's own state is never stale.
        fixture.sources.freshness.set_leader();
        assert!(error_codes(&mut fixture, "n1.node.consul").is_empty());
    }

    #[test]
    fn summary_reports_query_type_and_staleness() {
        let mut fixture = with_freshness(Freshness::fresh());
        let summary_of = |fixture: &mut Fixture, name: &str, qtype: &str| {
            fixture.send(&new_query(name, qtype));
            fixture.responder.summary()
        };
        let fresh = QuerySummary { qtype: Some(rtype::SRV), ..QuerySummary::default() };
        let stale = QuerySummary { stale: true, ..fresh };
        assert_eq!(summary_of(&mut fixture, "web.service.consul", "SRV"), fresh);
        assert_eq!(summary_of(&mut fixture, "example.org", "SRV"), fresh);

        fixture.sources.freshness.set_last_contact(Duration::from_secs(6));
        assert_eq!(summary_of(&mut fixture, "web.service.consul", "SRV"), stale);
        // An answer that does not come from the catalog is never stale, even after a stale answer.
        assert_eq!(summary_of(&mut fixture, "0a000001.addr.consul", "SRV"), fresh);
        assert_eq!(summary_of(&mut fixture, "example.org", "SRV"), fresh);

        let mut non_query = new_query("n1.node.consul", "A").encode();
        non_query[2] |= 0x20; // Not a QUERY.
        fixture.send_raw(&non_query, Transport::Udp).unwrap();
        assert_eq!(fixture.responder.summary(), QuerySummary::default());
    }

    #[test]
    fn above_max_stale_the_leader_is_consulted_first() {
        let mut fixture = with_freshness(Freshness::fresh());
        fixture.reload(|options| options.max_stale = Duration::from_secs(10));
        fixture.sources.freshness.set_last_contact(Duration::from_secs(60));
        let query = new_query("n1.node.consul", "A").encode();
        assert_eq!(fixture.send_raw(&query, Transport::Udp), Err(Action::SlowPath));
        assert_eq!(fixture.send(&new_query("0a000001.addr.consul", "A")).answers().len(), 1);

        // If the leader is unreachable, the server answers from its own stale state.
        let answer = fixture.send_without_upstream(&query);
        assert_eq!((answer.answers().len(), answer.errors()[0].0), (1, STALE_ANSWER));

        // Without `allow_stale`, the leader is always consulted, and the query fails if the leader
        // is unreachable.
        fixture.reload(|options| options.allow_stale = false);
        fixture.sources.freshness.set_last_contact(Duration::ZERO);
        assert_eq!(fixture.send_raw(&query, Transport::Udp), Err(Action::SlowPath));
        let answer = fixture.send_without_upstream(&query);
        assert_eq!(answer.rcode(), ResponseCode::ServFail);
        assert_eq!(answer.errors()[0].0, NO_REACHABLE_AUTHORITY);
    }

    #[test]
    fn catalog_queries_wait_and_then_fail_until_state_is_loaded() {
        let mut fixture = with_freshness(Freshness::new());
        for name in ["n1.node.consul", "web.service.consul", "1.0.0.10.in-addr.arpa"] {
            let query = new_query(name, "A").encode();
            assert_eq!(fixture.send_raw(&query, Transport::Udp), Err(Action::SlowPath));
            let answer = fixture.send_without_upstream(&query);
            assert_eq!(answer.rcode(), ResponseCode::ServFail);
            assert_eq!(answer.errors(), [(NOT_READY, String::new())]);
            assert!(answer.is_authoritative());
        }
        assert_eq!(fixture.send(&new_query("0a000001.addr.consul", "A")).answers().len(), 1);
        assert_eq!(fixture.send(&new_query("com", "A")).rcode(), ResponseCode::Refused);

        // The zone's own records do not need a catalog.
        let apex = fixture.send(&new_query("consul", "SOA"));
        assert_eq!((apex.answers().len(), apex.errors().len()), (1, 0));
        for (name, qtype) in [("consul", "A"), ("service.consul", "A")] {
            let answer = fixture.send(&new_query(name, qtype));
            assert!(answer.is_nodata() && answer.errors().is_empty(), "{name} {qtype}");
        }

        // The list of datacenters is not known yet.
        let remote = new_query("web.service.dc9.consul", "A");
        assert_eq!(
            fixture.send_without_upstream(&remote.encode()).errors(),
            [(NOT_READY, String::new())]
        );

        fixture.sources.freshness.set_loaded();
        // Now `dc9` is known not to exist.
        assert_eq!(fixture.send(&remote).rcode(), ResponseCode::NXDomain);
        assert_eq!(fixture.send(&new_query("n1.node.consul", "A")).answers().len(), 1);
    }

    #[test]
    fn unreachable_datacenter_is_servfail_not_nxdomain() {
        let mut fixture = Fixture::new();
        fixture.sources.datacenters.set(["dc2".parse().unwrap()]);
        for name in ["web.service.DC2.consul", "n1.node.dc2.consul", "_web._tcp.dc2.consul"] {
            let answer = fixture.send_without_upstream(&new_query(name, "SRV").encode());
            assert_eq!(answer.rcode(), ResponseCode::ServFail);
            assert_eq!(answer.errors()[0].0, NO_REACHABLE_AUTHORITY);
            assert!(answer.is_authoritative() && answer.authorities().is_empty());
        }
        assert!(fixture.send(&new_query("service.dc2.consul", "A")).is_nodata());
    }

    #[test]
    fn error_text_is_omitted_if_it_does_not_fit() {
        let mut fixture = single_instance();
        // Without compression, this zone name makes the answer 501 bytes long with the error code,
        // and 523 with its text too.
        let zone = format!("{}.{}", "z".repeat(63), "y".repeat(35));
        fixture.reload(|options| {
            options.domain.clone_from(&zone);
            options.disable_compression = true;
        });
        fixture.check("n1", "c", None, Status::Critical);
        let query = new_query(&format!("web.service.{zone}"), "A");
        let text = "1 instance: 1 critical".to_owned();
        assert_eq!(fixture.send(&query).errors(), [(OTHER, text)]);

        let answer = fixture.send(&query.with_edns_size(512));
        assert!(answer.bytes.len() <= 512 && answer.is_nodata());
        assert_eq!(answer.errors(), [(OTHER, String::new())]);

        // The error is also reported if the zone name is so long that the SOA does not fit.
        let zone = format!("{}.{}.x", "z".repeat(63), "y".repeat(63));
        fixture.reload(|options| options.domain.clone_from(&zone));
        let answer =
            fixture.send(&new_query(&format!("web.service.{zone}"), "A").with_edns_size(512));
        assert!(answer.bytes.len() <= 512);
        assert_eq!(answer.errors().len(), 1);
    }
}

/// Several labels before the service name are first tried as one tag that contains dots. If no
/// instance has that tag, each label is a tag, and an instance must have all of them.
mod several_tags {
    use super::*;

    #[test]
    fn match_one_dotted_tag_or_else_every_tag() {
        let mut fixture = single_instance();
        fixture.node("n2", "10.0.0.2").instance("n2", "web-2", |service| {
            service.tags = tags(&["A", "b.a"]);
        });
        let addresses = |fixture: &mut Fixture, name: &str| -> Vec<String> {
            let answers =
                fixture.send(&new_query(&format!("{name}.service.consul"), "A")).answers();
            let address_of = |text: &String| text.rsplit(' ').next().unwrap().to_owned();
            answers.iter().map(address_of).collect()
        };

        assert_eq!(addresses(&mut fixture, "a.web"), ["10.0.0.1", "10.0.0.2"]);
        // Only `n1` has both `a` and `b`. But `b.a` is a single tag of `n2`, which takes
        // precedence.
        assert_eq!(addresses(&mut fixture, "a.B.web"), ["10.0.0.1"]);
        assert_eq!(addresses(&mut fixture, "b.a.web"), ["10.0.0.2"]);
        assert_eq!(addresses(&mut fixture, "x.y.web"), ["10.0.0.1"]);
        assert!(fixture.send(&new_query("a.nosuch.web.service.consul", "A")).is_nxdomain());
        let answer = fixture.send(&new_query("a.b.web.service.consul", "SRV"));
        assert_eq!(answer.answers().len(), 1);
        assert_eq!(answer.additionals(), ["n1.node.dc1.consul. A 10.0.0.1"]);
    }

    #[test]
    fn of_many_instances_are_matched_on_the_slow_path() {
        let mut fixture = Fixture::new();
        fixture.node("n1", "10.0.0.1");
        for number in 0..600 {
            fixture.instance("n1", &format!("web-{number}"), |service| {
                service.name = "web".parse().unwrap();
                service.tags = tags(if number == 7 { &["a", "b"] } else { &["a", "c"] });
                service.address = Address::from_text("10.1.0.7");
            });
        }

        // The cost depends on the rarest tag in the query. Only one instance has `b`, so a worker
        // answers directly. Too many have `c`, so that query goes to the slow path.
        let answer = fixture.send(&new_query("a.b.web.service.consul", "A"));
        assert_eq!(answer.answers(), ["a.b.web.service.consul. A 10.1.0.7"]);
        let query = new_query("a.c.web.service.consul", "A").encode();
        assert_eq!(fixture.send_raw(&query, Transport::Udp), Err(Action::SlowPath));
        let answer = fixture.send_without_upstream(&query);
        assert_eq!(answer.answers(), ["a.c.web.service.consul. A 10.1.0.7"]);

        // If the service has an unhealthy instance, all its instances may have to be scanned.
        fixture.check("n1", "down", Some("web-7"), Status::Critical);
        let query = new_query("a.b.web.service.consul", "A").encode();
        assert_eq!(fixture.send_raw(&query, Transport::Udp), Err(Action::SlowPath));
        let answer = fixture.send_without_upstream(&query);
        assert_eq!(answer.rcode(), ResponseCode::NoError);
        assert!(answer.answers().is_empty());
    }
}

/// ANY queries get all records, not the minimal response that RFC 8482 allows.
mod any {
    use super::*;

    #[test]
    fn returns_all_records() {
        let mut fixture = single_instance();
        fixture.node_with("n6", "2001:db8::6", |node| {
            node.meta = meta(&[("k", "v")]);
        });
        fixture.instance("n6", "web-6", |_| {});

        let answer = fixture.send(&new_query("web.service.consul", "ANY"));
        let name = "web.service.consul.";
        let both = [format!("{name} A 10.0.0.1"), format!("{name} AAAA 2001:db8::6")];
        assert_eq!(answer.answers(), both);

        let answer = fixture.send(&new_query("n6.node.consul", "ANY"));
        let name = "n6.node.consul.";
        let all = [format!("{name} AAAA 2001:db8::6"), format!("{name} TXT k=v")];
        assert_eq!(answer.answers(), all);
    }
}

/// Only the zone apex has SOA and NS records.
mod soa_and_ns {
    use super::*;

    #[test]
    fn are_at_the_apex_only() {
        let mut fixture = single_instance();
        for qtype in ["SOA", "NS"] {
            for name in ["web.service.consul", "service.consul", "n1.node.consul", "ns.consul"] {
                assert!(fixture.send(&new_query(name, qtype)).is_nodata(), "{name} {qtype}");
            }
            assert!(fixture.send(&new_query("no.service.consul", qtype)).is_nxdomain());
        }
    }
}

/// A name that has a CNAME record has no other records (RFC 2181).
mod rfc2181 {
    use super::*;

    #[test]
    fn cname_never_accompanies_addresses() {
        let mut fixture = single_instance();
        fixture.instance("n1", "web-2", |service| {
            service.address = Address::from_text("www.example.com");
        });
        let name = "web.service.consul";
        for qtype in ["A", "ANY"] {
            assert_eq!(
                fixture.send(&new_query(name, qtype)).answers(),
                [format!("{name}. A 10.0.0.1")]
            );
        }
        assert!(fixture.send(&new_query(name, "AAAA")).is_nodata());
        assert!(fixture.send(&new_query(name, "TXT")).is_nodata());
        assert_eq!(fixture.send(&new_query(name, "SRV")).answers().len(), 2);

        // Once no healthy instance has an IP address, every query type except SRV gets the CNAME.
        fixture.check("n1", "c", Some("web"), Status::Critical);
        for qtype in ["A", "AAAA", "ANY", "TXT", "MX", "CNAME"] {
            let answers = fixture.send(&new_query(name, qtype)).answers();
            assert_eq!(answers, [format!("{name}. CNAME www.example.com.")], "{qtype}");
        }
        assert!(fixture.send(&new_query(name, "SRV")).answers()[0].contains(" SRV "));
    }

    #[test]
    fn cname_points_to_a_random_one_of_several_host_names() {
        let mut fixture = Fixture::new();
        fixture.node("n1", "a.example").node("n2", "b.example");
        fixture.instance("n1", "web-1", |_| {}).instance("n2", "web-2", |_| {});
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..100 {
            let answers = fixture.send(&new_query("web.service.consul", "A")).answers();
            assert_eq!(answers.len(), 1);
            seen.extend(answers);
        }
        assert_eq!(seen.len(), 2);
    }
}

/// Names that a client library builds by putting `_service._protocol` before a host name, as
/// MongoDB drivers do.
mod client_derived_names {
    use super::*;

    /// Builds a catalog with two instances of `orders`: one on IPv4 with the tag `primary`, and one
    /// on IPv6.
    fn orders() -> Fixture {
        let mut fixture = single_instance();
        fixture
            .node("n6", "2001:db8::6")
            .instance("n1", "orders-1", |service| {
                service.tags = tags(&["primary"]);
            })
            .instance("n6", "orders-2", |_| {});
        fixture
    }

    #[test]
    fn match_the_service_after_the_protocol() {
        let mut fixture = orders();
        for name in [
            "_mongodb._tcp.orders.service.consul",
            "_MongoDB._TCP.orders.service.dc1.consul",
            "_kerberos._udp.orders.service.consul",
        ] {
            assert_eq!(fixture.send(&new_query(name, "SRV")).answers().len(), 2, "{name}");
            // Only one of the two instances has an IPv4 address.
            assert_eq!(fixture.send(&new_query(name, "A")).answers().len(), 1, "{name}");
        }
        let tagged = "_mongodb._tcp.primary.orders.service.consul";
        assert_eq!(fixture.send(&new_query(tagged, "SRV")).answers().len(), 1);
        for name in [
            "_mongodb._tcp.nosuch.service.consul",
            "_mongodb._tls.orders.service.consul",
            "mongodb._tcp.orders.service.consul",
        ] {
            assert!(fixture.send(&new_query(name, "SRV")).is_nxdomain(), "{name}");
        }

        // An instance that has `_mongodb._tcp` as a tag takes precedence.
        fixture.instance("n1", "orders-3", |service| {
            service.tags = tags(&["_mongodb._tcp"]);
        });
        let name = "_mongodb._tcp.orders.service.consul";
        assert_eq!(fixture.send(&new_query(name, "SRV")).answers().len(), 1);
    }

    #[test]
    fn have_targets_below_the_service_name() {
        let mut fixture = orders();
        let name = "_mongodb._tcp.Orders.service.consul";
        let answer = fixture.send(&new_query(name, "SRV"));

        let target_v4 = "0a000001.orders.service.consul.";
        let target_v6 = "20010db8000000000000000000000006.orders.service.consul.";
        let records = [target_v4, target_v6].map(|target| format!("{name}. SRV 1 1 80 {target}"));
        assert_eq!(answer.answers(), records);
        let a_record = format!("{target_v4} A 10.0.0.1");
        let aaaa_record = format!("{target_v6} AAAA 2001:db8::6");
        assert_eq!(answer.additionals(), [a_record.as_str(), aaaa_record.as_str()]);

        // Each target resolves only to the address that it encodes.
        assert_eq!(fixture.send(&new_query(target_v4, "A")).answers(), [a_record]);
        assert!(fixture.send(&new_query(target_v4, "AAAA")).is_nodata());
        assert_eq!(fixture.send(&new_query(target_v6, "AAAA")).answers(), [aaaa_record]);

        // A hex label resolves only if it is the address of an instance of that service. Otherwise
        // a removed tag, such as a commit hash, would be mistaken for an address.
        for missing in ["0a000001.nosuch", "3f2a91bc.orders", "0a000001.x.orders"] {
            let name = format!("{missing}.service.consul");
            assert!(fixture.send(&new_query(&name, "A")).is_nxdomain(), "{name}");
        }

        // A tag that equals the hex label takes precedence. The name then selects `orders-2`, which
        // has only an IPv6 address.
        fixture.instance("n6", "orders-2", |service| {
            service.tags = tags(&["0A000001"]);
        });
        assert!(fixture.send(&new_query(target_v4, "A")).is_nodata());
        assert_eq!(fixture.send(&new_query(target_v4, "AAAA")).answers().len(), 1);
    }

    #[test]
    fn filter_by_udp_only_if_an_instance_has_that_tag() {
        let mut fixture = orders();
        fixture.instance("n1", "orders-1", |service| service.tags = tags(&["udp"]));
        let answer_count = |fixture: &mut Fixture, protocol: &str| {
            let name = format!("_x.{protocol}.orders.service.consul");
            fixture.send(&new_query(&name, "SRV")).answers().len()
        };

        assert_eq!(answer_count(&mut fixture, "_udp"), 1);
        assert_eq!(answer_count(&mut fixture, "_tcp"), 2);
    }
}

/// The SOA in the answer for a missing service is owned by `service.consul.`, because a resolver
/// may forward only that zone. The SOA of other names is tested in `rfc2308`.
mod soa_of_missing_service {
    use super::*;

    #[test]
    fn is_owned_by_service_consul() {
        let mut fixture = single_instance();
        for name in ["no.service.consul", "no.web.service.consul"] {
            let answer = fixture.send(&new_query(name, "A"));
            assert!(answer.is_nxdomain());
            assert_eq!(answer.soa_owner().as_deref(), Some("service.consul."));
        }
    }
}

/// A hyphen in a query also matches an underscore in a service name or tag.
mod hyphens {
    use super::*;

    #[test]
    fn match_underscores_unless_the_hyphenated_name_exists() {
        let mut fixture = single_instance();
        fixture.instance("n1", "my_app-1", |service| {
            service.tags = tags(&["blue_green", "a"]);
        });
        for name in [
            "my-app.service.consul",
            "a.My-App.service.consul",
            "blue-green.my-app.service.consul",
            "blue-green.my_app.service.consul",
            "_my-app._tcp.service.consul",
            "_grpc._tcp.my-app.service.consul",
        ] {
            let answer = fixture.send(&new_query(name, "A"));
            assert_eq!(answer.answers(), [format!("{name}. A 10.0.0.1")]);
        }
        assert!(fixture.send(&new_query("my-apps.service.consul", "A")).is_nxdomain());

        // Once a service has the hyphenated name, the query matches that service instead.
        fixture.node("n2", "10.0.0.2").instance("n2", "x", |service| {
            service.name = "my-app".parse().unwrap();
        });
        let answer = fixture.send(&new_query("my-app.service.consul", "A"));
        assert_eq!(answer.answers(), ["my-app.service.consul. A 10.0.0.2"]);
    }
}

/// Answers that omit some instances. The log message about them is tested in
/// `answer::partial_answer_log`.
mod partial_answer {
    use super::*;
    use crate::Handler;

    #[test]
    fn is_reported_in_an_extended_error() {
        let mut fixture = Fixture::new();
        fixture.node("n1", "10.0.0.1");
        for number in 0..200_u16 {
            fixture.instance("n1", &format!("web-{number}"), |service| {
                service.port = number;
                service.address = Address::from_text(&format!("10.1.0.{number}"));
            });
        }
        let name = "web.service.consul";
        let expected_errors = |answered: usize| vec![(0, format!("{answered} of 200 instances"))];

        let mut reported = 0;
        // Try many sizes, so that the space left after the last record varies.
        for size in 4000..4100 {
            let answer = fixture.send(&new_query(name, "SRV").with_edns_size(size));
            assert!(fixture.responder.summary().partial);
            // The error has its text only if the text fits. Otherwise it has only its code, or is
            // omitted if even the code does not fit.
            let errors = answer.errors();
            if errors.iter().any(|(_, text)| !text.is_empty()) {
                assert_eq!(errors, expected_errors(answer.answers().len()));
                reported += 1;
            }
        }
        // The text fits for a good share of the 100 sizes.
        assert!(reported > 20, "{reported}");

        let complete = fixture.send(&new_query(name, "A").with_edns_size(4096));
        assert!(complete.errors().is_empty() && !fixture.responder.summary().partial);

        fixture.send(&new_query(name, "A").without_edns());
        assert!(fixture.responder.summary().partial);

        fixture.reload(|options| options.a_record_limit = 5);
        assert_eq!(fixture.send(&new_query(name, "A")).errors(), expected_errors(5));
    }
}
