//! Tests of operations on the stream handles of a mux (a yamux session), and of the frames that the
//! peer sees as a result.
//!
//! `header` and `Frame::bare` take a frame's type, flags, stream ID and length. `data` and
//! `Frame::data` take its flags, stream ID and payload.
//!
//! A stream *lingers* if it has been shut down and dropped locally, but the peer has not sent FIN
//! yet.

use herald_runtime::clock;

use super::*;
use crate::yamux::{WINDOW, serve};

#[tokio::test(start_paused = true)]
async fn response_is_sent_after_the_peers_fin() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    mux.peer.send(&data(FIN, 1, b"request")).await;
    let mut request = Vec::new();
    stream.read_to_end(&mut request).await.unwrap();
    assert_eq!(request, b"request");

    stream.write_all(b"answer").await.unwrap();
    stream.shutdown().await.unwrap();
    let expected = [Frame::data(NO_FLAGS, 1, b"answer"), Frame::bare(UPDATE, FIN, 1, 0)];
    assert_eq!(mux.peer.frames().await, expected);

    drop(stream);
    // Both sides have sent FIN, so nothing more is sent or retained.
    assert_eq!(mux.peer.frames().await, []);
    assert_eq!(mux.streams(), 0);
}

#[tokio::test(start_paused = true)]
async fn dropping_an_open_stream_resets_it() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    mux.peer.send(&data(NO_FLAGS, 1, b"request")).await;
    stream.read_u8().await.unwrap();
    drop(stream);
    assert_eq!(mux.peer.frames().await, [Frame::bare(UPDATE, RST, 1, 0)]);
    assert_eq!(mux.streams(), 0);
    assert!(mux.memory() < 1_000);

    // Frames that were already in flight are ignored.
    mux.peer.send(&data(NO_FLAGS, 1, b"more")).await;
    mux.peer.send(&header(UPDATE, FIN, 1, 0)).await;
    assert_eq!(mux.peer.frames().await, []);
}

#[tokio::test(start_paused = true)]
async fn half_closed_stream_lingers_until_the_peers_fin() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    stream.write_all(b"error").await.unwrap();
    stream.shutdown().await.unwrap();
    drop(stream);

    // A reset would discard the response if the peer has not read it yet.
    let expected = [Frame::data(NO_FLAGS, 1, b"error"), Frame::bare(UPDATE, FIN, 1, 0)];
    assert_eq!(mux.peer.frames().await, expected);
    assert_eq!(mux.streams(), 1);
    mux.peer.send(&header(UPDATE, FIN, 1, 0)).await;
    assert_eq!(mux.peer.frames().await, []);
    assert_eq!(mux.streams(), 0);
}

#[tokio::test(start_paused = true)]
async fn lingering_stream_discards_data_and_is_reset_once_its_window_is_used_up() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    mux.peer.send(&data(NO_FLAGS, 1, b"unread")).await;
    stream.shutdown().await.unwrap();
    drop(stream);

    // A reset now might stop the peer from reading what we sent earlier.
    mux.peer.send(&data(NO_FLAGS, 1, b"more")).await;
    let expected = [Frame::bare(UPDATE, FIN, 1, 0)];
    assert_eq!(mux.peer.frames().await, expected);
    assert_eq!(mux.streams(), 1);
    assert!(mux.memory() < 1_000);

    // Ten bytes of the window have been used: "unread" and "more".
    let rest = usize::try_from(WINDOW).unwrap() - 10;
    mux.peer.send(&data(NO_FLAGS, 1, &vec![1; rest])).await;
    let expected = [Frame::bare(UPDATE, RST, 1, 0)];
    assert_eq!(mux.peer.frames().await, expected);
    assert_eq!(mux.streams(), 0);
}

#[tokio::test(start_paused = true)]
async fn data_frame_with_fin_closes_a_lingering_stream() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    stream.shutdown().await.unwrap();
    drop(stream);
    mux.peer.send(&data(FIN, 1, b"last")).await;
    let expected = [Frame::bare(UPDATE, FIN, 1, 0)];
    assert_eq!(mux.peer.frames().await, expected);
    assert_eq!(mux.streams(), 0);
}

#[tokio::test(start_paused = true)]
async fn data_after_fin_resets_the_stream() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    let mut other = mux.open(3).await;
    mux.peer.send(&data(FIN, 1, b"last")).await;
    mux.peer.send(&data(NO_FLAGS, 1, b"more")).await;
    let expected = [Frame::bare(UPDATE, RST, 1, 0)];
    assert_eq!(mux.peer.frames().await, expected);
    stream.read_u8().await.unwrap_err();
    other.write_all(b"lives").await.unwrap();
    assert_eq!(mux.peer.frames().await, [Frame::data(NO_FLAGS, 3, b"lives")]);
}

#[tokio::test(start_paused = true)]
async fn lingering_streams_are_bounded() {
    let mut mux = AcceptingMux::start(settings());
    for number in 0..1_000 {
        let mut stream = mux.open(2 * number + 1).await;
        stream.shutdown().await.unwrap();
        drop(stream);
        let received = mux.peer.frames().await;
        assert_eq!(received[0], Frame::bare(UPDATE, FIN, 2 * number + 1, 0));
        // Beyond 256 lingering streams, each new one causes a second frame, which resets a stream.
        assert_eq!(received.len(), if number < 256 { 1 } else { 2 });
    }
    assert_eq!(mux.streams(), 256);
}

#[tokio::test(start_paused = true)]
async fn peer_reset_wakes_all_waiters() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    let first = stream.broken();
    let second = stream.broken();
    mux.peer.send(&data(NO_FLAGS, 1, b"request")).await;
    mux.peer.send(&header(UPDATE, FIN, 1, 0)).await;

    // FIN alone does not break the stream.
    let early = tokio::time::timeout(Duration::from_secs(1), stream.broken());
    early.await.unwrap_err();

    mux.peer.send(&header(UPDATE, RST, 1, 0)).await;
    tokio::join!(first, second);
    stream.broken().await;
    let error = stream.write_all(b"answer").await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    assert_eq!(error.to_string(), "connection reset");
    drop(stream);
    assert_eq!(mux.peer.frames().await, []);
    assert_eq!(mux.streams(), 0);
}

#[tokio::test(start_paused = true)]
async fn closing_the_connection_breaks_all_streams() {
    let mut mux = AcceptingMux::start(settings());
    let mut first = mux.open(1).await;
    let second = mux.open(3).await;
    mux.peer.send(&data(NO_FLAGS, 1, b"request")).await;

    drop(mux.peer);
    assert!(matches!(mux.end.await.unwrap(), CloseReason::Closed));
    first.broken().await;
    second.broken().await;
    let mut request = Vec::new();
    let error = first.read_to_end(&mut request).await.unwrap_err();
    assert_eq!(request, b"request");
    assert_eq!(error.to_string(), "EOF");
    first.write_all(b"answer").await.unwrap_err();
    first.shutdown().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn dropping_a_mux_breaks_its_streams() {
    let (mux_end, peer_end) = duplex(1_024);
    let mut peer = Peer(peer_end);
    peer.send(&header(UPDATE, SYN, 1, 0)).await;
    let (sender, mut opened) = mpsc::channel(1);
    let serving = serve(mux_end, settings(), move |stream| {
        sender.try_send(stream).unwrap();
    });
    // The timeout drops the future, and with it the mux.
    let timeout = tokio::time::timeout(Duration::from_secs(1), serving);
    assert!(timeout.await.is_err(), "the mux should run until it is dropped");
    opened.recv().await.unwrap().broken().await;
}

#[tokio::test(start_paused = true)]
async fn window_reopens_on_read_not_on_receive() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    let half = usize::try_from(WINDOW / 2).unwrap();
    mux.peer.send(&data(NO_FLAGS, 1, &vec![1; 2 * half])).await;
    assert_eq!(mux.peer.frames().await, []);

    // A window update is sent once half of the window has been read.
    let mut bytes = vec![0; half - 1];
    stream.read_exact(&mut bytes).await.unwrap();
    assert_eq!(mux.peer.frames().await, []);
    stream.read_u8().await.unwrap();
    let expected = [Frame::bare(UPDATE, NO_FLAGS, 1, WINDOW / 2)];
    assert_eq!(mux.peer.frames().await, expected);
}

#[tokio::test(start_paused = true)]
async fn write_beyond_the_window_waits_for_an_update() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    let mut other = mux.open(3).await;
    let tasks = Tasks::new();
    tasks.spawn(async move {
        stream.write_all(&vec![1; 400_000]).await.unwrap();
        stream.shutdown().await.unwrap();
    });

    let received = mux.peer.frames().await;
    assert_eq!(payload_bytes(&received), usize::try_from(WINDOW).unwrap());

    // The blocked stream does not block others.
    other.write_all(b"other").await.unwrap();
    assert_eq!(mux.peer.frames().await, [Frame::data(NO_FLAGS, 3, b"other")]);

    mux.peer.send(&header(UPDATE, NO_FLAGS, 1, 200_000)).await;
    let received = mux.peer.frames().await;
    assert_eq!(payload_bytes(&received), 400_000 - usize::try_from(WINDOW).unwrap());
    assert_eq!(received.last(), Some(&Frame::bare(UPDATE, FIN, 1, 0)));
}

#[tokio::test(start_paused = true)]
async fn syn_is_sent_with_the_first_data() {
    let mut mux = OpeningMux::start();
    let mut stream = mux.opener.open().unwrap();
    let _unused = mux.opener.open().unwrap();
    assert_eq!(mux.peer.frames().await, []);
    stream.write_all(b"request").await.unwrap();
    assert_eq!(mux.peer.frames().await, [Frame::data(SYN, 1, b"request")]);

    mux.peer.send(&header(UPDATE, ACK, 1, 0)).await;
    mux.peer.send(&data(NO_FLAGS, 1, b"answer")).await;
    let mut answer = [0; 6];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"answer");

    stream.write_all(b"another").await.unwrap();
    assert_eq!(mux.peer.frames().await, [Frame::data(NO_FLAGS, 1, b"another")]);
}

#[tokio::test(start_paused = true)]
async fn unused_stream_closes_without_frames() {
    // A Consul server closes the whole mux if a stream is opened and closed without data.
    let mut mux = OpeningMux::start();
    drop(mux.opener.open().unwrap());
    let mut stream = mux.opener.open().unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    drop(stream);
    assert_eq!(mux.peer.frames().await, []);

    let mut third = mux.opener.open().unwrap();
    third.write_all(b"request").await.unwrap();
    // The two unused streams took the IDs 1 and 3.
    assert_eq!(mux.peer.frames().await, [Frame::data(SYN, 5, b"request")]);
}

#[tokio::test(start_paused = true)]
async fn go_away_keeps_open_streams_and_rejects_new_ones() {
    let mut mux = OpeningMux::start();
    let mut stream = mux.opener.open().unwrap();
    stream.write_all(b"request").await.unwrap();

    mux.peer.send(&header(GO_AWAY, NO_FLAGS, MUX_ID, 0)).await;
    mux.peer.send(&data(ACK, 1, b"answer")).await;
    let mut answer = [0; 6];
    stream.read_exact(&mut answer).await.unwrap();
    assert!(mux.opener.is_closed());
    mux.opener.open().unwrap_err();
    stream.write_all(b"more").await.unwrap();
    stream.flush().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn mux_closes_when_its_last_opener_and_stream_are_dropped() {
    let OpeningMux { mut peer, opener, _tasks } = OpeningMux::start();
    let mut stream = opener.clone().open().unwrap();
    drop(opener);
    stream.write_all(b"request").await.unwrap();
    assert_eq!(peer.frames().await, [Frame::data(SYN, 1, b"request")]);

    stream.write_all(b"last").await.unwrap();
    stream.shutdown().await.unwrap();
    drop(stream);
    // All data is sent before the connection closes.
    let expected = [Frame::data(NO_FLAGS, 1, b"last"), Frame::bare(UPDATE, FIN, 1, 0)];
    assert_eq!(peer.last_frames().await, expected);
}

#[tokio::test(start_paused = true)]
async fn exhausted_stream_ids_are_an_error() {
    let mut state = MuxState::new(Side::Opening);
    let mut last = 0;
    for _ in 0..10 {
        last = state.open().unwrap();
    }
    // The opening side uses odd IDs, so the tenth is 19.
    assert_eq!(last, 19);

    state.skip_to(u32::MAX);
    assert_eq!(state.open().unwrap(), u32::MAX);
    state.open().unwrap_err();
    assert!(state.is_closed());
}

#[tokio::test(start_paused = true)]
async fn shutdown_completes_once_fin_is_sent() {
    let started = clock::now();
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    let before = started.elapsed();

    // Shut down in a separate task, so that only the mux can wake it.
    let (done, wait_until_done) = oneshot::channel();
    let tasks = Tasks::new();
    tasks.spawn(async move {
        stream.shutdown().await.unwrap();
        done.send(()).unwrap();
    });

    wait_until_done.await.unwrap();
    // The paused clock has not advanced, so no timer was needed to wake the task.
    assert_eq!(started.elapsed(), before);
}

#[tokio::test(start_paused = true)]
async fn streams_are_interleaved() {
    let mut mux = AcceptingMux::start(settings());
    let mut first = mux.open(1).await;
    let mut second = mux.open(3).await;

    // Both writes are buffered before the driver runs.
    first.write_all(&vec![1; 50_000]).await.unwrap();
    second.write_all(&vec![1; 50_000]).await.unwrap();
    let received = mux.peer.frames().await;
    let order: Vec<u32> = received.iter().map(|frame| frame.stream).collect();
    // Each stream needs four frames of at most 16 KiB.
    assert_eq!(order, [1, 3, 1, 3, 1, 3, 1, 3]);
}

#[tokio::test(start_paused = true)]
async fn idle_connections_have_no_buffers() {
    let (mux_end, peer_end) = duplex(1 << 20);
    let mut peer = Peer(peer_end);
    let side = Side::Accepting { max_streams: 10 };
    let shared = Arc::new(Shared::new(MuxState::new(side)));
    let mut driver = Driver::new(mux_end, settings(), shared);
    peer.send(&data(SYN, 1, b"request")).await;
    let mut streams = Vec::new();

    // The first run accepts the stream, and the second run sends the data written after the first.
    for _ in 0..2 {
        let run = driver.run(|stream| streams.push(stream));
        let timeout = tokio::time::timeout(Duration::from_secs(1), run);
        assert!(timeout.await.is_err(), "the mux should stay open");
        streams[0].write_all(&vec![1; 50_000]).await.unwrap();
    }

    assert_eq!(payload_bytes(&peer.frames().await), 50_000);
    assert_eq!(driver.memory(), 0);
}

#[tokio::test(start_paused = true)]
async fn idle_streams_have_no_buffers() {
    let settings = Settings { max_streams: 10_000, ..settings() };
    let mut mux = AcceptingMux::start(settings);
    let mut streams = Vec::new();
    for number in 0..10_000 {
        mux.peer.send(&data(SYN, 2 * number + 1, b"request")).await;
        let mut stream = mux.accept().await;
        let mut request = [0; 7];
        stream.read_exact(&mut request).await.unwrap();
        stream.write_all(b"answer").await.unwrap();
        stream.flush().await.unwrap();
        streams.push(stream);
        // Read the responses now and then, so that the connection's buffer stays small.
        if number % 1_000 == 0 {
            mux.peer.read_until_idle().await;
        }
    }
    mux.peer.read_until_idle().await;

    assert_eq!(mux.streams(), 10_000);
    assert!(mux.memory() < 1_000, "{}", mux.memory());
    let state_bytes = std::mem::size_of::<crate::yamux::stream_state::StreamState>();
    assert!(state_bytes <= 192, "{state_bytes}");
}
