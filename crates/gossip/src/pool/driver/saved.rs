//! Keeps the members of the WAN pool across a restart, the failed ones too.
//!
//! A datacenter exists only as its servers in this pool. If a restart forgot them while they are down,
//! its names would be NXDOMAIN, and after restarts on both sides nobody would reconnect.

use std::net::SocketAddr;
use std::time::Duration;

use herald_base::clock;
use herald_types::Member;

use super::Driver;
use crate::actions::Time;
use crate::pool::config::Scope;
use crate::serf::{Change, SavedMember, SavedState, Serf};
use crate::snapshot::Snapshot;

/// Gives `protocol` the members from before the restart. All count as failed until they are heard.
pub(super) fn restore(protocol: &mut Serf, state: &mut SavedState, snapshot: &Snapshot) {
    // The file of Consul, or of an earlier release, has only the names: `NODE.DATACENTER`.
    for (name, address) in &state.alive {
        let datacenter = name.rsplit_once('.').map(|(_, it)| it.to_owned());
        let tags = datacenter.map(|it| ("dc".to_owned(), it));
        state
            .members
            .entry(name.to_string())
            .or_insert(SavedMember {
                address: *address,
                tags: tags.into_iter().collect(),
                versions: [0; 6],
                failed_at: None,
            });
    }
    let now = clock::since_epoch().as_secs();
    for (name, member) in &mut state.members {
        // The time is written down, or each restart would begin the timeout again.
        let failed_at = *member.failed_at.get_or_insert(now);
        snapshot.save(name, Some(member.clone()));
        let failed_for = Duration::from_secs(now.saturating_sub(failed_at));
        protocol.restore(Time::ZERO, name, member, failed_for);
    }
}

impl Driver {
    /// Writes a change of a member of the WAN pool to the snapshot.
    pub(super) fn save(&self, change: Change, member: &Member) {
        // A leave clears the file, and nothing may follow it.
        let is_kept = self.shared.scope == Scope::Wan
            && self.leaves.is_empty()
            && *member.name != *self.shared.name;
        let Some(snapshot) = self.snapshot.as_ref().filter(|_| is_kept) else {
            return;
        };
        let saved = (!matches!(change, Change::Left | Change::Reaped)).then(|| SavedMember {
            address: SocketAddr::new(member.address, member.port),
            tags: (*member.tags).clone(),
            versions: member.versions,
            failed_at: (change == Change::Failed).then(|| clock::since_epoch().as_secs()),
        });
        snapshot.save(&member.name, saved);
    }
}
