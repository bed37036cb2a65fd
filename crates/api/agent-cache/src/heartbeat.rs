//! Heartbeats: a cheap way to wait for a change of `consul`, the service that lists the servers,
//! while confirming that a server has a leader.
//!
//! Every agent has a cache entry for `consul`. An agent that also has other entries sends a
//! heartbeat every two seconds, because it must know how old those entries may be.
//!
//! An agent without other entries is idle: it leaves one heartbeat pending for minutes. The agent
//! counts as up to date during that wait, because the server responds as soon as it loses its
//! leader. If the server becomes unresponsive, the wait ends when gossip reports the failure, or at
//! the latest when a ping fails after 40 s.

use std::sync::atomic::Ordering;
use std::time::Duration;

use herald_api::MIN_READ_INTERVAL;
use herald_types::Index;

use super::shared::{HEARTBEAT_INTERVAL, READ_TIMEOUT, ReadReport, Shared};

/// How long the heartbeat of an agent without other entries blocks.
const IDLE_WAIT: Duration = Duration::from_secs(600);

/// Sends heartbeats until the Raft index of the `consul` service differs from `index`, or a
/// heartbeat fails.
pub(super) async fn run_until_change(shared: &Shared, index: Index) {
    let send = |wait| shared.source.heartbeat(index, wait, READ_TIMEOUT);
    let mut has_leader = false;
    loop {
        if shared.source.take_server_changed() {
            // Wake the watchers, so that their blocking queries move to the new server too.
            // Heartbeats now go to that server, and say nothing about the previous one.
            shared.wakeup.send_replace(());
        }

        // The long wait is safe only after a response has confirmed a leader.
        let response = if has_leader && is_idle(shared) {
            tokio::select! {
                response = send(IDLE_WAIT) => response,
                // Another entry has appeared: cancel the long wait and switch to short ones.
                () = report_contact_while_idle(shared) => continue,
            }
        } else {
            send(HEARTBEAT_INTERVAL).await
        };

        // On a change or a failure, return. The caller's next full read fetches the change or
        // handles the failure.
        let Some(update) = response else {
            return;
        };
        if update.index != index {
            return;
        }

        report_contact(shared, update.last_contact).await;
        has_leader = update.has_leader;
        // A server without a leader responds immediately instead of blocking. Sleep for a whole
        // interval then, to keep the same rate of heartbeats.
        let delay = if has_leader { MIN_READ_INTERVAL } else { HEARTBEAT_INTERVAL };
        tokio::time::sleep(delay).await;
    }
}

/// Reports at every heartbeat interval that the entries are up to date. Returns once another entry
/// exists.
async fn report_contact_while_idle(shared: &Shared) {
    while is_idle(shared) {
        report_contact(shared, Duration::ZERO).await;
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

async fn report_contact(shared: &Shared, last_contact: Duration) {
    // The send fails only when the agent is stopping.
    drop(shared.reports.send(ReadReport::Contact(last_contact)).await);
}

/// Returns whether `consul` is the only entry.
fn is_idle(shared: &Shared) -> bool {
    shared.entry_count.load(Ordering::Relaxed) <= 1
}
