use super::*;
use crate::wire::Versions;
use herald_types::{CONSUL_VERSION, MemberStatus};

const ID: &str = "204be26b-3673-d00d-0bce-ad280c546c67";

fn agent(server: Option<ServerTags>) -> AgentTags {
    AgentTags {
        node: "n1".parse().unwrap(),
        id: ID.parse().unwrap(),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".into(),
        consul_version: CONSUL_VERSION,
        server,
    }
}

fn server() -> ServerTags {
    ServerTags {
        port: 8300,
        wan_join_port: Some(8302),
        bootstrap: true,
        expect: 0,
        tls: false,
        max_command_kind: 2,
    }
}

fn pairs(tags: &Tags) -> Vec<String> {
    tags.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

fn member(name: &str, tags: Tags) -> Member {
    Member {
        name: name.into(),
        address: [10, 0, 0, 1].into(),
        port: 8301,
        tags: tags.into(),
        status: MemberStatus::Alive,
        versions: Versions::OWN.0,
    }
}

/// Returns the tags of a Consul 1.8.7 server with `changes` applied. An empty value removes a tag.
fn consul_server_tags(changes: &[(&str, &str)]) -> Tags {
    let tags = [
        ("acls", "0"),
        ("bootstrap", "1"),
        ("build", "1.8.7:"),
        ("dc", "dc1"),
        ("ft_fs", "1"),
        ("id", ID),
        ("port", "8300"),
        ("raft_vsn", "3"),
        ("role", "consul"),
        ("segment", ""),
        ("vsn", "2"),
        ("vsn_max", "3"),
        ("vsn_min", "2"),
        ("wan_join_port", "8302"),
    ];
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    let mut tags: Tags = tags.into_iter().map(owned).collect();
    for (name, value) in changes {
        if value.is_empty() {
            tags.remove(*name);
        } else {
            tags.insert((*name).to_owned(), (*value).to_owned());
        }
    }
    tags
}

#[test]
fn server_advertises_consul_tags_and_herald_tags() {
    let expected = [
        "acls=0",
        "bootstrap=1",
        "build=2.1.0:herald",
        "cmd=2",
        "dc=dc1",
        "ft_fs=1",
        "id=204be26b-3673-d00d-0bce-ad280c546c67",
        "impl=herald/0.1.0",
        "port=8300",
        "raft_vsn=3",
        "role=consul",
        "segment=",
        "vsn=2",
        "vsn_max=3",
        "vsn_min=2",
        "wan_join_port=8302",
    ];
    let own = agent(Some(server()));
    assert_eq!(pairs(&own.lan_tags()), expected);

    let wan = own.wan_tags().unwrap();
    // The WAN tags lack the last entry, `wan_join_port`.
    assert_eq!(pairs(&wan), expected[..15]);
    assert_eq!(own.wan_name(), "n1.dc1");
}

#[test]
fn server_advertises_expect_and_tls() {
    let own = agent(Some(ServerTags {
        bootstrap: false,
        expect: 3,
        tls: true,
        wan_join_port: None,
        ..server()
    }));

    let tags = own.lan_tags();

    assert_eq!(tags.get("expect").unwrap(), "3");
    assert_eq!(tags.get("use_tls").unwrap(), "1");
    assert_eq!(tags.get("bootstrap"), None);
    assert_eq!(tags.get("wan_join_port"), None);
}

#[test]
fn a_client_has_no_port_and_is_not_in_the_wan_pool() {
    let own = agent(None);
    let expected = [
        "acls=0",
        "build=2.1.0:herald",
        "dc=dc1",
        "id=204be26b-3673-d00d-0bce-ad280c546c67",
        "impl=herald/0.1.0",
        "role=node",
        "segment=",
        "vsn=2",
        "vsn_max=3",
        "vsn_min=2",
    ];
    assert_eq!(pairs(&own.lan_tags()), expected);
    assert_eq!(own.wan_tags(), None);
}

#[test]
fn largest_tags_fit_the_meta_limit() {
    let own = AgentTags {
        datacenter: "d".repeat(63).parse().unwrap(),
        version: "100.100.100-alpha.100".into(),
        ..agent(Some(ServerTags {
            port: u16::MAX,
            wan_join_port: Some(u16::MAX),
            expect: u32::MAX,
            tls: true,
            max_command_kind: u16::MAX,
            ..server()
        }))
    };

    // A node's metadata, which holds its encoded tags, may have 512 bytes. In msgpack, a string has
    // a one-byte header up to length 31 and a three-byte header beyond. A magic byte and the map
    // header take another four bytes.
    let encoded_bytes = |text: &String| text.len() + if text.len() < 32 { 1 } else { 3 };
    let tags = own.lan_tags();
    let sum: usize =
        tags.iter().map(|(name, value)| encoded_bytes(name) + encoded_bytes(value)).sum();
    assert!(sum + 4 <= 512, "{sum}");
}

#[test]
fn own_tags_parse_as_a_herald_server() {
    let own = agent(Some(server()));
    let parsed = Server::from_member(&member("n1", own.lan_tags())).unwrap();

    assert!(parsed.is_herald());
    assert_eq!(parsed.id, Some(own.id));
    assert_eq!(parsed.datacenter, own.datacenter);
    assert_eq!(parsed.address, ([10, 0, 0, 1], 8300).into());
    assert_eq!(parsed.wan_join_port, Some(8302));
    assert_eq!((parsed.bootstrap, parsed.expect), (true, 0));
    assert_eq!(parsed.build, CONSUL_VERSION);
    assert_eq!((parsed.protocol, parsed.raft_version), (2, 3));
    assert_eq!((parsed.tls, parsed.read_replica), (false, false));
    assert_eq!(parsed.implementation, "herald/0.1.0");
    assert_eq!(parsed.max_command_kind, Some(2));
    assert_eq!(parsed.node(), "n1");

    let wan = Server::from_member(&member(&own.wan_name(), own.wan_tags().unwrap())).unwrap();
    assert_eq!((wan.node(), wan.name.as_str()), ("n1", "n1.dc1"));
}

#[test]
fn consul_servers_parse_as_non_herald_servers() {
    for changes in [
        &[][..],
        &[("bootstrap", ""), ("expect", "3")],
        &[("raft_vsn", ""), ("wan_join_port", ""), ("ft_fs", ""), ("id", "")],
        &[("nonvoter", "1"), ("use_tls", "1"), ("sl_alpha", "10.0.0.1:8303")],
        &[("build", "2.0.0-rust:abc")],
        &[("grpc_port", "8502"), ("ft_si", "1"), ("read_replica", "1")],
    ] {
        let parsed = Server::from_member(&member("s1", consul_server_tags(changes))).unwrap();
        assert!(!parsed.is_herald(), "{changes:?}");
        assert!(is_non_herald_server(&consul_server_tags(changes)));
    }

    let changes = [("nonvoter", "1"), ("use_tls", "1"), ("expect", "5")];
    let parsed = Server::from_member(&member("s1", consul_server_tags(&changes))).unwrap();
    assert_eq!((parsed.read_replica, parsed.tls, parsed.expect), (true, true, 5));
}

#[test]
fn member_with_malformed_tags_is_not_a_server() {
    // An empty value stands for a missing tag.
    for (name, value) in [
        ("role", "node"),
        ("role", ""),
        ("port", ""),
        ("port", "x"),
        ("port", "0"),
        ("port", "65536"),
        ("vsn", ""),
        ("vsn", "two"),
        ("dc", ""),
        ("dc", "d c"),
        ("build", ""),
        ("build", "master"),
        ("build", "1.8"),
        ("build", "99999999999.1.1"),
        ("expect", "q"),
        ("wan_join_port", "-1"),
        ("raft_vsn", "x"),
        ("ft_x", "yes"),
        ("sl_alpha", "10.0.0.1"),
        ("cmd", "all"),
    ] {
        let parsed = Server::from_member(&member("s1", consul_server_tags(&[(name, value)])));
        assert_eq!(parsed, None, "{name}={value}");
    }
    assert_eq!(Server::from_member(&member("plain", Tags::new())), None);
}

#[test]
fn role_tag_is_parsed() {
    let role =
        |role: &str| <&str>::from(Role::from_tags(&[("role".to_owned(), role.to_owned())].into()));
    assert_eq!(role("consul"), "server");
    assert_eq!(role("node"), "client");
    assert_eq!(role("web"), "unknown");
    assert_eq!(Role::from_tags(&Tags::new()), Role::Unknown);
}

#[test]
fn invalid_node_id_is_ignored() {
    let parse_id = |id: &str| node_id(&member("n1", [("id".to_owned(), id.to_owned())].into()));
    assert_eq!(parse_id(ID).map(|id| id.to_string()), Some(ID.to_owned()));
    assert_eq!(parse_id("7"), None);
    assert_eq!(node_id(&member("n1", Tags::new())), None);
}
