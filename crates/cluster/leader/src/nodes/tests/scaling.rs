//! How rounds and pings scale with the size of the pool.

use super::*;

fn clients(count: usize, status: MemberStatus) -> Vec<Member> {
    (0..count).map(|number| Member { status, ..client(&format!("c{number}")) }).collect()
}

#[tokio::test(start_paused = true)]
async fn rounds_are_less_frequent_in_a_large_pool() {
    let leader = start_leader(NEVER, &FakePool::new(&[])).await;
    for (pool_size, interval_ms) in [(10, 20), (2_000, 200)] {
        // Members that have left cause no writes, so a round takes no time.
        let pool = FakePool::new(&clients(pool_size, MemberStatus::Left));
        let reads = Arc::new(AtomicUsize::new(0));
        let counted = CountingPool { pool, reads: Arc::clone(&reads) };
        let always_due = config(Duration::from_millis(1));
        let mut reconciler =
            Reconciler::new(always_due, counted, leader.reader.clone(), leader.raft.clone());

        let limit = Duration::from_millis(interval_ms * 5 / 2);
        tokio::time::timeout(limit, reconciler.lead()).await.unwrap_err();

        // The members are read when leadership starts, and twice in each of three rounds.
        assert_eq!(reads.load(Ordering::Relaxed), 1 + 2 * 3, "{pool_size} members");
    }
    leader.stop().await;
}

#[tokio::test]
async fn one_round_confirms_more_failures_in_a_large_pool() {
    for (pool_size, expected) in [(200, 64), (2_000, 100)] {
        let leader = start_leader(NEVER, &FakePool::new(&[])).await;
        let mut members = clients(pool_size, MemberStatus::Alive);
        let failing = &mut members[..150];
        let pool = FakePool::new(failing);
        let mut reconciler = Reconciler::new(
            config(NEVER),
            pool.clone(),
            leader.reader.clone(),
            leader.raft.clone(),
        );
        // Only members that have a node are pinged.
        let reap = false;
        reconciler.reconcile(reap).await.unwrap();
        for member in failing {
            member.status = MemberStatus::Failed;
        }
        pool.set_members(&members);

        let verified = reconciler.verified_members().await;

        let confirmed = verified.iter().filter(|member| member.status == MemberStatus::Failed);
        assert_eq!(confirmed.count(), expected, "{pool_size} members");
        leader.stop().await;
    }
}
