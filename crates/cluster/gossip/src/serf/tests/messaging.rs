//! Tests of events, queries, responses and relays. The number in `address(2)` or `join("m", 2)` is
//! the last byte of a node's IP address.

use std::time::Duration;

use super::*;
use crate::serf::query;
use crate::serf::{KeyOperation, KeyResponse, Query, QueryId, SerfError, UserEvent};

/// The ID of the queries that the tests receive.
const ID: QueryId = QueryId { time: 5, id: 77 };
/// The relay factor of a query whose responses are sent only directly.
const NO_RELAYS: u8 = 0;

/// Builds a query from the member `m` at 10.0.0.2.
fn query<'a>(name: &'a str, payload: &'a [u8]) -> message::Query<'a> {
    message::Query {
        time: ID.time,
        id: ID.id,
        address: address(2),
        source: "m",
        filters: Vec::new(),
        flags: 0,
        relay_factor: 0,
        timeout_nanoseconds: 2_000_000_000,
        name,
        payload,
    }
}

/// Creates a harness whose local node `own` at 10.0.0.1 knows the member `m` at 10.0.0.2.
fn harness_with_peer() -> Harness {
    let mut harness = Harness::new();
    harness.join("m", 2);
    harness.take_notices();
    harness
}

/// Builds a response to the query `ID`, or an acknowledgement if `payload` is `None`.
fn response_from<'a>(from: &'a str, payload: Option<&'static [u8]>) -> Message<'a> {
    Message::Response(message::QueryResponse {
        time: ID.time,
        id: ID.id,
        from,
        acknowledgement: payload.is_none(),
        payload: payload.unwrap_or_default(),
    })
}

/// Builds a query for the local node to send.
fn own_query(name: &str) -> Query {
    Query {
        name: name.to_owned(),
        payload: Vec::new(),
        nodes: Vec::new(),
        acknowledge: false,
        relay_factor: 0,
        timeout: None,
    }
}

/// Takes the delivered query responses, each as its sender and payload. An acknowledgement has no
/// payload.
fn take_responses(harness: &mut Harness) -> Vec<(String, Option<Vec<u8>>)> {
    harness
        .take_notices()
        .into_iter()
        .filter_map(|notice| match notice {
            Notice::QueryResponse { from, payload, .. } => {
                Some((from.as_ref().to_owned(), payload))
            }
            _ => None,
        })
        .collect()
}

#[test]
fn event_is_delivered_and_rebroadcast_once() {
    let mut harness = harness_with_peer();
    let event = message::Event { time: 3, name: "deploy", payload: b"v2", coalesce: true };
    harness.receive(&Message::Event(event));
    harness.receive(&Message::Event(event));

    let delivered =
        UserEvent { time: 3, name: "deploy".to_owned(), payload: b"v2".to_vec(), coalesce: true };
    assert_eq!(harness.take_notices(), [Notice::Event(delivered)]);
    let broadcasts = harness.take_broadcasts();
    assert_eq!(broadcasts.len(), 1);
    assert_eq!(Message::decode(&broadcasts[0]), Ok(Message::Event(event)));
    assert_eq!(harness.layer.event_clock.time(), 4);
}

#[test]
fn oversized_event_is_neither_sent_nor_accepted() {
    let mut harness = harness_with_peer();
    let payload = vec![0; 9_300];
    // The 512-byte limit is checked before and after the event is encoded. The error names the
    // check that failed. The one-byte name counts too, so a payload of 511 bytes just passes the
    // first check.
    let fired = harness.layer.fire_event("e", &payload[..512], NO_COALESCE, &mut harness.actions);
    assert_eq!(fired, Err(SerfError::EventTooLarge("before")));

    let fired = harness.layer.fire_event("e", &payload[..511], NO_COALESCE, &mut harness.actions);
    assert_eq!(fired, Err(SerfError::EventTooLarge("after")));

    // A received message is dropped if it is larger than 9 KiB.
    harness.receive(&Message::Event(message::Event {
        time: 3,
        name: "e",
        payload: &payload,
        coalesce: false,
    }));
    assert_eq!(harness.layer.event_clock.time(), 1);
    assert_eq!(harness.take_notices(), []);
    assert_eq!(harness.take_broadcasts(), Vec::<Vec<u8>>::new());
}

#[test]
fn local_event_is_delivered_and_broadcast() {
    let mut harness = harness_with_peer();

    let fired = harness.layer.fire_event("e", b"x", NO_COALESCE, &mut harness.actions);
    // The result is the event's Lamport time.
    assert_eq!(fired, Ok(1));
    assert_eq!(harness.take_notices().len(), 1);
    let broadcasts = harness.take_broadcasts();
    assert_eq!(broadcasts.len(), 1);

    // A peer echoes the event, which is not delivered again.
    harness.receive_bytes(&broadcasts[0]);
    assert_eq!(harness.take_notices(), []);
}

#[test]
fn query_is_acknowledged_and_rebroadcast_once() {
    let mut harness = harness_with_peer();
    let request = message::Query { flags: message::FLAG_ACKNOWLEDGE, ..query("_serf_ping", b"") };
    harness.receive(&Message::Query(request.clone()));
    harness.receive(&Message::Query(request.clone()));

    let packets = harness.take_packets();
    assert_eq!(packets.len(), 1);
    assert_eq!(packets[0].to, address(2));
    assert_eq!(Message::decode(&packets[0].bytes), Ok(response_from("own", None)));
    let broadcasts = harness.take_broadcasts();
    assert_eq!(broadcasts.len(), 1);
    assert_eq!(Message::decode(&broadcasts[0]), Ok(Message::Query(request)));
}

#[test]
fn query_with_no_broadcast_flag_is_acknowledged_but_not_rebroadcast() {
    let mut harness = harness_with_peer();
    harness.receive(&Message::Query(message::Query {
        flags: message::FLAG_ACKNOWLEDGE | message::FLAG_NO_BROADCAST,
        ..query("_serf_ping", b"")
    }));

    assert_eq!(harness.take_packets().len(), 1);
    assert_eq!(harness.take_broadcasts(), Vec::<Vec<u8>>::new());
}

#[test]
fn responses_go_only_to_members() {
    let mut harness = harness_with_peer();
    harness.receive(&Message::Query(message::Query {
        flags: message::FLAG_ACKNOWLEDGE,
        // No member has this address.
        address: address(200),
        ..query("_serf_ping", b"")
    }));

    assert_eq!(harness.take_packets(), []);
    assert_eq!(harness.take_broadcasts().len(), 1);
}

#[test]
fn filtered_query_is_always_rebroadcast_but_acknowledged_only_if_it_matches() {
    // Encoded filters: the first byte is 1 for a tag filter and 0 for a list of node names. The
    // local node `own` has the tag `role=web`.
    let web = b"\x01\x82\xa4Expr\xa3w.*\xa3Tag\xa4role".as_slice();
    let database = b"\x01\x82\xa4Expr\xa4^db$\xa3Tag\xa4role".as_slice();
    let own = b"\x00\x92\xa1m\xa3own".as_slice();
    let others = b"\x00\x91\xa1m".as_slice();
    for (filters, response_count) in [
        (vec![web], 1),
        (vec![own, web], 1),
        (vec![own, database], 0),
        (vec![others], 0),
        // Invalid filters: a bad regular expression, an unknown type, and a truncated list.
        (vec![b"\x01\x82\xa4Expr\xa1(\xa3Tag\xa4role".as_slice()], 0),
        (vec![b"\x02\x80".as_slice()], 0),
        (vec![b"\x00\xdf".as_slice()], 0),
    ] {
        let mut harness = harness_with_peer();
        harness.receive(&Message::Query(message::Query {
            flags: message::FLAG_ACKNOWLEDGE,
            filters: filters.clone(),
            ..query("_serf_ping", b"")
        }));

        assert_eq!(harness.take_packets().len(), response_count, "{filters:?}");
        assert_eq!(harness.take_broadcasts().len(), 1, "{filters:?}");
    }
}

#[test]
fn oversized_filter_expression_matches_nothing() {
    // The expression is short, but its compiled form exceeds the size limit.
    let expression = "\\pL{100}";
    // The first byte, 1, marks a tag filter.
    let mut filter = vec![1];
    let mut writer = herald_msgpack::Writer::old_dialect(&mut filter);
    writer.map(2);
    writer.string("Expr");
    writer.string(expression);
    writer.string("Tag");
    writer.string("role");

    assert!(!query::filters_match(&[&filter], "own", &tags(&[("role", &"w".repeat(20_000))])));
}

#[test]
fn duplicate_and_late_responses_are_dropped() {
    let mut harness = harness_with_peer();
    let request = Query { timeout: Some(Duration::from_secs(2)), ..own_query("uptime") };
    let now = harness.now;
    let id = harness.layer.send_query(now, &request, &mut harness.actions).unwrap();
    let response = |from, payload: Option<&'static [u8]>| {
        Message::Response(message::QueryResponse {
            time: id.time,
            id: id.id,
            from,
            acknowledgement: payload.is_none(),
            payload: payload.unwrap_or_default(),
        })
    };
    // Only the first acknowledgement and the first response of each node count.
    for message in [
        response("m", None),
        response("m", Some(b"1 day")),
        response("m", Some(b"2 days")),
        response("m", None),
        response("n", Some(b"3 days")),
    ] {
        harness.receive(&message);
    }
    let expected = [
        ("m".to_owned(), None),
        ("m".to_owned(), Some(b"1 day".to_vec())),
        ("n".to_owned(), Some(b"3 days".to_vec())),
    ];
    assert_eq!(take_responses(&mut harness), expected);
    assert_eq!(harness.layer.deadline(), harness.now + Duration::from_secs(2));

    harness.advance(Duration::from_secs(2));
    assert_eq!(harness.take_notices(), [Notice::QueryFinished(id)]);

    harness.receive(&response("o", Some(b"late")));
    assert_eq!(harness.take_notices(), []);
}

#[test]
fn responses_to_unknown_queries_are_dropped() {
    let mut harness = harness_with_peer();
    harness.receive(&response_from("m", Some(b"x")));
    assert_eq!(harness.take_notices(), []);
}

#[test]
fn node_responds_to_its_own_query() {
    let mut harness = harness_with_peer();
    let request =
        Query { acknowledge: true, ..Query::for_key_operation(&KeyOperation::List, NO_RELAYS) };
    let id = harness.layer.send_query(harness.now, &request, &mut harness.actions).unwrap();

    let notices = harness.take_notices();
    let [acknowledgement, key_request] = &notices[..] else {
        panic!("{notices:?}");
    };
    assert!(matches!(acknowledgement, Notice::QueryResponse { payload: None, .. }));
    let operation = KeyOperation::List;
    assert_eq!(*key_request, Notice::KeyRequest { sender: "own".into(), query: id, operation });

    let response = KeyResponse {
        success: true,
        message: String::new(),
        keys: vec!["AAECAwQFBgcICQoLDA0ODw==".to_owned()],
        primary: "AAECAwQFBgcICQoLDA0ODw==".to_owned(),
    };
    // Respond twice. Only the first response is delivered.
    for _ in 0..2 {
        harness.layer.respond_to_key_query(harness.now, id, response.clone(), &mut harness.actions);
    }

    let delivered = take_responses(&mut harness);
    let [(from, Some(payload))] = &delivered[..] else {
        panic!("{delivered:?}");
    };
    assert_eq!(from, "own");
    assert_eq!(KeyResponse::decode(payload), Ok(response));
    assert_eq!(harness.take_packets(), []);
}

#[test]
fn default_query_timeout_scales_with_pool_size() {
    // The timeout is 16 gossip intervals for each decimal digit of the number of members.
    for (members, millis) in [(1, 3_200), (9, 3_200), (10, 6_400), (99, 6_400), (100, 9_600)] {
        let timeout = query::default_timeout(Duration::from_millis(200), members);
        assert_eq!(timeout, Duration::from_millis(millis), "{members}");
    }
}

#[test]
fn key_query_is_delivered_and_response_is_sent() {
    let key: Vec<u8> = (0..32).collect();
    for operation in [
        KeyOperation::Install(key.clone()),
        KeyOperation::Use(key.clone()),
        KeyOperation::Remove(key),
        KeyOperation::List,
    ] {
        let mut harness = harness_with_peer();
        let Query { name, payload, .. } = Query::for_key_operation(&operation, NO_RELAYS);
        harness.receive(&Message::Query(query(&name, &payload)));
        let expected = Notice::KeyRequest { sender: "m".into(), query: ID, operation };
        assert_eq!(harness.take_notices(), [expected]);

        let failure = KeyResponse {
            message: "No keyring to modify (encryption not enabled)".to_owned(),
            ..KeyResponse::default()
        };
        let now = harness.now;
        harness.layer.respond_to_key_query(now, ID, failure.clone(), &mut harness.actions);
        let packets = harness.take_packets();
        let Ok(Message::Response(response)) = Message::decode(&packets[0].bytes) else {
            panic!("{packets:?}");
        };
        assert_eq!(KeyResponse::decode(response.payload), Ok(failure));
    }
}

#[test]
fn late_key_response_is_not_sent() {
    let mut harness = harness_with_peer();
    let Query { name, payload, .. } = Query::for_key_operation(&KeyOperation::List, NO_RELAYS);
    harness.receive(&Message::Query(query(&name, &payload)));
    // The query's timeout is 2 s.
    harness.now += Duration::from_millis(2_001);
    let now = harness.now;
    harness.layer.respond_to_key_query(now, ID, KeyResponse::default(), &mut harness.actions);

    assert_eq!(harness.take_packets(), []);
}

#[test]
fn malformed_key_query_is_ignored() {
    // An empty payload, a wrong type byte (a key request has 7), a missing body and a truncated
    // key.
    for payload in [b"".as_slice(), b"\x06\x80", b"\x07", b"\x07\x81\xa3Key\xda"] {
        let mut harness = harness_with_peer();
        harness.receive(&Message::Query(query("_serf_install-key", payload)));
        assert_eq!(harness.take_notices(), [], "{payload:?}");
    }
}

#[test]
fn long_key_list_is_truncated_with_a_message() {
    let mut harness = harness_with_peer();
    let Query { name, payload, .. } = Query::for_key_operation(&KeyOperation::List, NO_RELAYS);
    harness.receive(&Message::Query(query(&name, &payload)));
    // Each key has 44 characters, like a 32-byte key in base64, and takes about 46 bytes in the
    // response.
    let keys: Vec<_> = (0..100).map(|key| format!("{key:044}")).collect();
    let response = KeyResponse {
        success: true,
        primary: keys[0].clone(),
        keys: keys.clone(),
        ..KeyResponse::default()
    };
    harness.layer.respond_to_key_query(harness.now, ID, response, &mut harness.actions);

    let packets = harness.take_packets();
    let bytes = packets[0].bytes.len();
    assert!(bytes <= 1_024 && bytes > 1_024 - 46, "{bytes}");
    let Ok(Message::Response(response)) = Message::decode(&packets[0].bytes) else {
        panic!("{packets:?}");
    };
    let delivered = KeyResponse::decode(response.payload).unwrap();
    let shown = delivered.keys.len();
    assert_eq!(delivered.keys, keys[..shown]);
    let message = format!("truncated key list response, showing first {shown} of 100 keys");
    assert_eq!(delivered.message, message);
}

#[test]
fn conflict_query_is_answered_unless_it_names_the_local_node() {
    let mut harness = harness_with_peer();
    harness.receive(&Message::Query(query("_serf_conflict", b"m")));
    let packets = harness.take_packets();
    let Ok(Message::Response(response)) = Message::decode(&packets[0].bytes) else {
        panic!("{packets:?}");
    };
    // The type byte of a conflict response, then the member `m` as a msgpack map.
    let expected = b"\x06\x8b\xa4Addr\xa4\x0a\x00\x00\x02\xabDelegateCur\x04\xabDelegateMax\x05\
        \xabDelegateMin\x02\xa4Name\xa1m\xa4Port\xcd\x20\x6d\xabProtocolCur\x02\xabProtocolMax\x05\
        \xabProtocolMin\x01\xa6Status\x01\xa4Tags\x81\xa4role\xa3web";
    assert_eq!(response.payload, expected);

    let mut harness = harness_with_peer();
    harness.receive(&Message::Query(query("_serf_conflict", b"nobody")));
    let packets = harness.take_packets();
    // For an unknown name, the type byte is followed by nil.
    let nobody = response_from("own", Some(b"\x06\xc0"));
    assert_eq!(Message::decode(&packets[0].bytes), Ok(nobody));

    let mut harness = harness_with_peer();
    harness.receive(&Message::Query(query("_serf_conflict", b"own")));
    assert_eq!(harness.take_packets(), []);
}

#[test]
fn responses_are_relayed_according_to_relay_factor() {
    let mut harness = harness_with_peer();
    harness.join("n", 3);
    harness.join("o", 4);
    // Two members must not be chosen as relays: `old`, whose maximum protocol version is only 4,
    // and `failed`.
    let mut old = node("old", 5);
    old.versions = Versions([1, 4, 2, 2, 5, 4]);
    harness.event(Event::Joined(&old));
    harness.join("failed", 6);
    harness.die("failed", 6);

    harness.receive(&Message::Query(message::Query {
        flags: message::FLAG_ACKNOWLEDGE,
        relay_factor: 5,
        ..query("_serf_ping", b"")
    }));
    // The first packet is the direct acknowledgement, and the others go to the relays.
    let packets = harness.take_packets();
    let mut relays: Vec<_> = packets[1..].iter().map(|packet| packet.to).collect();
    relays.sort();
    assert_eq!(relays, [address(2), address(3), address(4)]);

    for Sent { bytes, .. } in &packets[1..] {
        let Ok(Message::Relay(relay)) = Message::decode(bytes) else {
            panic!("{bytes:?}");
        };
        assert_eq!((relay.address, relay.node), (address(2), "m"));
        assert_eq!(Message::decode(relay.inner), Ok(response_from("own", None)));
    }
}

#[test]
fn relayed_responses_are_forwarded_only_to_members() {
    let relay = |number, inner: &'static [u8]| {
        Message::Relay(message::Relay { address: address(number), node: "m", inner })
    };
    let mut harness = harness_with_peer();
    // The relayed message is a query response (type 5) with an empty body.
    harness.receive(&relay(2, b"\x05\x80"));
    assert_eq!(harness.take_packets(), [Sent { to: address(2), bytes: b"\x05\x80".to_vec() }]);

    // No member has the first address, and the second message is empty.
    harness.receive(&relay(200, b"\x05\x80"));
    harness.receive(&relay(2, b""));
    assert_eq!(harness.take_packets(), []);
}

#[test]
fn outbound_queries_are_bounded() {
    let mut harness = harness_with_peer();
    // With the other fields of the query, this payload exceeds the limit of 1,024 bytes.
    let long = Query { payload: vec![0; 1_000], ..own_query("q") };
    let now = harness.now;
    let result = harness.layer.send_query(now, &long, &mut harness.actions);
    assert_eq!(result, Err(SerfError::QueryTooLarge));

    let mut send = || harness.layer.send_query(now, &own_query("q"), &mut harness.actions);
    for _ in 0..query::MAX_OUTBOUND_QUERIES {
        send().unwrap();
    }
    assert_eq!(send(), Err(SerfError::TooManyQueries { limit: 128 }));
}

#[test]
fn node_filter_limits_query_recipients() {
    let mut harness = harness_with_peer();
    let request = Query { nodes: vec!["m".to_owned()], acknowledge: true, ..own_query("uptime") };
    harness.layer.send_query(harness.now, &request, &mut harness.actions).unwrap();

    // The filter excludes the local node, so it does not acknowledge its own query.
    assert_eq!(harness.take_notices(), []);
    let broadcasts = harness.take_broadcasts();
    let Ok(Message::Query(query)) = Message::decode(&broadcasts[0]) else {
        panic!("{broadcasts:?}");
    };
    // A node filter (type 0) with the list `["m"]`.
    assert_eq!(query.filters, [b"\x00\x91\xa1m"]);
    // The default timeout is 16 gossip intervals of 200 ms.
    assert_eq!(query.timeout_nanoseconds, 3_200_000_000);
    assert_eq!((query.address, query.source), (address(1), "own"));
}

#[test]
fn broadcast_queue_is_bounded() {
    let mut harness = harness_with_peer();
    for time in 0..5_000_u64 {
        harness.receive(&Message::Event(message::Event {
            time,
            name: "flood",
            payload: b"",
            coalesce: false,
        }));
        harness.layer.finish_input(&mut harness.actions);
        harness.actions.clear();
    }
    // In a pool this small, the limit is the default `min_queue_depth`.
    assert_eq!(harness.layer.event_queue.len(), 4_096);
}
