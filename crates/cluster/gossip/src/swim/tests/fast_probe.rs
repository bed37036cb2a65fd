//! Tests of fast probing, in which designated nodes (probers) quickly check whether a node is
//! reachable. In such a check (a probe round), a prober pings the target directly and through the
//! other probers, which nack if they get no ack. A prober also keeps pinging *watched* nodes until
//! they ack.
//!
//! In most tests the probers are the local node `own`, `a` and `b`, and the target is `x`.

use super::*;
use crate::wire::{Ack, IndirectPing, PingSource};

const SECOND: Duration = Duration::from_secs(1);

/// Creates a pool with the given fast probers. The probe interval is so long that regular SWIM
/// probes do not interfere with a test.
fn pool(probers: &[&str]) -> Fixture {
    let config = SwimConfig {
        probe_interval: SECOND * 1_000_000,
        push_pull_interval: Duration::ZERO,
        ..SwimConfig::lan()
    };
    let mut fixture = Fixture::configured(config, &["a", "b", "c", "d", "x"]);
    fixture.fast_probe(FastProbeInput::SetProbers(names(probers)));
    fixture
}

fn names(names: &[&str]) -> Vec<Name> {
    names.iter().map(|name| (*name).into()).collect()
}

fn ack(sequence: u32) -> Message<'static> {
    Message::Ack(Ack { sequence, payload: &[] })
}

/// How the other nodes respond to this node's pings. The lists hold node names.
#[derive(Clone, Copy, Default)]
struct Replies {
    /// Nodes that ack direct and indirect pings.
    acks: &'static [&'static str],
    /// Nodes that nack indirect pings.
    nacks: &'static [&'static str],
    /// Builds the result of a TCP ping from its sequence number. With `None`, TCP pings get no
    /// result.
    stream: Option<fn(u32) -> Input<'static>>,
}

/// Returns replies in which the given nodes nack and all other nodes stay silent.
fn nacks(nacks: &'static [&'static str]) -> Replies {
    Replies { nacks, ..Replies::default() }
}

impl Fixture {
    fn fast_probe(&mut self, input: FastProbeInput) {
        self.handle(Input::FastProbe(input)).unwrap();
    }

    /// Delivers the request to ping `x` that node `c` sends when its regular probe times out.
    fn receive_request_from_probe(&mut self) {
        let source = PingSource { address: address_of("c"), node: "c" };
        self.receive_indirect_ping(Some(source));
    }

    /// Delivers a request to ping `x`. A request from another fast prober has no source.
    fn receive_indirect_ping(&mut self, source: Option<PingSource<'_>>) {
        self.receive(Message::IndirectPing(IndirectPing {
            sequence: 1,
            target: address_of("x"),
            node: "x",
            nack: false,
            source,
        }));
    }

    /// Advances the clock by `time`, answering each ping immediately according to `replies`.
    /// Returns the events.
    fn run(&mut self, time: Duration, replies: Replies) -> Vec<String> {
        let end = self.now + time;
        while self.swim.deadline() <= end {
            self.now = self.now.max(self.swim.deadline());
            self.handle(Input::Tick).unwrap();
            self.reply(replies);
        }
        self.now = end;
        self.events()
    }

    /// Takes the pings that this node has sent, and answers them according to `replies`.
    fn reply(&mut self, replies: Replies) {
        let actions = std::mem::take(&mut self.actions);
        for OutgoingPacket { to, payload, .. } in actions.packets() {
            let is_in = |names: &[&str]| names.iter().any(|name| address_of(name) == to);
            let sequence = match Message::decode(parts(payload)[0]).unwrap() {
                Message::Ping(ping) => ping.sequence,
                Message::IndirectPing(request) => request.sequence,
                _ => continue,
            };
            if is_in(replies.acks) {
                self.receive(ack(sequence));
            } else if is_in(replies.nacks) {
                self.receive(Message::Nack { sequence });
            }
        }

        for request in actions.requests {
            if let StreamRequest::Ping { sequence, .. } = request
                && let Some(reply) = replies.stream
            {
                self.handle(reply(sequence)).unwrap();
            }
        }
    }
}

#[test]
fn node_that_most_probers_cannot_reach_is_unreachable_after_600_ms_but_stays_alive() {
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.receive_request_from_probe();

    assert!(fixture.run(Duration::from_millis(590), nacks(&["a"])).is_empty());
    assert_eq!(fixture.run(Duration::from_millis(10), nacks(&["a"])), ["unreachable x"]);
    assert_eq!(fixture.state("x"), Some((SwimState::Alive, 1)));
    assert!(fixture.advance(SECOND * 5).is_empty(), "the probe round is over");
}

#[test]
fn suspicion_starts_a_probe_round() {
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.receive(Message::Suspect(accusation("x", 1, "c")));
    assert_eq!(fixture.run(SECOND, nacks(&["a"])), ["unreachable x"]);
}

#[test]
fn node_is_unreachable_only_if_a_majority_of_probers_cannot_reach_it() {
    let five = ["own", "a", "b", "c", "d"];
    // Columns: the probers, the nodes that nack, and the number of `unreachable` events.
    for (probers, replies, event_count) in [
        (&five[..3], nacks(&[]), 0),
        // Neither `c` nor `d` is a prober, so neither is asked.
        (&five[..3], nacks(&["c", "d"]), 0),
        // The local node and `a` are only two of five probers. With `d`, they are a majority.
        (&five[..], nacks(&["a"]), 0),
        (&five[..], nacks(&["a", "d"]), 1),
        // A single prober pings through ordinary nodes.
        (&five[..1], nacks(&[]), 0),
        (&five[..1], nacks(&["a", "b", "c", "d"]), 1),
        // The local node is not a prober.
        (&five[1..], nacks(&["a", "b", "c", "d"]), 0),
    ] {
        let mut fixture = pool(probers);
        fixture.receive_request_from_probe();
        let events = fixture.run(SECOND * 5, replies);

        assert_eq!(events.len(), event_count, "{probers:?} {:?}", replies.nacks);
        assert!(fixture.advance(SECOND).is_empty(), "the probe round is over");
    }
}

/// Returns three sets of replies. In each, `a` nacks but an ack still arrives: directly from `x`,
/// through the prober `b`, or over TCP.
fn ack_paths() -> [Replies; 3] {
    let base = nacks(&["a"]);
    [
        Replies { acks: &["x"], ..base },
        Replies { acks: &["b"], ..base },
        Replies { stream: Some(|sequence| Input::StreamAck { sequence }), ..base },
    ]
}

#[test]
fn any_ack_ends_a_probe_round() {
    for replies in ack_paths() {
        let mut fixture = pool(&["own", "a", "b"]);
        fixture.receive_request_from_probe();
        assert!(fixture.run(SECOND * 5, replies).is_empty());
    }
}

#[test]
fn watched_node_is_reported_reachable_once_on_any_ack() {
    for replies in ack_paths() {
        let mut fixture = pool(&["own", "a", "b"]);
        fixture.fast_probe(FastProbeInput::Watch(names(&["x"])));

        assert!(fixture.run(SECOND * 5, nacks(&["a", "b"])).is_empty());
        assert_eq!(fixture.run(SECOND * 20, replies), ["reachable x"]);
    }
}

#[test]
fn silent_watched_nodes_do_not_delay_others() {
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.fast_probe(FastProbeInput::Watch(names(&["c", "x", "d"])));
    fixture.run(SECOND, nacks(&[]));
    let [directly, ..] = ack_paths();
    let one_beat = Duration::from_millis(50);
    assert_eq!(fixture.run(one_beat, directly), ["reachable x"]);

    fixture.fast_probe(FastProbeInput::Watch(Vec::new()));
    assert!(fixture.advance(SECOND).is_empty());
}

#[test]
fn refused_tcp_ping_marks_a_node_unreachable_only_after_a_disconnect() {
    let refuses = Replies {
        stream: Some(|sequence| Input::StreamRefused { sequence }),
        ..Replies::default()
    };
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.receive_request_from_probe();
    assert!(fixture.run(SECOND * 5, refuses).is_empty());

    fixture.fast_probe(FastProbeInput::Disconnected("x".into()));
    assert_eq!(fixture.run(Duration::ZERO, refuses), ["unreachable x"]);
}

#[test]
fn stalled_prober_restarts_its_rounds() {
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.receive_request_from_probe();
    fixture.run(SECOND / 2, nacks(&["a"]));
    // Stall for half a second: the clock advances without ticks.
    fixture.now += SECOND / 2;

    // The restarted round needs its full 600 ms again.
    assert!(fixture.run(SECOND / 2, nacks(&["a"])).is_empty());
    assert_eq!(fixture.run(SECOND / 5, nacks(&["a"])), ["unreachable x"]);
}

#[test]
fn ping_requested_by_another_prober_starts_no_round_and_carries_no_broadcasts() {
    let mut fixture = pool(&["own", "a", "b"]);
    // Queue a broadcast that could be piggybacked.
    fixture.receive(Message::Alive(alive("d", 2)));
    fixture.receive_indirect_ping(None);

    assert_eq!(fixture.sent()[0].messages, ["ping x"]);
    assert!(fixture.run(SECOND * 5, nacks(&["a", "b"])).is_empty());
}

#[test]
fn probe_timeout_sends_an_indirect_ping_to_one_prober() {
    let all = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    let mut fixture = Fixture::with_peers(&all);
    fixture.fast_probe(FastProbeInput::SetProbers(names(&["a"])));
    // Run as many regular probes as there are nodes, and let each direct ping time out.
    for _ in all {
        let (target, sequence) = fixture.next_ping();
        let sent = fixture.advance(SECOND / 2);

        let requests_to_prober = sent
            .iter()
            .filter(|packet| packet.to == address_of("a"))
            .filter(|packet| packet.messages[0].starts_with("indirect"))
            .count();
        // The prober is not asked to ping itself.
        let expected = match &*target {
            "a" => 0,
            _ => 1,
        };
        assert_eq!(requests_to_prober, expected, "{sent:?}");

        fixture.receive(ack(sequence));
    }
}
