//! On the leader, admits the servers that have started without a complete log (see
//! `core::vote_guard`).
//!
//! Such a server is an *applicant*: it applies by responding to the leader's requests with
//! `AppendResponse::NotAdmitted`.
//!
//! The leader first commits a blank entry. The applicants acknowledge nothing yet, so the commit
//! needs a majority without them. That majority shows that the applicants have not helped to elect
//! a later leader.
//!
//! A round of heartbeats would show that too, but the entry prevents one more failure. An applicant
//! may have granted its vote to a candidate, and then forgotten the vote. That candidate lacks the
//! blank entry, so it can no longer win.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio::time::timeout;

use herald_runtime::task::named;

use crate::core::Core;
use crate::log_store::LogStore;
use crate::signals::Signals;
use crate::types::{Admission, Incarnation, ServerId, Vote};

/// Timeout for committing the blank entry, and for sending an admission.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The servers that wait for admission, each with the run in which it has applied.
type Applicants = BTreeMap<ServerId, Incarnation>;

/// Evidence, obtained without the applicants, that this server is the leader.
#[derive(Clone, Copy)]
struct Confirmation {
    leader: Vote,
    /// See [`Admission::entry`].
    entry: u64,
}

/// Spawns the task. It runs on openraft's thread and ends with it.
pub(super) fn start(core: &Core, log: &LogStore, signals: &Signals) {
    let task = run(core.clone(), log.clone(), signals.applicants.clone());
    drop(tokio::runtime::Handle::current().spawn(named("raft-admission", task)));
}

async fn run(core: Core, log: LogStore, waiting: watch::Sender<Applicants>) {
    let mut changes = waiting.subscribe();
    loop {
        // The wait cannot fail, because this task owns a sender.
        drop(changes.wait_for(|applicants| !applicants.is_empty()).await);
        // Take the applicants first, because a confirmation counts only for servers that applied
        // before it began. After any failure, those servers apply again with their response to the
        // next heartbeat.
        let applicants = waiting.send_replace(Applicants::new());
        let Some(confirmation) = confirm(&core, &applicants).await else {
            continue;
        };

        let admissions = applicants.iter().map(|(id, incarnation)| {
            let admission = Admission {
                incarnation: *incarnation,
                leader: confirmation.leader,
                entry: confirmation.entry,
                recovery_proofs: log.recovery_proofs(),
            };
            admit(&core, *id, admission)
        });
        join_all(admissions).await;

        // The same servers may have applied again during the admission. Drop those applications, so
        // that they do not cost another blank entry.
        waiting.send_modify(|late_applicants| {
            late_applicants.retain(|id, incarnation| applicants.get(id) != Some(incarnation));
        });
    }
}

/// Confirms the leadership without the applicants. Returns `None` if that is not possible now.
async fn confirm(core: &Core, applicants: &Applicants) -> Option<Confirmation> {
    if let Some(confirmation) = confirm_alone(core, applicants) {
        return Some(confirmation);
    }
    let Ok(Ok(written)) = timeout(STEP_TIMEOUT, core.openraft.write_blank()).await else {
        return None;
    };
    let id = written.log_id;
    Some(Confirmation {
        leader: Vote::new_committed(id.leader_id.term, id.leader_id.node_id),
        entry: id.index,
    })
}

/// Confirms the leadership without a new entry, if the cluster has two voters and the other voter
/// is an applicant. Returns `None` in any other case.
///
/// Nothing can be committed without that voter, but nothing needs to be: every majority includes
/// the leader, so the leader knows of every election and has every committed entry.
fn confirm_alone(core: &Core, applicants: &Applicants) -> Option<Confirmation> {
    let metrics_watch = core.openraft.metrics();
    let metrics = metrics_watch.borrow_watched();
    let membership = &metrics.membership_config;
    let others: Vec<_> = membership.voter_ids().filter(|id| *id != core.id).collect();
    let [other] = others[..] else {
        return None;
    };

    // A single set of voters, so the cluster is not in joint consensus.
    let pair = [BTreeSet::from([core.id, other])];
    // Check the committed membership too: until a change is committed, the voters of the previous
    // membership could elect a leader.
    let is_pair = *membership.get_joint_config() == pair
        && *metrics.committed_membership_config.get_joint_config() == pair;
    let is_confirmed = metrics.state.is_leader() && is_pair && applicants.contains_key(&other);
    if !is_confirmed {
        return None;
    }
    Some(Confirmation { leader: metrics.vote, entry: metrics.last_log_index? })
}

async fn admit(core: &Core, id: ServerId, admission: Admission) {
    let membership = core.openraft.metrics().borrow_watched().membership_config.clone();
    // The server may have been removed meanwhile.
    let Some(peer) = membership.get_node(&id) else {
        return;
    };

    let request = core.peer_client.admit(id, peer.address, admission);
    let name = &peer.name;
    match timeout(STEP_TIMEOUT, request).await {
        Ok(Ok(())) => {
            if core.is_voter(id) {
                tracing::info!("{name} has started without a log, and votes once it has caught up");
            }
            // Without this, replication would wait for the end of its backoff.
            drop(core.openraft.trigger().reset_backoff([id]).await);
        }
        Ok(Err(error)) => tracing::warn!("cannot admit {name}, retrying: {error}"),
        Err(_) => tracing::warn!("cannot admit {name}, retrying: it does not respond"),
    }
}
