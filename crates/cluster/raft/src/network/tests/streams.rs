//! Tests of when an append stream opens its connection, and of which responses it passes on.

use openraft::errors::RPCError;

use super::*;

/// Returns a fixture whose follower is not listening.
async fn without_follower() -> Fixture {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    // Bind a port and release it on return, so that nothing listens there.
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    fixture.address = socket.local_addr().unwrap();
    fixture
}

#[tokio::test]
async fn unreachable_server_is_reported_on_the_first_request() {
    let mut fixture = without_follower().await;
    let mut client = fixture.client().await;

    let requests = futures_util::stream::iter([heartbeat()]);
    let mut results = client.stream_append(requests, option()).await.unwrap();

    let result = results.next().await.unwrap();
    assert!(matches!(result, Err(RPCError::Unreachable(_))), "{result:?}");
    assert!(results.next().await.is_none());
}

#[tokio::test]
async fn empty_stream_does_not_dial() {
    let mut fixture = without_follower().await;
    let mut client = fixture.client().await;

    let nothing = futures_util::stream::empty();
    let mut results = client.stream_append(nothing, option()).await.unwrap();

    assert!(results.next().await.is_none());
}

#[tokio::test]
async fn request_with_only_a_commit_index_gets_its_own_response() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut client = fixture.client().await;
    let node = Arc::clone(&fixture.node);
    node.unblocked.send_replace(false);
    let commit_only = async move {
        // The first request is still unanswered when the second one is taken.
        node.unblocked.send_replace(true);
        AppendEntriesRequest { entries: Vec::new(), ..entries(2..=2, 0) }
    };
    let requests = futures_util::stream::iter([entries(1..=1, 0)])
        .chain(futures_util::stream::once(Box::pin(commit_only)));

    let results = client.stream_append(requests, option()).await.unwrap();

    let acked = results.map(|result| result.unwrap().unwrap().unwrap().index);
    // Both responses confirm entry 1, since the second request adds no entry.
    assert_eq!(acked.collect::<Vec<_>>().await, [1, 1]);
}
