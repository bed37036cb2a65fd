//! Tests of a mux (a yamux session) whose peer violates the protocol or exceeds limits.
//!
//! `header` and `Frame::bare` take a frame's type, flags, stream ID and length field. Only in a
//! data frame is that field a length. It holds the increment of a window update, the value of a
//! ping, or the error code of a go-away.
//!
//! `data` and `Frame::data` take a frame's flags, stream ID and payload.

use super::*;
use crate::yamux::WINDOW;

fn window() -> usize {
    usize::try_from(WINDOW).unwrap()
}

#[tokio::test(start_paused = true)]
async fn exceeding_the_window_closes_the_mux() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    mux.peer.send(&data(NO_FLAGS, 1, &vec![7; window()])).await;
    assert_eq!(mux.peer.frames().await, []);

    mux.peer.send(&data(NO_FLAGS, 1, &[7])).await;
    assert_eq!(
        mux.peer.last_frames().await,
        [Frame::bare(GO_AWAY, NO_FLAGS, MUX_ID, PROTOCOL_ERROR)]
    );
    assert!(matches!(mux.end.await.unwrap(), CloseReason::Protocol(_)));

    // Data received earlier can still be read.
    let mut bytes = vec![0; window()];
    stream.read_exact(&mut bytes).await.unwrap();
    assert_eq!(bytes, vec![7; window()]);
    stream.read_u8().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn stream_zero_cannot_be_opened() {
    let mut mux = AcceptingMux::start(settings());
    mux.peer.send(&header(UPDATE, SYN, 0, 0)).await;
    assert_eq!(
        mux.peer.last_frames().await,
        [Frame::bare(GO_AWAY, NO_FLAGS, MUX_ID, PROTOCOL_ERROR)]
    );
}

#[tokio::test(start_paused = true)]
async fn window_update_that_overflows_resets_only_its_stream() {
    let mut mux = AcceptingMux::start(settings());
    let mut first = mux.open(1).await;
    let mut second = mux.open(3).await;

    mux.peer.send(&header(UPDATE, NO_FLAGS, 1, u32::MAX)).await;
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 1, 0)]);
    let error = first.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    second.write_all(b"lives").await.unwrap();
    assert_eq!(mux.peer.frames().await, [Frame::data(NO_FLAGS, 3, b"lives")]);
}

#[tokio::test(start_paused = true)]
async fn a_stream_may_be_opened_with_a_larger_window() {
    let mut mux = AcceptingMux::start(settings());
    // The SYN enlarges the window by 10 bytes, so only 10 of the 11 extra bytes below can be sent.
    mux.peer.send(&header(UPDATE, SYN, 1, 10)).await;
    let mut stream = mux.accept().await;
    stream.write_all(&vec![1; window()]).await.unwrap();
    stream.write_all(&[2; 11]).await.unwrap();
    assert_eq!(payload_bytes(&mux.peer.frames().await), window() + 10);
}

#[tokio::test(start_paused = true)]
async fn data_for_unknown_streams_is_discarded_without_buffering() {
    let mut mux = AcceptingMux::start(settings());
    // 5 MB are announced, and no memory is reserved for them.
    mux.peer.send(&header(DATA, NO_FLAGS, 99, 5_000_000)).await;
    for _ in 0..500 {
        mux.peer.send(&[1; 10_000]).await;
        assert!(mux.memory() < 1_000);
    }
    // The parser has found the end of the payload, so the next frame opens a stream as usual.
    let _stream = mux.open(1).await;
}

#[tokio::test(start_paused = true)]
async fn new_streams_are_reset_while_the_stream_limit_is_reached() {
    let settings = Settings { max_streams: 2, ..settings() };
    let mut mux = AcceptingMux::start(settings);
    let first = mux.open(1).await;
    let mut second = mux.open(3).await;

    mux.peer.send(&data(SYN, 5, b"request")).await;
    mux.peer.send(&data(NO_FLAGS, 5, b"more of it")).await;
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 5, 0)]);
    second.write_all(b"lives").await.unwrap();
    assert_eq!(mux.peer.frames().await, [Frame::data(NO_FLAGS, 3, b"lives")]);

    drop(first);
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 1, 0)]);
    let _third = mux.open(7).await;
}

#[tokio::test(start_paused = true)]
async fn accepting_side_cannot_open_streams() {
    // Here the peer is the accepting side, and the mux under test resets the peer's stream.
    let mut mux = OpeningMux::start();
    mux.peer.send(&data(SYN, 2, b"request")).await;
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 2, 0)]);
    assert!(!mux.opener.is_closed());
}

/// Floods the mux with the frames that `make` builds, without ever reading from it. Returns the
/// number of bytes that the mux accepted, and the reason why it closed.
async fn flood(
    mux: &mut AcceptingMux,
    mut make: impl FnMut(u32) -> Vec<u8>,
) -> (usize, CloseReason) {
    let mut accepted = 0;
    for round in 0..100_000 {
        let bytes = make(round);
        let write = mux.peer.0.write_all(&bytes);
        match tokio::time::timeout(Duration::from_secs(1), write).await {
            Ok(written) => written.unwrap(),
            Err(_) => break,
        }
        accepted += bytes.len();
    }
    (accepted, (&mut mux.end).await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn ping_flood_pauses_reading_and_times_out() {
    let mut mux = AcceptingMux::start_with_buffer(settings(), 1_024);
    let (accepted, end) = flood(&mut mux, |round| header(PING, SYN, MUX_ID, round)).await;
    assert!(accepted < 64 * 1_024, "{accepted}");
    assert!(mux.memory() < 64 * 1_024);
    assert!(matches!(end, CloseReason::Silent(_)), "{end}");
}

#[tokio::test(start_paused = true)]
async fn syn_flood_pauses_reading_and_times_out() {
    let mut mux = AcceptingMux::start_with_buffer(settings(), 1_024);
    let open = |round| header(UPDATE, SYN, 2 * round + 1, 0);
    let (accepted, end) = flood(&mut mux, open).await;
    assert!(accepted < 64 * 1_024, "{accepted}");
    assert!(mux.streams() <= settings().max_streams);
    assert!(matches!(end, CloseReason::Silent(_)), "{end}");
}

#[tokio::test(start_paused = true)]
async fn opened_and_reset_streams_do_not_accumulate() {
    let mut mux = AcceptingMux::start_with_buffer(settings(), 1_024);
    // Close the channel that receives accepted streams, so that each stream is dropped at once.
    mux.opened.close();
    for round in 0..10_000 {
        let stream_id = 2 * round + 1;
        let mut bytes = header(UPDATE, SYN, stream_id, 0);
        bytes.extend(header(UPDATE, RST, stream_id, 0));
        mux.peer.send(&bytes).await;
        assert!(mux.streams() <= settings().max_streams);
        assert!(mux.memory() < 64 * 1_024);
        mux.peer.read_until_idle().await;
    }
    assert_eq!(mux.peer.frames().await, []);
    assert_eq!(mux.streams(), 0);
}

#[tokio::test(start_paused = true)]
async fn reused_stream_id_does_not_accumulate_state() {
    // No output is ever written, while the same stream is opened and reset repeatedly.
    let mut state = MuxState::new(Side::Accepting { max_streams: 10 });
    let mut parser = crate::yamux::receive::FrameParser::new();
    let mut opened = Vec::new();
    for _ in 0..10_000 {
        let mut bytes = header(UPDATE, SYN, 1, 0);
        bytes.extend(header(UPDATE, RST, 1, 0));
        parser.feed(&bytes, &mut state, &mut opened).unwrap();
        for stream_id in opened.drain(..) {
            state.release(stream_id);
        }
        assert!(state.memory() < 8_192);
        drop(state.take_wakes());
    }
}

#[tokio::test(start_paused = true)]
async fn unread_bytes_are_bounded_across_streams() {
    let settings = Settings { max_unread_bytes: 100_000, ..settings() };
    let overflows = settings.overflows.clone();
    let mut mux = AcceptingMux::start(settings);
    let mut first = mux.open(1).await;
    let mut second = mux.open(3).await;
    mux.peer.send(&data(NO_FLAGS, 1, &vec![1; 60_000])).await;
    mux.peer.send(&data(NO_FLAGS, 3, &vec![3; 40_000])).await;
    assert_eq!(mux.peer.frames().await, []);

    // One more byte exceeds the limit. The stream that receives it is reset and its buffer is
    // freed.
    mux.peer.send(&data(NO_FLAGS, 3, &[3])).await;
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 3, 0)]);
    second.read_u8().await.unwrap_err();
    assert_eq!(overflows.get(), 1);

    // The other stream continues, and can use the freed capacity.
    mux.peer.send(&data(NO_FLAGS, 1, &vec![1; 40_000])).await;
    let mut bytes = vec![0; 100_000];
    first.read_exact(&mut bytes).await.unwrap();
    assert!(bytes.iter().all(|byte| *byte == 1));
    assert_eq!(mux.shared.with(|state| state.unread()), 0);
}

#[tokio::test(start_paused = true)]
async fn unsent_bytes_are_bounded_across_streams() {
    let mut mux = AcceptingMux::start(settings());
    let mut streams = Vec::new();
    // Open 100 streams, with odd IDs.
    for stream_id in (1..200).step_by(2) {
        let mut stream = mux.open(stream_id).await;
        // Use up the stream's window. The peer reads the data but sends no window update.
        stream.write_all(&vec![1; window()]).await.unwrap();
        stream.flush().await.unwrap();
        mux.peer.frames().await;
        streams.push(stream);
    }

    let excess = vec![2; window()];
    for stream in &mut streams {
        let write = tokio::time::timeout(Duration::from_millis(1), stream.write_all(&excess));
        write.await.unwrap_err();
    }
    let memory = mux.memory();
    // These two values mirror `CONGESTION_THRESHOLD_BYTES` and `MAX_UNSENT_BYTES_CONGESTED`: once
    // the mux has 2 MiB unsent, each stream may buffer only 4 KiB.
    let congestion_threshold = 2 << 20;
    let congested_stream_limit = 4_096;
    let max_unsent = congestion_threshold + streams.len() * congested_stream_limit;
    // A queue may allocate twice its length.
    assert!(memory < 2 * max_unsent, "{memory}");

    // Each stream continues once its window reopens.
    for (stream, stream_id) in streams.iter_mut().zip((1..200).step_by(2)) {
        mux.peer.send(&header(UPDATE, NO_FLAGS, stream_id, WINDOW)).await;
        stream.flush().await.unwrap();
        mux.peer.frames().await;
        stream.write_all(&[3; 4_096]).await.unwrap();
    }
}
