//! Tests of sequential and concurrent calls.
//!
//! Bodies are msgpack: `\x80` is an empty map, and `\x05` is the number 5.
//! `frame(kind, flags, stream, payload)` encodes a yamux frame. A call to `Test.Park` never
//! completes.

use super::*;
use crate::connection::Identity;
use crate::serve::{CallTransport, StreamPermit};

/// Opens a yamux session (a mux) and sends `requests` on its first stream.
async fn open_mux(listener: &TestListener, requests: &[u8]) -> TcpStream {
    let mut stream = listener.connect(&[protocol::MUX]).await;
    stream.write_all(&frame(DATA, SYN, 1, requests)).await.unwrap();
    stream
}

#[tokio::test]
async fn pipelined_requests_are_answered_in_order() {
    let listener = TestListener::start(config());
    // Columns: the method, the expected error, and the body of both request and response.
    let calls = [
        ("Test.Echo", "", &b"\x01"[..]),
        ("Test.Fail", "no such node", b"\x80"),
        ("Test.Echo", "", b"\x93\x01\x02\x03"),
    ];
    let mut requests = Vec::new();
    let mut responses = Vec::new();
    for (sequence, (method, error, body)) in (7..).zip(calls) {
        requests.extend(request(sequence, method, body));
        responses.extend(response(sequence, method, error, body));
    }

    let mut plain = listener.connect(&[protocol::RPC]).await;
    plain.write_all(&requests).await.unwrap();
    assert_eq!(read_bytes(&mut plain, responses.len()).await, responses);

    // Send the same requests again, one byte at a time.
    for byte in &requests {
        plain.write_all(&[*byte]).await.unwrap();
    }
    assert_eq!(read_bytes(&mut plain, responses.len()).await, responses);
    // The three calls, of which one fails, were each made twice.
    assert_eq!(listener.metrics.calls.get(), 6);
    assert_eq!(listener.metrics.failures.get(), 2);

    plain.shutdown().await.unwrap();
    assert_eq!(read_until_closed(&mut plain).await, b"");
}

#[tokio::test]
async fn half_closed_caller_still_gets_its_response() {
    let listener = TestListener::start(config());
    let call = request(1, "Test.Echo", b"\x05");
    let expected = response(1, "Test.Echo", "", b"\x05");
    let mut stream = listener.connect(&[protocol::MUX]).await;
    stream.write_all(&frame(DATA, SYN | FIN, 1, &call)).await.unwrap();
    assert_eq!(next_frame(&mut stream).await, Frame::data(1, expected.clone()));
    assert_eq!(next_frame(&mut stream).await, Frame::fin(1));

    let mut plain = listener.connect(&[protocol::RPC]).await;
    plain.write_all(&call).await.unwrap();
    plain.shutdown().await.unwrap();
    assert_eq!(read_until_closed(&mut plain).await, expected);
}

#[tokio::test]
async fn unknown_method_closes_only_its_stream() {
    let listener = TestListener::start(config());
    let error = "rpc: can't find method No.No";
    let mut calls = request(1, "No.No", b"\x80");
    // The request after the unknown method is not served, and does not cause the error response to
    // be lost.
    calls.extend(request(2, "Test.Echo", b"\x80"));
    let expected = response(1, "No.No", error, b"\x80");
    let mut stream = open_mux(&listener, &calls).await;
    assert_eq!(next_frame(&mut stream).await, Frame::data(1, expected.clone()));
    assert_eq!(next_frame(&mut stream).await, Frame::fin(1));

    let other = frame(DATA, SYN, 3, &request(1, "Test.Echo", b"\x05"));
    stream.write_all(&other).await.unwrap();
    let echoed = response(1, "Test.Echo", "", b"\x05");
    assert_eq!(next_frame(&mut stream).await, Frame::data(3, echoed));

    let mut plain = listener.connect(&[protocol::RPC]).await;
    plain.write_all(&calls).await.unwrap();
    assert_eq!(read_until_closed(&mut plain).await, expected);
}

#[tokio::test]
async fn malformed_or_oversized_request_is_reported_and_closes_its_stream() {
    let listener = TestListener::start(config());
    for (body, reason) in [
        (&b"\xc1"[..], "byte 0xc1 does not begin a value"),
        // The headers of a string and of a map, each with a length of 2^32 - 1.
        (b"\xdb\xff\xff\xff\xff", "value is longer than 1048576 bytes"),
        (b"\xdf\xff\xff\xff\xff", "value is longer than 1048576 bytes"),
    ] {
        let call = request(3, "Test.Echo", body);
        let error = format!("codec.decoder: {reason}");
        let expected = response(3, "Test.Echo", &error, b"\x80");
        let mut stream = open_mux(&listener, &call).await;
        assert_eq!(next_frame(&mut stream).await, Frame::data(1, expected.clone()));
        assert_eq!(next_frame(&mut stream).await, Frame::fin(1));

        let mut plain = listener.connect(&[protocol::RPC]).await;
        plain.write_all(&call).await.unwrap();
        assert_eq!(read_until_closed(&mut plain).await, expected);
    }

    // Without a valid header, there is no call to respond to.
    let mut plain = listener.connect(&[protocol::RPC]).await;
    plain.write_all(b"\xdb\xff\xff\xff\xff").await.unwrap();
    assert_eq!(read_until_closed(&mut plain).await, b"");
}

#[tokio::test]
async fn calls_are_cancelled_with_their_stream_mux_or_connection() {
    let mut listener = TestListener::start(config());
    let park = request(1, "Test.Park", b"\x80");
    let mut stream = open_mux(&listener, &park).await;
    stream.write_all(&frame(DATA, SYN, 3, &park)).await.unwrap();
    listener.wait_for_parked(2).await;

    // Resetting a stream cancels its call.
    stream.write_all(&frame(UPDATE, RST, 1, b"")).await.unwrap();
    listener.wait_for_parked(1).await;
    assert_eq!(listener.metrics.abandoned.get(), 1);

    // FIN does not cancel a call, because the peer may still read the response.
    stream.write_all(&frame(UPDATE, FIN, 3, b"")).await.unwrap();
    let echo = frame(DATA, SYN, 5, &request(1, "Test.Echo", b"\x05"));
    stream.write_all(&echo).await.unwrap();
    // Frames are handled in order, so the response to the echo shows that the FIN has been handled.
    next_frame(&mut stream).await;
    assert_eq!(*listener.parked.borrow(), 1);

    // Closing the mux cancels its calls.
    drop(stream);
    listener.wait_for_parked(0).await;

    // Resetting a connection cancels its call.
    let mut plain = listener.connect(&[protocol::RPC]).await;
    plain.write_all(&park).await.unwrap();
    listener.wait_for_parked(1).await;
    // With a linger time of zero, closing the socket sends a TCP reset.
    plain.set_options(|socket| socket.set_linger(Some(Duration::ZERO)).unwrap());
    drop(plain);
    listener.wait_for_parked(0).await;
    // One call was cancelled with its stream, one with its mux and one with its connection.
    assert_eq!(listener.metrics.abandoned.get(), 3);
}

#[tokio::test]
async fn service_panic_resets_only_its_stream() {
    let mut listener = TestListener::start(config());
    let mut stream = open_mux(&listener, &request(1, "Test.Park", b"\x80")).await;
    listener.wait_for_parked(1).await;

    let panics = frame(DATA, SYN, 3, &request(1, "Test.Panic", b"\x80"));
    stream.write_all(&panics).await.unwrap();
    assert_eq!(next_frame(&mut stream).await, Frame::reset(3));
    let echo = frame(DATA, SYN, 5, &request(1, "Test.Echo", b"\x05"));
    stream.write_all(&echo).await.unwrap();
    let echoed = response(1, "Test.Echo", "", b"\x05");
    assert_eq!(next_frame(&mut stream).await, Frame::data(5, echoed));
    assert_eq!(*listener.parked.borrow(), 1);

    let mut plain = listener.connect(&[protocol::RPC]).await;
    let panics = request(1, "Test.Panic", b"\x80");
    plain.write_all(&panics).await.unwrap();
    assert_eq!(read_until_closed(&mut plain).await, b"");
    listener.assert_responsive().await;
}

#[tokio::test]
async fn snapshot_connection_is_answered_once_and_closed() {
    let listener = TestListener::start(config());
    let mut stream = listener.connect(&[protocol::SNAPSHOT]).await;
    // The request is `{"Op": 0}`, and the test service responds with `[1, request]`.
    stream.write_all(b"\x81\xa2Op\x00").await.unwrap();
    assert_eq!(read_until_closed(&mut stream).await, b"\x92\x01\x81\xa2Op\x00");

    // Data after the request does not cause the response to be lost.
    let mut stream = listener.connect(&[protocol::SNAPSHOT]).await;
    let archive = [&b"\x81\xa2Op\x01"[..], &vec![0; 1 << 18]].concat();
    stream.write_all(&archive).await.unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(read_until_closed(&mut stream).await, b"\x92\x01\x81\xa2Op\x01");
}

#[tokio::test]
async fn large_responses_arrive_intact() {
    let listener = TestListener::start(config());
    let mut plain = listener.connect(&[protocol::RPC]).await;
    // `Test.Large` responds with as many MiB as its body says.
    plain.write_all(&request(1, "Test.Large", b"\x05")).await.unwrap();
    let expected = response(1, "Test.Large", "", &large_value(b"\x05"));
    assert!(read_bytes(&mut plain, expected.len()).await == expected);
}

#[tokio::test]
async fn waiting_call_uses_little_memory() {
    let listener = TestListener::start(config());
    let peer = SocketAddr::from(([127, 0, 0, 1], 1));
    let context = listener.server.peer_context(peer, Identity::Unverified);
    let (_near, far) = duplex(100);
    let reserve = listener.server.reserved_streams.for_address(peer.ip());
    let permit = StreamPermit::acquire(&context.streams, &reserve).unwrap();
    let mut transport = CallTransport::Stream(permit);
    let serving = listener.server.calls.serve(far, &context, &mut transport);
    // A stream with a waiting call uses memory for this future and for its request. The runtime and
    // the mux add about the same amount again.
    let bytes = size_of_val(&serving);
    assert!(bytes < 1_200, "{bytes}");
}

#[tokio::test]
async fn drain_keeps_calls_in_flight_and_refuses_new_ones_before_they_are_sent() {
    let mut listener = TestListener::start(config());
    let pool = crate::Pool::new(crate::PoolConfig::default(), &Metrics::new(), &listener.tasks);
    let address = listener.address;
    let deadline = crate::test_server::far_deadline();
    let call = |method| pool.call(address, method, &[0x80], deadline);
    let mut parked = Box::pin(call("Test.Park"));
    tokio::select! {
        result = &mut parked => panic!("{result:?}"),
        () = listener.wait_for_parked(1) => {}
    }

    // The drain starts when the `select!` below first polls it, and must not end while the parked
    // call is in flight.
    let timeouts = crate::DrainTimeouts { disconnect: Duration::MAX, calls: Duration::MAX };
    let mut drained = std::pin::pin!(listener.drain.run(timeouts));
    // Calls succeed until the pool learns of the drain, so repeat until one fails. The error must
    // be `Connect`, which means that nothing was sent.
    let refused = async {
        loop {
            if let Err(error) = call("Test.Echo").await {
                return error;
            }
        }
    };
    tokio::select! {
        biased;
        () = &mut drained => panic!("a call is still in flight"),
        result = &mut parked => panic!("{result:?}"),
        error = refused => assert!(matches!(error, crate::CallError::Connect { .. }), "{error}"),
    }

    // Cancelling the last call closes the mux, which ends the drain.
    drop(parked);
    drained.await;
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_a_slow_write_but_not_for_a_blocking_query() {
    let mut listener = TestListener::start(config());
    let mut query = listener.duplex(&[protocol::RPC]).await;
    query.write_all(&request(1, "Test.Park", b"\x80")).await.unwrap();
    let mut write = listener.duplex(&[protocol::RPC]).await;
    write.write_all(&request(1, "Test.Slow", b"\x2a")).await.unwrap();
    listener.wait_for_parked(2).await;

    let timeouts = crate::DrainTimeouts { disconnect: SLOW_CALL_TIME / 4, calls: Duration::MAX };
    tokio::time::timeout(2 * SLOW_CALL_TIME, listener.server.drain.run(timeouts)).await.unwrap();
    listener.tasks.stop(TIMEOUT).await;

    let expected = response(1, "Test.Slow", "", b"\x2a");
    assert_eq!(read_bytes(&mut write, expected.len()).await, expected);
}
