//! The gossip pools that an agent belongs to, and the names of the events sent in them.

use super::pool::{Pool, PoolError};

/// Name prefix of the user events that are broadcast in the LAN pool. The name that the user chose
/// follows the prefix.
pub const EVENT_PREFIX: &str = "consul:event:";

/// Name of the user event with which a newly elected leader announces itself to its datacenter. The
/// payload is its node name.
pub const NEW_LEADER_EVENT: &str = "consul:new-leader";

/// The gossip pools that this agent belongs to. Clones share them.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The pool of all agents in this agent's datacenter.
    pub lan: Pool,
    /// The pool of the servers of all datacenters. `None` on a client agent or if WAN gossip is
    /// disabled.
    pub wan: Option<Pool>,
}

impl Membership {
    /// Sets a tag of this agent in each of its pools.
    ///
    /// # Errors
    /// The error of the first pool that failed. The other pool has been tried too.
    pub async fn set_tag(&self, name: &str, value: &str) -> Result<(), PoolError> {
        self.change_tag(name, Some(value)).await
    }

    /// Removes a tag of this agent in all its pools.
    ///
    /// # Errors
    /// As [`Membership::set_tag`].
    pub async fn remove_tag(&self, name: &str) -> Result<(), PoolError> {
        self.change_tag(name, None).await
    }

    async fn change_tag(&self, name: &str, value: Option<&str>) -> Result<(), PoolError> {
        let mut result = Ok(());
        for pool in std::iter::once(&self.lan).chain(&self.wan) {
            let pool_result = pool.set_tag(name, value).await;
            // Keep the first error, but still try the other pool.
            result = result.and(pool_result);
        }
        result
    }
}
