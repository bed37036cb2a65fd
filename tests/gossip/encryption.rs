//! Encrypted pools and key rotation.

use herald_gossip::keyring::{Key, Keyring};
use herald_gossip::pool::KeyReport;
use herald_gossip::serf::KeyOperation;
use herald_testkit::Directory;

use super::{DELIVER_OLD_EVENTS, NO_COALESCE, Node, connect, setup};

/// Returns a 32-byte key in which every byte is `byte`.
fn key(byte: u8) -> Vec<u8> {
    vec![byte; 32]
}

/// Returns a keyring that holds only `key(byte)`.
fn ring(byte: u8) -> Keyring {
    Keyring::new(Key::new(&key(byte)).unwrap())
}

/// Returns `key(byte)` in base64.
fn base64(byte: u8) -> String {
    ring(byte).primary().to_base64()
}

/// Runs a keyring operation on all members, and returns their responses. The relay factor is 0, so
/// each member responds directly and no other member relays its response.
async fn key_operation(node: &Node, operation: KeyOperation) -> KeyReport {
    node.pool.keyring_operation(operation, 0).await.unwrap()
}

/// Returns whether the pool has exactly `members` members, and each of them responded with success.
fn all_succeeded(report: &KeyReport, members: usize) -> bool {
    report.members == members
        && report.responses.len() == members
        && report.responses.iter().all(|(_, response)| response.success)
}

#[tokio::test]
async fn only_members_with_the_key_can_join() {
    // `setup` configures a node. Its second argument is the last byte of the node's IP address.
    let nodes = [
        setup("a", 80).with_keyring(ring(1)).start(),
        setup("b", 81).with_keyring(ring(1)).start(),
    ];
    connect(&nodes).await;
    assert!(nodes[0].pool.is_encrypted());

    let target = [nodes[0].address().to_string()];
    for outsider in [setup("c", 82).with_keyring(ring(2)).start(), setup("d", 83).start()] {
        let joined = outsider.pool.join(&target, DELIVER_OLD_EVENTS).await;
        assert_eq!(joined.reached, 0, "{joined:?}");
        assert_eq!(outsider.alive().len(), 1);
        outsider.kill().await;
    }

    assert_eq!(nodes[0].alive(), ["a", "b"]);
    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test]
async fn keys_are_rotated_on_all_members_and_persisted() {
    let directory = Directory::new();
    let file = directory.0.join("local.keyring");
    let mut first = setup("a", 85).with_keyring(ring(1));
    first.config.keyring_file = Some(file.clone());
    let nodes = [
        first.start(),
        setup("b", 86).with_keyring(ring(1)).start(),
        setup("c", 87).with_keyring(ring(1)).start(),
    ];
    connect(&nodes).await;

    // A key cannot be used before it is installed.
    let missing = key_operation(&nodes[1], KeyOperation::Use(key(2))).await;
    assert_eq!(missing.responses.len(), 3);
    for (_, response) in missing.responses {
        assert!(!response.success);
        assert_eq!(response.message, "requested key is not in the keyring");
    }

    for operation in
        [KeyOperation::Install(key(2)), KeyOperation::Use(key(2)), KeyOperation::Remove(key(1))]
    {
        let report = key_operation(&nodes[1], operation).await;
        assert!(all_succeeded(&report, 3), "{report:?}");
    }

    let listed = key_operation(&nodes[2], KeyOperation::List).await;
    assert!(all_succeeded(&listed, 3), "{listed:?}");
    for (_, response) in listed.responses {
        assert_eq!(response.keys, [base64(2)]);
        assert_eq!(response.primary, base64(2));
    }
    assert_eq!(Keyring::load(&file).unwrap(), ring(2));

    // Send some more traffic, with the new key. No packet may have failed to decrypt since the
    // rotation began.
    nodes[0].pool.fire_event("x", b"", NO_COALESCE).await.unwrap();
    let decrypt_failures = "herald_gossip_dropped_total{pool=\"lan\",reason=\"key\"}";
    for node in &nodes {
        assert_eq!(node.alive().len(), 3);
        assert!(node.metric(decrypt_failures) < f64::EPSILON);
    }
    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test]
async fn key_operation_fails_on_an_unencrypted_pool() {
    let nodes = Node::cluster(["a", "b"], 90).await;
    let report = key_operation(&nodes[0], KeyOperation::Install(key(1))).await;
    assert_eq!((report.members, report.responses.len()), (2, 2));
    for (_, response) in report.responses {
        assert!(!response.success);
        assert_eq!(response.message, "No keyring to modify (encryption not enabled)");
    }
    for node in nodes {
        node.kill().await;
    }
}
