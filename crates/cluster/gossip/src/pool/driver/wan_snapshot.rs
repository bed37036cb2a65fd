//! Persists the members of the WAN pool across restarts, including failed ones.
//!
//! A remote datacenter is known only through its servers in this pool. If a restart forgot those
//! servers while they are down, DNS queries for that datacenter would return NXDOMAIN. If the
//! servers of both datacenters restarted, neither side would ever reconnect.

use std::time::Duration;

use herald_runtime::clock;

use crate::actions::Time;
use crate::serf::{SavedMember, SavedState, Serf};
use crate::snapshot::Snapshot;

/// Restores the members from before the restart. Each counts as failed until it is heard from.
pub(super) fn restore(protocol: &mut Serf, state: &mut SavedState, snapshot: &Snapshot) {
    // A snapshot from Consul or from an earlier herald release has no tags, only names of the form
    // `NODE.DATACENTER`. Derive the `dc` tag from the name.
    for (name, address) in &state.alive {
        let datacenter = name.rsplit_once('.').map(|(_, it)| it.to_owned());
        let tags = datacenter.map(|it| ("dc".to_owned(), it));
        let member = SavedMember {
            address: *address,
            tags: tags.into_iter().collect(),
            versions: [0; 6],
            failed_at: None,
        };
        state.members.entry(name.to_string()).or_insert(member);
    }
    let now = clock::since_epoch().as_secs();
    for (name, member) in &mut state.members {
        // A failed member is removed `reconnect_timeout` after it failed. Persist the failure time,
        // or each restart would start that timeout over.
        let failed_at = *member.failed_at.get_or_insert(now);
        snapshot.save_member(name, Some(member.clone()));
        let failed_for = Duration::from_secs(now.saturating_sub(failed_at));
        protocol.restore(Time::ZERO, name, member, failed_for);
    }
}
