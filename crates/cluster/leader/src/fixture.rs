//! Gossip members for the bootstrap and voter tests.

use std::net::SocketAddr;

use herald_gossip::tags::{AgentTags, ServerTags};
use herald_raft::{Peer, ServerId};
use herald_store::cluster::Autopilot;
use herald_types::{Member, MemberStatus, NodeId};

use super::LocalServer;

/// Returns the ID of server `number`.
pub(super) fn id(number: u8) -> ServerId {
    ServerId(number.into())
}

/// Returns the name and address of server `number`.
pub(super) fn peer(number: u8) -> Peer {
    Peer { name: format!("s{number}"), address: SocketAddr::from(([10, 0, 0, number], 8300)) }
}

/// Returns server `number` as the local server.
pub(super) fn local_server(number: u8, bootstrap_expect: u32) -> LocalServer {
    LocalServer {
        id: id(number),
        peer: peer(number),
        datacenter: "dc1".parse().unwrap(),
        bootstrap: false,
        bootstrap_expect,
        has_join_addresses: false,
        autopilot: Autopilot::default(),
        format: None,
    }
}

/// Returns server `number` as an alive gossip member whose `bootstrap_expect` is `expect`.
pub(super) fn server(number: u8, expect: u32) -> Member {
    let agent = AgentTags {
        node: "any".parse().unwrap(),
        id: NodeId::from_u128(number.into()),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".to_owned(),
        consul_version: herald_types::CONSUL_VERSION,
        server: Some(ServerTags {
            port: 8300,
            wan_join_port: None,
            bootstrap: false,
            expect,
            tls: false,
            max_command_kind: 1,
        }),
    };
    Member {
        name: format!("s{number}"),
        address: [10, 0, 0, number].into(),
        port: 8301,
        tags: agent.lan_tags().into(),
        status: MemberStatus::Alive,
        // The minimum, maximum and current protocol versions of memberlist, then of Serf.
        versions: [1, 5, 2, 2, 5, 4],
    }
}

/// Sets a tag on the member.
pub(super) fn with_tag(mut member: Member, name: &str, value: &str) -> Member {
    std::sync::Arc::make_mut(&mut member.tags).insert(name.to_owned(), value.to_owned());
    member
}

/// Sets the member's status.
pub(super) fn with_status(member: Member, status: MemberStatus) -> Member {
    Member { status, ..member }
}

/// Turns the member into a Consul server.
pub(super) fn as_consul(mut member: Member) -> Member {
    // Only herald agents have the `impl` tag.
    std::sync::Arc::make_mut(&mut member.tags).remove("impl");
    member
}
