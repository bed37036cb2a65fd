//! Starts the faults of a plan at their times, and ends them.

mod inject;

use std::collections::VecDeque;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use self::inject::{Effect, Injection};
use crate::datacenter::Datacenter;
use crate::machine::{Machine, NORMAL_BLOCKING_MS, RareBranches, RunState};
use crate::plan::{Fault, FaultKind, Target};
use crate::world::World;

/// For this long after a fault has started or ended, the programs send more requests.
const BUSY_TIME: Duration = Duration::from_millis(1_500);
/// A power failure that waits for the next writes to the disk happens after this time at the latest.
const POWER_FAILURE_DEADLINE: Duration = Duration::from_millis(500);

/// The faults that have not ended yet.
pub(crate) struct Faults {
    /// When the cluster had formed.
    origin: Duration,
    waiting: VecDeque<Fault>,
    active: Vec<ActiveFault>,
    world: World,
}

struct ActiveFault {
    fault: Fault,
    agents: Vec<usize>,
    end: Duration,
    effect: Effect,
}

impl Faults {
    /// Schedules `faults` from now on.
    pub(crate) fn new(faults: Vec<Fault>, world: World) -> Self {
        Self { origin: world.now(), waiting: faults.into(), active: Vec::new(), world }
    }

    pub(crate) fn have_ended(&self) -> bool {
        self.waiting.is_empty() && self.active.is_empty()
    }

    /// Starts and ends the faults that are due. An operator's commands run on `programs`.
    pub(crate) fn tick(&mut self, datacenter: &mut Datacenter, programs: &Machine) {
        let now = self.world.now();
        for mut active in std::mem::take(&mut self.active) {
            let is_frozen = |agent: &usize| datacenter.hosts[*agent].machine.disk().is_frozen();
            if active.effect == Effect::PowerAboutToFail
                && (now >= active.end || active.agents.iter().any(is_frozen))
            {
                self.cut_power(&active.agents, datacenter);
                active.effect = Effect::PowerOff;
                active.end = now + active.fault.duration;
            }
            if now < active.end {
                self.active.push(active);
            } else {
                self.end(&active, datacenter);
            }
        }

        while let Some(fault) = self.waiting.front().copied()
            && self.origin + fault.start <= now
        {
            self.waiting.pop_front();
            self.start(fault, datacenter, programs);
        }
    }

    fn start(&mut self, fault: Fault, datacenter: &mut Datacenter, programs: &Machine) {
        let agents = match fault.kind {
            FaultKind::Blackout | FaultKind::RareBranches => (0..datacenter.hosts.len()).collect(),
            _ => vec![self.resolve(fault.target, datacenter)],
        };
        if !self.can_start(fault.kind, &agents, datacenter) {
            return;
        }

        let mut injection = Injection {
            fault,
            agent: agents[0],
            random: SmallRng::seed_from_u64(fault.seed),
            details: vec![datacenter.hosts[agents[0]].name.clone()],
            world: &self.world,
        };
        let effect = injection.apply(datacenter, programs);
        let Fault { number, kind, duration, .. } = fault;
        let details = injection.details.join(" ");
        self.world.note(&format!("#{number} {kind} {details}, for {duration:?}"));
        self.world.count(&format!("fault {kind}"));
        self.world.record_fault(number);

        let now = self.world.now();
        self.world.state().busy_until = now + BUSY_TIME;
        let lasts =
            if effect == Effect::PowerAboutToFail { POWER_FAILURE_DEADLINE } else { duration };
        self.active.push(ActiveFault { fault, agents, end: now + lasts, effect });
    }

    fn resolve(&self, target: Target, datacenter: &Datacenter) -> usize {
        let servers = self.world.cluster.servers;
        let leader = datacenter.leader.unwrap_or(0);
        match target {
            Target::Agent(agent) => agent,
            Target::Follower(position) if servers > 1 => {
                (leader + 1 + position % (servers - 1)) % servers
            }
            Target::Leader | Target::Follower(_) => leader,
        }
    }

    /// Returns whether a fault is possible now, and whether Raft can survive it.
    fn can_start(&self, kind: FaultKind, agents: &[usize], datacenter: &Datacenter) -> bool {
        // A machine has one fault of each group at a time, so that each end undoes its own start.
        let conflicts = |active: &ActiveFault| {
            let shares_machine = active.agents.iter().any(|agent| agents.contains(agent));
            let group = exclusive_group(kind);
            shares_machine && group.is_some() && group == exclusive_group(active.fault.kind)
        };
        if self.active.iter().any(conflicts) {
            return false;
        }

        let is_server = agents[0] < self.world.cluster.servers;
        match kind {
            FaultKind::WipeLog => is_server && datacenter.can_lose_a_log(),
            FaultKind::Replace => !is_server || datacenter.can_lose_a_log(),
            FaultKind::RotateGossipKey => self.world.cluster.is_closed,
            _ => true,
        }
    }

    fn cut_power(&self, agents: &[usize], datacenter: &mut Datacenter) {
        for agent in agents {
            let host = &mut datacenter.hosts[*agent];
            if host.machine.disk().is_frozen() {
                self.world.count("the power fails during a write");
            }
            self.world.note(&format!("{} loses its power", host.name));
            host.kill();
            host.holds += 1;
            host.machine.power_cycle();
            datacenter.network.set_online(host.machine.ip, false);
            datacenter.network.reset_connections(host.machine.ip);
        }
    }

    fn end(&self, active: &ActiveFault, datacenter: &mut Datacenter) {
        if active.effect == Effect::Nothing {
            return;
        }
        self.world.note(&format!("#{} ends", active.fault.number));
        let now = self.world.now();
        self.world.state().busy_until = now + BUSY_TIME;

        for agent in &active.agents {
            let host = &mut datacenter.hosts[*agent];
            match active.effect {
                Effect::Nothing | Effect::PowerAboutToFail => {}
                Effect::Filter => datacenter.network.remove_filter(active.fault.number),
                Effect::Down => host.holds -= 1,
                Effect::PowerOff => {
                    host.holds -= 1;
                    datacenter.network.set_online(host.machine.ip, true);
                }
                Effect::SlowDisk => host.machine.set_blocking_ms(NORMAL_BLOCKING_MS),
                Effect::FullDisk => host.machine.disk().set_full(false),
                Effect::NotRunning => {
                    host.machine.run_state = RunState::Running;
                    datacenter.network.set_online(host.machine.ip, true);
                }
                Effect::ClockJump(seconds) => host.machine.step_wall_clock(-seconds),
                Effect::FastClock => host.machine.clock_drift_percent = 0,
                Effect::RareBranches => {
                    let branches = host.machine.replace_rare_branches(None);
                    for (name, taken) in branches.iter().flat_map(RareBranches::counts) {
                        self.world.count_by(&format!("rare branch: {name}"), taken);
                    }
                }
            }
        }
    }
}

/// Returns the kind that stands for the group of faults of which a machine has one at a time.
fn exclusive_group(kind: FaultKind) -> Option<FaultKind> {
    use FaultKind::{
        Blackout, FastClock, FullDisk, Kill, Leave, Pause, PowerFailure, Replace, Restart,
        SlowDisk, Stop, Suspend, WipeLog,
    };
    match kind {
        Kill | PowerFailure | Blackout | Restart | Stop | Leave | WipeLog | Replace | Pause
        | Suspend => Some(Kill),
        SlowDisk | FullDisk | FastClock | FaultKind::RareBranches => Some(kind),
        _ => None,
    }
}
