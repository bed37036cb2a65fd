//! Tests of log compaction.

use openraft::async_runtime::watch::WatchReceiver;

use herald_store::catalog::Registration;
use herald_types::{Address, Check, CheckType, Meta, Node, Status as Health};

use super::*;

/// Returns a command that registers a check with an output of the given size.
fn large_command(bytes: usize) -> Command {
    let node = Node {
        id: None,
        name: "one".parse().unwrap(),
        address: Address::from_text("10.0.0.1"),
        tagged_addresses: BTreeMap::new(),
        meta: Meta::default(),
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
    let registration = Registration {
        node,
        skip_node_update: false,
        service: None,
        checks: vec![check],
    };
    Command::new(
        rand::random(),
        vec![Operation::Register(Box::new(registration))],
    )
}

#[tokio::test]
async fn a_few_large_entries_trigger_compaction() {
    let mut cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    let context = RequestContext::default();
    let raft = &leader.raft.node.core.openraft;
    // The test writes far too few entries to reach the limit on their number, so only their size
    // can trigger compaction.
    let mut written = 0;
    while raft.metrics().borrow_watched().purged.is_none() {
        assert!(written < 100, "nothing is purged");
        let outcome = leader.raft.propose(&context, large_command(3 << 20)).await;
        assert!(
            matches!(outcome, Ok(Outcome::Applied { .. })),
            "{outcome:?}"
        );
        written += 1;
    }
    assert!(
        // Each command has 3 MiB.
        3 * written > 64,
        "the trailing 64 MiB are retained: {written}"
    );
}
