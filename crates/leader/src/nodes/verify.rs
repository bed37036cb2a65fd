//! Confirms by the leader's own pings that members which gossip calls failed or gone really are.
//!
//! Such a status ends sessions and frees their locks, and gossip can be wrong about it: a server that
//! was partitioned holds everybody for dead for up to 30 s afterwards, has missed who came back, and
//! may spread that.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools as _;
use tokio::time::Instant;

use herald_base::clock;
use herald_store::catalog::Catalog;
use herald_types::{Member, MemberStatus};

use crate::members::Members;

/// Shortest time between two pings to one member.
const INTERVAL: Duration = Duration::from_secs(1);
/// Pings in a row that a member must miss if gossip's word on it is distrusted. A network that has
/// just healed loses the first ones.
const DISTRUSTED_MISSES: u32 = 5;
/// Pings in flight. Each takes a socket.
const PINGS_MAX: usize = 64;

/// The pings of one leadership.
#[derive(Debug, Default)]
pub(super) struct Verifier {
    /// Members that gossip had given up before this server led, or that have answered since.
    distrusted: HashSet<String>,
    /// For each member that is being verified: its last ping, and the misses in a row.
    pings: HashMap<String, (Instant, u32)>,
}

impl Verifier {
    /// Distrusts what gossip says of those `members` that are absent now.
    pub(super) fn distrust(&mut self, members: &[Member]) {
        let absent = members.iter().filter(|member| is_absent(member));
        self.distrusted.extend(absent.map(|it| it.name.clone()));
    }

    /// Lists the members whose absence would change the catalog, and is not confirmed yet.
    pub(super) fn unconfirmed<'a>(
        &mut self,
        members: &'a [Member],
        catalog: &Catalog,
    ) -> Vec<&'a Member> {
        let absent = members.iter().filter(|member| is_absent(member));
        // A member that is back starts afresh.
        let names: HashSet<_> = absent.clone().map(|it| it.name.as_str()).collect();
        self.distrusted.retain(|name| names.contains(name.as_str()));
        self.pings.retain(|name, _| names.contains(name.as_str()));
        let misses = |member: &Member| self.pings.get(&member.name).map_or(0, |ping| ping.1);
        absent
            .filter(|member| misses(member) < self.misses_needed(member, catalog))
            .collect()
    }

    /// Pings those of `members` that are due, the longest waiting first. Returns whether any was.
    pub(super) async fn ping(&mut self, pool: &impl Members, members: &[&Member]) -> bool {
        let now = clock::now();
        let last = |member: &Member| self.pings.get(&member.name).map(|ping| ping.0);
        let due: Vec<_> = (members.iter().copied())
            .filter(|member| last(member).is_none_or(|last| last + INTERVAL <= now))
            .k_smallest_by_key(PINGS_MAX, |member| last(member))
            .collect();
        let mut pings = Vec::new();
        for member in &due {
            pings.push(pool.answers(member));
        }
        for (member, has_answered) in due.iter().zip(join_all(pings).await) {
            let ping = self.pings.entry(member.name.clone()).or_insert((now, 0));
            *ping = (now, if has_answered { 0 } else { ping.1 + 1 });
            if has_answered {
                self.distrusted.insert(member.name.clone());
            }
        }
        !due.is_empty()
    }

    fn misses_needed(&self, member: &Member, catalog: &Catalog) -> u32 {
        let Some(entry) = member.name.parse().ok().and_then(|it| catalog.node(&it)) else {
            return 0;
        };
        let has_left = member.status == MemberStatus::Left;
        if !has_left && entry.has_failed() {
            0
        } else if self.distrusted.contains(&member.name) {
            DISTRUSTED_MISSES
        } else {
            // A leave is the member's own word. A doubted node has missed the pings of a majority of
            // the servers, and those of the leader since.
            u32::from(!has_left && !entry.doubted)
        }
    }
}

fn is_absent(member: &Member) -> bool {
    matches!(member.status, MemberStatus::Failed | MemberStatus::Left)
}
