//! Property tests that feed arbitrary bytes and frames to a mux (a yamux session), both to the side
//! that accepts streams and to the side that opens them.

use proptest::prelude::*;

use super::*;
use crate::yamux::WINDOW;
use crate::yamux::receive::FrameParser;
use crate::yamux::state::Output;

/// An operation on a stream or on the mux.
#[derive(Clone, Copy, Debug)]
enum Action {
    Open,
    Read(u16),
    Write(u16),
    Shutdown,
    Release,
    WriteFrames,
}

/// Bytes that a mux receives, and the action that follows them.
#[derive(Debug)]
struct Event {
    bytes: Vec<u8>,
    action: Action,
    /// Selects the stream to which the action applies.
    choice: usize,
}

/// Generates almost valid frames for a few streams.
fn frame() -> impl Strategy<Value = Vec<u8>> {
    let length = prop_oneof![0..20_u32, Just(WINDOW), Just(WINDOW + 1), Just(u32::MAX)];
    // The type (4 is invalid), flags, stream ID, announced length and payload length.
    let fields = (0..5_u8, 0..16_u16, 0..6_u32, length, 0..40_000_usize);
    fields.prop_map(|(kind, flags, stream, length, payload_len)| {
        let payload_len = match kind {
            DATA => payload_len.min(usize::try_from(length).unwrap()),
            _ => 0,
        };
        let mut bytes = header(kind, flags, stream, length);
        bytes.extend(vec![1; payload_len]);
        bytes
    })
}

fn input() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        4 => frame(),
        1 => prop::collection::vec(any::<u8>(), 0..200),
    ]
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        Just(Action::Open),
        any::<u16>().prop_map(Action::Read),
        any::<u16>().prop_map(Action::Write),
        Just(Action::Shutdown),
        Just(Action::Release),
        Just(Action::WriteFrames),
    ]
}

fn any_event() -> impl Strategy<Value = Event> {
    (input(), any_action(), any::<usize>()).prop_map(|(bytes, action, choice)| Event {
        bytes,
        action,
        choice,
    })
}

/// Applies one action to the mux. `choice` selects the stream from the IDs in `handles`.
fn step(state: &mut MuxState, handles: &mut Vec<u32>, action: Action, choice: usize) {
    let waker = std::task::Waker::noop();
    let cx = std::task::Context::from_waker(waker);
    let position = choice.checked_rem(handles.len());
    // Without any handle, the action goes to the ID 0, which no stream has.
    let id = position.map_or(0, |position| handles[position]);

    match action {
        Action::Open => {
            if let Ok(opened) = state.open() {
                handles.push(opened);
            }
        }
        Action::Read(length) => {
            let mut space = vec![0; usize::from(length)];
            let mut buf = tokio::io::ReadBuf::new(&mut space);
            let _ = state
                .with_stream(id, |entry, mux_closed| entry.poll_read(&cx, &mut buf, mux_closed));
        }
        Action::Write(length) => {
            let _ = state.with_stream(id, |entry, mux_closed| {
                entry.poll_write(&cx, &vec![2; usize::from(length)], mux_closed)
            });
        }
        Action::Shutdown => {
            let _ = state.with_stream(id, |entry, mux_closed| entry.poll_shutdown(&cx, mux_closed));
        }
        Action::Release => {
            if let Some(position) = position {
                state.release(handles.swap_remove(position));
            }
        }
        Action::WriteFrames => {
            let mut out = Vec::new();
            state.write_frames(&mut out, waker);
            // A batch ends with the frame that takes it beyond 64 KiB.
            assert!(out.len() < 100_000);
            // Parsing panics unless the output consists of whole frames.
            parse_frames(&out);
        }
    }
    drop(state.take_wakes());
}

/// Feeds each event's bytes to a mux and applies its action.
/// Asserts that memory stays bounded, and that all of it is released in the end.
fn run_events(side: Side, events: Vec<Event>) {
    let mut state = MuxState::new(side);
    let mut parser = FrameParser::new();
    let mut handles = Vec::new();
    let mut closed = false;
    for Event { bytes, action, choice } in events {
        if !closed && parser.feed(&bytes, &mut state, &mut handles).is_err() {
            state.close();
            closed = true;
        }
        step(&mut state, &mut handles, action, choice);

        // Each stream has two queues: up to one window of unread bytes, and up to 64 KiB of unsent
        // bytes. A queue at most doubles when it grows. The last term allows for the queues of the
        // mux itself.
        let window = usize::try_from(WINDOW).unwrap();
        let bound = 2 * (window + 65_536) * handles.len() + 32_768;
        assert!(state.memory() <= bound, "{} {bound}", state.memory());
    }

    // Once all handles are dropped and all frames are sent, nothing may remain.
    for id in handles {
        state.release(id);
    }
    let mut out = Vec::new();
    while state.write_frames(&mut out, std::task::Waker::noop()) == Output::Frames {
        out.clear();
    }
    state.close();
    assert_eq!((state.streams(), state.memory()), (0, 0));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn no_input_makes_an_accepting_mux_panic_or_grow(
        events in prop::collection::vec(any_event(), 0..60),
    ) {
        run_events(Side::Accepting { max_streams: 4 }, events);
    }

    #[test]
    fn no_input_makes_an_opening_mux_panic_or_grow(
        events in prop::collection::vec(any_event(), 0..60),
    ) {
        run_events(Side::Opening, events);
    }

    #[test]
    fn fragmentation_does_not_affect_parsing(
        bytes in prop::collection::vec(frame(), 0..10),
        piece_len in 1_usize..50,
    ) {
        let bytes = bytes.concat();
        let run = |length: usize| {
            let mut state = MuxState::new(Side::Accepting { max_streams: 4 });
            let mut parser = FrameParser::new();
            let mut opened = Vec::new();
            let mut result = Ok(());
            for piece in bytes.chunks(length) {
                result = parser.feed(piece, &mut state, &mut opened);
                if result.is_err() {
                    break;
                }
            }
            let mut out = Vec::new();
            state.write_frames(&mut out, std::task::Waker::noop());
            (result, opened, out)
        };
        prop_assert_eq!(run(piece_len), run(usize::MAX));
    }
}

#[tokio::test(start_paused = true)]
async fn random_input_never_panics_the_driver() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    for _ in 0..200 {
        let tree = prop::collection::vec(input(), 0..20).new_tree(&mut runner).unwrap();
        let mut mux = AcceptingMux::start(settings());
        let _ = mux.peer.0.write_all(&tree.current().concat()).await;
        mux.peer.read_until_idle().await;
        drop(mux.peer);
        // A driver that panicked would send no close reason.
        mux.end.await.unwrap();
    }
}
