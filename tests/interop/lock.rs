//! `herald lock` and `consul lock` compete for a lock on the same KV prefix.

use super::agents::consul;
use crate::cli::lock::{Contender, HOLD, TIMED_OUT, lock};
use crate::cli::{finish, program, run_cli};
use crate::support::agent::TestAgent;

#[tokio::test]
#[ignore = "needs Consul"]
async fn herald_lock_and_consul_lock_exclude_each_other_and_pass_the_lock_between_them() {
    let consul = consul();
    let agent = TestAgent::start_registered().await;
    let address = agent.http_address();
    // `limit` is the number of holders that the lock allows. The lock's KV prefix is `p`.
    for limit in [1, 2] {
        for (holding, waiting) in [(program(), &*consul), (&*consul, program())] {
            // A `Contender` is a running `lock` command. With `HOLD` as its script, it prints
            // "held" once it has the lock, and keeps the lock until `finish` is called.
            let start =
                |binary| Contender::start(binary, address, &format!("-n={limit} -verbose"), HOLD);
            let mut holders = Vec::new();
            // Take every slot of the lock. With a limit of 2 (a semaphore), each binary holds one
            // slot.
            for binary in [holding, waiting].into_iter().take(limit) {
                holders.push(start(binary).wait_for_line("held").await);
            }

            // No slot is free, so a contender with a timeout gives up.
            let flags = format!("-n={limit} -timeout=100ms");
            let timed_out = finish(lock(waiting, address, &flags, "echo ran")).await;
            timed_out.assert_output(1, "", TIMED_OUT);

            // A contender without a timeout gets the slot that the first holder releases.
            let contender = start(waiting).wait_for_line("Attempting lock acquisition").await;
            assert_eq!(holders.remove(0).finish().await.code, 0);
            holders.push(contender.wait_for_line("held").await);

            for holder in holders {
                let finished = holder.finish().await;
                assert_eq!((finished.code, finished.err.as_str()), (0, ""));
            }

            // The last holder has deleted the lock's key.
            let text = "Error! No key exists at: p/.lock\n";
            run_cli(&agent, "kv get p/.lock").await.assert_output(1, "", text);
        }
    }
    agent.stop().await;
}
