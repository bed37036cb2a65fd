//! Persists the members of the WAN pool across restarts, including failed ones.
//!
//! A remote datacenter is known only through its servers in this pool. If a restart forgot those
//! servers while they are down, DNS queries for that datacenter would return NXDOMAIN. If the
//! servers of both datacenters restarted, neither side would ever reconnect.

use std::net::SocketAddr;
use std::time::Duration;

use herald_runtime::clock;

use crate::Member;
use crate::actions::Time;
use crate::serf::{MemberChange, SavedMember, SavedState, Serf, Tags};
use crate::snapshot::Snapshot;

/// The protocol versions of a member for which the snapshot records none.
const UNKNOWN_VERSIONS: [u8; 6] = [0; 6];

/// Restores the members from before the restart. Each counts as failed until it is heard from.
pub(super) fn restore(protocol: &mut Serf, state: &mut SavedState, snapshot: &Snapshot) {
    // A snapshot from Consul or from an earlier herald release fills only `state.alive`, which has
    // no tags. Add these members to `state.members`, and derive the `dc` tag from the name, which
    // has the form `NODE.DATACENTER`.
    for (name, address) in &state.alive {
        let mut tags = Tags::new();
        if let Some((_, datacenter)) = name.rsplit_once('.') {
            tags.insert("dc".to_owned(), datacenter.to_owned());
        }
        let member =
            SavedMember { address: *address, tags, versions: UNKNOWN_VERSIONS, failed_at: None };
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

/// Writes a change of a member of the WAN pool to the snapshot.
pub(super) fn save(snapshot: &Snapshot, change: MemberChange, member: &Member) {
    let failed_at = match change {
        // Members that left or were reaped must not be restored.
        MemberChange::Left | MemberChange::Reaped => {
            snapshot.save_member(&member.name, None);
            return;
        }
        MemberChange::Failed => Some(clock::since_epoch().as_secs()),
        MemberChange::Joined | MemberChange::Updated => None,
    };
    let saved = SavedMember {
        address: SocketAddr::new(member.address, member.port),
        tags: (*member.tags).clone(),
        versions: member.versions,
        failed_at,
    };
    snapshot.save_member(&member.name, Some(saved));
}
