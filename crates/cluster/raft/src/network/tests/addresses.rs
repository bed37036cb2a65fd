//! Tests with servers whose address differs from the one in the Raft log, and with impostors at the
//! address that gossip reports.

use super::*;
use crate::{ClusterRelation, Identity};

/// The cluster ID, which must not leak. It is long enough that its bytes cannot appear in a message
/// by chance.
const SECRET: u128 = 0x1234_5678_9abc_def0_0fed_cba9_8765_4321;

/// A stand-in for gossip that reports the same address for every server.
struct Gossip(SocketAddr);

impl AddressHints for Gossip {
    fn address(&self, _: ServerId) -> Option<SocketAddr> {
        Some(self.0)
    }
}

/// Returns a leader's network whose gossip reports the given address.
fn network_with_hint(fixture: &Fixture, hinted: SocketAddr) -> Network {
    let cluster = watch::channel(Some(SECRET)).1;
    let metrics = Metrics::new();
    Network::new(LEADER, cluster, Arc::new(Gossip(hinted)), None, None, &metrics, &fixture.tasks)
}

/// Returns an address that nothing listens on.
async fn unused_address() -> SocketAddr {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    socket.local_addr().unwrap()
}

/// Returns whether a vote request to the follower succeeds when the Raft log lists the follower at
/// `address_in_log`.
async fn gets_vote(network: &mut Network, address_in_log: SocketAddr) -> bool {
    let mut client = network.new_client(FOLLOWER, &follower(address_in_log)).await;
    let request = VoteRequest::new(candidate(1), None);
    client.vote(request, option()).await.is_ok()
}

#[tokio::test]
async fn gossip_address_is_used_after_proof_of_identity() {
    let fixture = Fixture::new(Some(SECRET), Some(SECRET)).await;
    let mut network = network_with_hint(&fixture, fixture.address);

    // The follower reports an address other than the one that was dialed. An impostor could be
    // relaying the real server's proof of identity, so the address is not trusted.
    assert!(!gets_vote(&mut network, unused_address().await).await);

    // Now the follower reports the address that gossip has.
    *fixture.node.peer.lock() = follower(fixture.address);
    assert!(gets_vote(&mut network, unused_address().await).await);
}

#[tokio::test]
async fn cluster_id_is_not_sent_to_an_unverified_gossip_address() {
    let fixture = Fixture::new(Some(SECRET), Some(SECRET)).await;
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stranger = socket.local_addr().unwrap();
    let (hello_sender, mut hello_receiver) = tokio::sync::mpsc::channel(1);
    fixture.tasks.spawn(async move {
        while let Ok((mut connection, _)) = socket.accept().await {
            // One byte for the protocol, four for the length, then the handshake.
            let _protocol = connection.read_u8().await.unwrap();
            let length = connection.read_u32().await.unwrap();
            let mut hello = vec![0; length as usize];
            connection.read_exact(&mut hello).await.unwrap();
            hello_sender.try_send(hello).ok();
        }
    });

    let mut network = network_with_hint(&fixture, stranger);
    assert!(!gets_vote(&mut network, unused_address().await).await);

    let secret = postcard::to_stdvec(&SECRET).unwrap();
    let hello = hello_receiver.recv().await.unwrap();
    assert!(!hello.windows(secret.len()).any(|part| part == secret));

    // The server is still reachable at its address in the log.
    assert!(gets_vote(&mut network, fixture.address).await);
}

#[tokio::test]
async fn identity_reports_the_cluster_relation() {
    for (follower_cluster, relation) in [
        (Some(SECRET), ClusterRelation::SameCluster),
        (Some(SECRET + 1), ClusterRelation::OtherCluster),
        (None, ClusterRelation::NoCluster),
    ] {
        let fixture = Fixture::new(Some(SECRET), follower_cluster).await;
        let identity = fixture.network.peer_client().identify(FOLLOWER, fixture.address).await;
        let peer = fixture.node.server_info().peer;
        assert_eq!(identity.unwrap(), Identity { peer, relation, leaving: false });

        let other = fixture.network.peer_client().identify(LEADER, fixture.address).await;
        assert!(other.is_err(), "the server at this address has a different ID");
    }
}

#[tokio::test]
async fn check_in_fails_once_a_new_connection_for_forwarding_is_refused() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    // The mock node plays the leader here, although its id is `FOLLOWER`.
    let forwarder = fixture.network.peer_client();
    // Like a firewall that keeps established connections, this relay forwards the first connection
    // and refuses all later ones.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let leader_address = fixture.address;
    fixture.tasks.spawn(async move {
        let (mut incoming, _) = listener.accept().await.unwrap();
        drop(listener);
        let mut outgoing = TcpStream::connect(leader_address).await.unwrap();
        drop(tokio::io::copy_bidirectional(&mut incoming, &mut outgoing).await);
    });
    // The second check-in reuses the connection of the first.
    forwarder.check_in(FOLLOWER, address).await.unwrap();
    forwarder.check_in(FOLLOWER, address).await.unwrap();

    // A read needs a new connection. That fails, which closes the connection for check-ins too.
    let read = forwarder.read_index(FOLLOWER, address, Consistency::Default);
    read.await.unwrap_err();

    forwarder.check_in(FOLLOWER, address).await.unwrap_err();
}

#[tokio::test]
async fn connection_comes_from_the_source_address_if_that_has_the_peers_family() {
    let fixture = Fixture::new(Some(SECRET), Some(SECRET)).await;
    let own = IpAddr::from([127, 0, 0, 77]);
    let ipv6: IpAddr = "fd00::1".parse().unwrap();
    // The peer has an IPv4 address, so an IPv6 source is ignored and the OS chooses.
    for (source, expected) in [(own, own), (ipv6, IpAddr::from([127, 0, 0, 1]))] {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let cluster = watch::channel(Some(SECRET)).1;
        let hints = Arc::new(Gossip(address));
        let metrics = Metrics::new();
        let mut network =
            Network::new(LEADER, cluster, hints, None, Some(source), &metrics, &fixture.tasks);

        let (_, peer) = tokio::select! {
            accepted = socket.accept() => accepted.unwrap(),
            _ = gets_vote(&mut network, address) => panic!("no connection from {source}"),
        };

        assert_eq!(peer.ip(), expected);
    }
}
