//! Runs work for as long as this server leads.

use std::time::Duration;

use herald_base::task::Tasks;
use herald_raft::Raft;
use herald_store::{Command, Operation};
use herald_types::RequestContext;

/// Operations in one command of a duty: bounds its size in the log.
pub(super) const OPERATIONS_MAX: usize = 128;

/// Pause before a duty tries again what it could not [`propose`].
pub(super) const RETRY: Duration = Duration::from_secs(1);

/// Commits an operation that no later leader may take on; `None` if that fails.
pub(super) async fn propose(raft: &Raft, operation: Operation) -> Option<()> {
    let context = RequestContext {
        leader_only: true,
        ..RequestContext::default()
    };
    let command = Command::new(rand::random(), [operation]);
    raft.propose(&context, command).await.ok().map(drop)
}

/// Work that only the leader does.
pub(super) trait Duty: Sized + Send + 'static {
    /// Works during one leadership. The future is dropped when that ends.
    fn lead(&mut self) -> impl Future<Output = ()> + Send;

    /// Cleans up after a leadership.
    fn step_down(&mut self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Does the duty each time that this server leads.
    fn start(mut self, raft: &Raft, tasks: &Tasks) {
        let mut status = raft.status_changed();
        tasks.spawn(async move {
            while status.wait_for(|status| status.leads()).await.is_ok() {
                let work = async {
                    self.lead().await;
                    // A duty that is done waits for the next leadership.
                    std::future::pending().await
                };
                let raft_runs = tokio::select! {
                    never = work => never,
                    lost = status.wait_for(|status| !status.leads()) => lost.is_ok(),
                };
                if !raft_runs {
                    return;
                }
                self.step_down().await;
            }
        });
    }
}
