//! Checks that the servers do not declare a healthy agent without gossip failed.
//!
//! An exemption lasts for the rest of the run, because a justified failure can appear at any later
//! time: after a loss of quorum, in a log that is replayed, or in a snapshot that is restored.

use std::collections::BTreeSet;

use crate::cluster::Cluster;
use crate::plan::FaultKind;
use crate::report::{Property, Violation};

/// The primary datacenter's agents without gossip that no fault has disturbed so far.
#[derive(Debug)]
pub(crate) struct Undisturbed(BTreeSet<usize>);

impl Undisturbed {
    pub(crate) fn new(cluster: &Cluster) -> Self {
        Self(cluster.primary_without_gossip().collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Allows `agent` to be declared failed from now on.
    pub(crate) fn exempt(&mut self, agent: usize) {
        self.0.remove(&agent);
    }

    /// Exempts the agents that a fault at `target` may disturb.
    pub(crate) fn record_fault(&mut self, cluster: &Cluster, kind: FaultKind, target: usize) {
        use FaultKind::{
            Blackout, CutLinks, Delay, DropPort, Flap, Isolate, IsolateInTurn, Loss, OneWay,
            RareBranches, Rebuild, Recover, RefusePort, Restore, RotateGossipKey, Split,
            TransferLeader,
        };
        match kind {
            Isolate | IsolateInTurn | Split | CutLinks | Flap | OneWay | DropPort | RefusePort
            | Loss | Delay => self.0.retain(|agent| Some(*agent) == cluster.unfiltered_agent),
            // During a recovery there may be two clusters, and an agent is in only one of them.
            Blackout | RareBranches | Recover => self.0.clear(),
            // The agents' tokens are invalid until the snapshot is restored.
            Rebuild if cluster.has_acls => self.0.clear(),
            Rebuild | Restore | RotateGossipKey | TransferLeader => {}
            _ => self.exempt(target),
        }
    }

    /// Checks a server's catalog. `has_failed` returns whether a node's `serfHealth` is critical.
    pub(crate) fn check(
        &self,
        cluster: &Cluster,
        has_failed: impl Fn(&str) -> bool,
    ) -> Result<(), Violation> {
        for agent in &self.0 {
            let name = cluster.name(*agent);
            if has_failed(&name) {
                let details = format!("the serfHealth of {name} is critical");
                return Err(Property::UndisturbedAgentsStayAlive.violated(details));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: usize = 0;
    const C1: usize = 3;
    const C2: usize = 4;

    /// Returns the client agents whose failure is a violation after a fault.
    fn checked_after(kind: FaultKind, target: usize) -> Vec<&'static str> {
        let cluster = Cluster {
            clients: 3,
            without_gossip: [C1, C2].into(),
            unfiltered_agent: Some(C1),
            ..Cluster::example()
        };
        let mut undisturbed = Undisturbed::new(&cluster);
        undisturbed.record_fault(&cluster, kind, target);
        let mut names = vec!["c1", "c2", "c3"];
        names.retain(|failed| undisturbed.check(&cluster, |name| name == *failed).is_err());
        names
    }

    #[test]
    fn fault_of_a_machine_exempts_only_its_own_agent() {
        for kind in [FaultKind::Kill, FaultKind::Pause, FaultKind::ResetConnections] {
            assert_eq!(checked_after(kind, SERVER), ["c1", "c2"]);
            assert_eq!(checked_after(kind, C1), ["c2"]);
        }
        assert!(checked_after(FaultKind::Blackout, SERVER).is_empty());
    }

    #[test]
    fn partition_exempts_all_but_the_unfiltered_agent() {
        assert_eq!(checked_after(FaultKind::Split, SERVER), ["c1"]);
    }
}
