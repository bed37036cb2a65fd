//! Decides whether a fault may start. Faults that Raft cannot survive are not injected together.

use crate::cluster::{Cluster, PRIMARY};
use crate::plan::{FOREVER, Fault, FaultKind};

/// The state of the cluster when a fault is due.
pub(super) struct Situation<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) has_formed: bool,
    /// See [`Datacenter::is_at_full_strength`](crate::datacenter::Datacenter::is_at_full_strength).
    pub(super) is_at_full_strength: bool,
    /// The server whose log may turn out to be damaged.
    pub(super) damaged: Option<usize>,
    /// The kinds of all active faults.
    pub(super) active: Vec<FaultKind>,
    /// The kinds of those that strike the same machines as the new one.
    pub(super) active_on_target: Vec<FaultKind>,
}

impl Situation<'_> {
    /// Returns whether `fault` may strike `agent`.
    pub(super) fn allows(&self, fault: &Fault, agent: usize) -> bool {
        let kind = fault.kind;
        // A machine has one fault of each group at a time, so that each end undoes its own start.
        let group = exclusive_group(kind);
        if group.is_some()
            && self.active_on_target.iter().any(|active| exclusive_group(*active) == group)
        {
            return false;
        }
        // Two of these would only leave the cluster without a quorum.
        if matches!(kind, FaultKind::Flap | FaultKind::IsolateInTurn) && self.active.contains(&kind)
        {
            return false;
        }
        let is_server = self.cluster.is_server(agent);
        let is_only_server = is_server && self.cluster.servers_of(agent).len() == 1;
        if fault.duration == FOREVER {
            return !is_only_server;
        }
        if !kind.needs_all_agents() && kind != FaultKind::Restore {
            return true;
        }

        // An operator finishes one procedure before starting the next.
        let procedures = [FaultKind::Recover, FaultKind::Rebuild, FaultKind::RotateGossipKey];
        if !self.has_formed || procedures.iter().any(|procedure| self.active.contains(procedure)) {
            return false;
        }
        if self.cluster.is_closed && self.active.contains(&FaultKind::Replace) {
            return kind == FaultKind::Restore && self.cluster.datacenter(agent) == PRIMARY;
        }
        let are_others_intact = self.damaged.is_none_or(|damaged| damaged == agent);
        let can_lose_log =
            is_server && !is_only_server && self.is_at_full_strength && are_others_intact;
        let are_all_intact = self.is_at_full_strength && self.damaged.is_none();
        match kind {
            FaultKind::WipeLog | FaultKind::FlipBit => can_lose_log,
            FaultKind::Replace => !is_server || can_lose_log,
            FaultKind::Leave => !is_server || self.damaged.is_none(),
            FaultKind::Recover => are_all_intact && self.cluster.servers > 1,
            FaultKind::Rebuild => are_all_intact,
            FaultKind::RotateGossipKey => agent < self.cluster.servers,
            _ => self.cluster.datacenter(agent) == PRIMARY,
        }
    }
}

/// Returns the kind that stands for the group of faults of which a machine has one at a time.
fn exclusive_group(kind: FaultKind) -> Option<FaultKind> {
    use FaultKind::{
        Blackout, FastClock, FullDisk, IoErrors, Kill, Leave, Pause, PowerFailure, RareBranches,
        Replace, Restart, SlowDisk, Stop, Suspend, WipeLog,
    };
    match kind {
        Kill | PowerFailure | Blackout | Restart | Stop | Leave | WipeLog | Replace | Pause
        | Suspend => Some(Kill),
        SlowDisk | FullDisk | IoErrors | FastClock | RareBranches => Some(kind),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::plan::Plan;

    const SERVER: usize = 0;
    const CLIENT: usize = 3;
    const ONLY_SERVER: usize = 4;

    /// Returns whether `kind` may strike `agent` in a healthy cluster after `change`.
    fn allows(kind: FaultKind, agent: usize, change: impl FnOnce(&mut Situation<'_>)) -> bool {
        let mut situation = Situation {
            cluster: &Cluster::example(),
            has_formed: true,
            is_at_full_strength: true,
            damaged: None,
            active: Vec::new(),
            active_on_target: Vec::new(),
        };
        change(&mut situation);
        let fault = Fault { kind, duration: Duration::from_secs(1), ..Plan::new(0).faults[0] };
        situation.allows(&fault, agent)
    }

    #[test]
    fn only_one_log_is_at_risk_at_a_time() {
        for kind in [FaultKind::WipeLog, FaultKind::Replace, FaultKind::FlipBit] {
            assert!(allows(kind, SERVER, |now| now.damaged = Some(SERVER)));
            assert!(!allows(kind, SERVER, |now| now.damaged = Some(SERVER + 1)));
            assert!(!allows(kind, SERVER, |now| now.is_at_full_strength = false));
            assert!(!allows(kind, ONLY_SERVER, |_| {}));
        }
        assert!(allows(FaultKind::Replace, CLIENT, |now| now.is_at_full_strength = false));
    }

    #[test]
    fn machines_fail_during_a_rotation_but_are_not_replaced() {
        let rotating = |now: &mut Situation<'_>| now.active.push(FaultKind::RotateGossipKey);
        assert!(allows(FaultKind::PowerFailure, CLIENT, rotating));
        assert!(!allows(FaultKind::Replace, CLIENT, rotating));
    }

    #[test]
    fn paused_process_is_not_stopped_but_its_disk_may_fill() {
        let paused = |now: &mut Situation<'_>| now.active_on_target.push(FaultKind::Pause);
        assert!(!allows(FaultKind::Stop, SERVER, paused));
        assert!(allows(FaultKind::FullDisk, SERVER, paused));
    }
}
