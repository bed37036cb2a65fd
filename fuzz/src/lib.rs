//! Fixtures and properties that several fuzz targets share.

pub mod consul;

use std::sync::LazyLock;

use herald_store::catalog::{Operation, Registration};
use herald_store::{Command, Outcome, Reader, open_server};
use herald_types::{Address, Check, CheckType, Meta, Node, Service, Status, TaggedAddress};

/// A catalog with every kind of address, a node whose address is its own DNS name (a CNAME loop),
/// and a service whose DNS answer exceeds 512 bytes.
pub static CATALOG: LazyLock<Reader> = LazyLock::new(|| {
    let n1 = ("n1", "10.0.0.1");
    let mut operations = vec![
        register(n1, "consul", 0, ""),
        register(n1, "chain", 0, "web.service.consul"),
        register(("six", "2001:db8::1"), "web", 0, ""),
        register(("external", "www.example.com"), "alias", 0, ""),
        register(("loop", "loop.node.consul"), "alias", 1, ""),
    ];
    operations
        .extend((1..40).map(|number| register(n1, "web", number, &format!("10.1.0.{number}"))));
    let (mut writer, reader) = open_server();
    let outcomes = writer.apply(vec![(writer.applied().next(), Command::new(0, operations))]);
    assert!(matches!(outcomes.unwrap()[..], [Outcome::Applied { .. }]));
    reader
});

/// Builds the registration of instance `number` of the service `name`. `node` is the node's name
/// and address, and `number` also selects the status of the check.
fn register(node: (&str, &str), name: &str, number: usize, address: &str) -> Operation {
    let id = format!("{name}-{number}");
    let meta = Meta::from_pairs([("rack".to_owned(), "7".to_owned())]);
    let wan = TaggedAddress { address: Address::from_text("192.0.2.1"), port: 80 };
    Operation::Register(Box::new(Registration {
        node: Node {
            id: None,
            name: node.0.parse().unwrap(),
            address: Address::from_text(node.1),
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
