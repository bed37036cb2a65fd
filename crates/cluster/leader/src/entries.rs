//! The catalog entries of a gossip member: its `serfHealth` check and, if it is a server, its
//! `consul` service.

use herald_gossip::tags::Server;
use herald_types::{Check, CheckType, Member, Meta, SERF_HEALTH, SERVERS_SERVICE, Service, Status};

/// The metadata key by which [`is_servers_service`] recognises a service that the leader
/// registered.
const RAFT_VERSION: &str = "raft_version";

/// Builds the `serfHealth` check of an alive member.
pub fn passing_serf_health() -> Check {
    serf_health(Status::Passing, "Agent alive and reachable")
}

/// Builds the `serfHealth` check of a failed member.
pub fn critical_serf_health() -> Check {
    serf_health(Status::Critical, "Agent not live or unreachable")
}

fn serf_health(status: Status, output: &str) -> Check {
    Check {
        id: SERF_HEALTH.parse().expect("the constant is a valid check ID"),
        name: "Serf Health Status".into(),
        status,
        notes: Box::default(),
        output: output.into(),
        service_id: None,
        check_type: CheckType::Unknown,
        definition: None,
        passthrough: None,
    }
}

/// Builds the `consul` service that every server has.
pub(super) fn servers_service(member: &Member, server: &Server) -> Service {
    // The first three numbers are memberlist's protocol versions; the rest are serf's.
    let [min, max, current, ..] = member.versions;
    let meta = [
        ("non_voter", server.read_replica.to_string()),
        (RAFT_VERSION, server.raft_version.to_string()),
        ("serf_protocol_current", current.to_string()),
        ("serf_protocol_max", max.to_string()),
        ("serf_protocol_min", min.to_string()),
        ("version", server.build.to_string()),
    ];
    let id = SERVERS_SERVICE.parse().expect("the constant is a valid service ID");
    let name = SERVERS_SERVICE.parse().expect("the constant is a valid service name");
    Service {
        port: server.address.port(),
        meta: Meta::from_pairs(meta.map(|(key, value)| (key.to_owned(), value))),
        ..Service::new(id, name)
    }
}

/// Returns whether `service` is the `consul` service that the leader registered for a server. The
/// name alone does not prove that, because a snapshot may hold a user's service with the same name.
pub(super) fn is_servers_service(service: &Service) -> bool {
    service.name.is_servers()
        && service.id.as_str() == SERVERS_SERVICE
        && service.meta.get(RAFT_VERSION).is_some()
}
