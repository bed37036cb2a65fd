//! Fixtures and properties that several fuzz targets share.

pub mod consul;

use std::sync::LazyLock;

use herald_store::catalog::{Operation, Registration};
use herald_store::{Command, Outcome, Reader, open_server};
use herald_types::{Address, Check, CheckType, Meta, Node, Service, Status, TaggedAddress};

/// A catalog with every kind of address, a node whose address is its own DNS name (a CNAME loop),
/// and a service whose DNS answer exceeds 512 bytes.
pub static CATALOG: LazyLock<Reader> = LazyLock::new(|| {
    let n1 = Host { name: "n1", address: "10.0.0.1" };
    let ipv6 = Host { name: "six", address: "2001:db8::1" };
    let external = Host { name: "external", address: "www.example.com" };
    let looping = Host { name: "loop", address: "loop.node.consul" };
    let mut operations = vec![
        register(n1, "consul", 0, ""),
        register(n1, "chain", 0, "web.service.consul"),
        register(ipv6, "web", 0, ""),
        register(external, "alias", 0, ""),
        register(looping, "alias", 1, ""),
    ];
    for number in 1..40 {
        operations.push(register(n1, "web", number, &format!("10.1.0.{number}")));
    }

    let (mut writer, reader) = open_server();
    let outcomes = writer.apply(vec![(writer.applied().next(), Command::new(0, operations))]);
    assert!(matches!(outcomes.unwrap()[..], [Outcome::Applied { .. }]));
    reader
});

/// A node of [`CATALOG`].
#[derive(Clone, Copy)]
struct Host {
    name: &'static str,
    address: &'static str,
}

/// Builds the registration of instance `number` of the service `name` on `host`. `number` also
/// selects the status of the check. With an empty `address`, the instance has that of its node.
fn register(host: Host, name: &str, number: usize, address: &str) -> Operation {
    let id = format!("{name}-{number}");
    let meta = Meta::from_pairs([("rack".to_owned(), "7".to_owned())]);
    let wan = TaggedAddress { address: Address::from_text("192.0.2.1"), port: 80 };
    Operation::Register(Box::new(Registration {
        node: Node {
            id: None,
            name: host.name.parse().unwrap(),
            address: Address::from_text(host.address),
            tagged_addresses: [("wan".into(), wan.address.clone())].into(),
            meta: meta.clone(),
            locality: None,
        },
        skip_node_update: false,
        service: Some(Service {
            id: id.parse().unwrap(),
            name: name.parse().unwrap(),
            tags: ["v1".into(), "a.b".into()].into(),
            address: Address::from_text(address),
            port: 80,
            meta,
            weights: Default::default(),
            enable_tag_override: false,
            tagged_addresses: Some(Box::new([("wan".into(), wan)].into())),
            passthrough: None,
        }),
        checks: vec![Check {
            id: id.parse().unwrap(),
            name: "check".into(),
            status: [Status::Passing, Status::Warning, Status::Critical][number % 3],
            notes: "".into(),
            output: "200 OK".into(),
            service_id: Some(id.parse().unwrap()),
            check_type: CheckType::Ttl,
            definition: None,
            passthrough: None,
        }],
    }))
}

/// Asserts that a codec accepts its own output and re-encodes it to the same bytes. That output may
/// differ from `input`, because decoders accept several encodings of one value.
pub fn assert_stable(reencode: impl Fn(&[u8]) -> Option<Vec<u8>>, input: &[u8]) {
    if let Some(output) = reencode(input) {
        assert_eq!(reencode(&output), Some(output));
    }
}
