//! Property tests with arbitrary input in arbitrary order.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::serf::state::PushPullState;

/// The status that one side of a push/pull (a full state exchange) reports for a member.
#[derive(Clone, Copy, Debug)]
struct RemoteStatus {
    time: LamportTime,
    has_left: bool,
}

/// The statuses that one side of a push/pull reports, by member name.
type RemoteStatuses = BTreeMap<&'static str, RemoteStatus>;

/// Generates statuses for some of the members `a` to `d`.
fn remote_statuses() -> impl Strategy<Value = RemoteStatuses> {
    let name = proptest::sample::select(vec!["a", "b", "c", "d"]);
    let status =
        (0_u64..6, any::<bool>()).prop_map(|(time, has_left)| RemoteStatus { time, has_left });
    proptest::collection::btree_map(name, status, 0..4)
}

/// Merges the push/pulls in order and returns the statuses of members `a` to `d`. Members `a` and
/// `b` join before the merges, `c` and `d` after them.
fn merged(remotes: &[&RemoteStatuses]) -> Vec<Option<(MemberStatus, LamportTime)>> {
    let mut harness = Harness::new();
    harness.join("a", 2);
    harness.join("b", 3);

    for &reported in remotes {
        let mut state = PushPullState::default();
        for (&name, status) in reported {
            state.statuses.push((name, status.time));
            if status.has_left {
                state.left.push(name);
            }
        }
        harness.layer.merge(harness.now, AS_PERIODIC, &state, &mut harness.actions);
    }

    harness.join("c", 4);
    harness.join("d", 5);
    ["a", "b", "c", "d"].map(|name| harness.status(name)).to_vec()
}

proptest! {
    #[test]
    fn merging_statuses_is_commutative_and_idempotent(
        first in remote_statuses(), second in remote_statuses(), third in remote_statuses(),
    ) {
        let expected = merged(&[&first, &second, &third]);
        for order in [
            vec![&third, &first, &second],
            vec![&second, &third, &first],
            vec![&third, &second, &first],
            vec![&first, &first, &second, &third, &third],
            vec![&first, &second, &third, &second, &first],
        ] {
            prop_assert_eq!(merged(&order), expected.clone(), "{:?}", order);
        }
    }

    #[test]
    fn events_are_delivered_once_despite_duplicates_and_reordering(
        // Each event is a Lamport time and a one-byte payload.
        sent in proptest::collection::btree_set((1_u64..300, 0_u8..3), 1..60),
        arrivals in proptest::collection::vec(any::<prop::sample::Index>(), 0..200),
    ) {
        let sent: Vec<_> = sent.into_iter().collect();
        let selected = arrivals.iter().map(|index| sent[index.index(sent.len())]);
        let mut harness = Harness::new();

        // Deliver a random selection first, with repeats, and then every event once more.
        for (time, payload) in selected.chain(sent.iter().copied()) {
            let payload = &[payload];
            let event = message::Event { time, name: "e", payload, coalesce: false };
            harness.receive(&Message::Event(event));
        }

        let mut reported = Vec::new();
        for notice in harness.take_notices() {
            let Notice::Event(event) = notice else {
                panic!("{notice:?}");
            };
            reported.push((event.time, event.payload[0]));
        }
        reported.sort_unstable();
        prop_assert_eq!(reported, sent);
    }

    #[test]
    fn arbitrary_messages_never_panic(kind in 0_u8..12, body: Vec<u8>, join: bool) {
        let mut harness = Harness::new();
        harness.join("m", 2);
        // `kind` covers all type bytes of serf messages, and a few unknown ones.
        let bytes: Vec<u8> = std::iter::once(kind).chain(body).collect();
        harness.receive_bytes(&bytes);
        harness.layer.merge_state(harness.now, join, &bytes, &mut harness.actions);

        let mut unknown = node("stranger", 3);
        unknown.meta = bytes.into();
        // Either result is acceptable, as long as neither check panics.
        harness.layer.check_node(&unknown, swim::SwimState::Alive).ok();
        harness.layer.check_merge(&[(unknown, swim::SwimState::Dead)]).ok();
    }

    #[test]
    fn messages_with_one_byte_changed_never_panic(
        which in 0_usize..7, index: prop::sample::Index, byte: u8,
    ) {
        // A query response (type 5) for the relay to carry.
        let inner = b"\x05\x82\xa4From\xa1m\xa2ID\x05".as_slice();
        let messages = [
            Message::Leave(message::Leave { time: 9, node: "m", prune: true }),
            Message::Join(message::Join { time: 9, node: "m" }),
            Message::Event(message::Event {
                time: 9, name: "e", payload: b"payload", coalesce: true,
            }),
            Message::Query(message::Query {
                time: 9, id: 77, address: address(2), source: "m",
                // A node filter and a tag filter, which both match the local node.
                filters: vec![b"\x00\x91\xa3own", b"\x01\x82\xa4Expr\xa3w.*\xa3Tag\xa4role"],
                flags: message::FLAG_ACKNOWLEDGE, relay_factor: 3, timeout_nanoseconds: 1,
                name: "_serf_list-keys",
                payload: b"\x07\x81\xa3Key\xa0",
            }),
            Message::Response(message::QueryResponse {
                time: 9, id: 7, from: "m", acknowledgement: false, payload: b"x",
            }),
            Message::Relay(message::Relay { address: address(2), node: "m", inner }),
        ];
        let mut bytes = Vec::new();
        // `which` can be one past the last message. That value selects the state of a push/pull
        // instead.
        if let Some(message) = messages.get(which) {
            message.encode(&mut bytes);
        } else {
            let mut sender = Harness::new();
            sender.join("m", 2);
            sender.layer.fire_event("e", b"x", NO_COALESCE, &mut sender.actions).unwrap();
            sender.layer.write_state(AS_JOIN, &mut bytes);
        }
        let position = index.index(bytes.len());
        bytes[position] = byte;

        let mut harness = Harness::new();
        harness.join("m", 2);
        harness.receive_bytes(&bytes);
        harness.layer.merge_state(harness.now, AS_JOIN, &bytes, &mut harness.actions);
        harness.layer.finish_input(&mut harness.actions);
    }

    #[test]
    fn messages_round_trip(
        time: u64, id: u32, node in "[a-z]{1,40}", name in ".{0,40}",
        payload in proptest::collection::vec(any::<u8>(), 0..300),
        flags in 0_u32..4, relay_factor: u8, timeout in 0_i64.., flag: bool,
    ) {
        let payload = payload.as_slice();
        let node = node.as_str();
        let name = name.as_str();
        let timeout_nanoseconds = timeout.unsigned_abs();
        for message in [
            Message::Leave(message::Leave { time, node, prune: flag }),
            Message::Join(message::Join { time, node }),
            Message::Event(message::Event { time, name, payload, coalesce: flag }),
            Message::Query(message::Query {
                time, id, address: "[2001:db8::1]:7".parse().unwrap(), source: node,
                filters: vec![b"\x00\x90"; 3], flags, relay_factor, timeout_nanoseconds, name,
                payload,
            }),
            Message::Response(message::QueryResponse {
                time, id, from: node, acknowledgement: flag, payload,
            }),
            Message::Relay(message::Relay { address: address(3), node, inner: payload }),
        ] {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            prop_assert_eq!(Message::decode(&bytes), Ok(message));
        }
    }
}
