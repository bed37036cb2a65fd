//! Tests of pings and unresponsive peers.
//!
//! With `settings()`, a mux (a yamux session) pings after 30 s and waits 10 s for a response.
//! `header` and `Frame::bare` take a frame's type, flags, stream ID and length. In a ping, the
//! length field holds a token that the response echoes.

use herald_runtime::clock;

use super::*;

#[tokio::test(start_paused = true)]
async fn mux_stays_open_while_pings_are_answered() {
    let started = clock::now();
    let mut mux = AcceptingMux::start(settings());
    let _stream = mux.open(1).await;
    for token in 0..100 {
        let mut bytes = [0; HEADER_BYTES];
        mux.peer.0.read_exact(&mut bytes).await.unwrap();
        assert_eq!(parse_frames(&bytes), [Frame::bare(PING, SYN, MUX_ID, token)]);
        assert_eq!(started.elapsed().as_secs(), 30 * (u64::from(token) + 1));
        // Respond just before the timeout.
        tokio::time::sleep(Duration::from_millis(9_900)).await;
        mux.peer.send(&header(PING, ACK, MUX_ID, token)).await;
    }
    assert!(mux.end.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn unanswered_ping_closes_the_mux() {
    // Columns: the token in the peer's response, if it responds, and when the mux closes. Without a
    // response, the ping at 30 s times out at 40 s. Any data counts as a response, even the wrong
    // token 7, so then only the next ping, at 60 s, times out.
    for (answer, end_secs) in [(None, 40), (Some(7), 70)] {
        let started = clock::now();
        let mut mux = AcceptingMux::start(settings());
        let stream = mux.open(1).await;
        tokio::time::sleep(Duration::from_secs(31)).await;
        assert_eq!(mux.peer.frames().await, [Frame::bare(PING, SYN, MUX_ID, 0)]);
        if let Some(token) = answer {
            mux.peer.send(&header(PING, ACK, MUX_ID, token)).await;
        }
        let end = mux.end.await.unwrap();
        assert!(matches!(end, CloseReason::Silent(_)), "{end}");
        assert_eq!(started.elapsed().as_secs(), end_secs);
        stream.broken().await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_ping_has_its_own_timeout() {
    let settings = Settings { ping_interval: Duration::from_secs(4), ..settings() };
    let started = clock::now();
    let mut mux = AcceptingMux::start(settings);
    let mut bytes = [0; HEADER_BYTES];
    mux.peer.0.read_exact(&mut bytes).await.unwrap();
    mux.peer.send(&header(PING, ACK, MUX_ID, 0)).await;
    mux.peer.0.read_exact(&mut bytes).await.unwrap();

    // This second ping was sent at 8 s. The timeout of the first ping, which was sent at 4 s and
    // answered, must not apply to it.
    tokio::time::sleep(Duration::from_secs(9)).await;
    mux.peer.send(&header(PING, ACK, MUX_ID, 1)).await;

    // No ping is sent while another is outstanding, so the third ping is sent at 20 s.
    mux.peer.0.read_exact(&mut bytes).await.unwrap();
    assert_eq!(parse_frames(&bytes), [Frame::bare(PING, SYN, MUX_ID, 2)]);
    assert_eq!(started.elapsed().as_secs(), 20);
    assert!(mux.end.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn blocked_write_times_out() {
    let started = clock::now();
    let mut mux = AcceptingMux::start_with_buffer(settings(), 1_024);
    let mut stream = mux.open(1).await;
    // The connection buffers only 1 KiB, and the peer never reads.
    stream.write_all(&[1; 10_000]).await.unwrap();
    let end = mux.end.await.unwrap();
    assert!(matches!(end, CloseReason::Silent(_)), "{end}");
    assert_eq!(started.elapsed().as_secs(), 10);
    stream.write_all(&[1]).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn slow_reader_does_not_time_out() {
    let settings = Settings { ping_interval: Duration::from_secs(3_600), ..settings() };
    let mut mux = AcceptingMux::start_with_buffer(settings, 1_024);
    let mut stream = mux.open(1).await;
    stream.write_all(&[1; 10_000]).await.unwrap();
    let mut received = 0;
    let mut part = [0; 1_024];
    // The peer reads the payload and its header. Each read comes just before the timeout of 10 s.
    while received < 10_000 + HEADER_BYTES {
        tokio::time::sleep(Duration::from_secs(9)).await;
        received += mux.peer.0.read(&mut part).await.unwrap();
    }
    assert!(mux.end.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn blocked_write_does_not_block_reading() {
    let mut mux = AcceptingMux::start_with_buffer(settings(), 1_024);
    let mut writing = mux.open(1).await;
    let mut reading = mux.open(3).await;
    writing.write_all(&[1; 10_000]).await.unwrap();

    // The peer does not read, but its data is still received.
    for round in 0..100_u8 {
        mux.peer.send(&data(NO_FLAGS, 3, &[round; 500])).await;
        let mut bytes = [0; 500];
        reading.read_exact(&mut bytes).await.unwrap();
        assert_eq!(bytes, [round; 500]);
    }
}

#[tokio::test(start_paused = true)]
async fn peer_that_sends_data_need_not_answer_pings() {
    let mut mux = AcceptingMux::start(settings());
    let mut stream = mux.open(1).await;
    for _ in 0..60 {
        mux.peer.send(&data(NO_FLAGS, 1, b"busy")).await;
        let mut bytes = [0; 4];
        stream.read_exact(&mut bytes).await.unwrap();
        tokio::time::sleep(Duration::from_secs(9)).await;
    }
    assert!(mux.end.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_pings_is_not_pinged() {
    let mut mux = AcceptingMux::start(settings());
    for token in 0..10 {
        tokio::time::sleep(Duration::from_secs(25)).await;
        mux.peer.send(&header(PING, SYN, MUX_ID, token)).await;
        let frames = mux.peer.frames().await;
        assert_eq!(frames, [Frame::bare(PING, ACK, MUX_ID, token)]);
    }
}
