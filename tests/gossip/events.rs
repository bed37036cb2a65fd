//! Gossip user events: every member receives each event exactly once.

use herald_gossip::serf::UserEvent;

use super::{COALESCE, DELIVER_OLD_EVENTS, IGNORE_OLD_EVENTS, NO_COALESCE, Node, connect, setup};

async fn next_event(events: &mut tokio::sync::broadcast::Receiver<UserEvent>) -> UserEvent {
    let limit = std::time::Duration::from_secs(10);
    let event = tokio::time::timeout(limit, events.recv()).await;
    event.expect("the event arrives within 10 s").unwrap()
}

#[tokio::test]
async fn events_reach_all_members_in_both_directions_once() {
    let nodes = [setup("a", 70), setup("b", 71), setup("c", 72)].map(|mut node| {
        // A push/pull could overtake an event's packet, and does not carry its `coalesce` flag.
        node.config.swim.push_pull_interval = std::time::Duration::ZERO;
        node.start()
    });
    connect(&nodes).await;
    let mut subscribers: Vec<_> = nodes.iter().map(|node| node.pool.subscribe_events()).collect();

    // `fire_event` returns the event's Lamport time.
    let first = nodes[0].pool.fire_event("deploy", b"v1", NO_COALESCE).await.unwrap();
    for subscriber in &mut subscribers {
        let event = next_event(subscriber).await;
        let expected = UserEvent {
            time: first,
            name: "deploy".to_owned(),
            payload: b"v1".to_vec(),
            coalesce: false,
        };
        assert_eq!(event, expected);
    }

    let second = nodes[2].pool.fire_event("deploy", b"v2", COALESCE).await.unwrap();
    assert!(second > first);
    for subscriber in &mut subscribers {
        let event = next_event(subscriber).await;
        assert_eq!((event.time, &*event.payload), (second, &b"v2"[..]));
        assert!(event.coalesce);
    }

    // User events are limited to 512 bytes.
    let oversized_payload = vec![0; 600];
    assert!(nodes[0].pool.fire_event("long", &oversized_payload, NO_COALESCE).await.is_err());
    for subscriber in &mut subscribers {
        assert!(subscriber.try_recv().is_err(), "each event is delivered once");
    }
    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test]
async fn late_joiner_receives_earlier_events_unless_it_ignores_them() {
    let [founder] = Node::cluster(["a"], 75).await;
    founder.pool.fire_event("before", b"1", NO_COALESCE).await.unwrap();
    let target = [founder.address().to_string()];

    let late_joiner = setup("b", 76).start();
    let mut late_joiner_events = late_joiner.pool.subscribe_events();
    assert_eq!(late_joiner.pool.join(&target, DELIVER_OLD_EVENTS).await.reached, 1);
    assert_eq!(next_event(&mut late_joiner_events).await.name, "before");

    let ignoring_joiner = setup("c", 77).start();
    let mut ignoring_joiner_events = ignoring_joiner.pool.subscribe_events();
    assert_eq!(ignoring_joiner.pool.join(&target, IGNORE_OLD_EVENTS).await.reached, 1);

    founder.pool.fire_event("after", b"2", NO_COALESCE).await.unwrap();
    assert_eq!(next_event(&mut ignoring_joiner_events).await.name, "after");
    assert_eq!(next_event(&mut late_joiner_events).await.name, "after");
    for node in [founder, late_joiner, ignoring_joiner] {
        node.kill().await;
    }
}
