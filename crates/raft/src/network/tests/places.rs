//! Tests with servers that have moved from their address in the log, and with impostors.

use super::*;
use crate::{ClusterRelation, Identity};

/// Long enough that its bytes cannot appear in a message by chance.
const SECRET: u128 = 0x1234_5678_9abc_def0_0fed_cba9_8765_4321;

/// Gossip that reports one address for every server.
struct Gossip(SocketAddr);

impl Peers for Gossip {
    fn address(&self, _: ServerId) -> Option<SocketAddr> {
        Some(self.0)
    }
}

/// Returns a leader's network whose gossip reports the given address.
fn misled(world: &World, told: SocketAddr) -> Network {
    let (cluster, metrics) = (watch::channel(Some(SECRET)).1, Metrics::new());
    Network::new(
        LEADER,
        cluster,
        Arc::new(Gossip(told)),
        None,
        &metrics,
        &world.tasks,
    )
}

/// Returns an address that nothing listens on.
async fn nowhere() -> SocketAddr {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    socket.local_addr().unwrap()
}

/// Returns whether the follower, at the given address in the log, grants its vote.
async fn votes(network: &mut Network, known: SocketAddr) -> bool {
    let mut client = network.new_client(FOLLOWER, &follower(known)).await;
    let request = VoteRequest::new(candidate(1), None);
    client.vote(request, option()).await.is_ok()
}

#[tokio::test]
async fn a_server_is_found_where_gossip_has_it_once_it_has_proven_who_it_is() {
    let world = World::new(Some(SECRET), Some(SECRET)).await;
    let mut network = misled(&world, world.address);
    // The peer could be relaying the proof of the real server, which has another address.
    assert!(!votes(&mut network, nowhere().await).await);
    *world.node.peer.lock().unwrap() = follower(world.address);
    assert!(votes(&mut network, nowhere().await).await);
}

#[tokio::test]
async fn who_is_named_by_gossip_alone_hears_nothing_of_the_cluster() {
    let world = World::new(Some(SECRET), Some(SECRET)).await;
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stranger = socket.local_addr().unwrap();
    let (heard, mut told) = tokio::sync::mpsc::channel(1);
    world.tasks.spawn(async move {
        while let Ok((mut connection, _)) = socket.accept().await {
            // One byte for the protocol, four for the length, then the handshake.
            let mut octets = vec![0; 5];
            connection.read_exact(&mut octets).await.unwrap();
            let length = u32::from_be_bytes(octets[1..].try_into().unwrap());
            let mut hello = vec![0; length as usize];
            connection.read_exact(&mut hello).await.unwrap();
            heard.try_send(hello).ok();
        }
    });
    let mut network = misled(&world, stranger);
    assert!(!votes(&mut network, nowhere().await).await);
    let secret = postcard::to_stdvec(&SECRET).unwrap();
    let hello = told.recv().await.unwrap();
    assert!(!hello.windows(secret.len()).any(|part| part == secret));
    // The server is still reachable at its address in the log.
    assert!(votes(&mut network, world.address).await);
}

#[tokio::test]
async fn a_server_says_to_whoever_calls_it_how_it_stands_to_its_cluster() {
    for (theirs, expected) in [
        (Some(SECRET), ClusterRelation::Proven),
        (Some(SECRET + 1), ClusterRelation::Foreign),
        (None, ClusterRelation::Free),
    ] {
        let world = World::new(Some(SECRET), theirs).await;
        let identity = world.network.ask().identify(FOLLOWER, world.address).await;
        let peer = world.node.introduction().peer;
        let leaving = false;
        let expected = Identity {
            peer,
            standing: expected,
            leaving,
        };
        assert_eq!(identity.unwrap(), expected);
        let other = world.network.ask().identify(LEADER, world.address).await;
        assert!(other.is_err(), "another server is there");
    }
}
