//! Tests of peers that violate the protocol or exceed limits.

use super::*;
use crate::yamux::WINDOW;

fn window() -> usize {
    usize::try_from(WINDOW).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_window_of_octets_is_kept_and_one_more_ends_the_mux() {
    let mut mux = Accepting::start(settings());
    let mut stream = mux.open(1).await;
    mux.peer.send(&data(0, 1, &vec![7; window()])).await;
    assert_eq!(mux.peer.frames().await, []);
    mux.peer.send(&data(0, 1, &[7])).await;
    assert_eq!(
        mux.peer.last_frames().await,
        [Frame::bare(GO_AWAY, 0, 0, 1)]
    );
    assert!(matches!(mux.end.await.unwrap(), MuxEnd::Protocol(_)));
    // Data received earlier can still be read.
    let mut octets = vec![0; window()];
    stream.read_exact(&mut octets).await.unwrap();
    assert_eq!(octets, vec![7; window()]);
    stream.read_u8().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn stream_zero_cannot_be_opened() {
    let mut mux = Accepting::start(settings());
    mux.peer.send(&header(UPDATE, SYN, 0, 0)).await;
    assert_eq!(
        mux.peer.last_frames().await,
        [Frame::bare(GO_AWAY, 0, 0, 1)]
    );
}

#[tokio::test(start_paused = true)]
async fn a_window_beyond_all_numbers_resets_its_stream_alone() {
    let mut mux = Accepting::start(settings());
    let mut first = mux.open(1).await;
    let mut second = mux.open(3).await;
    mux.peer.send(&header(UPDATE, 0, 1, u32::MAX)).await;
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 1, 0)]);
    let error = first.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    second.write_all(b"lives").await.unwrap();
    assert_eq!(mux.peer.frames().await, [Frame::data(0, 3, b"lives")]);
}

#[tokio::test(start_paused = true)]
async fn a_stream_may_be_opened_with_a_larger_window() {
    let mut mux = Accepting::start(settings());
    mux.peer.send(&header(UPDATE, SYN, 1, 10)).await;
    let mut stream = mux.next().await;
    stream.write_all(&vec![1; window()]).await.unwrap();
    stream.write_all(&[2; 11]).await.unwrap();
    let received = mux.peer.frames().await;
    let sent: usize = received.iter().map(|frame| frame.payload.len()).sum();
    assert_eq!(sent, window() + 10);
}

#[tokio::test(start_paused = true)]
async fn octets_of_no_stream_are_thrown_away_as_they_come() {
    let mut mux = Accepting::start(settings());
    // 5 MB are announced, and no memory is reserved for them.
    mux.peer.send(&header(DATA, 0, 99, 5_000_000)).await;
    for _ in 0..500 {
        mux.peer.send(&[1; 10_000]).await;
        assert!(mux.memory() < 1_000);
    }
    let _stream = mux.open(1).await;
}

#[tokio::test(start_paused = true)]
async fn one_stream_too_many_is_reset_and_there_is_room_again_later() {
    let settings = Settings {
        streams_max: 2,
        ..settings()
    };
    let mut mux = Accepting::start(settings);
    let first = mux.open(1).await;
    let mut second = mux.open(3).await;
    mux.peer.send(&data(SYN, 5, b"request")).await;
    mux.peer.send(&data(0, 5, b"more of it")).await;
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 5, 0)]);
    second.write_all(b"lives").await.unwrap();
    assert_eq!(mux.peer.frames().await, [Frame::data(0, 3, b"lives")]);
    drop(first);
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 1, 0)]);
    let _third = mux.open(7).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_only_accepts_cannot_open_streams() {
    let mut mux = Opening::start();
    mux.peer.send(&data(SYN, 2, b"request")).await;
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 2, 0)]);
    assert!(!mux.opener.is_closed());
}

/// Floods the mux without ever reading. Returns the bytes that it accepted and why it closed.
async fn flood(mux: &mut Accepting, mut make: impl FnMut(u32) -> Vec<u8>) -> (usize, MuxEnd) {
    let mut taken = 0;
    for round in 0..100_000 {
        let octets = make(round);
        let write = mux.peer.0.write_all(&octets);
        match tokio::time::timeout(Duration::from_secs(1), write).await {
            Ok(written) => written.unwrap(),
            Err(_) => break,
        }
        taken += octets.len();
    }
    (taken, (&mut mux.end).await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_pings_and_never_listens_is_not_read_on_and_given_up() {
    let mut mux = Accepting::start_over(settings(), 1_024);
    let (taken, end) = flood(&mut mux, |round| header(PING, SYN, 0, round)).await;
    assert!(taken < 64 * 1_024, "{taken}");
    assert!(mux.memory() < 64 * 1_024);
    assert!(matches!(end, MuxEnd::Silent(_)), "{end}");
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_opens_streams_and_never_listens_is_not_read_on_and_given_up() {
    let mut mux = Accepting::start_over(settings(), 1_024);
    let open = |round| header(UPDATE, SYN, 2 * round + 1, 0);
    let (taken, end) = flood(&mut mux, open).await;
    assert!(taken < 64 * 1_024, "{taken}");
    assert!(mux.streams() <= 100);
    assert!(matches!(end, MuxEnd::Silent(_)), "{end}");
}

#[tokio::test(start_paused = true)]
async fn streams_opened_and_reset_in_turn_do_not_pile_up() {
    let mut mux = Accepting::start_over(settings(), 1_024);
    // Drop every stream as soon as it is accepted.
    mux.opened.close();
    for round in 0..10_000 {
        let number = 2 * round + 1;
        let mut octets = header(UPDATE, SYN, number, 0);
        octets.extend(header(UPDATE, RST, number, 0));
        mux.peer.send(&octets).await;
        assert!(mux.streams() <= 100);
        assert!(mux.memory() < 64 * 1_024);
        let _ = mux.peer.octets().await;
    }
    assert_eq!(mux.peer.frames().await, []);
    assert_eq!(mux.streams(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_number_used_over_and_over_does_not_pile_up() {
    // No output is ever written, while the same stream is opened and reset repeatedly.
    let mut state = State::new(Side::Accepting { streams_max: 10 });
    let mut receiver = crate::yamux::receive::Receiver::new();
    let mut opened = Vec::new();
    for _ in 0..10_000 {
        let mut octets = header(UPDATE, SYN, 1, 0);
        octets.extend(header(UPDATE, RST, 1, 0));
        receiver.feed(&octets, &mut state, &mut opened).unwrap();
        for number in opened.drain(..) {
            state.release(number);
        }
        assert!(state.memory() < 8_192);
        drop(state.take_wakes());
    }
}

#[tokio::test(start_paused = true)]
async fn octets_that_nobody_reads_are_bounded_over_all_streams() {
    let settings = Settings {
        unread_octets_max: 100_000,
        ..settings()
    };
    let overflows = settings.overflows.clone();
    let mut mux = Accepting::start(settings);
    let mut first = mux.open(1).await;
    let mut second = mux.open(3).await;
    mux.peer.send(&data(0, 1, &vec![1; 60_000])).await;
    mux.peer.send(&data(0, 3, &vec![3; 40_000])).await;
    assert_eq!(mux.peer.frames().await, []);
    // One more byte resets its stream and frees that stream's buffer.
    mux.peer.send(&data(0, 3, &[3])).await;
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 3, 0)]);
    second.read_u8().await.unwrap_err();
    assert_eq!(overflows.get(), 1);
    // The other stream continues, and can use the freed capacity.
    mux.peer.send(&data(0, 1, &vec![1; 40_000])).await;
    let mut octets = vec![0; 100_000];
    first.read_exact(&mut octets).await.unwrap();
    assert!(octets.iter().all(|octet| *octet == 1));
    assert_eq!(mux.shared.with(|state| state.unread()), 0);
}

#[tokio::test(start_paused = true)]
async fn octets_that_the_peer_does_not_take_are_few_for_each_of_many_streams() {
    let mut mux = Accepting::start(settings());
    let mut streams = Vec::new();
    for number in (1..200).step_by(2) {
        let mut stream = mux.open(number).await;
        // The peer reads one window from each stream and grants no more.
        stream.write_all(&vec![1; 262_144]).await.unwrap();
        stream.flush().await.unwrap();
        mux.peer.frames().await;
        streams.push(stream);
    }
    let window = vec![2; 262_144];
    for stream in &mut streams {
        let more = tokio::time::timeout(Duration::from_millis(1), stream.write_all(&window));
        more.await.unwrap_err();
    }
    let memory = mux.memory();
    assert!(memory < 2 * ((2 << 20) + 100 * 4_096), "{memory}");
    // Each stream continues once its window reopens.
    for (stream, number) in streams.iter_mut().zip((1..200).step_by(2)) {
        mux.peer.send(&header(UPDATE, 0, number, 262_144)).await;
        stream.flush().await.unwrap();
        mux.peer.frames().await;
        stream.write_all(&[3; 4_096]).await.unwrap();
    }
}
