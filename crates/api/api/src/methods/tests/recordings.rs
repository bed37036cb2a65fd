//! Checks that messages recorded from Consul decode and re-encode to the same bytes, apart from the
//! order of map entries.

use herald_msgpack::Reader;

use crate::methods::fixture::{RecordedCall, Tree, recorded_calls, to_msgpack};
use crate::wire::{
    CheckServiceNodesReply, DatacenterRequest, Decode, DeregisterRequest, Encode,
    HealthChecksReply, NodeDumpReply, NodeRequest, NodeServiceListReply, NodeServicesReply,
    NodesReply, RegisterRequest, ServiceNodesReply, ServiceRequest, ServicesReply, StateRequest,
};

/// Decodes a value as a record and encodes it again.
fn round_trip<'a, T: Decode<'a> + Encode>(bytes: &'a [u8]) -> Vec<u8> {
    let mut reader = Reader::new(bytes);
    let record = T::read(&mut reader).unwrap_or_else(|error| panic!("{error}: {bytes:02x?}"));
    assert_eq!(reader.remaining(), b"");
    to_msgpack(&record)
}

/// Decodes and re-encodes the request of a call. Returns `None` for methods that this test does not
/// cover.
fn round_trip_request(call: &RecordedCall) -> Option<Vec<u8>> {
    let bytes = &call.request;
    Some(match call.method.as_str() {
        "Catalog.Register" => round_trip::<RegisterRequest<'_>>(bytes),
        "Catalog.Deregister" => round_trip::<DeregisterRequest<'_>>(bytes),
        "Catalog.ListNodes" | "Catalog.ListServices" | "Internal.NodeDump" => {
            round_trip::<DatacenterRequest<'_>>(bytes)
        }
        "Catalog.ServiceNodes"
        | "Catalog.GatewayServices"
        | "Health.ServiceNodes"
        | "Health.ServiceChecks" => round_trip::<ServiceRequest<'_>>(bytes),
        "Catalog.NodeServices"
        | "Catalog.NodeServiceList"
        | "Health.NodeChecks"
        | "Internal.NodeInfo"
        | "Coordinate.Node" => round_trip::<NodeRequest<'_>>(bytes),
        "Health.ChecksInState" => round_trip::<StateRequest<'_>>(bytes),
        _ => return None,
    })
}

/// Decodes and re-encodes the response of a call. Returns `None` for methods that this test does
/// not cover.
fn round_trip_response(call: &RecordedCall) -> Option<Vec<u8>> {
    let bytes = &call.response;
    Some(match call.method.as_str() {
        "Catalog.ListNodes" => round_trip::<NodesReply<'_>>(bytes),
        "Catalog.ListServices" => round_trip::<ServicesReply<'_>>(bytes),
        "Catalog.ServiceNodes" => round_trip::<ServiceNodesReply<'_>>(bytes),
        "Catalog.NodeServices" => round_trip::<NodeServicesReply<'_>>(bytes),
        "Catalog.NodeServiceList" => round_trip::<NodeServiceListReply<'_>>(bytes),
        "Health.ServiceNodes" | "Internal.ServiceDump" => {
            round_trip::<CheckServiceNodesReply<'_>>(bytes)
        }
        "Health.NodeChecks" | "Health.ServiceChecks" | "Health.ChecksInState" => {
            round_trip::<HealthChecksReply<'_>>(bytes)
        }
        "Internal.NodeInfo" | "Internal.NodeDump" => round_trip::<NodeDumpReply<'_>>(bytes),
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

fn calls() -> impl Iterator<Item = RecordedCall> {
    FILES.into_iter().flat_map(recorded_calls)
}

#[test]
fn agent_requests_round_trip() {
    let mut byte_identical = 0;
    // A call is `canonical` if a real Consul agent sent it. Agents write every field, in order.
    for call in calls().filter(|call| call.canonical) {
        let Some(encoded) = round_trip_request(&call) else {
            continue;
        };
        // Go writes user-supplied maps in random order.
        assert_eq!(Tree::parse(&encoded), Tree::parse(&call.request), "{}", call.method);
        if encoded == call.request {
            byte_identical += 1;
        }
    }
    assert_eq!(byte_identical, 32);
}

#[test]
fn responses_round_trip() {
    let mut byte_identical = 0;
    let mut reordered = 0;
    for call in calls().filter(|call| call.error.is_empty() && !call.acl_enabled) {
        let Some(encoded) = round_trip_response(&call) else {
            continue;
        };
        assert_eq!(Tree::parse(&encoded), Tree::parse(&call.response), "{}", call.method);
        if encoded == call.response {
            byte_identical += 1;
        } else {
            reordered += 1;
        }
    }
    assert_eq!((byte_identical, reordered), (71, 83));
}
