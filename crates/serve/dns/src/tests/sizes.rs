//! Tests the limits on answer size and record count, and how the TC (truncation) flag reports
//! omitted records.

use std::collections::BTreeMap;

use herald_types::{Address, Network, Status};

use super::fixture::{Answer, Fixture, TestQuery, meta, new_query};

/// Builds a service with `count` instances at distinct addresses, spread over ten nodes with
/// metadata.
fn large_service(count: usize) -> Fixture {
    let mut fixture = Fixture::new();
    for number in 0..10 {
        fixture.node_with(&format!("n{number}"), &format!("10.0.0.{number}"), |node| {
            node.meta = meta(&[("rack", "seven")]);
        });
    }
    for number in 0..count {
        let high = number / 250;
        let low = number % 250;
        fixture.instance(&format!("n{}", number % 10), &format!("big-{number}"), |service| {
            service.address = Address::from_text(&format!("10.1.{high}.{low}"));
        });
    }
    fixture
}

/// Builds a query for the service of [`large_service`].
fn big_query(qtype: &str) -> TestQuery {
    new_query("big.service.consul", qtype)
}

fn has_txt(answer: &Answer) -> bool {
    answer.additionals().iter().any(|record| record.contains(" TXT "))
}

#[test]
fn client_without_edns_gets_three_answers_and_no_tc() {
    let mut fixture = large_service(40);
    for question in [big_query("A").without_edns(), big_query("SRV").without_edns()] {
        let answer = fixture.send(&question);
        assert_eq!(answer.answers().len(), 3);
        assert!(!answer.is_truncated() && answer.bytes.len() <= 512);
        assert!(!has_txt(&answer));
    }
    assert_eq!(fixture.send(&big_query("SRV").without_edns()).additionals().len(), 3);

    // A `udp_answer_limit` above 8 is treated as 8.
    fixture.reload(|options| options.udp_answer_limit = 100);
    assert_eq!(fixture.send(&big_query("A").without_edns()).answers().len(), 8);
    // The limit applies only to UDP without EDNS.
    assert_eq!(fixture.send(&big_query("A").with_edns_size(1232)).answers().len(), 40);
    assert_eq!(fixture.send(&big_query("A").without_edns().over_tcp()).answers().len(), 40);
}

/// An advertised size below 512 bytes counts as 512.
#[test]
fn ten_instances_reach_a_client_that_advertises_512_bytes() {
    let mut fixture = large_service(10);
    for size in [0, 511, 512] {
        let answer = fixture.send(&big_query("SRV").with_edns_size(size));
        assert_eq!(answer.answers().len(), 10, "{size}");
        assert!(answer.bytes.len() <= 512 && !has_txt(&answer));
        assert_eq!(fixture.send(&big_query("A").with_edns_size(size)).answers().len(), 10);
    }
}

/// As the size limit shrinks, node metadata (TXT) is dropped first, then the additional addresses,
/// and the SRV records last.
#[test]
fn records_that_do_not_fit_are_dropped_in_order() {
    let mut fixture = large_service(20);
    let complete_bytes = fixture.send(&big_query("SRV").with_edns_size(4096)).bytes.len();

    let mut previous_srv_count = usize::MAX;
    let mut previous_txt_count = usize::MAX;
    for size in (512..=u16::try_from(complete_bytes).unwrap()).rev() {
        let answer = fixture.send(&big_query("SRV").with_edns_size(size));
        let additionals = answer.additionals();
        let srv_count = answer.answers().len();
        let address_count = additionals.iter().filter(|record| record.contains(" A ")).count();
        let txt_count = additionals.len() - address_count;

        // Metadata is all or nothing: one TXT record for each of the ten nodes.
        if txt_count > 0 {
            assert_eq!((srv_count, address_count, txt_count), (20, 20, 10), "{size}");
        }
        if srv_count < 20 {
            assert_eq!(address_count, 0, "{size}");
        }
        assert!(srv_count <= previous_srv_count && txt_count <= previous_txt_count, "{size}");
        previous_srv_count = srv_count;
        previous_txt_count = txt_count;
    }

    // Ten SRV records still fit in 512 bytes.
    assert_eq!(previous_srv_count, 10);
}

#[test]
fn tc_marks_omitted_answers_only_if_enabled() {
    let mut fixture = large_service(40);
    for (expects_tc, question) in [
        (true, big_query("A").without_edns()),
        (true, big_query("A").with_edns_size(600)),
        (true, big_query("SRV").with_edns_size(1232)),
        (false, big_query("A").with_edns_size(1232)),
        (false, big_query("SRV").with_edns_size(4096)),
        (false, big_query("A").over_tcp()),
    ] {
        fixture.reload(|options| options.enable_truncate = true);
        assert_eq!(fixture.send(&question).is_truncated(), expects_tc, "{question:?}");
        fixture.reload(|options| options.enable_truncate = false);
        assert!(!fixture.send(&question).is_truncated(), "{question:?}");
    }
}

/// `a_record_limit` is the setting that caps the number of address records.
#[test]
fn a_record_limit_does_not_set_tc() {
    let mut fixture = large_service(40);
    fixture.reload(|options| {
        options.a_record_limit = 5;
        options.enable_truncate = true;
    });
    for question in [big_query("A"), big_query("ANY"), big_query("A").over_tcp()] {
        let answer = fixture.send(&question);
        assert_eq!(answer.answers().len(), 5);
        assert!(!answer.is_truncated());
    }
    assert_eq!(fixture.send(&big_query("SRV").over_tcp()).answers().len(), 40);
    // Without EDNS, `udp_answer_limit` cuts the answer further, and that limit does set TC.
    let answer = fixture.send(&big_query("A").without_edns());
    assert!(answer.answers().len() == 3 && answer.is_truncated());
}

/// An answer never exceeds the size limit, and omits a record only if that record would not fit.
#[test]
fn answer_fills_but_never_exceeds_the_size_limit() {
    for compress in [true, false] {
        let mut fixture = large_service(80);
        fixture.reload(|options| {
            options.enable_truncate = true;
            options.disable_compression = !compress;
        });
        for qtype in ["A", "SRV", "ANY"] {
            for size in (512..=1300).chain((1301..=4096).step_by(17)) {
                let answer = fixture.send(&big_query(qtype).with_edns_size(size));
                let bytes = answer.bytes.len();
                let limit = usize::from(size);
                assert!(bytes <= limit, "{qtype} {size}: {bytes}");

                let count = answer.answers().len();
                let min_count = if size == 512 { 3 } else { 4 };
                assert!(count >= min_count);
                assert_eq!(answer.is_truncated(), count < 80, "{qtype} {size}");
                assert!(answer.message.edns.is_some());
                if size > 512 && count < 80 {
                    // Upper bound on the size of one more record, in bytes.
                    let record_bytes = match (qtype, compress) {
                        ("SRV", false) => 64,
                        ("SRV", true) => 45,
                        (_, false) => 34,
                        (_, true) => 16,
                    };
                    assert!(bytes + record_bytes > limit, "{qtype} {size}: {bytes}");
                }
                assert!(!(answer.is_truncated() && has_txt(&answer)));
            }
        }
    }
}

#[test]
fn largest_datagram_is_65000_bytes() {
    let mut fixture = large_service(2500);
    for size in [64_000, 64_999, 65_000, 65_001, 65_535] {
        let answer = fixture.send(&big_query("SRV").with_edns_size(size));
        let limit = usize::from(size.min(65_000));
        assert!(answer.bytes.len() <= limit);
        // The answer is full: less than 60 bytes, about one record, remain.
        assert!(answer.bytes.len() + 60 > limit);
    }

    fixture.reload(|options| options.max_udp_size = Some(1400));
    let answer = fixture.send(&big_query("SRV").with_edns_size(65_535));
    // Both answers end within 60 bytes of their limit.
    assert!((1340..=1400).contains(&answer.bytes.len()));
    let answer = fixture.send(&big_query("SRV").over_tcp());
    assert!((65_480..=65_535).contains(&answer.bytes.len()));
}

/// The source address of a UDP query may be forged, so large answers could be used to flood the
/// real owner of that address.
#[test]
fn clients_outside_local_networks_get_small_datagrams() {
    let mut fixture = large_service(200);
    let local = Network { address: [10, 0, 0, 0].into(), prefix: 8 };
    fixture.reload(|options| options.local_networks = vec![local]);
    let question = big_query("SRV").with_edns_size(4096);
    for (client, is_limited) in [
        ("127.0.0.1", false),
        ("::1", false),
        ("10.9.8.7", false),
        ("::ffff:10.9.8.7", false),
        ("11.0.0.1", true),
        ("2001:db8::1", true),
    ] {
        let client = client.parse().unwrap();
        let bytes = fixture.send_from(client, &question).bytes.len();
        assert_eq!(bytes <= 1232, is_limited, "{client}: {bytes}");
        // Even a limited answer nearly fills its 1,232 bytes.
        assert!(bytes > 1100 && bytes <= 4096, "{client}: {bytes}");
        let complete = fixture.send_from(client, &big_query("SRV").over_tcp());
        assert_eq!(complete.answers().len(), 200);
    }

    // An explicit `max_udp_size` applies to all clients.
    fixture.reload(|options| options.max_udp_size = Some(2000));
    for client in ["127.0.0.1", "11.0.0.1"] {
        let bytes = fixture.send_from(client.parse().unwrap(), &question).bytes.len();
        assert!((1900..=2000).contains(&bytes), "{client}: {bytes}");
    }
}

#[test]
fn tcp_answers_use_the_maximum_message_size() {
    let mut fixture = large_service(2500);
    assert_eq!(fixture.send(&big_query("A").over_tcp()).answers().len(), 2500);
    // An SRV record takes about 45 bytes, so 65,535 bytes hold just over 1,400 of them.
    assert!(fixture.send(&big_query("SRV").over_tcp()).answers().len() > 1400);

    // Every SRV target gets its address record, even past the first 16 KiB of the message, which
    // compression pointers cannot reach.
    let answer = large_service(800).send(&big_query("SRV").over_tcp());
    let srv_records = answer.answers();
    let mut addresses = answer.additionals();
    addresses.retain(|record| record.contains(" A "));
    assert_eq!((srv_records.len(), addresses.len()), (800, 800));
    for (srv_record, address) in srv_records.iter().zip(addresses) {
        let target = srv_record.rsplit(' ').next();
        let owner = address.split(' ').next();
        assert_eq!(target, owner);
    }
}

#[test]
fn metadata_is_dropped_before_any_answer() {
    let mut fixture = large_service(8);
    let complete = fixture.send(&big_query("SRV").with_edns_size(4096));
    assert!(has_txt(&complete) && complete.answers().len() == 8);

    let bytes = u16::try_from(complete.bytes.len()).unwrap();
    assert!(has_txt(&fixture.send(&big_query("SRV").with_edns_size(bytes))));

    let shorter = fixture.send(&big_query("SRV").with_edns_size(bytes - 1));
    assert!(!has_txt(&shorter) && shorter.answers().len() == 8);
    assert_eq!(shorter.additionals().len(), 8);
}

#[test]
fn node_answers_respect_the_size_limit() {
    let mut fixture = Fixture::new();
    let keys: Vec<String> = (0..30).map(|number| format!("key{number}")).collect();
    let pairs: Vec<_> = keys.iter().map(|key| (key.as_str(), "value of some length")).collect();
    fixture.node_with("n1", "10.0.0.1", |node| node.meta = meta(&pairs));

    for expects_tc in [false, true] {
        fixture.reload(|options| options.enable_truncate = expects_tc);
        for qtype in ["TXT", "ANY"] {
            let answer = fixture.send(&new_query("n1.node.consul", qtype).without_edns());
            // The answer is full: less than one TXT record would still fit.
            assert!((470..=512).contains(&answer.bytes.len()));
            assert_eq!(answer.is_truncated(), expects_tc);
            let answer = fixture.send(&new_query("n1.node.consul", qtype).over_tcp());
            assert!(answer.answers().len() >= 30 && !answer.is_truncated());
        }
        // For an A query the metadata is additional, so omitting it never sets TC.
        let answer = fixture.send(&new_query("n1.node.consul", "A").without_edns());
        assert_eq!(answer.answers().len(), 1);
        assert!(answer.additionals().is_empty() && !answer.is_truncated());
        assert_eq!(
            fixture.send(&new_query("n1.node.consul", "A").over_tcp()).additionals().len(),
            30
        );
    }
}

#[test]
fn tc_is_set_instead_of_nodata_if_no_record_fits() {
    let mut fixture = Fixture::new();
    let value = "v".repeat(512);
    fixture.node_with("n1", "10.0.0.1", |node| node.meta = meta(&[("k", &value)]));
    let answer = fixture.send(&new_query("n1.node.consul", "TXT").without_edns());
    assert!(answer.answers().is_empty() && answer.is_truncated());
    assert!(answer.authorities().is_empty());
}

#[test]
fn answers_are_spread_evenly() {
    assert_spread_evenly(&mut large_service(20), &big_query("A").without_edns(), 20);

    let mut with_warnings = large_service(20);
    for number in 0..7 {
        let id = format!("big-{number}");
        with_warnings.check(&format!("n{number}"), &id, Some(&id), Status::Warning);
    }
    assert_spread_evenly(&mut with_warnings, &big_query("A").without_edns(), 20);

    assert_spread_evenly(&mut large_service(200), &big_query("A").with_edns_size(4096), 200);
}

/// Asserts that each of `address_count` addresses is about equally often among the first three
/// records of the answer to `question`.
fn assert_spread_evenly(fixture: &mut Fixture, question: &TestQuery, address_count: usize) {
    let mut counts = BTreeMap::<String, u32>::new();
    for _ in 0..2000 {
        let answer = fixture.send(question);
        for record in answer.message.answers.iter().take(3) {
            *counts.entry(record.data.to_string()).or_default() += 1;
        }
    }
    assert_eq!(counts.len(), address_count);

    let total: u32 = counts.values().sum();
    let addresses = f64::from(u32::try_from(address_count).unwrap());
    let expected = f64::from(total) / addresses;
    let distance = |count: &u32| (f64::from(*count) - expected).powi(2) / expected;
    let chi_squared: f64 = counts.values().map(distance).sum();
    // The bound is about six standard deviations above the mean of the chi-squared distribution.
    let bound = addresses + 6.0 * (2.0 * addresses).sqrt();
    assert!(chi_squared < bound, "{chi_squared} of {bound}");
}

#[test]
fn address_shared_by_many_instances_yields_one_record() {
    let mut fixture = Fixture::new();
    fixture.node("n1", "10.0.0.1").node("n2", "10.0.0.2");
    for number in 0..600 {
        fixture.instance("n1", &format!("web-{number}"), |service| service.port = 80);
    }
    fixture.instance("n2", "web-last", |_| {});
    for id in ["web-7", "web-8", "web-9"] {
        fixture.check("n1", id, Some(id), Status::Warning);
    }
    // Each answer has one record for each of the two nodes.
    for question in [
        new_query("web.service.consul", "A"),
        new_query("web.service.consul", "SRV").with_edns_size(4096),
        new_query("web.service.consul", "SRV").over_tcp(),
        new_query("web.service.consul", "ANY").over_tcp(),
    ] {
        assert_eq!(fixture.send(&question).answers().len(), 2, "{question:?}");
    }
}
