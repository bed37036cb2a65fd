//! Tests of the DNS index, the lookup by name that DNS queries use. Each service or node name has a
//! slot, which holds the current view: an immutable copy of the data that DNS answers are built
//! from. A service's view has one subset with all of its instances, and one for each tag.
//!
//! The builders come from the parent module: `service(id, name, tags, address)` and
//! `check(id, service_id, status)`. `eligible(false)` returns the instances that DNS may answer
//! with, including those with a warning.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::catalog::index::{Family, ServiceView, Subset, Target};

fn view(catalog: &TestStore, service: &str) -> Arc<ServiceView> {
    let slot = catalog.reader.dns().service(service.as_bytes()).unwrap();
    slot.load().clone().unwrap()
}

/// Returns the IDs of the instances in `subset` that DNS may return.
fn ids(subset: &Subset) -> Vec<&str> {
    let instances = subset.eligible(false).instances().iter();
    instances.map(|view| view.id.as_str()).collect()
}

/// Returns a store with one instance of `web` on node `n1`. `tagged` lists the instance's tagged
/// addresses as (label, address) pairs.
fn store_with_instance(address: &str, tagged: &[(&str, &str)], node_address: &str) -> TestStore {
    let mut catalog = TestStore::new();
    let mut web = service("a", "web", &[], address);
    for (label, address) in tagged {
        web = with_tagged(web, label, address);
    }
    catalog.apply_ok([registration(node("n1", node_address), Some(web), vec![])]);
    catalog
}

#[test]
fn instances_are_sorted_by_address_family_and_status() {
    let mut catalog = TestStore::new();
    let instances = [
        ("host", "db.example.com"),
        ("v6", "2001:db8::1"),
        ("v4-9", "10.0.0.9"),
        ("both", "10.0.0.1"),
        ("v4-1", "10.0.0.1"),
        ("warns", "10.0.0.5"),
    ];
    for (id, address) in instances {
        let mut entry = service(id, "web", &[], address);
        if id == "both" {
            entry = with_tagged(entry, "lan_ipv6", "2001:db8::9");
        }
        let status = match id {
            "warns" => Status::Warning,
            _ => Status::Passing,
        };
        let checks = vec![check(id, Some(id), status)];
        catalog.apply_ok([registration(node("n1", "10.0.0.200"), Some(entry), checks)]);
    }

    let view = view(&catalog, "web");
    let all = &view.all;
    assert_eq!(ids(all), ["v4-1", "v4-9", "warns", "both", "v6", "host"]);
    // The second argument of `range` selects the instances with a warning.
    assert_eq!(all.eligible(false).range(Family::V4, false), 0..2);
    assert_eq!(all.eligible(false).range(Family::V4, true), 2..3);
    assert_eq!(all.eligible(false).range(Family::Both, false), 3..4);
    assert_eq!(all.eligible(false).range(Family::V6, false), 4..5);
    assert_eq!(all.eligible(false).range(Family::Host, false), 5..6);
    assert_eq!(all.eligible(false).range(Family::Host, true), 6..6);

    let weights: Vec<_> = all.eligible(false).instances().iter().map(|view| view.weight).collect();
    // The test services weigh 3 when passing and 2 with a warning.
    assert_eq!(weights, [3, 3, 2, 3, 3, 3]);
}

#[test]
fn excluded_instances_are_counted_once() {
    let mut catalog = TestStore::new();
    let mut register = |id: &str, address: &str, checks| {
        let entry = Some(service(id, "web", &["x"], address));
        catalog.apply_ok([registration(node("n1", "10.0.0.1"), entry, checks)]);
    };
    register("ok", "", vec![]);
    register("critical", "", vec![check("c1", Some("critical"), Status::Critical)]);
    let maintenance = "_service_maintenance:m";
    register(
        "m",
        "",
        vec![
            check("c2", Some("m"), Status::Critical),
            check(maintenance, Some("m"), Status::Critical),
        ],
    );
    // This host name cannot be encoded: a label has at most 63 bytes.
    register("long", &"a".repeat(64), vec![]);

    let web = view(&catalog, "web");
    for subset in [&web.all, web.tagged(b"x").unwrap()] {
        assert_eq!(ids(subset), ["ok"]);
        // An instance that is both critical and in maintenance counts only as in maintenance.
        assert_eq!(subset.critical, 1);
        assert_eq!(subset.maintenance, 1);
        assert_eq!(subset.unencodable, 1);
        assert_eq!(subset.registered(), 4);
    }

    let node_maintenance = vec![check("_node_maintenance", None, Status::Critical)];
    catalog.apply_ok([register_on("n1", None, node_maintenance)]);
    let all = &view(&catalog, "web").all;
    assert_eq!(all.maintenance, 4);
    assert_eq!(all.registered(), 4);
}

#[test]
fn service_with_only_failing_instances_keeps_its_tags() {
    let mut catalog = TestStore::new();
    let entry = Some(service("a", "web", &["Blue"], ""));
    let failing = vec![check("c", Some("a"), Status::Critical)];
    catalog.apply_ok([registration(node("n1", "10.0.0.1"), entry, failing)]);

    let view = view(&catalog, "web");
    assert_eq!(view.tagged(b"blue").unwrap().critical, 1);
    assert!(view.tagged(b"red").is_none());
    // This tag is longer than any DNS name.
    assert!(view.tagged(&[b'x'; 300]).is_none());
}

/// An empty non-terminal is a DNS name that has no records but has names below it, such as `n1` for
/// the node `rack.a.n1`.
#[test]
fn dotted_names_have_empty_non_terminals() {
    let mut catalog = TestStore::new();
    let entry = Some(service("a", "web", &["V1.2.b"], ""));
    catalog.apply_ok([registration(node("Rack.A.n1", "10.0.0.1"), entry, vec![])]);

    let dns = catalog.reader.dns();
    let web = view(&catalog, "web");
    for (suffix, expected) in [(&b"b"[..], true), (b"2.b", true), (b".b", false)] {
        assert_eq!(web.is_tag_suffix(suffix), expected, "{suffix:?}");
    }
    // A suffix consists of whole labels, and is shorter than the whole name.
    assert!(!web.is_tag_suffix(b"v1.2.b"));
    assert!(dns.is_node_suffix(b"n1") && dns.is_node_suffix(b"a.n1"));
    assert!(!dns.is_node_suffix(b"rack.a.n1") && !dns.is_node_suffix(b"1"));
    assert!(dns.is_tag(b"v1.2.b") && !dns.is_tag(b"b"));

    catalog.apply_ok([deregister_node("rack.a.n1")]);
    let dns = catalog.reader.dns();
    assert!(!dns.is_node_suffix(b"n1") && !dns.is_tag(b"v1.2.b"));
}

#[test]
fn equal_addresses_count_as_duplicates() {
    let mut catalog = TestStore::new();
    // Registers an instance and returns the service's number of duplicate addresses.
    let mut register = |id: &str, address: &str, status| {
        let entry = Some(service(id, "web", &[], address));
        let checks = vec![check(id, Some(id), status)];
        catalog.apply_ok([registration(node("n1", "10.0.0.1"), entry, checks)]);
        view(&catalog, "web").all.eligible(false).duplicates()
    };

    assert_eq!(register("a", "10.0.0.5", Status::Passing), 0);
    assert_eq!(register("b", "10.0.0.6", Status::Passing), 0);
    assert_eq!(register("c", "10.0.0.5", Status::Passing), 1);
    assert_eq!(register("c", "10.0.0.5", Status::Warning), 1);
    // A critical instance is not in answers, so it duplicates nothing.
    assert_eq!(register("c", "10.0.0.5", Status::Critical), 0);
    assert_eq!(register("h", "a.example", Status::Passing), 0);
    // Host names compare without regard to case or a trailing dot.
    assert_eq!(register("i", "A.example.", Status::Passing), 1);
}

#[test]
fn instance_without_address_uses_node_address() {
    let web = view(&store_with_instance("", &[], "10.0.0.1"), "web");
    let instance = &web.all.eligible(false).instances()[0];
    // `target` is what the instance's SRV record points to.
    assert_eq!(instance.target, Target::Node);
    assert_eq!(instance.v4, Some([10, 0, 0, 1].into()));
    // `any` is the address for ANY queries and for the additional records of SRV answers.
    assert_eq!(instance.any(), Some([10, 0, 0, 1].into()));

    let web = view(&store_with_instance("", &[], "host.example"), "web");
    let instance = &web.all.eligible(false).instances()[0];
    let host = b"\x04host\x07example\0";
    assert_eq!(instance.target, Target::Host(host[..].into()));
    assert_eq!(instance.host(), Some(&b"\x04host\x07example\0"[..]));

    // Neither the instance nor its node has an address.
    let web = view(&store_with_instance("", &[], ""), "web");
    assert_eq!(web.all.unencodable, 1);
}

#[test]
fn tagged_addresses_override_the_address() {
    let tagged = [("lan_ipv4", "10.0.0.4"), ("lan_ipv6", "2001:db8::6")];
    let web = view(&store_with_instance("10.0.0.1", &tagged, "10.0.0.9"), "web");
    let instance = &web.all.eligible(false).instances()[0];
    assert_eq!(instance.v4, Some([10, 0, 0, 4].into()));
    // The SRV target is `lan_ipv6`, else `lan_ipv4`, else the instance's own address.
    assert_eq!(instance.target, Target::V6("2001:db8::6".parse().unwrap()));
    assert_eq!(instance.v6, Some("2001:db8::6".parse().unwrap()));

    // With only `lan_ipv4` tagged, the instance's own IPv6 address remains.
    let web = view(&store_with_instance("2001:db8::1", &tagged[..1], "10.0.0.9"), "web");
    let instance = &web.all.eligible(false).instances()[0];
    assert_eq!(instance.target, Target::V4([10, 0, 0, 4].into()));
    assert_eq!(instance.v6, Some("2001:db8::1".parse().unwrap()));
}

#[test]
fn ipv4_mapped_addresses_count_as_ipv4() {
    let web = view(&store_with_instance("::ffff:10.0.0.1", &[], "10.0.0.9"), "web");
    let instance = &web.all.eligible(false).instances()[0];
    assert_eq!(instance.target, Target::V4([10, 0, 0, 1].into()));
    assert_eq!(instance.family(), Family::V4);
}

#[test]
fn slot_lives_until_its_name_is_removed() {
    let mut catalog = store_with_instance("", &[], "10.0.0.1");
    let slot = catalog.reader.dns().service(b"web").unwrap();

    catalog.apply_ok([register_on("n1", Some(service("b", "WEB", &[], "")), vec![])]);
    assert_eq!(slot.load().as_ref().unwrap().all.registered(), 2);

    // The service is removed and added again within one command, so readers never see it missing.
    catalog.apply_ok([
        deregister_node("n1"),
        registration(node("n1", "10.0.0.2"), Some(service("a", "web", &[], "")), vec![]),
    ]);
    let current = catalog.reader.dns().service(b"web").unwrap();
    assert!(Arc::ptr_eq(&slot, &current));
    assert_eq!(slot.load().as_ref().unwrap().all.registered(), 1);

    catalog.apply_ok([deregister_service("n1", "a")]);
    assert!(slot.load().is_none());
    assert!(catalog.reader.dns().service(b"web").is_none());

    catalog.apply_ok([register_on("n1", Some(service("a", "web", &[], "")), vec![])]);
    let new_slot = catalog.reader.dns().service(b"web").unwrap();
    assert!(!Arc::ptr_eq(&slot, &new_slot) && slot.load().is_none());
}

#[test]
fn changing_only_the_output_of_a_check_publishes_no_new_view() {
    let mut catalog = TestStore::new();
    let checks = vec![check("c", Some("a"), Status::Passing)];
    let entry = Some(service("a", "web", &[], ""));
    catalog.apply_ok([registration(node("n1", "10.0.0.1"), entry, checks)]);
    let before = view(&catalog, "web");

    let mut output = check("c", Some("a"), Status::Passing);
    output.output = "other".into();
    catalog.apply_ok([register_on("n1", None, vec![output])]);

    assert!(Arc::ptr_eq(&before, &view(&catalog, "web")));
}

#[test]
fn node_view_includes_metadata_and_follows_changes_of_the_node() {
    let mut catalog = TestStore::new();
    let mut entry = node("N1", "10.0.0.1");
    entry.meta = Meta::from_pairs([("k".to_owned(), "v".to_owned())]);
    entry.tagged_addresses.insert("lan_ipv6".into(), Address::from_text("2001:db8::1"));
    catalog.apply_ok([registration(entry, Some(service("a", "web", &[], "")), vec![])]);

    let slot = catalog.reader.dns().node(b"n1").unwrap();
    let first = slot.load().clone().unwrap();
    assert_eq!(first.labels.as_deref(), Some(&b"\x02N1"[..]));
    assert_eq!(*first.txt, [Box::from(&b"\x03k=v"[..])]);
    // ANY queries get `lan_ipv6`, else `lan_ipv4`, else the node's own address.
    assert_eq!(first.any, Some("2001:db8::1".parse().unwrap()));
    assert_eq!(first.v4, Some([10, 0, 0, 1].into()));

    catalog.apply_ok([registration(node("N1", "10.0.0.2"), None, vec![])]);
    let second = slot.load().clone().unwrap();
    assert_eq!(second.v4, Some([10, 0, 0, 2].into()));
    let instance = Arc::clone(&view(&catalog, "web").all.eligible(false).instances()[0]);
    assert!(Arc::ptr_eq(&instance.node, &second));
}

#[test]
fn lookup_does_not_wait_for_the_writer() {
    let catalog = store_with_instance("", &[], "10.0.0.1");
    let dns = catalog.reader.dns();
    let web = dns.service(b"web").unwrap();
    let n1 = dns.node(b"n1").unwrap();

    // Hold the locks of the map shards, as the writer does while it adds a name.
    let _service_shard = dns.services.lock_shard(b"web");
    let _node_shard = dns.nodes.lock_shard(b"n1");

    assert!(Arc::ptr_eq(&dns.service(b"web").unwrap(), &web));
    assert!(Arc::ptr_eq(&dns.node(b"n1").unwrap(), &n1));
    // Invalid names are not found either.
    assert!(dns.service(b"\xff").is_none() && dns.node(b"").is_none());
}

#[test]
fn stable_name_is_found_while_others_churn() {
    let mut catalog = store_with_instance("", &[], "10.0.0.1");
    let reader = catalog.reader.clone();
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = Arc::clone(&stop);
    let lookup_thread = std::thread::spawn(move || {
        let mut lookups = 0_u32;
        // Look up at least once, even if the writer finishes before this thread starts.
        while !stopped.load(Ordering::Relaxed) || lookups == 0 {
            let web = reader.dns().service(b"web").expect("web is never removed");
            let n1 = reader.dns().node(b"n1").expect("n1 is never removed");
            assert!(web.load().is_some() && n1.load().is_some());
            lookups += 1;
        }
        lookups
    });

    for number in 0..500 {
        let other = format!("other-{number}");
        let entry = Some(service("b", &other, &[], ""));
        catalog.apply_ok([registration(node(&other, "10.0.0.2"), entry, vec![])]);
        catalog.apply_ok([deregister_node(&other)]);
    }

    stop.store(true, Ordering::Relaxed);
    assert!(lookup_thread.join().unwrap() > 0);
}

#[test]
fn named_ports_count_as_memory_until_they_are_removed() {
    let mut catalog = TestStore::new();
    let plain = service("a", "web", &[], "");
    let register = |service| registration(node("n1", "10.0.0.1"), Some(service), vec![]);
    catalog.apply_ok([register(plain.clone())]);
    let plain_bytes = catalog.reader.catalog().bytes();
    // This is the msgpack of `{"Ports": [{"Name": "x", "Port": 1}]}`.
    let fields = b"\x81\xa5Ports\x91\x82\xa4Name\xa1x\xa4Port\x01";

    catalog.apply_ok([register(Service {
        passthrough: herald_types::PassthroughFields::new(fields.to_vec()),
        ..plain.clone()
    })]);
    assert!(view(&catalog, "web").has_port(b"x"));
    // The index of named ports alone is estimated at 1,200 bytes.
    assert!(catalog.reader.catalog().bytes() > plain_bytes + 1_000);

    catalog.apply_ok([register(plain)]);
    assert!(!view(&catalog, "web").has_port(b"x"));
    assert_eq!(catalog.reader.catalog().bytes(), plain_bytes);
}

#[test]
fn version_of_the_agent_has_no_txt_record() {
    let mut catalog = TestStore::new();
    let mut entry = node("n1", "10.0.0.1");
    entry.meta = Meta::from_pairs([("consul-version".to_owned(), "2.1.0".to_owned())]);
    catalog.apply_ok([registration(entry, None, vec![])]);

    let slot = catalog.reader.dns().node(b"n1").unwrap();
    let node_view = slot.load().clone().unwrap();
    assert!(node_view.txt.is_empty());
}
