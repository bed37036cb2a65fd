//! `herald lock` and `consul lock` contend for one prefix.

use super::agents::consul;
use crate::cli::lock::{Contender, HOLD, TIMED_OUT, lock};
use crate::cli::{ask, finish, program};
use crate::support::agent::TestAgent;

#[tokio::test]
#[ignore = "needs Consul"]
async fn both_makes_of_the_command_lock_keep_each_other_out_and_hand_over() {
    let consul = consul();
    let agent = TestAgent::settled().await;
    let address = agent.http_address();
    for limit in [1, 2] {
        for (holding, waiting) in [(program(), &*consul), (&*consul, program())] {
            let start =
                |make| Contender::start(make, address, &format!("-n={limit} -verbose"), HOLD);
            let mut holders = Vec::new();
            // A semaphore is filled with one holder from each binary.
            for make in [holding, waiting].into_iter().take(limit) {
                holders.push(start(make).says("held").await);
            }
            let flags = format!("-n={limit} -timeout=100ms");
            let refused = finish(lock(waiting, address, &flags, "echo ran")).await;
            refused.is(1, "", TIMED_OUT);
            let next = start(waiting).says("Attempting lock acquisition").await;
            assert_eq!(holders.remove(0).finish().await.code, 0);
            holders.push(next.says("held").await);
            for holder in holders {
                let finished = holder.finish().await;
                assert_eq!((finished.code, finished.err.as_str()), (0, ""));
            }
            let text = "Error! No key exists at: p/.lock\n";
            ask(&agent, "kv get p/.lock").await.is(1, "", text);
        }
    }
    agent.stop().await;
}
