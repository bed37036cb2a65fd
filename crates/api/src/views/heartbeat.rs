//! Heartbeats: a cheap way to wait for a change of `consul`, the service that lists the servers,
//! while confirming that a server has a leader.
//!
//! An agent with other views sends one every two seconds, because it must know their age. An idle
//! agent leaves one pending for minutes and counts as up to date meanwhile: the server responds as
//! soon as it loses its leader. If the server goes silent, gossip ends the wait, or else a ping
//! does within 40 s.

use std::sync::atomic::Ordering;
use std::time::Duration;

use herald_types::Index;

use super::shared::{ReadReport, Shared};

/// Sends heartbeats until the index of `consul` differs from `index`, or a heartbeat fails.
pub(super) async fn run_until_change(shared: &Shared, index: Index) {
    let timing = &shared.timing;
    let send = |wait| shared.source.heartbeat(index, wait, timing.timeout);
    let mut has_leader = false;
    loop {
        if shared.source.take_server_changed() {
            // Heartbeats no longer vouch for the previous server, so the blocking queries must move
            // too.
            shared.wakeup.send_replace(());
        }
        // The long wait is safe only after a response has confirmed a leader.
        let response = if has_leader && is_idle(shared) {
            tokio::select! {
                response = send(timing.idle_wait) => response,
                // Another view has appeared: cancel the long wait and switch to short ones.
                () = report_contact_while_idle(shared) => continue,
            }
        } else {
            send(timing.heartbeat_interval).await
        };
        // The caller's regular read then fetches the change or handles the failure.
        let Some(update) = response.filter(|update| update.index == index) else {
            return;
        };
        report_contact(shared, update.last_contact).await;
        has_leader = update.has_leader;
        // A server without a leader responds immediately, so sleep a whole interval.
        tokio::time::sleep(if has_leader {
            timing.min_interval
        } else {
            timing.heartbeat_interval
        })
        .await;
    }
}

async fn report_contact_while_idle(shared: &Shared) {
    while is_idle(shared) {
        report_contact(shared, Duration::ZERO).await;
        tokio::time::sleep(shared.timing.heartbeat_interval).await;
    }
}

async fn report_contact(shared: &Shared, last_contact: Duration) {
    // The send fails only when the agent is stopping.
    drop(shared.reports.send(ReadReport::Contact(last_contact)).await);
}

/// Returns whether `consul` is the only view.
fn is_idle(shared: &Shared) -> bool {
    shared.view_count.load(Ordering::Relaxed) <= 1
}
