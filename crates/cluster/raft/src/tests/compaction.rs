//! Tests of log compaction.

use openraft::async_runtime::watch::WatchReceiver;

use herald_store::catalog::Registration;
use herald_types::{Address, Check, CheckType, Meta, Node, Status as Health};

use super::*;

/// Returns a command that registers a check with an output of the given size.
pub(super) fn large_command(bytes: usize) -> Command {
    let node = Node {
        id: None,
        name: "one".parse().unwrap(),
        address: Address::from_text("10.0.0.1"),
        tagged_addresses: BTreeMap::new(),
        meta: Meta::default(),
        locality: None,
    };
    let check = Check {
        id: "result".parse().unwrap(),
        name: "".into(),
        status: Health::Passing,
        notes: "".into(),
        output: "x".repeat(bytes).into(),
        service_id: None,
        check_type: CheckType::Unknown,
        definition: None,
        passthrough: None,
    };
    let registration =
        Registration { node, skip_node_update: false, service: None, checks: vec![check] };
    Command::new(rand::random(), vec![Operation::Register(Box::new(registration))])
}

#[tokio::test]
async fn a_few_large_entries_trigger_compaction() {
    let mut cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    let context = RequestContext::default();
    let openraft = &leader.raft.node.core.openraft;

    // The test writes far too few entries to reach the limit on their number, so only their size
    // can trigger compaction.
    let mut written = 0;
    while openraft.metrics().borrow_watched().purged.is_none() {
        assert!(written < 100, "nothing is purged");
        let outcome = leader.raft.propose(&context, large_command(3 << 20)).await;
        assert!(matches!(outcome, Ok(Outcome::Applied { .. })), "{outcome:?}");
        written += 1;
    }

    // Each command has 3 MiB.
    assert!(3 * written > 64, "the trailing 64 MiB are retained: {written}");
}

#[tokio::test]
async fn damaged_snapshot_at_the_leader_is_replaced() {
    // The snapshot is either corrupted or removed.
    let damages: [fn(&std::path::Path); 2] = [
        |path| {
            let mut bytes = std::fs::read(path).unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            std::fs::write(path, bytes).unwrap();
        },
        |path| std::fs::remove_file(path).unwrap(),
    ];
    for damage in damages {
        let directory = TempDir::new();
        let mut cluster = Cluster::from_configs(directory.configs(1)).await;
        let index = cluster.leader().await.write().await;
        compact(cluster.leader().await).await;
        for snapshot in std::fs::read_dir(directory.0.join("1/snapshots")).unwrap() {
            damage(&snapshot.unwrap().path());
        }

        // The log is purged, so a new server can catch up only from a snapshot.
        let new = cluster.new_config(2).await;
        let add = MembershipChange::AddLearner(new.id, new.peer.clone());
        cluster.start_server(new).await;
        let leader = cluster.server(ServerId(1));
        leader.raft.change_membership(add).await.unwrap();

        eventually("the new server catches up", async || {
            cluster.server(ServerId(2)).reader.applied() >= index
        })
        .await;
        assert_eq!(leader.raft.problems(), []);
        cluster.stop().await;
    }
}
