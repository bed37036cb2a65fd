//! Hostile peers: garbage, slow streams and connection floods.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

use herald_types::MemberStatus::Alive;

use super::{DELIVER_OLD_EVENTS, NO_COALESCE, Node, setup};
use crate::support::eventually;

/// A seeded generator of random bytes, so that a failure can be reproduced.
struct Noise(u64);

impl Noise {
    fn next(&mut self) -> u64 {
        // Xorshift is random enough to reach every branch of a decoder.
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.next().to_le_bytes()[3]).collect()
    }

    /// Returns a plausible message type followed by random bytes.
    fn message(&mut self) -> Vec<u8> {
        let length = usize::try_from(self.next() % 600).unwrap();
        let mut bytes = self.bytes(length);
        if let Some(first) = bytes.first_mut() {
            // The first byte is the message type, and the ordinary types are below 16.
            *first %= 16;
        }
        bytes
    }
}

async fn connect_from(ip: [u8; 4], to: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from((ip, 0)))?;
    socket.connect(to).await
}

/// Returns whether the peer closes the stream within 10 s.
async fn is_closed(stream: &mut TcpStream) -> bool {
    let mut rest = Vec::new();
    let read = stream.read_to_end(&mut rest);
    tokio::time::timeout(Duration::from_secs(10), read).await.is_ok()
}

#[tokio::test]
async fn random_packets_and_streams_change_nothing() {
    // The two nodes listen on 127.0.21.110 and 127.0.21.111.
    let nodes = Node::cluster(["a", "b"], 110).await;
    let before = nodes[0].pool.members();
    let attacker = UdpSocket::bind("127.0.21.112:0").await.unwrap();
    let seed = 0x9e37_79b9_7f4a_7c15;
    let mut noise = Noise(seed);
    let received = "herald_gossip_packets_received_total{pool=\"lan\"}";
    let initially_received = nodes[0].metric(received);

    for sent in 1..=4_000 {
        let bytes = noise.message();
        attacker.send_to(&bytes, nodes[0].address()).await.unwrap();
        // Send no faster than the node reads: packets that the kernel drops test nothing. Wait for
        // only 90% of the packets, so that a few lost ones do not stall the test.
        if sent % 100 == 0 {
            let expected = initially_received + f64::from(sent) * 0.9;
            eventually(async || nodes[0].metric(received) >= expected).await;
        }
    }

    for _ in 0..200 {
        let mut stream = connect_from([127, 0, 21, 112], nodes[0].address()).await.unwrap();
        let bytes = noise.message();
        // The node may close the stream before it has read everything.
        let _ = stream.write_all(&bytes).await;
        let _ = stream.shutdown().await;
        assert!(is_closed(&mut stream).await, "seed {seed}");
    }

    // The node still accepts commands.
    nodes[0].pool.fire_event("still there", b"", NO_COALESCE).await.unwrap();
    assert_eq!(nodes[0].pool.members(), before);
    assert_eq!(nodes[1].pool.members(), before);
    let malformed = "herald_gossip_dropped_total{pool=\"lan\",reason=\"malformed\"}";
    // A good part of the 4,000 packets reached the decoder and failed there.
    assert!(nodes[0].metric(malformed) > 1_000.0);
    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test]
async fn undecodable_stream_gets_an_error_response() {
    // 115 is the last byte of the node's IP address.
    let node = setup("a", 115).start();
    let mut stream = TcpStream::connect(node.address()).await.unwrap();

    // The first byte, 0x63, is not a valid message type for a stream.
    stream.write_all(&[0x63, 1, 2, 3]).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();

    // The error response has message type 9, a compressed message, because this node compresses
    // everything that it sends.
    assert_eq!(response.first(), Some(&9), "{response:?}");
    node.kill().await;
}

#[tokio::test]
async fn a_slow_stream_is_closed() {
    let mut slow = setup("a", 120);
    slow.config.swim.stream_timeout = Duration::from_millis(300);
    let node = slow.start();
    let mut stream = TcpStream::connect(node.address()).await.unwrap();

    // Send only the type byte of a push/pull message, and then stall.
    stream.write_all(&[6]).await.unwrap();
    assert!(is_closed(&mut stream).await);
    let timed_out = "herald_gossip_streams_total{pool=\"lan\",end=\"timed_out\"}";
    eventually(async || node.metric(timed_out) >= 1.0).await;
    node.kill().await;
}

#[tokio::test]
async fn streams_are_limited_to_128_in_total_and_8_per_address() {
    let mut long_deadline = setup("a", 125);
    long_deadline.config.swim.stream_timeout = Duration::from_secs(60);
    let node = long_deadline.start();

    // Open 8 streams from each of 16 addresses, which is 128 in total.
    let mut open = Vec::new();
    for host in 130..146 {
        for _ in 0..8 {
            let stream = connect_from([127, 0, 21, host], node.address()).await;
            open.push(stream.unwrap());
        }
        if host == 130 {
            let mut ninth = connect_from([127, 0, 21, host], node.address()).await.unwrap();
            assert!(is_closed(&mut ninth).await);
        }
    }

    let mut extra = connect_from([127, 0, 21, 147], node.address()).await.unwrap();
    assert!(is_closed(&mut extra).await);
    // The ninth stream of the first address and the 129th stream overall were rejected.
    let too_many = "herald_gossip_streams_total{pool=\"lan\",end=\"too_many\"}";
    assert!((node.metric(too_many) - 2.0).abs() < f64::EPSILON);

    // New streams are accepted again once the open streams are closed.
    drop(open);
    let other = setup("b", 126).start();
    let target = [node.address().to_string()];
    eventually(async || other.pool.join(&target, DELIVER_OLD_EVENTS).await.reached == 1).await;
    other.wait_for_status("a", Alive).await;
    node.kill().await;
    other.kill().await;
}
