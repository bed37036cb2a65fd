//! Keeps DNS told of the other datacenters. Their names exist, but this release cannot ask there:
//! they get SERVFAIL, not the NXDOMAIN of an unknown datacenter, which would be remembered.

use std::sync::Arc;

use super::reload::Reloader;
use crate::api::Api;
use crate::gossip::membership::Membership;
use crate::task::Tasks;

/// Follows the servers of all datacenters; nothing where this agent is not among them.
pub(super) fn follow(reloader: &Arc<Reloader>, api: &Api, membership: &Membership, tasks: &Tasks) {
    let Some(wan) = membership.wan.clone() else {
        return;
    };
    let (reloader, api) = (Arc::clone(reloader), api.clone());
    tasks.spawn(async move {
        let mut changed = wan.members_changed();
        loop {
            if let Ok(known) = api.datacenters() {
                // The local one is first.
                let mut others: Vec<_> = known.into_iter().skip(1).collect();
                // Their order by distance is nothing to DNS.
                others.sort_unstable();
                reloader.set_other_datacenters(others).await;
            }
            if changed.changed().await.is_err() {
                return;
            }
        }
    });
}
