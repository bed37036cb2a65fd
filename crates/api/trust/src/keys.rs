//! The keys of a cluster, and the stages in which they are replaced.
//!
//! **Invariant**: agents at two consecutive versions can read each other's gossip.

use std::collections::BTreeMap;
use std::time::Duration;

use data_encoding::{BASE64, HEXLOWER};
use serde::{Deserialize, Serialize};

use herald_pki::{ClusterCa, Holder, PkiError};
use herald_runtime::keyring::{Key, Keyring};

use crate::secret::{derive, short_id};

/// The least time that agents have for each stage. They notice it within about a second.
const MIN_STAGE_TIME: Duration = Duration::from_secs(5);
/// What each machine adds to the time over which the machines renew their grants.
const SPREAD_PER_MACHINE: Duration = Duration::from_millis(2);

/// All keys of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    /// What every agent gets.
    pub shared: SharedKeys,
    /// What only servers get.
    pub server: ServerKeys,
}

/// The part of the [`Keys`] that every agent gets.
#[derive(Clone, derive_more::Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedKeys {
    /// The ID of the cluster, which never changes.
    pub cluster: String,
    /// The datacenter whose servers replicate the keys.
    pub home: String,
    /// Rises with each change, and is 0 until the keys have been stored. It is about the time of the
    /// change, so that a cluster that is rebuilt from a snapshot repeats no version.
    pub version: u64,
    /// The certificates of the trusted CAs in PEM, the current one first.
    pub roots: Vec<String>,
    /// The gossip keys in base64, the primary one first.
    #[debug(skip)]
    pub gossip: Vec<String>,
}

/// The part of the [`Keys`] that only servers get.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerKeys {
    pub(crate) ca: ClusterCa,
    pub(crate) stage: Stage,
    /// For each [`machine_name`], the time up to which the machines that joined with it are locked
    /// out. That covers machines of which the servers have no record, as after a restore.
    pub(crate) lock_outs: BTreeMap<String, u64>,
    /// The names whose lock-out is the reason for the replacement in progress.
    pub(crate) evicted: Vec<String>,
}

/// How far a replacement has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// Agents accept the new gossip key, and use a new CA.
    Installed,
    /// They send with the new gossip key.
    Used,
    /// They accept no other gossip key.
    Exclusive,
    /// They accept no other CA either.
    Settled,
}

impl Keys {
    /// Creates the keys of a new cluster. Without `gossip_key`, they follow from `ca`, so that servers
    /// with the same CA need not talk first.
    pub fn new(ca: ClusterCa, home: &str, gossip_key: Option<&Key>) -> Self {
        let derived = || BASE64.encode(&derive_from_ca(&ca, "gossip"));
        Self {
            shared: SharedKeys {
                cluster: short_id(&HEXLOWER.encode(&derive_from_ca(&ca, "cluster"))).to_owned(),
                home: home.to_owned(),
                version: 0,
                roots: vec![ca.certificate.clone()],
                gossip: vec![gossip_key.map_or_else(derived, Key::to_base64)],
            },
            server: ServerKeys {
                ca,
                stage: Stage::Settled,
                lock_outs: BTreeMap::new(),
                evicted: Vec::new(),
            },
        }
    }

    /// Returns the time over which this many machines spread their requests for a new version.
    pub fn spread(machines: usize) -> Duration {
        SPREAD_PER_MACHINE.saturating_mul(machines.try_into().unwrap_or(u32::MAX))
    }

    /// Returns how long each stage lasts.
    pub(crate) fn stage_time(machines: usize, datacenters: usize) -> Duration {
        // Agents in other datacenters learn of a version only after their servers.
        let hops = if datacenters > 1 { 2 } else { 1 };
        MIN_STAGE_TIME * hops + Self::spread(machines) * 2
    }

    pub(crate) fn raise_version(&mut self, now: u64) {
        self.shared.version = now.max(self.shared.version + 1);
    }

    /// Begins to replace the gossip key, even if an earlier replacement is unfinished.
    pub(crate) fn replace_gossip_key(&mut self, now: u64) {
        if self.server.stage == Stage::Installed {
            // No agent sends with that key yet.
            self.shared.gossip.pop();
        }
        self.shared.gossip.push(BASE64.encode(&rand::random::<[u8; 32]>()));
        self.server.stage = Stage::Installed;
        self.raise_version(now);
    }

    /// Begins to replace the CA. The gossip key may follow from it, and so is replaced too.
    pub(crate) fn replace_ca(&mut self, successor: ClusterCa, now: u64) -> Result<(), PkiError> {
        self.server.ca = self.server.ca.hand_over(successor)?;
        self.shared.roots.insert(0, self.server.ca.certificate.clone());
        self.replace_gossip_key(now);
        Ok(())
    }

    /// Goes on to the next stage.
    pub(crate) fn advance(&mut self, now: u64) {
        let gossip = &mut self.shared.gossip;
        self.server.stage = match self.server.stage {
            Stage::Installed => {
                gossip.rotate_right(1);
                gossip.truncate(2);
                Stage::Used
            }
            Stage::Used => {
                gossip.truncate(1);
                Stage::Exclusive
            }
            Stage::Exclusive | Stage::Settled => {
                self.shared.roots.truncate(1);
                self.server.evicted.clear();
                Stage::Settled
            }
        };
        self.raise_version(now);
    }
}

impl SharedKeys {
    /// Returns the gossip keys, or `None` on an agent without gossip.
    pub fn keyring(&self) -> Option<Keyring> {
        let (primary, others) = self.gossip.split_first()?;
        let mut keyring = Keyring::new(primary.parse().ok()?);
        for key in others {
            keyring = keyring.install(key.parse().ok()?).ok()?;
        }
        Some(keyring)
    }
}

impl ServerKeys {
    /// Returns whether no replacement is in progress.
    pub fn is_settled(&self) -> bool {
        self.stage == Stage::Settled
    }

    pub(crate) fn is_locked_out(&self, holder: &Holder) -> bool {
        let until = self.lock_outs.get(&machine_name(&holder.datacenter, &holder.node));
        until.is_some_and(|until| holder.joined <= *until)
    }
}

/// Returns the name of a machine among all datacenters.
pub(crate) fn machine_name(datacenter: &str, node: &str) -> String {
    format!("{datacenter}/{node}").to_ascii_lowercase()
}

pub(crate) fn derive_from_ca(ca: &ClusterCa, purpose: &str) -> [u8; 32] {
    // A damaged key must not lead to a value that others can compute.
    ca.key_material().map_or_else(rand::random, |key| derive(&key, purpose))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> Keys {
        Keys::new(ClusterCa::create().unwrap(), "dc1", None)
    }

    #[test]
    fn first_keys_depend_on_the_ca_alone() {
        let first = keys();
        assert_eq!(Keys::new(first.server.ca.clone(), "dc1", None), first);
        assert_ne!(keys().shared.gossip, first.shared.gossip);
    }

    #[test]
    fn consecutive_versions_read_each_other_however_replacements_overlap() {
        let first = keys();
        // Each bit chooses between another replacement and the next stage.
        for choices in 0..=u8::MAX {
            let mut keys = first.clone();
            for bit in 0..8 {
                let old = keys.shared.clone();
                if choices >> bit & 1 == 1 {
                    keys.replace_gossip_key(0);
                } else {
                    keys.advance(0);
                }
                let new = &keys.shared;
                assert!(old.gossip.contains(&new.gossip[0]) && new.gossip.contains(&old.gossip[0]));
                assert!(new.version > old.version && new.gossip.len() <= 3);
            }
        }
    }

    #[test]
    fn replacement_ends_with_only_the_new_keys() {
        let mut keys = keys();
        keys.replace_gossip_key(0);
        let old = keys.shared.clone();
        let successor = ClusterCa::create().unwrap();

        keys.replace_ca(successor.clone(), 0).unwrap();
        while !keys.server.is_settled() {
            assert!(keys.shared.roots.contains(&old.roots[0]));
            keys.advance(0);
        }

        assert_eq!(keys.shared.roots, [successor.certificate]);
        assert!(keys.shared.gossip.iter().all(|key| !old.gossip.contains(key)));
    }
}
