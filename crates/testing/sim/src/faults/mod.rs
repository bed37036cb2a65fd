//! Starts the faults of a plan at their times, and ends them.

mod inject;
mod rules;

use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use self::inject::{Effect, Injection};
use self::rules::Situation;
use crate::datacenter::Datacenter;
use crate::machine::{Machine, NORMAL_BLOCKING_MS, RareBranches, RunState};
use crate::plan::{FOREVER, Fault, FaultKind, Start, Target};
use crate::shell::Shell;
use crate::world::{Phase, World};

/// For this long after a fault has started or ended, the programs send more requests.
const BUSY_TIME: Duration = Duration::from_millis(1_500);
/// A power failure that waits for the next writes to the disk happens after this time at the latest.
const POWER_FAILURE_DEADLINE: Duration = Duration::from_millis(500);

/// The faults that have not ended yet.
pub(crate) struct Faults {
    waiting: Vec<Fault>,
    active: Vec<ActiveFault>,
    world: World,
    shell: Shell,
}

struct ActiveFault {
    fault: Fault,
    agents: Vec<usize>,
    end: Duration,
    effect: Effect,
}

impl Faults {
    pub(crate) fn new(faults: Vec<Fault>, world: World, shell: Shell) -> Self {
        Self { waiting: faults, active: Vec::new(), world, shell }
    }

    /// Starts and ends the faults that are due. An operator's commands run on `programs`.
    pub(crate) fn tick(&mut self, datacenter: &mut Datacenter, programs: &Machine) {
        let now = self.world.now();
        for mut active in std::mem::take(&mut self.active) {
            let is_frozen = |agent: &usize| datacenter.hosts[*agent].machine.disk().is_frozen();
            if matches!(active.effect, Effect::PowerAboutToFail)
                && (now >= active.end || active.agents.iter().any(is_frozen))
            {
                self.cut_power(&active.agents, datacenter);
                active.effect = Effect::PowerOff;
                active.end = now + active.fault.duration;
            }
            let is_over = match &active.effect {
                Effect::Procedure(procedure) => procedure.has_ended(),
                _ => now >= active.end,
            };
            if is_over {
                self.end(&active, datacenter);
            } else {
                self.active.push(active);
            }
        }

        for fault in self.take_due(now) {
            self.start(fault, datacenter, programs);
        }
        // A stop may take longer than its fault.
        let impaired = self.world.state().impaired;
        let is_stopping =
            datacenter.hosts.iter().any(|host| host.is_stopping() && Some(host.number) != impaired);
        let will_end = |active: &ActiveFault| active.end < FOREVER;
        self.world.state().has_active_faults = is_stopping || self.active.iter().any(will_end);
    }

    fn take_due(&mut self, now: Duration) -> Vec<Fault> {
        let events = &self.world.state().events;
        let is_due = |fault: &mut Fault| {
            let Start { after, delay } = fault.start;
            events.get(&after).is_some_and(|time| *time + delay <= now)
        };
        self.waiting.extract_if(.., is_due).collect()
    }

    fn start(&mut self, fault: Fault, datacenter: &mut Datacenter, programs: &Machine) {
        let agents = match fault.kind {
            FaultKind::Blackout | FaultKind::RareBranches => (0..datacenter.hosts.len()).collect(),
            _ => vec![self.resolve(fault.target, datacenter)],
        };
        if !self.situation(&agents, datacenter).allows(&fault, agents[0]) {
            return;
        }

        let mut injection = Injection {
            fault,
            agent: agents[0],
            random: SmallRng::seed_from_u64(fault.seed),
            details: vec![datacenter.hosts[agents[0]].name.clone()],
            world: &self.world,
            shell: &self.shell,
        };
        let effect = injection.apply(datacenter, programs);
        let Fault { number, kind, duration, .. } = fault;
        let details = injection.details.join(" ");
        if duration == FOREVER {
            self.world.note(&format!("#{number} {kind} {details}, permanently"));
            self.world.count("a fault is permanent");
            self.world.state().impaired = Some(agents[0]);
        } else {
            self.world.note(&format!("#{number} {kind} {details}, for {duration:?}"));
        }
        self.world.count(&format!("fault {kind}"));
        self.world.record_fault(number);
        datacenter.undisturbed.record_fault(&self.world.cluster, kind, agents[0]);

        let now = self.world.now();
        self.world.state().busy_until = now + BUSY_TIME;
        let lasts = if matches!(effect, Effect::PowerAboutToFail) {
            POWER_FAILURE_DEADLINE
        } else {
            duration
        };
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

    /// Describes the cluster for a fault that is about to strike `agents`.
    fn situation(&self, agents: &[usize], datacenter: &Datacenter) -> Situation<'_> {
        let kind = |active: &ActiveFault| active.fault.kind;
        let shares_machine =
            |active: &&ActiveFault| active.agents.iter().any(|agent| agents.contains(agent));
        Situation {
            cluster: &self.world.cluster,
            has_formed: self.world.phase() > Phase::Forming,
            is_at_full_strength: datacenter.is_at_full_strength(),
            damaged: datacenter.hosts.iter().position(|host| host.has_damaged_log),
            active: self.active.iter().map(kind).collect(),
            active_on_target: self.active.iter().filter(shares_machine).map(kind).collect(),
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
        if matches!(active.effect, Effect::Nothing | Effect::Procedure(_)) {
            return;
        }
        self.world.note(&format!("#{} ends", active.fault.number));
        let now = self.world.now();
        self.world.state().busy_until = now + BUSY_TIME;

        for agent in &active.agents {
            let host = &mut datacenter.hosts[*agent];
            match active.effect {
                Effect::Nothing | Effect::Procedure(_) | Effect::PowerAboutToFail => {}
                Effect::Filter => datacenter.network.remove_filter(active.fault.number),
                Effect::Down => host.holds -= 1,
                Effect::PowerOff => {
                    host.holds -= 1;
                    datacenter.network.set_online(host.machine.ip, true);
                }
                Effect::SlowDisk => host.machine.set_blocking_ms(NORMAL_BLOCKING_MS),
                Effect::FullDisk => host.machine.disk().set_full(false),
                Effect::IoErrors => {
                    host.has_io_errors = false;
                    host.machine.disk().set_error_percent(0);
                }
                Effect::NotRunning => {
                    host.machine.run_state = RunState::Running;
                    datacenter.network.set_online(host.machine.ip, true);
                }
                Effect::ClockJump(seconds) => host.machine.step_wall_clock(-seconds),
                Effect::FastClock => host.machine.end_drift(),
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
