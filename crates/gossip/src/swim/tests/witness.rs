//! Tests of probe rounds and watched nodes. `a` and `b` are the other probers, and `x` is the
//! target.

use super::*;
use crate::wire::{Ack, IndirectPing, Source};

const SECOND: Duration = Duration::from_secs(1);

/// Creates a pool whose regular probes are too rare to interfere with a test.
fn pool(witnesses: &[&str]) -> Fixture {
    let config = Config {
        probe_interval: SECOND * 1_000_000,
        push_pull_interval: Duration::ZERO,
        ..Config::lan()
    };
    let mut fixture = Fixture::configured(config, &["a", "b", "c", "d", "x"]);
    fixture.witness(WitnessInput::Witnesses(names(witnesses)));
    fixture
}

fn names(names: &[&str]) -> Vec<Name> {
    names.iter().map(|name| (*name).into()).collect()
}

fn ack(sequence: u32) -> Message<'static> {
    let payload = &[];
    Message::Ack(Ack { sequence, payload })
}

/// How the network responds to this node. Each list names nodes.
#[derive(Clone, Copy, Default)]
struct Replies {
    /// Nodes that ack direct and indirect pings.
    acks: &'static [&'static str],
    /// Nodes that nack indirect pings.
    nacks: &'static [&'static str],
    /// The result of each TCP ping.
    stream: Option<fn(u32) -> Input<'static>>,
}

fn nacks(nacks: &'static [&'static str]) -> Replies {
    Replies {
        nacks,
        ..Replies::default()
    }
}

impl Fixture {
    fn witness(&mut self, input: WitnessInput) {
        self.handle(Input::Witness(input)).unwrap();
    }

    /// Delivers an indirect ping for `x` from node `c`, sent either by a regular probe or by a fast
    /// prober.
    fn hear_request(&mut self, of_probe: bool) {
        let source = Source {
            address: address_of("c"),
            node: "c",
        };
        self.hear(Message::IndirectPing(IndirectPing {
            sequence: 1,
            target: address_of("x"),
            node: "x",
            nack: false,
            source: of_probe.then_some(source),
        }));
    }

    /// Advances the clock by `time` while the network responds immediately. Returns the events.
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

    fn reply(&mut self, replies: Replies) {
        let actions = std::mem::take(&mut self.actions);
        for (to, _, payload) in actions.packets() {
            let is_in = |names: &[&str]| names.iter().any(|name| address_of(name) == to);
            let sequence = match Message::decode(parts(payload)[0]).unwrap() {
                Message::Ping(ping) => ping.sequence,
                Message::IndirectPing(request) => request.sequence,
                _ => continue,
            };
            if is_in(replies.acks) {
                self.hear(ack(sequence));
            } else if is_in(replies.nacks) {
                self.hear(Message::Nack { sequence });
            }
        }
        for request in actions.requests {
            if let (Request::Ping { sequence, .. }, Some(reply)) = (request, replies.stream) {
                self.handle(reply(sequence)).unwrap();
            }
        }
    }
}

#[test]
fn a_node_that_most_witnesses_miss_is_unreachable_after_600_ms_and_stays_alive() {
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.hear_request(true);
    assert!(fixture.run(SECOND * 59 / 100, nacks(&["a"])).is_empty());
    assert_eq!(fixture.run(SECOND / 100, nacks(&["a"])), ["unreachable x"]);
    assert_eq!(fixture.state("x"), Some((State::Alive, 1)));
    assert!(
        fixture.pass(SECOND * 5).is_empty(),
        "the probe round is over"
    );
}

#[test]
fn a_suspicion_starts_an_inquiry() {
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.hear(Message::Suspect(accusation("x", 1, "c")));
    assert_eq!(fixture.run(SECOND, nacks(&["a"])), ["unreachable x"]);
}

#[test]
fn only_a_majority_of_the_witnesses_has_a_verdict() {
    let five = ["own", "a", "b", "c", "d"];
    for (witnesses, replies, verdicts) in [
        (&five[..3], nacks(&[]), 0),
        (&five[..3], nacks(&["c", "d"]), 0),
        (&five[..], nacks(&["a"]), 0),
        (&five[..], nacks(&["a", "d"]), 1),
        (&five[..1], nacks(&[]), 0),
        (&five[..1], nacks(&["a", "b", "c", "d"]), 1),
        (&five[1..], nacks(&["a", "b", "c", "d"]), 0),
    ] {
        let mut fixture = pool(witnesses);
        fixture.hear_request(true);
        let events = fixture.run(SECOND * 5, replies);
        assert_eq!(events.len(), verdicts, "{witnesses:?} {:?}", replies.nacks);
        assert!(fixture.pass(SECOND).is_empty(), "the probe round is over");
    }
}

/// Returns three ways to get an ack while `a` nacks: directly, through another prober, and over
/// TCP.
fn ways_to_answer() -> [Replies; 3] {
    let mut ways = [nacks(&["a"]); 3];
    ways[0].acks = &["x"];
    ways[1].acks = &["b"];
    ways[2].stream = Some(|sequence| Input::StreamAck { sequence });
    ways
}

#[test]
fn one_ack_by_any_way_ends_an_inquiry() {
    for replies in ways_to_answer() {
        let mut fixture = pool(&["own", "a", "b"]);
        fixture.hear_request(true);
        assert!(fixture.run(SECOND * 5, replies).is_empty());
    }
}

#[test]
fn an_awaited_node_is_reported_once_when_it_answers_by_any_way() {
    for replies in ways_to_answer() {
        let mut fixture = pool(&["own", "a", "b"]);
        fixture.witness(WitnessInput::Await(names(&["x"])));
        assert!(fixture.run(SECOND * 5, nacks(&["a", "b"])).is_empty());
        assert_eq!(fixture.run(SECOND * 20, replies), ["reachable x"]);
    }
}

#[test]
fn silent_nodes_do_not_delay_the_return_of_another() {
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.witness(WitnessInput::Await(names(&["c", "x", "d"])));
    fixture.run(SECOND, nacks(&[]));
    let [directly, ..] = ways_to_answer();
    assert_eq!(fixture.run(SECOND / 20, directly), ["reachable x"]);
    fixture.witness(WitnessInput::Await(Vec::new()));
    assert!(fixture.pass(SECOND).is_empty());
}

#[test]
fn a_refused_stream_is_enough_only_after_a_closed_connection() {
    let refuses = Replies {
        stream: Some(|sequence| Input::StreamRefused { sequence }),
        ..Replies::default()
    };
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.hear_request(true);
    assert!(fixture.run(SECOND * 5, refuses).is_empty());
    fixture.witness(WitnessInput::Disconnected("x".into()));
    assert_eq!(fixture.run(Duration::ZERO, refuses), ["unreachable x"]);
}

#[test]
fn a_starved_witness_begins_again() {
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.hear_request(true);
    fixture.run(SECOND / 2, nacks(&["a"]));
    fixture.now += SECOND / 2;
    assert!(fixture.run(SECOND / 2, nacks(&["a"])).is_empty());
    assert_eq!(fixture.run(SECOND / 5, nacks(&["a"])), ["unreachable x"]);
}

#[test]
fn a_helper_starts_no_inquiry_and_spends_no_broadcast_on_the_target() {
    let mut fixture = pool(&["own", "a", "b"]);
    fixture.hear(Message::Alive(alive("d", 2)));
    fixture.hear_request(false);
    assert_eq!(fixture.sent()[0].2, ["ping x"]);
    assert!(fixture.run(SECOND * 5, nacks(&["a", "b"])).is_empty());
}

#[test]
fn a_missed_probe_reaches_a_witness_once() {
    let all = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    let mut fixture = Fixture::with(&all);
    fixture.witness(WitnessInput::Witnesses(names(&["a"])));
    for _ in all {
        let (target, sequence) = fixture.next_ping();
        let sent = fixture.pass(SECOND / 2);
        let requests = sent.iter().filter(|it| it.2[0].starts_with("ask"));
        let told = requests.filter(|it| it.0 == address_of("a")).count();
        assert_eq!(told, usize::from(&*target != "a"), "{sent:?}");
        fixture.hear(ack(sequence));
    }
}
