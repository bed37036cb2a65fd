//! Tests of rejected connections and resource limits.
//!
//! `frame(kind, flags, stream, payload)` encodes a yamux frame. `Test.Large` responds with as many
//! MiB as its one-byte body says, and a call to `Test.Park` never completes. Bodies are msgpack:
//! `\x80` is an empty map, and `\x05` is the number 5.

use std::sync::atomic::Ordering;

use super::*;

/// Returns how many connections were rejected for `reason`.
fn rejected_count(listener: &TestListener, reason: RejectReason) -> u64 {
    listener.metrics.rejected.with([reason.into()]).get()
}

#[tokio::test]
async fn unsupported_protocols_are_closed_and_counted() {
    let listener = TestListener::start(config());
    for (protocol_byte, reason) in [
        (protocol::CONSUL_RAFT, RejectReason::ForeignRaft),
        (0x02, RejectReason::ProtocolByte),
        (protocol::TLS, RejectReason::Tls),
        (0x06, RejectReason::ProtocolByte),
        // This listener issues no certificates and has no handler for subscriptions.
        (protocol::AUTO_ENCRYPT, RejectReason::ProtocolByte),
        (protocol::SUBSCRIBE, RejectReason::ProtocolByte),
        // This byte starts a TLS handshake that no protocol byte has announced.
        (0x16, RejectReason::ProtocolByte),
        // This listener has no Raft handler.
        (protocol::RAFT, RejectReason::ProtocolByte),
        (0xff, RejectReason::ProtocolByte),
    ] {
        let before = rejected_count(&listener, reason);
        let mut stream = listener.connect(&[protocol_byte]).await;
        assert_eq!(read_until_closed(&mut stream).await, b"");
        assert_eq!(rejected_count(&listener, reason), before + 1, "{protocol_byte}");
    }

    let listener = TestListener::start(Config { tls_only: true, ..config() });
    for protocol_byte in [protocol::RPC, protocol::MUX, protocol::SNAPSHOT] {
        let mut stream = listener.connect(&[protocol_byte]).await;
        assert_eq!(read_until_closed(&mut stream).await, b"");
    }
    assert_eq!(rejected_count(&listener, RejectReason::Plain), 3);
}

#[tokio::test]
async fn per_client_connection_limit_is_enforced_and_reloadable() {
    let listener = TestListener::start(Config { max_conns_per_client: 2, ..config() });
    let mut open = Vec::new();
    for _ in 0..2 {
        let mut stream = listener.connect(&[protocol::RPC]).await;
        let echo = request(1, "Test.Echo", b"\x05");
        stream.write_all(&echo).await.unwrap();
        // The first byte of the response shows that the connection has been admitted.
        read_bytes(&mut stream, 1).await;
        open.push(stream);
    }

    let mut excess = TcpStream::connect(listener.address).await.unwrap();
    assert_eq!(read_until_closed(&mut excess).await, b"");
    assert_eq!(rejected_count(&listener, RejectReason::ClientConnections), 1);

    listener.max_conns_per_client.store(3, Ordering::Relaxed);
    listener.assert_responsive().await;
}

#[tokio::test]
async fn idle_connections_do_not_keep_others_out() {
    let mut limited = config();
    limited.max_connections = 32;
    limited.handshake_timeout = Duration::from_secs(3_600);
    let listener = TestListener::start(limited);
    let mut idle = Vec::new();
    for _ in 0..64 {
        idle.push(listener.connect(b"").await);
    }

    // Newer connections have displaced the oldest one, long before its handshake timeout.
    assert_eq!(read_until_closed(&mut idle[0]).await, b"");
    listener.assert_responsive().await;
}

#[tokio::test(start_paused = true)]
async fn connection_without_protocol_byte_times_out() {
    let listener = TestListener::start(config());
    let started = herald_runtime::clock::now();
    let mut silent = listener.duplex(b"").await;
    assert_eq!(read_until_closed(&mut silent).await, b"");
    assert_eq!(started.elapsed().as_secs(), 5);
    assert_eq!(rejected_count(&listener, RejectReason::Silent), 1);

    // A peer that disconnects before sending the protocol byte is counted as `Gone`.
    drop(listener.duplex(b"").await);
    // After the protocol byte, a connection may stay idle indefinitely.
    let mut stream = listener.duplex(&[protocol::RPC]).await;
    tokio::time::sleep(Duration::from_secs(100_000)).await;
    stream.write_all(&request(1, "Test.Echo", b"\x05")).await.unwrap();
    let expected = response(1, "Test.Echo", "", b"\x05");
    assert_eq!(read_bytes(&mut stream, expected.len()).await, expected);
    assert_eq!(rejected_count(&listener, RejectReason::Gone), 1);
}

#[tokio::test(start_paused = true)]
async fn partial_request_times_out() {
    let listener = TestListener::start(config());
    let call = request(1, "Test.Echo", b"\x92\x01\x02");
    for cut in 1..call.len() {
        let started = herald_runtime::clock::now();
        let mut stream = listener.duplex(&[protocol::RPC]).await;
        stream.write_all(&call[..cut]).await.unwrap();
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        // The server allows 60 s from the first byte of a request to its last.
        assert_eq!(started.elapsed().as_secs(), 60);
        assert_eq!(bytes, b"");
    }
}

#[tokio::test(start_paused = true)]
async fn unread_response_closes_its_stream() {
    let listener = TestListener::start(config());
    let mut stream = listener.duplex(&[protocol::RPC]).await;
    let call = request(1, "Test.Large", b"\x05");
    stream.write_all(&call).await.unwrap();
    // Read nothing for longer than the 60 s that the server allows for writing a response.
    tokio::time::sleep(Duration::from_secs(200)).await;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await.unwrap();
    // Only what fitted in the connection's 1 MiB buffer was sent before the timeout.
    assert_eq!(bytes.len(), 1 << 20);
}

#[tokio::test(start_paused = true)]
async fn call_on_a_half_closed_connection_is_cancelled_after_60_s() {
    let mut listener = TestListener::start(config());
    let mut stream = listener.duplex(&[protocol::RPC]).await;
    let started = herald_runtime::clock::now();
    let call = request(1, "Test.Park", b"\x80");
    stream.write_all(&call).await.unwrap();
    stream.shutdown().await.unwrap();
    listener.parked.wait_for(|parked| *parked == 1).await.unwrap();
    listener.parked.wait_for(|parked| *parked == 0).await.unwrap();
    assert_eq!(started.elapsed().as_secs(), 60);
}

#[tokio::test]
async fn responses_over_the_per_peer_quota_become_errors() {
    let listener = TestListener::start(config());
    let mut plain = listener.connect(&[protocol::RPC]).await;
    // These three responses, each slightly larger than 16 MiB, are left unread. A fourth would
    // exceed the peer's quota of 64 MiB.
    let mut waiting = Vec::new();
    for _ in 0..3 {
        let mut stream = listener.connect(&[protocol::RPC]).await;
        let call = request(1, "Test.Large", b"\x10");
        stream.write_all(&call).await.unwrap();
        // The first byte shows that the response has been charged to the quota.
        read_bytes(&mut stream, 1).await;
        waiting.push(stream);
    }

    plain.write_all(&request(2, "Test.Large", b"\x10")).await.unwrap();
    let error = "rpc: too many large responses are waiting to be sent, try again";
    let expected = response(2, "Test.Large", error, b"\x80");
    assert_eq!(read_bytes(&mut plain, expected.len()).await, expected);
    assert_eq!(listener.metrics.responses_rejected.get(), 1);

    // The connection stays open and serves other calls.
    plain.write_all(&request(3, "Test.Echo", b"\x05")).await.unwrap();
    let expected = response(3, "Test.Echo", "", b"\x05");
    assert_eq!(read_bytes(&mut plain, expected.len()).await, expected);
}

#[tokio::test]
async fn one_peer_cannot_take_all_request_memory() {
    // 1 MiB in total, and 512 KiB for each peer.
    let quotas = MemoryBudget::per_peer(1 << 20, 1 << 19);
    let first = quotas.for_address([127, 0, 0, 1].into());
    let second = quotas.for_address([127, 0, 0, 2].into());

    // Reservations are counted in chunks of 4 KiB, so 128 is the whole quota of one peer.
    let reservation = first.try_reserve(128).unwrap();
    assert!(first.try_reserve(1).is_none());
    assert!(second.try_reserve(128).is_some());

    drop(reservation);
    assert!(first.try_reserve(128).is_some());
}

#[tokio::test]
async fn large_blocking_query_leaves_the_request_memory_to_other_calls() {
    let mut listener = TestListener::start(config());
    // Each quota fits one request with this body, a msgpack string of 36 KiB.
    let body = [&b"\xda\x90\x00"[..], &vec![b'x'; 0x9000]].concat();
    let server = Arc::get_mut(&mut listener.server).unwrap();
    server.request_memory = MemoryBudget::per_peer(48 << 10, 48 << 10);
    server.query_memory = MemoryBudget::per_peer(48 << 10, 48 << 10);
    let park = request(1, "Test.Park", &body);
    let mut waiting = listener.duplex(&[protocol::RPC]).await;
    waiting.write_all(&park).await.unwrap();
    listener.wait_for_parked(1).await;

    let mut other = listener.duplex(&[protocol::RPC]).await;
    other.write_all(&park).await.unwrap();
    let error = "RPC rate limit exceeded: too many large blocking queries are open at this server";
    let expected = response(1, "Test.Park", error, b"\x80");
    assert_eq!(read_bytes(&mut other, expected.len()).await, expected);

    // The waiting query holds none of the request memory, so an equally large call succeeds.
    let echo = request(2, "Test.Echo", &body);
    other.write_all(&echo).await.unwrap();
    let expected = response(2, "Test.Echo", "", &body);
    assert_eq!(read_bytes(&mut other, expected.len()).await, expected);
}

#[tokio::test]
async fn stream_over_the_per_peer_limit_is_reset() {
    let mut listener = TestListener::start(config());
    // No ordinary stream is available, as if other peers had used them up. The reserve has three
    // streams, of which each peer may use one.
    let server = Arc::get_mut(&mut listener.server).unwrap();
    server.streams = QuotaPool::new(0, 0);
    server.reserved_streams = QuotaPool::new(3, 1);
    // Only an agent's own query may wait on a reserved stream.
    let header = RequestHeader { method: "Test.Park".to_owned(), sequence: 1, is_own_query: true };
    let mut park = Vec::new();
    header.write(&mut park);
    park.extend(b"\x80");
    let mut first = listener.duplex(&[protocol::MUX]).await;
    first.write_all(&frame(DATA, SYN, 1, &park)).await.unwrap();
    listener.wait_for_parked(1).await;

    let mut second = listener.duplex(&[protocol::MUX]).await;
    second.write_all(&frame(DATA, SYN, 1, &park)).await.unwrap();
    assert_eq!(next_frame(&mut second).await, Frame::reset(1));
    assert_eq!(listener.metrics.streams_rejected.get(), 1);
    assert_eq!(listener.metrics.streams.get(), 1);

    // Closing the first stream frees its permit.
    first.write_all(&frame(UPDATE, RST, 1, b"")).await.unwrap();
    listener.wait_for_parked(0).await;
    let echo = request(2, "Test.Echo", b"\x05");
    let mut stream_id = 1;
    let reply = loop {
        // The permit may not have been released yet, so retry on new streams until one is accepted.
        // A client's streams have odd IDs.
        stream_id += 2;
        let call = frame(DATA, SYN, stream_id, &echo);
        second.write_all(&call).await.unwrap();
        let reply = next_frame(&mut second).await;
        if reply.kind == DATA {
            break reply;
        }
    };
    let expected = response(2, "Test.Echo", "", b"\x05");
    assert_eq!(reply, Frame::data(stream_id, expected));
}

#[tokio::test]
async fn blocking_query_of_a_caller_waits_on_no_reserved_stream() {
    let mut listener = TestListener::start(config());
    let server = Arc::get_mut(&mut listener.server).unwrap();
    server.streams = QuotaPool::new(1, 1);
    server.reserved_streams = QuotaPool::new(1, 1);
    // Another peer takes the only ordinary permit, so the stream below gets the reserved one.
    let other_peer = server.streams.for_address([127, 0, 0, 2].into());
    let all_streams = other_peer.try_reserve(1).unwrap();
    let park = request(1, "Test.Park", b"\x80");
    let mut mux = listener.duplex(&[protocol::MUX]).await;

    mux.write_all(&frame(DATA, SYN, 1, &park)).await.unwrap();
    let error = "RPC rate limit exceeded: too many blocking queries are open at this server";
    let refusal = response(1, "Test.Park", error, b"\x80");
    assert_eq!(next_frame(&mut mux).await, Frame::data(1, refusal));

    // Once an ordinary permit is free, the same stream may wait, and leaves the reserve to another
    // call.
    drop(all_streams);
    mux.write_all(&frame(DATA, NO_FLAGS, 1, &park)).await.unwrap();
    listener.wait_for_parked(1).await;
    let echo = request(2, "Test.Echo", b"\x05");
    mux.write_all(&frame(DATA, SYN, 3, &echo)).await.unwrap();
    let expected = response(2, "Test.Echo", "", b"\x05");
    assert_eq!(next_frame(&mut mux).await, Frame::data(3, expected));
}
