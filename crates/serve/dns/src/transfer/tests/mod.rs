//! Tests zone transfers as a secondary name server sees them, decoded with hickory. Real
//! secondaries are used only in the end-to-end tests.

mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use hickory_proto::op::Query;
use hickory_proto::rr::rdata::SOA;
use hickory_proto::rr::{Name, Record};
use itertools::Itertools as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use herald_store::catalog::{Deregistration, Operation};
use herald_types::{Address, Status};

use super::*;
use crate::Options;
use crate::tests::fixture::{Fixture, add_tagged_address, new_query, tags};

/// The address of the secondary that may transfer the zone.
const SECONDARY: &str = "192.0.2.53:53";

/// A server whose zone starts at serial 100.
struct Server {
    fixture: Fixture,
    primary: Primary,
}

/// Records as text: `owner TYPE data`.
type Records = BTreeSet<String>;

impl Server {
    fn with_options(change: impl FnOnce(&mut Options)) -> Self {
        let mut fixture = Fixture::with_options(|options| {
            options.transfer.notify = vec![SECONDARY.parse().unwrap()];
            change(options);
        });
        fixture.publish_zone(100);
        let primary = Primary::new(fixture.sources.catalog.clone(), &Metrics::new());
        Self { fixture, primary }
    }

    /// Sends `request` from the address `source`, and returns the encoded response messages.
    async fn exchange(
        &self,
        request: &Message,
        source: &str,
        transport: Transport,
    ) -> Vec<Vec<u8>> {
        let query = request.to_vec().unwrap();
        let received = ReceivedQuery {
            length: query.len(),
            transport,
            source: source.parse::<SocketAddr>().unwrap(),
        };
        let settings = self.fixture.sources.settings.load_full();
        let mut messages = self.primary.answer(&query, &received, settings).await;
        let mut all = Vec::new();
        while let Some(message) = messages.recv().await {
            all.push(message);
        }
        all
    }

    /// Sends `request` over TCP from the allowed secondary, and returns all answer records.
    async fn transfer(&self, request: &Message) -> Vec<Record> {
        let messages = self.exchange(request, SECONDARY, Transport::Tcp).await;
        messages.iter().flat_map(|message| Message::from_vec(message).unwrap().answers).collect()
    }

    /// Transfers the whole zone, and returns its serial and all records except the SOA.
    async fn zone(&self) -> (u32, Records) {
        let records = self.transfer(&request(RecordType::AXFR, None)).await;
        let [first, between @ .., last] = &records[..] else {
            panic!("{records:?}");
        };
        assert_eq!(first, last);
        let zone: Records = between.iter().map(text).collect();
        assert_eq!(zone.len(), between.len(), "duplicate record");
        (serial(first).unwrap(), zone)
    }

    /// Returns the records of the zone whose owner name ends in `suffix`.
    async fn records_below(&self, suffix: &str) -> Vec<String> {
        let is_below = |line: &String| line.split(' ').next().unwrap().ends_with(suffix);
        let (_, zone) = self.zone().await;
        zone.into_iter().filter(is_below).collect()
    }
}

/// Builds a request for the zone. `secondary_serial` is the serial that the secondary already has,
/// which an IXFR request carries in an SOA record.
fn request(query_type: RecordType, secondary_serial: Option<u32>) -> Message {
    let zone: Name = "consul.".parse().unwrap();
    let mut message = Message::query();
    message.add_query(Query::query(zone.clone(), query_type));
    if let Some(serial) = secondary_serial {
        let soa = SOA::new(Name::root(), Name::root(), serial, 0, 0, 0, 0);
        message.add_authority(Record::from_rdata(zone, 0, RData::SOA(soa)));
    }
    message
}

fn text(record: &Record) -> String {
    format!("{} {} {}", record.name, record.record_type(), record.data)
}

fn serial(record: &Record) -> Option<u32> {
    match &record.data {
        RData::SOA(soa) => Some(soa.serial),
        _ => None,
    }
}

/// Makes one random change among a few nodes, services, addresses and tags.
fn apply_random_change(fixture: &mut Fixture, random: &mut SmallRng) {
    let mut pick = |all: &[&'static str]| *all.choose(random).unwrap();
    let node = pick(&["n1", "N2", "n.3"]);
    let id = pick(&["web-1", "web-2", "Db-1", "consul-1"]);
    let address =
        pick(&["", "", "10.1.0.1", "10.1.0.2", "fd00::1", "Host.example", "web.service.consul"]);
    let host = pick(&["10.0.0.1", "10.0.0.2", "fd00::2", "node.example"]);
    let tag_names = [pick(&["v1", "V1", "tcp"]), pick(&["v2", "a.b", "*", "k=v"])];

    if fixture.sources.catalog.state().catalog.node(&node.parse().unwrap()).is_none() {
        fixture.node(node, host);
    }
    let status = *[Status::Passing, Status::Warning, Status::Critical].choose(random).unwrap();
    // Seven of twelve changes register an instance.
    match random.random_range(0..12) {
        0 => {
            fixture.node(node, host);
        }
        1 => {
            fixture.apply(vec![Operation::Deregister(Deregistration::Node(node.parse().unwrap()))]);
        }
        2 => {
            fixture.remove(node, id);
        }
        3 => fixture.apply(vec![Operation::SetUnreachable(node.parse().unwrap(), random.random())]),
        4 => {
            fixture.check(node, "of-node", None, status);
        }
        _ => {
            let port = random.random_range(80..82);
            let is_dual_stack = random.random_ratio(1, 6);
            fixture.instance(node, id, |service| {
                service.port = port;
                service.tags = tags(&tag_names);
                service.weights.warning = 7;
                service.address = Address::from_text(address);
                if is_dual_stack {
                    add_tagged_address(service, "lan_ipv6", "fd00::6");
                }
            });
        }
    }
}

#[tokio::test]
async fn zone_has_records_for_services_tags_nodes_and_srv_targets() {
    let mut server = Server::with_options(|options| {
        options.node_ttl = Duration::from_secs(9);
        options.service_ttl = [("w*".to_owned(), Duration::from_secs(3))].into();
    });
    let fixture = server.fixture.node("N1", "10.0.0.1").instance("n1", "consul", |_| {});
    fixture.instance("n1", "Web-1", |service| {
        service.address = Address::from_text("10.1.0.1");
        service.tags = tags(&["V1"]);
    });
    fixture.instance("n1", "web-2", |service| {
        service.address = Address::from_text("10.1.0.2");
    });
    fixture.check("n1", "c", Some("web-2"), Status::Critical);

    let srv = "SRV 1 1 80 0a010001.addr.dc1.consul.";
    let mut expected = Records::from([
        "consul. NS ns.consul.".to_owned(),
        "ns.consul. A 10.0.0.1".to_owned(),
        "0a010001.addr.dc1.consul. A 10.1.0.1".to_owned(),
    ]);
    for zone in ["consul.", "dc1.consul."] {
        expected.insert(format!("n1.node.{zone} A 10.0.0.1"));
        for name in ["web.service", "v1.web.service"] {
            expected.extend([format!("{name}.{zone} A 10.1.0.1"), format!("{name}.{zone} {srv}")]);
        }
        let short = [
            "_web._tcp",
            "_web._v1",
            "_web._tcp.service",
            "_web._v1.service",
            "*._tcp.web.service",
        ];
        expected.extend(short.map(|name| format!("{name}.{zone} {srv}")));
    }

    let (serial, mut zone) = server.zone().await;
    // The `consul` service is registered only so that `ns.consul.` has an address.
    zone.retain(|line| !line.contains("consul.service") && !line.contains("_consul"));
    // Each of the five catalog changes above raised the serial by one, from 100.
    assert_eq!(serial, 105);
    assert_eq!(zone, expected);

    for record in server.transfer(&request(RecordType::AXFR, None)).await {
        let line = text(&record);
        // Records of `web` have the service TTL of 3 s. The SOA and the records of the `consul`
        // service have a TTL of 0, and all others have the node TTL.
        let ttl = if line.contains("web") {
            3
        } else if line.contains("SOA") || line.contains("SRV") || line.starts_with("consul.service")
        {
            0
        } else {
            9
        };
        assert_eq!(record.ttl, ttl, "{line}");
    }

    let soa = server.transfer(&request(RecordType::SOA, None)).await;
    // The numbers are the serial, and the default refresh, retry, expire and negative TTL.
    assert_eq!(text(&soa[0]), "consul. SOA ns.consul. hostmaster.consul. 105 10 5 2419200 0");
}

#[tokio::test]
async fn zone_matches_live_answers() {
    let mut compared = 0;
    for seed in 0..40 {
        let mut server = Server::with_options(|options| options.only_passing = seed % 2 == 0);
        let random = &mut SmallRng::seed_from_u64(seed);
        for _ in 0..30 {
            apply_random_change(&mut server.fixture, random);
        }

        let records = server.transfer(&request(RecordType::AXFR, None)).await;
        // The hickory library escapes the `=` of the tag `k=v` as `\075`.
        let by_name =
            records.iter().into_group_map_by(|record| record.name.to_ascii().replace("\\075", "="));
        for (name, records) in by_name {
            let has_alias = records.iter().any(|record| record.record_type() == RecordType::CNAME);
            assert!(!has_alias || records.len() == 1, "seed {seed}: {records:?}");
            // Skip names whose live answer (the answer to an ordinary query) may differ from the
            // zone. A live answer picks one of several CNAME targets at random, and has a special
            // case for an address that is the service's own name.
            let targets_web = |record: &&Record| record.data.to_string().contains("web.service");
            let is_special_name =
                name.starts_with(['*', '_']) || ["consul.", "ns.consul."].contains(&&*name);
            if has_alias
                || is_special_name
                || records.iter().any(targets_web)
                || points_to_itself(&server.fixture)
            {
                continue;
            }
            for query_type in [RecordType::A, RecordType::AAAA, RecordType::SRV] {
                let query = new_query(&name.replace('\\', ""), &query_type.to_string()).over_tcp();
                let live = server.fixture.send(&query);
                let transferred = data_of_type(records.iter().copied(), query_type);
                let answered = data_of_type(live.message.answers.iter(), query_type);
                assert_eq!(transferred, answered, "seed {seed}: {name} {query_type}");
                compared += 1;
            }
        }
    }

    // Make sure that enough names were compared, despite those that were skipped.
    assert!(compared > 1_000, "{compared}");
}

/// Returns the data of those `records` that have `record_type`, as text in lower case.
fn data_of_type<'a>(records: impl Iterator<Item = &'a Record>, record_type: RecordType) -> Records {
    records
        .filter(|record| record.record_type() == record_type)
        .map(|record| record.data.to_string().to_lowercase())
        .collect()
}

/// Returns whether an instance of `web` has `web.service.consul` as its address. The live answer
/// for such an instance depends on the query name.
fn points_to_itself(fixture: &Fixture) -> bool {
    let state = fixture.sources.catalog.state();
    let web = state.catalog.service(&"web".parse().unwrap());
    let mut instances = web.into_iter().flat_map(|entry| entry.instances());
    instances.any(|instance| instance.service.address.host() == Some("web.service.consul"))
}

#[tokio::test]
async fn each_ixfr_turns_an_old_zone_into_the_current_one() {
    let mut incremental = 0;
    for seed in 0..12 {
        let mut server = Server::with_options(|options| {
            options.only_passing = seed % 2 == 0;
            options.transfer.max_records_per_type = if seed % 3 == 0 { 2 } else { 100 };
        });
        let random = &mut SmallRng::seed_from_u64(seed);
        let mut zones_by_serial = BTreeMap::new();

        for _ in 0..40 {
            apply_random_change(&mut server.fixture, random);
            let (new_serial, zone) = server.zone().await;
            let first_seen = zones_by_serial.entry(new_serial).or_insert(zone.clone());
            assert_eq!(*first_seen, zone, "seed {seed}: the zone changed but its serial did not");

            // Request an IXFR from each of the five serials before the current one.
            for (old_serial, old) in zones_by_serial.range(new_serial.saturating_sub(5)..new_serial)
            {
                let records = server.transfer(&request(RecordType::IXFR, Some(*old_serial))).await;
                // An incremental transfer is: new SOA, old SOA, removed records, new SOA, added
                // records, new SOA. Otherwise the whole zone lies between two SOAs.
                let parts: Vec<_> = records.split(|record| serial(record).is_some()).collect();
                let mut copy = old.clone();
                if let [[], [], removed, added, []] = parts[..] {
                    assert_eq!(
                        records.iter().filter_map(serial).collect_vec(),
                        [new_serial, *old_serial, new_serial, new_serial]
                    );
                    for record in removed {
                        let was_present = copy.remove(&text(record));
                        assert!(was_present, "seed {seed}");
                    }
                    for record in added {
                        let is_new = copy.insert(text(record));
                        assert!(is_new, "seed {seed}");
                    }
                    incremental += 1;
                } else {
                    copy = parts[1].iter().map(text).collect();
                }
                assert_eq!(copy, zone, "seed {seed}: from {old_serial} to {new_serial}");
            }
        }
    }
    // Make sure that enough transfers were incremental, and did not fall back to the whole zone.
    assert!(incremental > 1_000, "{incremental}");
}

#[tokio::test]
async fn ixfr_falls_back_to_soa_or_whole_zone() {
    let mut server = Server::with_options(|_| {});
    server.fixture.node("n1", "10.0.0.1").instance("n1", "web", |_| {}).remove("n1", "web");
    let whole = server.transfer(&request(RecordType::AXFR, None)).await;

    // The current serial is 103, so 103 and 104 get only the SOA. Two serials get the whole zone:
    // 99 is unknown, and the changes since 102 are larger than the zone. The changes since 101
    // cancel out, which leaves only the four SOA records of an incremental transfer.
    for (secondary_serial, length) in
        [(103, 1), (104, 1), (99, whole.len()), (102, whole.len()), (101, 4)]
    {
        let records = server.transfer(&request(RecordType::IXFR, Some(secondary_serial))).await;
        assert_eq!(records.len(), length, "{secondary_serial}");
        assert_eq!(serial(&records[0]), Some(103), "{secondary_serial}");
    }

    // Over UDP an IXFR gets only the SOA.
    let udp =
        server.exchange(&request(RecordType::IXFR, Some(101)), SECONDARY, Transport::Udp).await;
    assert_eq!(Message::from_vec(&udp[0]).unwrap().answers, whole[..1]);
}

#[tokio::test]
async fn records_kept_under_the_limit_do_not_depend_on_registration_order() {
    let mut zones = Vec::new();
    for hosts in [(0..150).collect_vec(), (0..150).rev().collect()] {
        let mut server = Server::with_options(|_| {});
        server.fixture.node("n1", "10.0.0.1");
        for host in hosts {
            let address = Address::from_text(&format!("10.1.0.{host}"));
            server
                .fixture
                .instance("n1", &format!("web-{host}"), |service| service.address = address);
        }

        // By default a name has at most 100 records of one type.
        assert_eq!(server.records_below("addr.dc1.consul.").await.len(), 100);
        assert_eq!(server.primary.0.metrics.omitted.get(), 50);
        let (_, zone) = server.zone().await;
        zones.push(zone);
    }

    let sizes = zones[0].iter().counts_by(|line| line.split(' ').take(2).join(" "));
    assert_eq!(sizes.values().max(), Some(&100));
    assert_eq!(sizes["web.service.consul. A"], 100);
    assert_eq!(zones[0], zones[1]);
}

#[tokio::test]
async fn host_names_yield_one_cname_and_no_wildcards() {
    let mut server = Server::with_options(|_| {});
    let fixture =
        server.fixture.node("n1", "10.0.0.1").node("*", "10.0.0.2").instance("n1", "*", |_| {});
    for (id, host) in [("db-1", "B.example"), ("db-2", "a.example"), ("own", "own.service.consul")]
    {
        fixture.instance("n1", id, |service| {
            service.address = Address::from_text(host);
            service.tags = tags(&["*", "*.a"]);
        });
    }

    let db = server.records_below("db.service.consul.").await;
    // Of the two host names, the first in alphabetical order becomes the CNAME.
    let expected = [
        "*._tcp.db.service.consul. SRV 1 1 80 a.example.",
        "*._tcp.db.service.consul. SRV 1 1 80 b.example.",
        "db.service.consul. CNAME a.example.",
    ];
    assert_eq!(db, expected);

    let (_, zone) = server.zone().await;
    // An instance whose address is its service's own name resolves to its node.
    assert!(zone.contains("own.service.consul. A 10.0.0.1"));
    assert!(
        zone.iter().all(|line| !line.contains('*') || line.starts_with("*._tcp.")),
        "{zone:#?}"
    );
}
