//! Heartbeats: the cheap way to wait for a change of `consul`, the service that lists the servers, and
//! to know meanwhile that a server follows a leader.
//!
//! An agent that holds other views sends one every two seconds, since their age must be known. An
//! idle agent leaves one waiting for minutes, and counts as fresh meanwhile. Its server answers as soon
//! as it loses the leader. If the server falls silent, gossip ends the wait, or within 40 s a ping.

use std::sync::atomic::Ordering;
use std::time::Duration;

use herald_types::Index;

use super::shared::{ReadReport, Shared};

/// Sends heartbeats until `consul` has another index than `index`, or one gets no answer.
pub(super) async fn until_change(shared: &Shared, index: Index) {
    let pace = &shared.pace;
    let send = |wait| shared.source.heartbeat(index, wait, pace.limit);
    let mut follows = false;
    loop {
        if shared.source.take_moved() {
            // Heartbeats tell nothing about the server before, so the long polls must leave it too.
            shared.woken.send_replace(());
        }
        let answer = if follows && is_idle(shared) {
            tokio::select! {
                answer = send(pace.idle_wait) => answer,
                () = report_contact_while_idle(shared) => continue,
            }
        } else {
            send(pace.beat).await
        };
        let Some(picture) = answer.filter(|picture| picture.index == index) else {
            return;
        };
        report_contact(shared, picture.last_contact).await;
        follows = picture.follows;
        // A server without a leader answers at once.
        tokio::time::sleep(if follows { pace.gap } else { pace.beat }).await;
    }
}

async fn report_contact_while_idle(shared: &Shared) {
    while is_idle(shared) {
        report_contact(shared, Duration::ZERO).await;
        tokio::time::sleep(shared.pace.beat).await;
    }
}

async fn report_contact(shared: &Shared, last_contact: Duration) {
    // The keeper is gone once the agent stops.
    drop(shared.told.send(ReadReport::Contact(last_contact)).await);
}

/// Whether `consul` is the only view.
fn is_idle(shared: &Shared) -> bool {
    shared.views.load(Ordering::Relaxed) <= 1
}
