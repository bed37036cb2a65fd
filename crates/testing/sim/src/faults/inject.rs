//! What each kind of fault does when it starts.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;

use herald_runtime::fs::{self, File};

use crate::agent::{AgentHost, Signal};
use crate::cluster::pick;
use crate::datacenter::Datacenter;
use crate::machine::{Machine, RareBranches, RunState};
use crate::network::{Filter, Link};
use crate::plan::{Fault, FaultKind, MAX_DRIFT_PERCENT};
use crate::programs::operator::Procedure;
use crate::settings::raft_directory;
use crate::shell::Shell;
use crate::world::{GOSSIP_PORT, RPC_PORT, World, ip_of};

/// The drift that the leader's lease allows for. With more, only consistent reads are linearizable.
const TOLERATED_DRIFT_PERCENT: u32 = 5;

/// What must be undone when a fault ends.
pub(super) enum Effect {
    Nothing,
    /// An operator is at work. The fault ends when that is done.
    Procedure(Procedure),
    Filter,
    /// The agents are kept from starting.
    Down,
    /// The power fails once the disk freezes, or else when this effect ends.
    PowerAboutToFail,
    /// The machines are off.
    PowerOff,
    SlowDisk,
    FullDisk,
    IoErrors,
    /// The process does not get to run.
    NotRunning,
    /// The wall clock has been set forward by this many seconds.
    ClockJump(i64),
    FastClock,
    RareBranches,
}

/// A fault that is starting.
pub(super) struct Injection<'a> {
    pub(super) fault: Fault,
    pub(super) agent: usize,
    pub(super) random: SmallRng,
    /// For the timeline: whom the fault strikes, and how.
    pub(super) details: Vec<String>,
    pub(super) world: &'a World,
    pub(super) shell: &'a Shell,
}

impl Injection<'_> {
    pub(super) fn apply(&mut self, datacenter: &mut Datacenter, programs: &Machine) -> Effect {
        if let Some(filter) = self.filter() {
            datacenter.network.add_filter(self.fault.number, filter);
            return Effect::Filter;
        }
        if let Some(effect) = self.stop_agent(datacenter) {
            return effect;
        }
        if let Some(effect) = self.impair_disk(&mut datacenter.hosts[self.agent]) {
            return effect;
        }
        let procedure =
            programs.enter(|| Procedure::start(self.fault, self.agent, self.world, self.shell));
        if let Some(procedure) = procedure {
            return Effect::Procedure(procedure);
        }
        self.impair_machine(datacenter)
    }

    /// Returns the filter of a fault of the network.
    fn filter(&mut self) -> Option<Filter> {
        let target = self.agent;
        let agents = self.world.cluster.agents();
        let filter = match self.fault.kind {
            FaultKind::Isolate => self.cut(|from, to| from == target || to == target),
            FaultKind::IsolateInTurn => {
                let mut machines: Vec<_> = (0..self.world.cluster.servers).map(ip_of).collect();
                machines.rotate_left(target % self.world.cluster.servers);
                let period_ms = pick(&mut self.random, &[1_000, 2_000, 3_000]);
                self.details.push(format!("every {period_ms} ms"));
                Filter::InTurn { machines, start: self.world.now(), period_ms }
            }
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
            FaultKind::Flap => {
                let period_ms = pick(&mut self.random, &[300, 1_000, 2_000]);
                self.details = vec![format!("every {period_ms} ms")];
                Filter::Flap { period_ms, seed: self.random.random() }
            }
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
            FaultKind::Leave => {
                host.send_signal(Signal::Leave);
                datacenter.residents.exempt(&host.name);
                self.world.state().has_server_left |= self.world.cluster.is_server(self.agent);
            }
            FaultKind::WipeLog => {
                host.kill();
                host.wipe(&raft_directory());
            }
            // In a closed cluster, this takes an operator.
            FaultKind::Replace if !self.world.cluster.is_closed => {
                datacenter.replace_machine(self.agent);
            }
            _ => return None,
        }
        datacenter.hosts[self.agent].holds += 1;
        Some(Effect::Down)
    }

    /// Applies a fault of a disk that keeps running.
    fn impair_disk(&mut self, host: &mut AgentHost) -> Option<Effect> {
        let machine = &host.machine;
        match self.fault.kind {
            FaultKind::SlowDisk => {
                let max_ms = pick(&mut self.random, &[30, 300, 3_000]);
                self.details.push(format!("up to {max_ms} ms"));
                machine.set_blocking_ms(max_ms / 2..=max_ms);
                Some(Effect::SlowDisk)
            }
            FaultKind::FullDisk => {
                machine.disk().set_full(true);
                Some(Effect::FullDisk)
            }
            FaultKind::IoErrors => {
                let percent = pick(&mut self.random, &[2, 20, 100]);
                self.details.push(format!("in {percent} %"));
                machine.disk().set_error_percent(percent);
                host.has_io_errors = true;
                Some(Effect::IoErrors)
            }
            FaultKind::FlipBit => {
                if let Some(path) = machine.administer(|| self.flip_bit()) {
                    self.details.push(format!("in {}", path.display()));
                    host.has_damaged_log = true;
                }
                Some(Effect::Nothing)
            }
            _ => None,
        }
    }

    /// Damages a segment or a snapshot, and returns its path. There may be no such file yet.
    fn flip_bit(&mut self) -> Option<PathBuf> {
        let folder = raft_directory().join(pick(&mut self.random, &["segments", "snapshots"]));
        let path = fs::list(folder).ok()?.into_iter().choose(&mut self.random)?;
        let bytes = fs::read(&path).ok()?;
        // A segment ends in zeros that hold no data.
        let last_used = bytes.iter().rposition(|byte| *byte != 0)?;
        let offset = self.random.random_range(0..=last_used);
        let damaged = bytes[offset] ^ (1 << self.random.random_range(0..8));
        let file = File::options().write(true).open(&path).ok()?;
        file.write_all_at(&[damaged], offset as u64).ok()?;
        Some(path)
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
