//! Starts the faults of a plan at their times, and ends them.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::agent::{DATA_DIR, Signal};
use crate::datacenter::Datacenter;
use crate::machine::{Machine, NORMAL_BLOCKING_MS, RareBranches, RunState};
use crate::network::{Filter, Link};
use crate::plan::{Fault, FaultKind, MAX_DRIFT_PERCENT, Target, pick};
use crate::programs::operator;
use crate::world::{GOSSIP_PORT, RPC_PORT, World, ip_of};

/// For this long after a fault has started or ended, the programs send more requests.
const BUSY_TIME: Duration = Duration::from_millis(1_500);
/// A power failure that waits for the next writes to the disk happens after this time at the latest.
const POWER_FAILURE_DEADLINE: Duration = Duration::from_millis(500);
/// The drift that the leader's lease allows for. With more, only consistent reads are linearizable.
const TOLERATED_DRIFT_PERCENT: u32 = 5;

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

/// What must be undone when a fault ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Nothing,
    Filter,
    /// The agents are kept from starting.
    Down,
    /// The power fails once the disk freezes, or else when this effect ends.
    PowerAboutToFail,
    /// The machines are off.
    PowerOff,
    SlowDisk,
    FullDisk,
    /// The process does not get to run.
    NotRunning,
    /// The wall clock has been set forward by this many seconds.
    ClockJump(i64),
    FastClock,
    RareBranches,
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

/// A fault that is starting.
struct Injection<'a> {
    fault: Fault,
    agent: usize,
    random: SmallRng,
    /// For the timeline: whom the fault strikes, and how.
    details: Vec<String>,
    world: &'a World,
}

impl Injection<'_> {
    fn apply(&mut self, datacenter: &mut Datacenter, programs: &Machine) -> Effect {
        if let Some(filter) = self.filter() {
            datacenter.network.add_filter(self.fault.number, filter);
            return Effect::Filter;
        }
        if let Some(effect) = self.stop_agent(datacenter) {
            return effect;
        }
        if programs.enter(|| operator::start(self.fault, self.agent, self.world)) {
            return Effect::Nothing;
        }
        self.impair_machine(datacenter)
    }

    /// Returns the filter of a fault of the network.
    fn filter(&mut self) -> Option<Filter> {
        let target = self.agent;
        let agents = self.world.cluster.agents();
        let filter = match self.fault.kind {
            FaultKind::Isolate => self.cut(|from, to| from == target || to == target),
            FaultKind::OneWay if self.random.random() => {
                self.details.push("cannot send".to_owned());
                self.cut(|from, _| from == target)
            }
            FaultKind::OneWay => {
                self.details.push("cannot receive".to_owned());
                self.cut(|_, to| to == target)
            }
            FaultKind::Split => {
                let mut side: Vec<_> = (0..agents).filter(|_agent| self.random.random()).collect();
                side.retain(|agent| *agent != target);
                for agent in &side {
                    self.details.push(self.world.cluster.name(*agent));
                }
                side.push(target);
                self.cut(|from, to| side.contains(&from) != side.contains(&to))
            }
            FaultKind::CutLinks => self.cut_random_links(),
            FaultKind::DropPort => Filter::DropPort(self.port()),
            FaultKind::RefusePort => Filter::RefusePort(self.port()),
            FaultKind::Loss => {
                let percent = pick(&mut self.random, &[1, 10, 30]);
                self.details = vec![format!("of {percent} %")];
                Filter::Loss(percent)
            }
            FaultKind::Delay => {
                let max_ms = pick(&mut self.random, &[20, 150, 600]);
                self.details.push(format!("by up to {max_ms} ms"));
                Filter::Delay(ip_of(target), max_ms)
            }
            _ => return None,
        };
        Some(filter)
    }

    /// Cuts the links between the agents for which `is_cut` holds.
    fn cut(&self, mut is_cut: impl FnMut(usize, usize) -> bool) -> Filter {
        let agents = self.world.cluster.agents();
        let mut links = BTreeSet::new();
        for from in 0..agents {
            for to in 0..agents {
                if from != to && is_cut(from, to) {
                    links.insert(Link { from: ip_of(from), to: ip_of(to) });
                }
            }
        }
        Filter::Cut(links)
    }

    fn cut_random_links(&mut self) -> Filter {
        let mut random = self.random.clone();
        let probability = pick(&mut random, &[0.15, 0.3, 0.5]);
        let cluster = &self.world.cluster;
        let mut names = Vec::new();
        let filter = self.cut(|from, to| {
            let is_cut = random.random_bool(probability);
            if is_cut {
                names.push(format!("{}>{}", cluster.name(from), cluster.name(to)));
            }
            is_cut
        });
        self.details = names;
        filter
    }

    fn port(&mut self) -> SocketAddr {
        let port = pick(&mut self.random, &[RPC_PORT, RPC_PORT, GOSSIP_PORT]);
        self.details.push(format!("port {port}"));
        SocketAddr::new(ip_of(self.agent), port)
    }

    /// Applies a fault that ends the agent's process while its machine goes on.
    fn stop_agent(&self, datacenter: &mut Datacenter) -> Option<Effect> {
        let host = &mut datacenter.hosts[self.agent];
        match self.fault.kind {
            FaultKind::Kill => host.kill(),
            FaultKind::Restart => host.send_signal(Signal::Restart),
            FaultKind::Stop => host.send_signal(Signal::Stop),
            FaultKind::Leave => host.send_signal(Signal::Leave),
            FaultKind::WipeLog => {
                host.kill();
                host.wipe(&herald_config::raft_directory(Path::new(DATA_DIR)));
            }
            FaultKind::Replace => {
                host.kill();
                host.wipe(Path::new(DATA_DIR));
                self.world.state().agents[self.agent].replacements += 1;
            }
            _ => return None,
        }
        host.holds += 1;
        Some(Effect::Down)
    }

    /// Applies a fault of the hardware or the kernel.
    fn impair_machine(&mut self, datacenter: &mut Datacenter) -> Effect {
        let machine = &mut datacenter.hosts[self.agent].machine;
        match self.fault.kind {
            FaultKind::ResetConnections => {
                datacenter.network.reset_connections(machine.ip);
                Effect::Nothing
            }
            FaultKind::PowerFailure => {
                machine.disk().freeze_after(self.random.random_range(0..12));
                Effect::PowerAboutToFail
            }
            FaultKind::Blackout => {
                self.details = vec!["of all machines".to_owned()];
                for host in &datacenter.hosts {
                    host.machine.disk().freeze_after(self.random.random_range(0..24));
                }
                Effect::PowerAboutToFail
            }
            FaultKind::SlowDisk => {
                let max_ms = pick(&mut self.random, &[30, 300, 3_000]);
                self.details.push(format!("up to {max_ms} ms"));
                machine.set_blocking_ms(max_ms / 2..=max_ms);
                Effect::SlowDisk
            }
            FaultKind::FullDisk => {
                machine.disk().set_full(true);
                Effect::FullDisk
            }
            FaultKind::Pause => {
                machine.run_state = RunState::Paused;
                Effect::NotRunning
            }
            FaultKind::Suspend => {
                machine.run_state = RunState::Suspended;
                datacenter.network.set_online(machine.ip, false);
                Effect::NotRunning
            }
            FaultKind::ClockJump => {
                let seconds = pick(&mut self.random, &[-3_600, -30, -1, 1, 30, 3_600]);
                self.details.push(format!("by {seconds} s"));
                machine.step_wall_clock(seconds);
                Effect::ClockJump(seconds)
            }
            FaultKind::FastClock => {
                let percent = pick(&mut self.random, &[1, 4, 4, MAX_DRIFT_PERCENT]);
                self.details.push(format!("by {percent} %"));
                machine.clock_drift_percent = percent;
                self.world.state().has_exceeded_drift |= percent > TOLERATED_DRIFT_PERCENT;
                Effect::FastClock
            }
            FaultKind::RareBranches => {
                self.details = vec!["of all agents".to_owned()];
                for host in &datacenter.hosts {
                    host.machine
                        .replace_rare_branches(Some(RareBranches::new(self.random.random())));
                }
                Effect::RareBranches
            }
            kind => unreachable!("{kind} is no fault of a machine"),
        }
    }
}
