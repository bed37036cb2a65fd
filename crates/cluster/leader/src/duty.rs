//! Duties: background tasks that run for as long as this server is the Raft leader.

use std::time::Duration;

use herald_raft::Raft;
use herald_runtime::task::Tasks;
use herald_store::{Command, Operation};
use herald_types::RequestContext;

/// Maximum operations in one Raft command that a duty proposes, which bounds the size of the log
/// entry.
pub(super) const MAX_OPERATIONS: usize = 128;

/// Delay before a duty retries after [`propose`] has failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Commits an operation only if this server is still the leader. The operation is never forwarded
/// to a later leader. Returns whether it was committed.
pub(super) async fn propose(raft: &Raft, operation: Operation) -> bool {
    let context = RequestContext { leader_only: true, ..RequestContext::own(None) };
    let command = Command::new(rand::random(), [operation]);
    raft.propose(&context, command).await.is_ok()
}

/// A task that runs only on the leader.
pub trait Duty: Sized + Send + 'static {
    /// The name of the task in the log.
    const NAME: &'static str;

    /// Runs the duty while this server is the leader. The future is dropped when leadership is
    /// lost.
    fn lead(&mut self) -> impl Future<Output = ()> + Send;

    /// Cleans up after this server has lost leadership.
    fn step_down(&mut self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Spawns a task that runs the duty whenever this server becomes the leader.
    fn start(mut self, raft: &Raft, tasks: &Tasks) {
        let mut status = raft.subscribe_status();
        tasks.spawn_named(Self::NAME, async move {
            while status.wait_for(|status| status.is_leader()).await.is_ok() {
                let work = async {
                    self.lead().await;
                    // If the duty finishes, wait here until leadership is lost. It runs again when
                    // this server is next elected.
                    std::future::pending().await
                };
                let is_raft_running = tokio::select! {
                    // `work` never completes, so only a change of the status ends this `select!`.
                    never = work => never,
                    lost = status.wait_for(|status| !status.is_leader()) => lost.is_ok(),
                };
                // The status channel closes only when Raft has stopped.
                if !is_raft_running {
                    return;
                }
                self.step_down().await;
            }
        });
    }
}
