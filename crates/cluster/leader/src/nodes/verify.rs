//! Confirms with the leader's own pings that absent members (those that gossip reports as failed or
//! left) are really gone.
//!
//! Gossip can be wrong, and acting on either status invalidates the node's sessions and releases
//! their locks. For up to 30 s after a partition, a server still considers all members dead, and
//! may gossip that stale state.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools as _;
use tokio::time::Instant;

use herald_runtime::clock;
use herald_store::catalog::Catalog;
use herald_types::{Member, MemberStatus};

use crate::members::MemberSource;

/// Minimum interval between two pings to one member.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive pings that a member must miss if its gossip status is unreliable; see
/// `Verifier::unreliable_status`. A network that has just healed loses the first few pings.
const UNRELIABLE_STATUS_MISSES: u32 = 5;
/// Maximum pings in flight. Each uses a socket.
const MAX_PINGS: usize = 64;
/// In a large pool, one in this many members may be pinged at once, so that the failure of a rack is
/// confirmed in a few rounds.
const MEMBERS_PER_PING: usize = 20;

/// The state of the verifications that this server has made since it became the leader.
#[derive(Debug, Default)]
pub(super) struct Verifier {
    /// Members whose failed or left status is unreliable. They had that status before this server
    /// became leader, they have responded to a ping despite it, or their node has been removed once.
    unreliable_status: HashSet<String>,
    /// The pings of each member that is being verified.
    pings: HashMap<String, PingHistory>,
}

#[derive(Debug)]
struct PingHistory {
    last_sent_at: Instant,
    consecutive_misses: u32,
}

impl Verifier {
    /// Marks the gossip status of the absent `members` as unreliable, so that they must miss several
    /// pings.
    pub(super) fn mark_absences_unreliable(&mut self, members: &[Member]) {
        let absent = members.iter().filter(|member| is_absent(member));
        self.unreliable_status.extend(absent.map(|member| member.name.clone()));
    }

    /// Records that the node of the member `name` is being removed. If the node comes back, its agent
    /// has probably joined again, and its registrations have outrun gossip. That agent would not
    /// notice a second removal, so the leave must be confirmed first.
    pub(super) fn record_removal(&mut self, name: &str) {
        self.unreliable_status.insert(name.to_owned());
        self.pings.remove(name);
    }

    /// Returns the members whose absence would change the catalog and is not confirmed yet.
    pub(super) fn unconfirmed<'a>(
        &mut self,
        members: &'a [Member],
        catalog: &Catalog,
    ) -> Vec<&'a Member> {
        let absent = members.iter().filter(|member| is_absent(member));
        // Forget members that have come back.
        let names: HashSet<_> = absent.clone().map(|member| member.name.as_str()).collect();
        self.unreliable_status.retain(|name| names.contains(name.as_str()));
        self.pings.retain(|name, _| names.contains(name.as_str()));

        absent.filter(|member| self.misses(member) < self.misses_needed(member, catalog)).collect()
    }

    /// Pings the `members` that are due, least recently pinged first. Returns whether any was due.
    pub(super) async fn ping(
        &mut self,
        pool: &impl MemberSource,
        pool_size: usize,
        members: &[&Member],
    ) -> bool {
        let now = clock::now();
        let max_pings = MAX_PINGS.max(pool_size / MEMBERS_PER_PING);
        let due: Vec<_> = members
            .iter()
            .copied()
            .filter(|member| {
                self.last_ping(member).is_none_or(|sent_at| sent_at + PING_INTERVAL <= now)
            })
            // `None` sorts first, so members that were never pinged take priority.
            .k_smallest_by_key(max_pings, |member| self.last_ping(member))
            .collect();

        let mut pings = Vec::new();
        for member in &due {
            pings.push(pool.answers_ping(member));
        }
        for (member, responded) in due.iter().zip(join_all(pings).await) {
            let consecutive_misses = if responded { 0 } else { self.misses(member) + 1 };
            let history = PingHistory { last_sent_at: now, consecutive_misses };
            self.pings.insert(member.name.clone(), history);
            // Gossip was wrong about this member, so a single missed ping is no longer enough to
            // confirm its absence.
            if responded {
                self.unreliable_status.insert(member.name.clone());
            }
        }
        !due.is_empty()
    }

    fn last_ping(&self, member: &Member) -> Option<Instant> {
        self.pings.get(&member.name).map(|history| history.last_sent_at)
    }

    /// Returns how many consecutive pings `member` has missed.
    fn misses(&self, member: &Member) -> u32 {
        self.pings.get(&member.name).map_or(0, |history| history.consecutive_misses)
    }

    /// Returns how many consecutive pings `member` must miss before its absence is confirmed.
    fn misses_needed(&self, member: &Member, catalog: &Catalog) -> u32 {
        // Without a node, the absence changes nothing in the catalog.
        let Some(entry) = member.name.parse().ok().and_then(|name| catalog.node(&name)) else {
            return 0;
        };
        if entry.node.lacks_gossip() {
            return 0;
        }
        let has_left = member.status == MemberStatus::Left;
        // The node's `serfHealth` check is already critical, so there is nothing to confirm.
        if !has_left && entry.has_failed() {
            return 0;
        }
        if self.unreliable_status.contains(&member.name) {
            return UNRELIABLE_STATUS_MISSES;
        }
        // A leave needs no ping, because it is announced by the member itself. A node that the
        // catalog already marks as unreachable needs none either: it has missed the pings of a
        // majority of the servers, and all the leader's pings since then.
        if has_left || entry.unreachable {
            return 0;
        }
        // An ordinary failure is confirmed by one missed ping.
        1
    }
}

fn is_absent(member: &Member) -> bool {
    matches!(member.status, MemberStatus::Failed | MemberStatus::Left)
}
