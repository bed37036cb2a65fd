//! Properties of DNS answers that must hold for any packet and any catalog.

use std::collections::BTreeSet;

use hickory_proto::op::ResponseCode;
use proptest::prelude::*;

use herald_types::{Address, Status};

use super::fixture::{Answer, Fixture, TestQuery, add_tagged_address, meta, new_query, tags, wire};
use crate::random::Random;
use crate::{Action, Transport};

/// Builds a catalog with every kind of node, instance and address.
fn mixed_catalog() -> Fixture {
    let mut fixture = Fixture::with_options(|options| {
        options.alt_domain = Some("alt.example".to_owned());
        options.enable_truncate = true;
        options.static_zones = vec!["static.example".to_owned()];
    });
    fixture.sources.datacenters.set(["dc2".parse().unwrap()]);
    fixture
        .node_with("n1", "10.0.0.1", |node| {
            node.meta = meta(&[("rack", "7"), ("a=b", "`c")]);
        })
        .node("Dotted.Node", "2001:db8::1")
        .node("ext", "www.example.com")
        .node("loop", "loop.node.consul");
    for number in 0..40 {
        fixture.instance("n1", &format!("web-{number}"), |service| {
            service.address = Address::from_text(&format!("10.1.0.{number}"));
            service.tags = tags(&["prod", "v1.0", "0"]);
        });
    }
    fixture
        .instance("n1", "consul", |_| {})
        .instance("Dotted.Node", "six", |service| {
            add_tagged_address(service, "lan_ipv4", "10.2.0.1");
        })
        .instance("ext", "alias", |_| {})
        .instance("n1", "chain-1", |service| {
            service.address = Address::from_text("chain2.service.consul");
        })
        .instance("n1", "chain2", |service| {
            service.address = Address::from_text("web.service.consul");
        })
        .instance("n1", "sick", |_| {})
        .check("n1", "sick", Some("sick"), Status::Critical);
    fixture
}

/// Names whose queries cover every kind of answer that [`mixed_catalog`] can give.
const NAMES: [&str; 26] = [
    "web.service.consul",
    "v1.0.web.service.dc1.consul",
    "_web._prod.service.consul",
    "_web._tcp.consul",
    "_any._udp.web.service.consul",
    "0a010001.web.service.consul",
    "prod.0.web.service.consul",
    "six.service.alt.example",
    "alias.service.consul",
    "chain.service.consul",
    "sick.service.consul",
    "nosuch.service.consul",
    "web.service.dc2.consul",
    "n1.node.consul",
    "dotted.node.node.consul",
    "node.node.consul",
    "ext.node.consul",
    "loop.node.consul",
    "0a000001.addr.consul",
    "consul",
    "ns.consul",
    "1.0.0.10.in-addr.arpa",
    "9.9.9.9.in-addr.arpa",
    "0.10.in-addr.arpa",
    "example.com",
    "www.static.example",
];
/// Query types: 0, A, NS, CNAME, SOA, PTR, MX, TXT, AAAA, SRV, AXFR and ANY.
const TYPES: [u16; 12] = [0, 1, 2, 5, 6, 12, 15, 16, 28, 33, 252, 255];

/// Sends arbitrary bytes, and asserts that a query gets a well-formed reply with the same id or is
/// deferred to the slow path (the tasks that may wait), and that anything else is dropped.
fn assert_valid_reply(fixture: &mut Fixture, packet: &[u8], transport: Transport) {
    // A query has a complete header, without the QR flag.
    let is_query = packet.len() >= 12 && packet[2] & 0x80 == 0;
    match fixture.send_raw(packet, transport) {
        Ok(reply) => {
            assert!(is_query, "{packet:02x?}");
            assert_eq!(reply[..2], packet[..2]);
            assert!(reply[2] & 0x80 != 0);
            let max_bytes = match transport {
                Transport::Udp => 65_000,
                Transport::Tcp => 65_535,
            };
            assert!(reply.len() <= max_bytes);
            // Decoding panics if the reply is malformed.
            Answer::decode(reply);
        }
        Err(Action::Drop) => assert!(!is_query, "{packet:02x?}"),
        Err(Action::SlowPath) => assert!(is_query),
        Err(other) => panic!("{other:?}"),
    }
}

/// Builds a random query, then corrupts it up to three times by changing, inserting or cutting off
/// bytes. One packet in eight consists only of random bytes.
fn random_packet(random: &mut Random) -> Vec<u8> {
    if random.below(8) == 0 {
        let length = random.below(80);
        return (0..length).map(|_| random_byte(random)).collect();
    }

    let mut question = new_query(NAMES[random.below(NAMES.len())], "A");
    question.qtype = TYPES[random.below(TYPES.len())];
    // One query in four has no EDNS, one has any size, and two have a size below 2,000 bytes.
    question.edns = match random.below(4) {
        0 => None,
        1 => Some(u16::try_from(random.below(65_536)).unwrap()),
        _ => Some(u16::try_from(random.below(2000)).unwrap()),
    };
    if random.below(4) == 0 {
        // The client subnet 10.1.2.0/24.
        question.options = b"\0\x08\0\x07\0\x01\x18\0\x0a\x01\x02".to_vec();
    }

    let mut packet = question.encode();
    for _ in 0..random.below(4) {
        let offset = random.below(packet.len());
        match random.below(4) {
            0 => packet[offset] = random_byte(random),
            1 => packet[offset] ^= 1 << random.below(8),
            // Keep one byte, so that the next corruption has an offset to choose.
            2 => packet.truncate(offset.max(1)),
            _ => packet.insert(offset, random_byte(random)),
        }
    }
    packet
}

fn random_byte(random: &mut Random) -> u8 {
    u8::try_from(random.below(256)).unwrap()
}

fn fuzz(seed: u64, packets: u64) {
    let mut fixture = mixed_catalog();
    let mut random = Random::from_seed(seed);
    for _ in 0..packets {
        let packet = random_packet(&mut random);
        let transport = match random.below(16) {
            0 => Transport::Tcp,
            _ => Transport::Udp,
        };
        assert_valid_reply(&mut fixture, &packet, transport);
    }
}

/// `HERALD_FUZZ_PACKETS` sets the number of queries, and `HERALD_FUZZ_SEED` the seed.
#[test]
fn fuzzed_queries_get_valid_replies() {
    let number = |variable: &str| std::env::var(variable).ok()?.parse().ok();
    let seed = number("HERALD_FUZZ_SEED").unwrap_or(20);
    fuzz(seed, number("HERALD_FUZZ_PACKETS").unwrap_or(20_000));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_bytes_get_a_valid_reply_or_none(
        packet in proptest::collection::vec(any::<u8>(), 0..600),
        tcp in any::<bool>(),
    ) {
        let transport = if tcp { Transport::Tcp } else { Transport::Udp };
        assert_valid_reply(&mut Fixture::new(), &packet, transport);
    }

    #[test]
    fn question_is_echoed_exactly(
        labels in proptest::collection::vec("[a-zA-Z_0-9]{1,12}", 1..6),
        qtype in 0..300_u16,
    ) {
        let mut fixture = mixed_catalog();
        let mut question = new_query(&format!("{}.ConSuL", labels.join(".")), "A");
        question.qtype = qtype;
        let packet = question.encode();
        // The question follows the header, and ends with four bytes of type and class.
        let end = 12 + wire(&question.name).len() + 4;
        let reply = fixture.send_raw(&packet, Transport::Udp).unwrap();
        prop_assert_eq!(&reply[12..end], &packet[12..end]);
    }

    /// RFC 8020: if a name exists, so do all its parents.
    #[test]
    fn parents_of_existing_names_are_never_nxdomain(catalog in catalog()) {
        let mut fixture = catalog.fixture();
        let mut queried = BTreeSet::new();
        for name in catalog.candidate_names() {
            for qtype in ["SRV", "A", "PTR"] {
                let reply = fixture.send(&new_query(&name, qtype));
                if reply.rcode() == ResponseCode::NXDomain {
                    continue;
                }
                for parent in parents_in_zone(&name) {
                    let is_new = queried.insert(parent.to_owned());
                    if !is_new {
                        continue;
                    }
                    for qtype in ["A", "NS", "SRV"] {
                        let reply = fixture.send(&new_query(parent, qtype));
                        prop_assert_ne!(
                            reply.rcode(), ResponseCode::NXDomain, "{} above {}", parent, name
                        );
                    }
                }
            }
        }
    }

    /// TC (the truncation flag) is set exactly when answer records were omitted, and no size limit
    /// is exceeded.
    #[test]
    fn answer_fits_and_tc_marks_omissions(
        count in 1..60_usize,
        size in 0..4096_u16,
        qtype in prop::sample::select(vec!["A", "SRV", "ANY"]),
    ) {
        let mut fixture = Fixture::with_options(|options| options.enable_truncate = true);
        fixture.node("n1", "10.0.0.1");
        for number in 0..count {
            fixture.instance("n1", &format!("web-{number}"), |service| {
                service.address = Address::from_text(&format!("10.1.0.{number}"));
            });
        }

        let question = new_query("web.service.consul", qtype);
        // A `size` below 12 stands for a client without EDNS.
        let sized = if size < 12 { question.without_edns() } else { question.with_edns_size(size) };
        let reply = fixture.send(&sized);

        let max_bytes = usize::from(size.max(512));
        prop_assert!(reply.bytes.len() <= max_bytes);
        prop_assert!(!reply.answers().is_empty());
        prop_assert_eq!(reply.is_truncated(), reply.answers().len() < count);
    }
}

/// A generated catalog. All names are built from a few labels, so that they often collide.
#[derive(Debug)]
struct Catalog {
    /// The instances, which all run on the first node.
    instances: Vec<Instance>,
    nodes: Vec<String>,
}

#[derive(Debug)]
struct Instance {
    service: &'static str,
    tags: Vec<String>,
    is_critical: bool,
}

fn catalog() -> impl Strategy<Value = Catalog> {
    // Some labels equal keywords or the datacenter, to make names ambiguous.
    let label =
        || prop::sample::select(vec!["a", "b", "_a", "_b", "service", "node", "tcp", "dc1"]);
    let dotted = || prop::collection::vec(label(), 1..4).prop_map(|labels| labels.join("."));
    let instance = (label(), prop::collection::vec(dotted(), 0..4), prop::bool::weighted(0.3))
        .prop_map(|(service, tags, is_critical)| Instance { service, tags, is_critical });
    (prop::collection::vec(instance, 1..5), prop::collection::vec(dotted(), 1..4))
        .prop_map(|(instances, nodes)| Catalog { instances, nodes })
}

impl Catalog {
    /// Builds a fixture that has these nodes and instances.
    fn fixture(&self) -> Fixture {
        let mut fixture = Fixture::new();
        for node in &self.nodes {
            fixture.node(node, "10.0.0.1");
        }

        let node = &self.nodes[0];
        for (number, instance) in self.instances.iter().enumerate() {
            let id = format!("{}-{number}", instance.service);
            let tag_list: Vec<&str> = instance.tags.iter().map(String::as_str).collect();
            fixture.instance(node, &id, |service| service.tags = tags(&tag_list));
            if instance.is_critical {
                fixture.check(node, &id, Some(&id), Status::Critical);
            }
        }
        fixture
    }

    /// Returns the names that might resolve in this catalog.
    fn candidate_names(&self) -> Vec<String> {
        let mut names = vec!["0a000001.addr.dc1.consul".to_owned(), "ns.consul".to_owned()];
        for node in &self.nodes {
            names.push(format!("{node}.node.consul"));
            names.push(format!("{node}.node.dc1.consul"));
        }
        for prefix in self.instances.iter().flat_map(Instance::name_prefixes) {
            names.push(format!("{prefix}.service.consul"));
            names.push(format!("{prefix}.service.dc1.consul"));
            names.push(format!("{prefix}.service.dc1.dc.consul"));
            names.push(format!("{prefix}.consul"));
            names.push(format!("_any._tcp.{prefix}.service.consul"));
            names.push(format!("0a000001.{prefix}.service.consul"));
        }
        names
    }
}

impl Instance {
    /// Returns the labels before `service` in each name that might select this instance: with no
    /// tag, with one tag or with two, and in the form of RFC 2782.
    fn name_prefixes(&self) -> Vec<String> {
        let service = self.service;
        let mut prefixes =
            vec![service.to_owned(), format!("_{service}._tcp"), format!("_{service}._")];
        for tag in &self.tags {
            prefixes.push(format!("{tag}.{service}"));
            prefixes.push(format!("_{service}._{tag}"));
            for other_tag in &self.tags {
                prefixes.push(format!("{tag}.{other_tag}.{service}"));
            }
        }
        prefixes
    }
}

/// Returns the names above `name`, a name in the zone `consul`, up to the apex.
fn parents_in_zone(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('.').map(|(dot, _)| &name[dot + 1..])
}

#[test]
fn every_name_and_type_gets_a_valid_reply() {
    let mut fixture = mixed_catalog();
    for name in NAMES {
        for qtype in TYPES {
            let question = TestQuery { qtype, ..new_query(name, "A") };
            assert_valid_reply(&mut fixture, &question.encode(), Transport::Udp);
            assert_valid_reply(&mut fixture, &question.encode(), Transport::Tcp);
        }
    }
}
