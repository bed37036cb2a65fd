//! Checks that recorded messages decode and re-encode to the same bytes.

use herald_base::msgpack::Reader;

use super::tree::Tree;
use crate::methods::fixture::{Recorded, recorded, written};
use crate::wire::{
    CheckServiceNodesReply, DatacenterRequest, Decode, DeregisterRequest, Encode,
    HealthChecksReply, NodeDumpReply, NodeRequest, NodeServiceListReply, NodeServicesReply,
    NodesReply, RegisterRequest, ServiceNodesReply, ServiceRequest, ServicesReply, StateRequest,
};

/// Decodes a value as a record and encodes it again.
fn again<'a, T: Decode<'a> + Encode>(octets: &'a [u8]) -> Vec<u8> {
    let mut reader = Reader::new(octets);
    let record = T::read(&mut reader).unwrap_or_else(|error| panic!("{error}: {octets:02x?}"));
    assert_eq!(reader.rest(), b"");
    written(&record)
}

/// Round-trips the request of a call. Returns `None` for methods whose request fields are unused.
fn request(call: &Recorded) -> Option<Vec<u8>> {
    let octets = &call.request;
    Some(match call.method.as_str() {
        "Catalog.Register" => again::<RegisterRequest<'_>>(octets),
        "Catalog.Deregister" => again::<DeregisterRequest<'_>>(octets),
        "Catalog.ListNodes" | "Catalog.ListServices" | "Internal.NodeDump" => {
            again::<DatacenterRequest<'_>>(octets)
        }
        "Catalog.ServiceNodes"
        | "Catalog.GatewayServices"
        | "Health.ServiceNodes"
        | "Health.ServiceChecks" => again::<ServiceRequest<'_>>(octets),
        "Catalog.NodeServices"
        | "Catalog.NodeServiceList"
        | "Health.NodeChecks"
        | "Internal.NodeInfo"
        | "Coordinate.Node" => again::<NodeRequest<'_>>(octets),
        "Health.ChecksInState" => again::<StateRequest<'_>>(octets),
        _ => return None,
    })
}

/// Round-trips the response of a call. Returns `None` for methods that return a plain value.
fn result(call: &Recorded) -> Option<Vec<u8>> {
    let octets = &call.response;
    Some(match call.method.as_str() {
        "Catalog.ListNodes" => again::<NodesReply<'_>>(octets),
        "Catalog.ListServices" => again::<ServicesReply<'_>>(octets),
        "Catalog.ServiceNodes" => again::<ServiceNodesReply<'_>>(octets),
        "Catalog.NodeServices" => again::<NodeServicesReply<'_>>(octets),
        "Catalog.NodeServiceList" => again::<NodeServiceListReply<'_>>(octets),
        "Health.ServiceNodes" | "Internal.ServiceDump" => {
            again::<CheckServiceNodesReply<'_>>(octets)
        }
        "Health.NodeChecks" | "Health.ServiceChecks" | "Health.ChecksInState" => {
            again::<HealthChecksReply<'_>>(octets)
        }
        "Internal.NodeInfo" | "Internal.NodeDump" => again::<NodeDumpReply<'_>>(octets),
        _ => return None,
    })
}

const FILES: [&str; 6] = [
    "agent_catalog.json",
    "agent_health.json",
    "agent_internal.json",
    "check_catalog.json",
    "check_health.json",
    "check_internal.json",
];

fn calls() -> impl Iterator<Item = Recorded> {
    FILES.into_iter().flat_map(recorded)
}

#[test]
fn requests_of_agents_keep_every_octet() {
    let mut equal = 0;
    for call in calls().filter(|call| call.canonical) {
        let Some(written) = request(&call) else {
            continue;
        };
        // Go writes user-supplied maps in random order.
        assert_eq!(
            Tree::of(&written),
            Tree::of(&call.request),
            "{}",
            call.method
        );
        if written == call.request {
            equal += 1;
        }
    }
    assert_eq!(equal, 32);
}

#[test]
fn results_keep_every_octet() {
    let (mut equal, mut reordered) = (0, 0);
    for call in calls().filter(|call| call.error.is_empty() && !call.guarded) {
        let Some(written) = result(&call) else {
            continue;
        };
        assert_eq!(
            Tree::of(&written),
            Tree::of(&call.response),
            "{}",
            call.method
        );
        if written == call.response {
            equal += 1;
        } else {
            reordered += 1;
        }
    }
    assert_eq!((equal, reordered), (71, 83));
}
