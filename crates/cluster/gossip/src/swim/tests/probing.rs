//! Tests of pings, acks, and the handling of nodes that do not respond.
//!
//! The fixture writes an indirect ping as `indirect NODE ADDRESS WANTS_NACK`. The health score is
//! that of the local node: 0 is best, and higher is worse.

use super::*;
use crate::wire::{Ack, IndirectPing, Ping, PingSource};

fn ack(sequence: u32) -> Message<'static> {
    Message::Ack(Ack { sequence, payload: b"coordinate" })
}

fn source(name: &str) -> PingSource<'_> {
    PingSource { address: address_of(name), node: name }
}

#[test]
fn ack_reports_round_trip_and_improves_health() {
    let mut fixture = Fixture::with_peers(&["a"]);
    fixture.swim.degrade_health(3);
    let (name, sequence) = fixture.next_ping();
    assert_eq!(fixture.sent(), [Sent::new(address_of("a"), &["ping a"])]);

    fixture.now += Duration::from_millis(20);
    // An ack with another sequence number is ignored, and so is the duplicate of the right ack.
    fixture.receive(ack(sequence.wrapping_add(1)));
    assert_eq!(fixture.events(), Vec::<String>::new());

    fixture.receive(ack(sequence));
    fixture.receive(ack(sequence));
    let expected = format!("round trip {name} 20ms {:?}", b"coordinate");
    assert_eq!(fixture.events(), [expected]);
    assert_eq!(fixture.swim.health_score(), 2);
}

#[test]
fn missed_ack_triggers_indirect_and_tcp_pings() {
    let mut fixture = Fixture::with_peers(&["a", "b", "c", "d", "e"]);
    let (name, sequence) = fixture.next_ping();
    fixture.sent();
    // The direct ping times out after 500 ms, and three other nodes are then asked.
    let sent = fixture.advance(Duration::from_millis(500));
    let request_text = format!("indirect {name} {} true", address_of(&name));
    let requests: Vec<_> = sent.iter().filter(|packet| packet.contains(&request_text)).collect();
    assert_eq!(requests.len(), 3, "{sent:?}");
    assert!(requests.iter().all(|packet| packet.to != address_of(&name) && !packet.checksum));

    // `Fixture::sent` discarded the TCP ping request along with the packets, so repeat the run to
    // see that request.
    let mut fixture = Fixture::with_peers(&["a", "b", "c", "d", "e"]);
    assert_eq!(fixture.next_ping(), (name.clone(), sequence));

    fixture.now += Duration::from_millis(500);
    fixture.handle(Input::Tick).unwrap();
    let request = StreamRequest::Ping {
        to: address_of(&name),
        node: name,
        sequence,
        deadline: fixture.swim.probes.next,
    };
    assert_eq!(fixture.actions.requests, [request]);
    // The TCP ping has the remaining half of the probe interval.
    assert_eq!(fixture.swim.probes.next, fixture.now + Duration::from_millis(500));
}

#[derive(Clone, Copy)]
enum Transport {
    Tcp,
    Udp,
}

/// Several consecutive probes that are acked only over TCP trigger a warning that UDP is blocked. A
/// single lost or delayed UDP packet must not trigger that warning.
#[test]
fn only_consecutive_tcp_only_acks_are_counted() {
    let mut fixture = Fixture::with_peers(&["a"]);
    // Runs one probe that is acked over each of `transports`, in that order. Returns the count of
    // consecutive TCP-only acks.
    let mut run_probe = |transports: &[Transport]| {
        let (_, sequence) = fixture.next_ping();
        for transport in transports {
            match transport {
                Transport::Tcp => fixture.handle(Input::StreamAck { sequence }).unwrap(),
                Transport::Udp => fixture.receive(ack(sequence)),
            }
        }
        let (_, record) = fixture.swim.members.by_name("a").unwrap();
        record.tcp_only_acks
    };

    assert_eq!(run_probe(&[Transport::Tcp]), 1);
    assert_eq!(run_probe(&[Transport::Tcp]), 2);
    assert_eq!(run_probe(&[Transport::Udp]), 0);
    // A UDP ack that arrives after the TCP ack also resets the count.
    assert_eq!(run_probe(&[Transport::Tcp, Transport::Udp]), 0);
    assert_eq!(run_probe(&[Transport::Tcp]), 1);
}

#[test]
fn isolation_is_detected_before_any_node_is_declared_dead() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    for _ in 0..10 {
        let (_, sequence) = fixture.next_ping();
        fixture.receive(ack(sequence));
        assert!(!fixture.swim.is_isolated(fixture.now));
    }
    while fixture.swim.nodes().all(|(_, state)| state != SwimState::Dead) {
        fixture.next_ping();
    }
    assert!(fixture.swim.is_isolated(fixture.now));

    // A single received packet ends the isolation.
    fixture.receive(ack(0));
    assert!(!fixture.swim.is_isolated(fixture.now));
}

#[test]
fn peers_with_protocol_version_2_get_no_tcp_ping_or_nack_request() {
    let mut fixture = Fixture::with_peers(&[]);
    for name in ["a", "b"] {
        // The second number is the maximum version of memberlist that the node supports.
        let versions = Versions([1, 2, 2, 2, 5, 4]);
        fixture.receive(Message::Alive(Alive { versions, ..alive(name, 1) }));
    }
    fixture.swim.queue.prune(0);
    let (name, _) = fixture.next_ping();
    fixture.actions.clear();
    fixture.now += Duration::from_millis(500);
    fixture.handle(Input::Tick).unwrap();

    assert_eq!(fixture.actions.requests, []);
    let expected = format!("indirect {name} {} false", address_of(&name));
    assert!(fixture.sent().iter().any(|packet| packet.messages == [expected.as_str()]));
}

#[test]
fn unreachable_node_becomes_suspect() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    let (name, _) = fixture.next_ping();
    // A probe fails at the end of its interval of 1 s.
    fixture.advance(Duration::from_millis(999));
    assert_eq!(fixture.state(&name), Some((SwimState::Alive, 1)));

    fixture.advance(Duration::from_millis(1));
    assert_eq!(fixture.state(&name), Some((SwimState::Suspect, 1)));
    // The node that was asked for an indirect ping sent no nack, which worsens the local health
    // score.
    assert_eq!(fixture.swim.health_score(), 1);
}

#[test]
fn refused_connection_causes_immediate_suspicion() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    let (name, sequence) = fixture.next_ping();
    fixture.advance(Duration::from_millis(500));
    let stray = sequence.wrapping_add(1);
    fixture.handle(Input::StreamRefused { sequence: stray }).unwrap();
    assert_eq!(fixture.state(&name), Some((SwimState::Alive, 1)));

    fixture.handle(Input::StreamRefused { sequence }).unwrap();
    assert_eq!(fixture.state(&name), Some((SwimState::Suspect, 1)));
    // The host responded, so the problem is not local.
    assert_eq!(fixture.swim.health_score(), 0);

    // The suspect still gets the normal suspicion timeout of 4 s.
    fixture.advance(Duration::from_millis(3_999));
    assert_eq!(fixture.state(&name), Some((SwimState::Suspect, 1)));

    fixture.advance(Duration::from_millis(1));
    assert_eq!(fixture.state(&name), Some((SwimState::Dead, 1)));
}

#[test]
fn late_ack_prevents_suspicion() {
    for transport in [Transport::Udp, Transport::Tcp] {
        let mut fixture = Fixture::with_peers(&["a", "b"]);
        fixture.swim.degrade_health(1);
        let (name, sequence) = fixture.next_ping();
        // A health score of 1 doubles the probe interval, but not the timeout of the direct ping.
        fixture.advance(Duration::from_millis(1_999));
        match transport {
            Transport::Tcp => fixture.handle(Input::StreamAck { sequence }).unwrap(),
            Transport::Udp => fixture.receive(ack(sequence)),
        }
        fixture.advance(Duration::from_millis(1));

        assert_eq!(fixture.state(&name), Some((SwimState::Alive, 1)));
        assert_eq!(fixture.swim.health_score(), 0);
        assert_eq!(fixture.events(), Vec::<String>::new(), "only direct acks report a round trip");
    }
}

#[test]
fn missing_nacks_worsen_health_score() {
    // Three nodes are asked for an indirect ping, and each missing nack adds one to the score.
    for (nacks, score) in [(0, 3), (1, 2), (3, 0), (9, 0)] {
        let mut fixture = Fixture::with_peers(&["a", "b", "c", "d", "e"]);
        let (name, sequence) = fixture.next_ping();
        // A nack does not count before the indirect pings are sent, or with another sequence
        // number.
        fixture.receive(Message::Nack { sequence });
        fixture.advance(Duration::from_millis(600));
        fixture.receive(Message::Nack { sequence: sequence.wrapping_add(9) });
        for _ in 0..nacks {
            fixture.receive(Message::Nack { sequence });
        }
        fixture.advance(Duration::from_millis(400));

        assert_eq!(fixture.state(&name), Some((SwimState::Suspect, 1)));
        assert_eq!(fixture.swim.health_score(), score, "{nacks} nacks");
    }
}

#[test]
fn health_score_is_capped_and_scales_probe_interval() {
    let mut fixture = Fixture::with_peers(&["a"]);

    fixture.swim.degrade_health(100);
    assert_eq!(fixture.swim.health_score(), 7);

    fixture.next_ping();
    // The interval of 1 s is multiplied by the score plus one.
    assert_eq!(fixture.swim.probes.next.saturating_sub(fixture.now), Duration::from_secs(8));
}

#[test]
fn ping_to_suspect_carries_the_suspicion() {
    let mut fixture = Fixture::with_peers(&["a"]);
    fixture.receive(Message::Suspect(accusation("a", 1, "b")));
    fixture.swim.queue.prune(0);
    fixture.next_ping();

    let expected = Sent::new(address_of("a"), &["ping a", "suspect a 1 own"]);
    assert_eq!(fixture.sent(), [Sent { checksum: true, ..expected }]);
}

#[test]
fn ping_is_acked_only_if_it_names_this_node_or_no_node() {
    let from = address_of("a");
    for (name, acked) in [("own", true), ("", true), ("a", false)] {
        let mut fixture = Fixture::with_peers(&["a"]);
        fixture.delegate.payload = vec![1, 2];

        let ping = Ping { sequence: 9, node: name, source: None };
        fixture.receive_from(from, Message::Ping(ping));

        let expected = if acked { vec![Sent::new(from, &["ack 9 [1, 2]"])] } else { vec![] };
        assert_eq!(fixture.sent(), expected, "{name:?}");
    }
}

#[test]
fn acks_go_to_a_member_or_the_packet_origin() {
    let from = "192.0.2.1:99".parse().unwrap();
    let spoofed_source =
        Some(PingSource { address: "198.51.100.7:53".parse().unwrap(), node: "a" });
    for (source, expected) in [
        (None, from),
        (Some(source("a")), address_of("a")),
        (spoofed_source, from),
        // An unknown node.
        (Some(source("x")), from),
    ] {
        let mut fixture = Fixture::with_peers(&["a"]);
        // Queue a broadcast that could be piggybacked.
        fixture.receive(Message::Alive(alive("b", 1)));

        let ping = Ping { sequence: 9, node: "own", source };
        fixture.receive_from(from, Message::Ping(ping));

        // Broadcasts are piggybacked on the ack only if it goes to a member.
        let packet = if expected == from {
            Sent::new(expected, &["ack 9 []"])
        } else {
            Sent::new(expected, &["ack 9 []", "alive b 1"])
        };
        assert_eq!(fixture.sent(), [packet], "{source:?}");
    }
}

/// Builds a request from node `a` to ping `node`, and to send a nack on timeout.
fn indirect_ping(sequence: u32, node: &str) -> IndirectPing<'_> {
    IndirectPing { sequence, target: address_of(node), node, nack: true, source: Some(source("a")) }
}

#[test]
fn indirect_ping_ack_is_relayed() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);

    fixture.receive(Message::IndirectPing(indirect_ping(77, "b")));
    assert_eq!(fixture.sent(), [Sent::new(address_of("b"), &["ping b"])]);
    let sequence = fixture.swim.probes.sequence;
    // The relayed ping has a local sequence number rather than the requester's.
    assert_ne!(sequence, 77);

    // A duplicate ack is not relayed again.
    fixture.receive(ack(sequence));
    fixture.receive(ack(sequence));
    assert_eq!(fixture.sent(), [Sent::new(address_of("a"), &["ack 77 []"])]);

    let sent = fixture.advance(Duration::from_secs(1));
    assert!(!format!("{sent:?}").contains("nack"), "{sent:?}");
}

#[test]
fn indirect_ping_timeout_sends_nack_if_requested() {
    for nack in [true, false] {
        let mut fixture = Fixture::with_peers(&["a", "b"]);
        fixture.receive(Message::IndirectPing(IndirectPing { nack, ..indirect_ping(77, "b") }));
        fixture.sent();
        let sequence = fixture.swim.probes.sequence;
        let sent = fixture.advance(Duration::from_millis(500));
        let response = Sent::new(address_of("a"), &["nack 77"]);
        assert_eq!(sent.contains(&response), nack, "{sent:?}");

        // An ack that arrives after the timeout is not relayed.
        fixture.receive(ack(sequence));
        assert_eq!(fixture.sent(), []);
    }
}

#[test]
fn relayed_pings_are_bounded_and_evict_the_oldest() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);

    fixture.receive(Message::IndirectPing(indirect_ping(0, "b")));
    let first = fixture.swim.probes.sequence;
    for sequence in 1..=1_024 {
        fixture.receive(Message::IndirectPing(indirect_ping(sequence, "b")));
    }
    fixture.sent();
    assert_eq!(fixture.swim.probes.relayed_count(), 1_024);

    // The first ping was evicted, so its ack is not relayed. The ack of the second ping is.
    fixture.receive(ack(first));
    assert_eq!(fixture.sent(), []);

    fixture.receive(ack(first.wrapping_add(1)));
    assert_eq!(fixture.sent().len(), 1);

    let sent = fixture.advance(Duration::from_millis(500));
    let nacks = sent.iter().filter(|packet| packet.messages[0].starts_with("nack"));
    // All retained pings time out, except the one that was acked.
    assert_eq!(nacks.count(), 1_023);
    assert_eq!(fixture.swim.probes.relayed_count(), 0);
}

#[test]
fn invalid_addresses_are_not_pinged() {
    let mut fixture = Fixture::with_peers(&["a"]);
    for target in ["0.0.0.0:1", "224.0.0.1:1", "255.255.255.255:1"] {
        let target = target.parse().unwrap();
        fixture.receive(Message::IndirectPing(IndirectPing {
            sequence: 1,
            target,
            node: "b",
            nack: true,
            source: None,
        }));
    }

    assert_eq!(fixture.sent(), []);
    assert_eq!(fixture.swim.probes.relayed_count(), 0);
}

#[test]
fn no_indirect_pings_are_sent_if_the_probe_timeout_equals_the_interval() {
    let config = SwimConfig { probe_timeout: Duration::from_secs(1), ..SwimConfig::lan() };
    let mut fixture = Fixture::configured(config, &["a", "b"]);
    let (name, _) = fixture.next_ping();
    fixture.sent();
    let sent = fixture.advance(Duration::from_secs(1));

    assert_eq!(fixture.state(&name), Some((SwimState::Suspect, 1)));
    assert!(!format!("{sent:?}").contains("indirect"), "{sent:?}");
}
