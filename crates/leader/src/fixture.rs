//! Gossip members for the bootstrap and voter tests.

use std::net::SocketAddr;

use herald_gossip::tags::{Agent, AgentServer};
use herald_raft::{Peer, ServerId};
use herald_types::{Member, MemberStatus, NodeId};

use super::{Autopilot, OwnServer};

/// Returns the ID of server `number`.
pub(super) fn id(number: u8) -> ServerId {
    ServerId(number.into())
}

/// Returns the name and address of server `number`.
pub(super) fn peer(number: u8) -> Peer {
    Peer {
        name: format!("s{number}"),
        address: SocketAddr::from(([10, 0, 0, number], 8300)),
    }
}

/// Returns server `number` as the local server.
pub(super) fn own(number: u8, expect: u32) -> OwnServer {
    OwnServer {
        id: id(number),
        peer: peer(number),
        datacenter: "dc1".parse().unwrap(),
        bootstrap: false,
        expect,
        joins: false,
        autopilot: Autopilot::default(),
    }
}

/// Returns server `number` as a gossip member.
pub(super) fn server(number: u8, expect: u32) -> Member {
    let agent = Agent {
        node: "any".parse().unwrap(),
        id: NodeId::from_u128(number.into()),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".to_owned(),
        server: Some(AgentServer {
            port: 8300,
            wan_join_port: None,
            bootstrap: false,
            expect,
            tls: false,
            commands: 1,
        }),
    };
    Member {
        name: format!("s{number}"),
        address: [10, 0, 0, number].into(),
        port: 8301,
        tags: agent.lan_tags().into(),
        status: MemberStatus::Alive,
        versions: [1, 5, 2, 2, 5, 4],
    }
}

/// Sets a tag on the member.
pub(super) fn with(mut member: Member, name: &str, value: &str) -> Member {
    std::sync::Arc::make_mut(&mut member.tags).insert(name.to_owned(), value.to_owned());
    member
}

/// Sets the member's status.
pub(super) fn now(member: Member, status: MemberStatus) -> Member {
    Member { status, ..member }
}

/// Turns the member into a Consul server.
pub(super) fn foreign(mut member: Member) -> Member {
    std::sync::Arc::make_mut(&mut member.tags).remove("impl");
    member
}
