//! Tests with unknown peers, with servers of another cluster or protocol version, and with peers
//! that stop sending.
//!
//! The fixture comes from the parent module. `Fixture::new` takes the cluster ids of the leader,
//! which dials, and of the follower, which is a mock node that listens.
//!
//! `entries` takes the indexes of the log entries and the size of each entry's command.
//! `encode_request` takes a buffer, the request's number and its body. `append_entries` returns two
//! nested results: the outer error is a network failure, the inner one a rejection by the follower.

use proptest::prelude::*;

use super::*;
use crate::network::message;

/// Opens a connection and sends only its protocol byte.
pub(super) async fn raw_connection(fixture: &Fixture) -> TcpStream {
    let mut connection = TcpStream::connect(fixture.address).await.unwrap();
    connection.write_u8(herald_rpc::protocol::RAFT).await.unwrap();
    connection
}

/// Returns a valid handshake from `LEADER` to `FOLLOWER`.
pub(super) fn hello(purpose: Purpose) -> Hello {
    Hello { cluster: Some(CLUSTER), from: LEADER, to: Some(FOLLOWER), purpose }
}

/// Reads one frame, and returns it without its length prefix.
async fn read_frame(connection: &mut (impl tokio::io::AsyncRead + Unpin)) -> Vec<u8> {
    let length = connection.read_u32().await.unwrap();
    let mut frame = vec![0; length as usize];
    connection.read_exact(&mut frame).await.unwrap();
    frame
}

/// Sends a handshake and returns the follower's response.
pub(super) async fn send_handshake(connection: &mut TcpStream, bytes: &[u8]) -> Welcome {
    connection.write_all(bytes).await.unwrap();
    let frame = read_frame(connection).await;
    match message::decode_handshake(&frame).unwrap() {
        Handshake::Supported(welcome) => welcome,
        Handshake::OtherVersion(version) => panic!("version {version}"),
    }
}

/// Waits until the peer closes the connection.
pub(super) async fn wait_for_close(connection: &mut TcpStream) {
    let mut rest = Vec::new();
    // A clean close and a reset both count.
    drop(connection.read_to_end(&mut rest).await);
}

#[tokio::test]
async fn server_of_another_cluster_is_rejected() {
    let mut fixture = Fixture::new(Some(CLUSTER + 1), Some(CLUSTER)).await;
    let mut client = fixture.client().await;

    let voted = client.vote(VoteRequest::new(candidate(1), None), option()).await;

    let text = voted.unwrap_err().to_string();
    assert!(text.contains("in another cluster"), "{text}");
    let follower_cluster = format!("{CLUSTER:032x}");
    assert!(!text.contains(&follower_cluster), "the rejection reveals the cluster id: {text}");
    fixture.wait_for_rejection(RejectReason::Cluster).await;
    assert_eq!(fixture.node.cluster_id(), Some(CLUSTER));
}

#[tokio::test]
async fn wrong_server_at_an_address_is_detected() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let peer = fixture.peer();
    let not_the_follower = ServerId(3);
    let mut client = fixture.network.new_client(not_the_follower, &peer).await;

    let appended = client.append_entries(entries(1..=1, 1), option()).await;

    assert!(appended.unwrap_err().to_string().contains("this is server"));
    fixture.wait_for_rejection(RejectReason::Target).await;
    assert!(fixture.node.appended.lock().is_empty());
}

#[tokio::test]
async fn other_version_is_rejected_with_a_reason() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = raw_connection(&fixture).await;
    let other_version = VERSION + 1;
    let bytes = message::encode_handshake(other_version, &hello(Purpose::Log)).unwrap();

    let Welcome::Rejected(text) = send_handshake(&mut connection, &bytes).await else {
        panic!("the connection was accepted");
    };

    assert!(text.contains(&format!("version {other_version}")), "{text}");
    wait_for_close(&mut connection).await;
    fixture.wait_for_rejection(RejectReason::Version).await;
}

#[tokio::test]
async fn huge_length_is_rejected_immediately() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = raw_connection(&fixture).await;

    // A length prefix that announces 4 GiB.
    connection.write_all(&[0xff; 4]).await.unwrap();

    wait_for_close(&mut connection).await;
    fixture.wait_for_rejection(RejectReason::Garbage).await;
}

#[tokio::test]
async fn garbage_is_rejected_immediately() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = raw_connection(&fixture).await;

    // A frame of six bytes: version 2, then four bytes that are not a `Hello`.
    let bytes = [0, 0, 0, 6, 0, 2, 9, 9, 9, 9];
    connection.write_all(&bytes).await.unwrap();

    wait_for_close(&mut connection).await;
    fixture.wait_for_rejection(RejectReason::Garbage).await;
}

#[tokio::test]
async fn silent_peer_is_disconnected() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut sent_nothing = raw_connection(&fixture).await;
    let mut sent_partial_handshake = raw_connection(&fixture).await;

    // Announce a frame of nine bytes, but send only one.
    sent_partial_handshake.write_all(&[0, 0, 0, 9, 0]).await.unwrap();

    wait_for_close(&mut sent_nothing).await;
    wait_for_close(&mut sent_partial_handshake).await;
    fixture.wait_for_rejection(RejectReason::Silent).await;
}

#[tokio::test]
async fn partial_message_after_the_handshake_times_out() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = raw_connection(&fixture).await;
    let bytes = message::encode_handshake(VERSION, &hello(Purpose::Log)).unwrap();
    let welcome = send_handshake(&mut connection, &bytes).await;
    assert!(matches!(welcome, Welcome::Accepted { id: FOLLOWER, .. }));

    // Announce a frame of 7 MiB, but send only three bytes.
    connection.write_all(&[0, 0x70, 0, 0, 1, 2, 3]).await.unwrap();

    wait_for_close(&mut connection).await;
}

#[tokio::test]
async fn disconnect_during_a_snapshot_leaves_nothing_behind() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = raw_connection(&fixture).await;
    let mut bytes = message::encode_handshake(VERSION, &hello(Purpose::Snapshot)).unwrap();
    encode_request(&mut bytes, 1, Request::SnapshotBegin);
    encode_request(&mut bytes, 2, Request::SnapshotChunk(ByteString(Bytes::from(vec![1; 1_000]))));
    let welcome = send_handshake(&mut connection, &bytes).await;
    assert!(matches!(welcome, Welcome::Accepted { .. }));

    drop(connection);

    // The next snapshot arrives intact.
    let mut client = fixture.client().await;
    let snapshot = snapshot_of("whole");
    let never_cancel = std::future::pending();
    client.full_snapshot(vote(1), snapshot, never_cancel, option()).await.unwrap();
    assert_eq!(fixture.node.installed.lock().take().unwrap(), b"whole");
}

#[tokio::test]
async fn request_must_match_the_connection_purpose() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = raw_connection(&fixture).await;
    let mut bytes = message::encode_handshake(VERSION, &hello(Purpose::Forwarding)).unwrap();
    encode_request(&mut bytes, 1, Request::Append(entries(1..=1, 1)));

    send_handshake(&mut connection, &bytes).await;
    wait_for_close(&mut connection).await;

    assert_eq!(fixture.metrics.violations.get(), 1);
    assert!(fixture.node.appended.lock().is_empty());
}

#[tokio::test]
async fn non_contiguous_entries_are_rejected() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = raw_connection(&fixture).await;
    let mut bytes = message::encode_handshake(VERSION, &hello(Purpose::Log)).unwrap();
    let mut request = entries(5..=7, 1);
    // Leave a gap between the entries 5 and 7.
    request.entries.remove(1);
    encode_request(&mut bytes, 1, Request::Append(request));

    send_handshake(&mut connection, &bytes).await;
    wait_for_close(&mut connection).await;

    assert_eq!(fixture.metrics.violations.get(), 1);
    assert!(fixture.node.appended.lock().is_empty());
}

#[tokio::test]
async fn handshake_alone_does_not_make_a_server_join_a_cluster() {
    let mut fixture = Fixture::new(Some(CLUSTER), None).await;
    let mut connection = raw_connection(&fixture).await;
    let request = Hello { cluster: Some(CLUSTER + 1), ..hello(Purpose::Log) };
    let bytes = message::encode_handshake(VERSION, &request).unwrap();
    let welcome = send_handshake(&mut connection, &bytes).await;
    assert!(matches!(welcome, Welcome::Accepted { cluster: None, .. }));
    assert_eq!(fixture.node.cluster_id(), None);

    // The follower joins a cluster only when a leader sends it log entries.
    let mut client = fixture.client().await;
    let heartbeat_response = client.append_entries(heartbeat(), option()).await;
    heartbeat_response.unwrap().unwrap();
    assert_eq!(fixture.node.cluster_id(), None, "there is no log yet");
    let appended = client.append_entries(entries(1..=1, 1), option()).await;
    appended.unwrap().unwrap();
    assert_eq!(fixture.node.cluster_id(), Some(CLUSTER));

    // The first connection named a different cluster, so its next request closes it.
    let mut bytes = Vec::new();
    encode_request(&mut bytes, 1, Request::Append(entries(2..=2, 1)));
    connection.write_all(&bytes).await.unwrap();
    wait_for_close(&mut connection).await;
    // Entry 1 came from the leader. Entry 2 did not reach the node.
    assert_eq!(*fixture.node.appended.lock(), [1]);
}

#[tokio::test]
async fn server_joins_the_cluster_by_installing_a_snapshot() {
    let mut fixture = Fixture::new(Some(CLUSTER), None).await;
    let mut client = fixture.client().await;
    let snapshot = snapshot_of("whole");

    let never_cancel = std::future::pending();
    let sent = client.full_snapshot(vote(1), snapshot, never_cancel, option()).await;

    assert_eq!(sent.unwrap().vote, vote(1));
    assert_eq!(fixture.node.cluster_id(), Some(CLUSTER));
}

#[tokio::test]
async fn inquiry_does_not_reveal_the_cluster_id() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = raw_connection(&fixture).await;
    let request = Hello { cluster: None, ..hello(Purpose::Inquiry) };
    let bytes = message::encode_handshake(VERSION, &request).unwrap();

    let welcome = send_handshake(&mut connection, &bytes).await;

    let expected = Welcome::Accepted { id: FOLLOWER, cluster: None, initialized: true };
    assert_eq!(welcome, expected);
}

#[tokio::test]
async fn caller_that_claims_the_receivers_id_is_rejected() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = raw_connection(&fixture).await;
    let request = Hello { from: FOLLOWER, ..hello(Purpose::Log) };
    let bytes = message::encode_handshake(VERSION, &request).unwrap();

    let welcome = send_handshake(&mut connection, &bytes).await;

    assert!(matches!(welcome, Welcome::Rejected(_)), "{welcome:?}");
    fixture.wait_for_rejection(RejectReason::Target).await;
}

/// Opens connections with made-up server IDs until one is rejected. Returns the accepted
/// connections.
async fn fill_connection_limit(fixture: &Fixture) -> Vec<TcpStream> {
    let mut connections = Vec::new();
    for id in 100..400 {
        let mut connection = raw_connection(fixture).await;
        let request = Hello { from: ServerId(id), ..hello(Purpose::Forwarding) };
        let bytes = message::encode_handshake(VERSION, &request).unwrap();
        if let Welcome::Rejected(text) = send_handshake(&mut connection, &bytes).await {
            assert!(text.contains("too many"), "{text}");
            return connections;
        }
        connections.push(connection);
    }
    panic!("{} connections were accepted from one address", connections.len());
}

#[tokio::test]
async fn connections_with_made_up_ids_do_not_lock_out_members() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let connections = fill_connection_limit(&fixture).await;
    // 32 is the limit for one address outside the cluster.
    assert!(connections.len() <= 32, "{}", connections.len());
    fixture.wait_for_rejection(RejectReason::Crowded).await;

    // From now on the follower treats the callers' IP address as that of a cluster member. Members
    // have a separate connection limit.
    *fixture.node.is_member.lock() = true;
    let mut client = fixture.client().await;
    let appended = client.append_entries(entries(1..=1, 1), option()).await;
    appended.unwrap().unwrap();
    drop(connections);
}

/// Connects and completes the handshake through an in-memory pipe, so that the test can pause time.
pub(super) async fn connect_in_memory(
    fixture: &Fixture,
    purpose: Purpose,
) -> tokio::io::DuplexStream {
    let (mut ours, theirs) = tokio::io::duplex(1 << 20);
    let metrics = Metrics::new();
    let handler = handler(FOLLOWER, Arc::clone(&fixture.node) as _, &metrics, &fixture.tasks);
    fixture.tasks.spawn(async move {
        let peer = SocketAddr::from(([127, 0, 0, 9], 9));
        handler.serve(Box::new(theirs), peer).await;
    });
    let bytes = message::encode_handshake(VERSION, &hello(purpose)).unwrap();
    ours.write_all(&bytes).await.unwrap();
    read_frame(&mut ours).await;
    ours
}

#[tokio::test(start_paused = true)]
async fn silence_after_the_handshake_times_out() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    for purpose in [Purpose::Log, Purpose::Heartbeats, Purpose::Snapshot, Purpose::Forwarding] {
        for pings in [0, 3] {
            let mut connection = connect_in_memory(&fixture, purpose).await;
            let start = herald_runtime::clock::now();
            let mut bytes = Vec::new();
            for number in 1..=pings {
                encode_request(&mut bytes, number, Request::Ping);
            }
            connection.write_all(&bytes).await.unwrap();

            let mut rest = Vec::new();
            connection.read_to_end(&mut rest).await.unwrap();
            let elapsed_secs = start.elapsed().as_secs();
            // The first request must arrive within 10 s, and pings do not count.
            assert!((9..=11).contains(&elapsed_secs), "{purpose:?}: {elapsed_secs} s");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_non_member_is_disconnected_but_a_member_is_not() {
    for is_member in [false, true] {
        let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
        *fixture.node.is_member.lock() = is_member;
        let mut connection = connect_in_memory(&fixture, Purpose::Log).await;
        let mut bytes = Vec::new();
        encode_request(&mut bytes, 1, Request::Append(heartbeat()));
        connection.write_all(&bytes).await.unwrap();

        let mut rest = Vec::new();
        let read_to_end = connection.read_to_end(&mut rest);
        let ended = tokio::time::timeout(Duration::from_secs(3_600), read_to_end).await;
        // A timeout means that the connection was still open after an hour.
        assert_eq!(ended.is_err(), is_member);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn arbitrary_input_only_closes_its_connection(
        purpose in prop::sample::select(vec![
            Purpose::Log, Purpose::Heartbeats, Purpose::Snapshot, Purpose::Forwarding,
        ]),
        bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..8),
        rest in prop::collection::vec(any::<u8>(), 0..50),
        sends_handshake in any::<bool>(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
            let mut connection = raw_connection(&fixture).await;
            let mut bytes = Vec::new();
            if sends_handshake {
                bytes = message::encode_handshake(VERSION, &hello(purpose)).unwrap();
            }
            for body in bodies {
                bytes.extend(u32::try_from(body.len()).unwrap().to_be_bytes());
                bytes.extend(body);
            }
            bytes.extend(rest);

            // These fail if the server has already closed the connection.
            drop(connection.write_all(&bytes).await);
            drop(connection.shutdown().await);
            wait_for_close(&mut connection).await;

            // The server still serves other connections.
            let client = fixture.network.peer_client();
            prop_assert!(client.is_in_cluster(fixture.address).await.unwrap());
            prop_assert!(fixture.tasks.stop(Duration::from_secs(5)).await);
            Ok(())
        })?;
    }
}
