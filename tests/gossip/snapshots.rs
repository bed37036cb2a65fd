//! Serf snapshots: what a pool persists across a restart.

use herald_testkit::Directory;
use herald_types::MemberStatus::{Alive, Failed, Left};

use super::{NO_COALESCE, Setup, setup};
use crate::support::eventually;

/// Configures the node `a` on 127.0.21.`host`, with its snapshot in `directory`.
fn setup_with_snapshot(directory: &Directory, host: u8) -> Setup {
    let mut setup = setup("a", host);
    setup.config.snapshot = Some(directory.0.join("serf/local.snapshot"));
    setup.config.rejoin_after_leave = false;
    setup
}

#[tokio::test]
async fn killed_member_rejoins_its_known_peers() {
    let directory = Directory::new();
    let first = setup_with_snapshot(&directory, 95).start();
    // `setup` configures a node. Its second argument is the last byte of the node's IP address.
    let others = [setup("b", 96).start(), setup("c", 97).start()];
    for other in &others {
        other.join(&first).await;
    }
    eventually(async || first.alive().len() == 3).await;

    // The Lamport clock of user events is persisted too, so that old events are not delivered
    // again.
    let mut events = first.pool.subscribe_events();
    others[0].pool.fire_event("old", b"", NO_COALESCE).await.unwrap();
    eventually(async || events.try_recv().is_ok()).await;

    let [failed, other] = others;
    let address = first.address();
    first.kill().await;
    failed.kill().await;
    other.wait_for_status("b", Failed).await;

    // Restart on the same address: a failed member's name cannot be claimed from a different
    // address.
    let mut restart = setup_with_snapshot(&directory, 95);
    restart.set_address(address);
    let restarted = restart.start();

    // Nobody tells the restarted node to join. It finds `c` in its snapshot.
    let mut events = restarted.pool.subscribe_events();
    restarted.wait_for_status("c", Alive).await;
    other.wait_for_status("a", Alive).await;
    other.pool.fire_event("new", b"", NO_COALESCE).await.unwrap();
    // If the event `old` were delivered again, it would arrive first.
    assert_eq!(events.recv().await.unwrap().name, "new");
    restarted.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn member_that_left_rejoins_only_with_rejoin_after_leave() {
    let directory = Directory::new();
    let first = setup_with_snapshot(&directory, 100).start();
    let other = setup("b", 101).start();
    other.join(&first).await;
    first.wait_for_status("b", Alive).await;

    first.pool.leave().await.unwrap();
    other.wait_for_status("a", Left).await;
    first.kill().await;
    let content = std::fs::read_to_string(directory.0.join("serf/local.snapshot")).unwrap();
    assert!(content.lines().any(|line| line == "leave"), "{content}");

    // After a leave, the node does not rejoin its former peers by default.
    let alone = setup_with_snapshot(&directory, 100).start();
    assert_eq!(alone.alive(), ["a"]);
    alone.kill().await;

    // Restore the snapshot as it was after the leave, and start with `rejoin_after_leave`.
    std::fs::write(directory.0.join("serf/local.snapshot"), content).unwrap();
    let mut rejoining = setup_with_snapshot(&directory, 100);
    rejoining.config.rejoin_after_leave = true;
    let rejoined = rejoining.start();
    rejoined.wait_for_status("b", Alive).await;
    other.wait_for_status("a", Alive).await;
    rejoined.kill().await;
    other.kill().await;
}
