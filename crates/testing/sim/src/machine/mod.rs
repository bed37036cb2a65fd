//! A simulated machine: its clocks, its disk, its sockets, and the one process that it runs.
//!
//! A process is a Tokio runtime whose clock is paused. [`Machine::tick`] runs its tasks until all of
//! them wait, and advances that clock by one tick. Computation therefore takes no time. Dropping the
//! runtime kills the process.

mod disk;
mod rare;
mod sockets;

use std::cell::Cell;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::runtime::{self, Runtime};
use tokio::time::Instant;
use turmoil_net::HostId;

use herald_runtime::simulation::{self, Host};
use herald_runtime::{clock, fs};

use self::disk::Disk;
pub(crate) use self::rare::RareBranches;
use self::sockets::Sockets;

/// How long blocking work takes on a healthy machine, in ms.
pub(crate) const NORMAL_BLOCKING_MS: RangeInclusive<u64> = 0..=3;
/// The wall clock at the start of a run: 2027-01-15 08:00 UTC.
const START_OF_RUN: Duration = Duration::from_secs(1_800_000_000);
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

thread_local! {
    /// The address of the machine whose code is running.
    static RUNNING: Cell<Option<IpAddr>> = const { Cell::new(None) };
}

/// Returns the address of the machine whose code is running.
pub(crate) fn running() -> Option<IpAddr> {
    RUNNING.get()
}

/// Whether a machine's process gets to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunState {
    Running,
    /// The process is stopped, as by SIGSTOP or a long stall. All clocks go on.
    Paused,
    /// The machine sleeps. Its monotonic clock stands still, and the others go on.
    Suspended,
}

/// A simulated machine.
pub(crate) struct Machine {
    pub(crate) ip: IpAddr,
    pub(crate) run_state: RunState,
    /// How much faster than true time the clocks run, in percent.
    pub(crate) clock_drift_percent: u32,
    id: HostId,
    hardware: Arc<Hardware>,
    process: Option<Runtime>,
    /// The drift that has not yet added up to a millisecond, in hundredths of one.
    drift_remainder: u32,
    /// The time that the wall clock has gained by its drift.
    drift_gain: Duration,
    /// The time by which the process's clock is behind, because the process has been paused.
    paused_for: Duration,
}

/// The part of a machine that the agent's code sees.
struct Hardware {
    disk: Disk,
    sockets: Sockets,
    clocks: Mutex<Clocks>,
    random: Mutex<SmallRng>,
    blocking_ms: Mutex<RangeInclusive<u64>>,
    rare_branches: Mutex<Option<RareBranches>>,
}

/// The readings of the clocks when the process started. While there is no process, they are the
/// current readings.
#[derive(Clone, Copy)]
struct Clocks {
    since_epoch: Duration,
    since_boot: Duration,
    /// `None` while there is no process.
    monotonic: Option<Instant>,
}

impl Machine {
    /// Boots a machine with an empty disk and no process.
    pub(crate) fn new(ip: IpAddr, id: HostId, seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let clocks =
            Clocks { since_epoch: START_OF_RUN, since_boot: Duration::ZERO, monotonic: None };
        let hardware = Hardware {
            disk: Disk::new(random.random()),
            sockets: Sockets::default(),
            clocks: Mutex::new(clocks),
            random: Mutex::new(random),
            blocking_ms: Mutex::new(NORMAL_BLOCKING_MS),
            rare_branches: Mutex::default(),
        };
        let machine = Self {
            ip,
            run_state: RunState::Running,
            clock_drift_percent: 0,
            id,
            hardware: Arc::new(hardware),
            process: None,
            drift_remainder: 0,
            drift_gain: Duration::ZERO,
            paused_for: Duration::ZERO,
        };
        machine.boot();
        machine
    }

    pub(crate) fn disk(&self) -> &Disk {
        &self.hardware.disk
    }

    pub(crate) fn has_process(&self) -> bool {
        self.process.is_some()
    }

    /// Starts a process, and runs `main` in it to spawn its first tasks.
    pub(crate) fn start_process<T>(&mut self, main: impl FnOnce() -> T) -> T {
        assert!(self.process.is_none(), "{} runs a process already", self.ip);
        let mut builder = runtime::Builder::new_current_thread();
        // Without an I/O driver, code that opens a real socket panics.
        let runtime = builder.enable_time().start_paused(true).build();
        self.process = Some(runtime.expect("a runtime without I/O needs no resources"));
        self.enter(|| {
            self.hardware.clocks.lock().monotonic = Some(clock::now());
            main()
        })
    }

    /// Ends the process at once, as SIGKILL does. `release` drops what the simulation holds of it.
    pub(crate) fn kill(&mut self, release: impl FnOnce()) {
        // Destructors run here, unlike in a process that is killed, so keep them from the disk.
        self.disk().set_frozen(true);
        let now = self.enter(|| {
            release();
            self.hardware.read_clocks()
        });
        let process = self.process.take();
        self.enter(|| {
            drop(process);
            self.hardware.sockets.close_all();
        });
        self.disk().set_frozen(false);

        *self.hardware.clocks.lock() = now;
        self.hardware.advance_clocks(std::mem::take(&mut self.paused_for));
    }

    /// Loses what the disk has not synced, and boots again. The process must have ended.
    pub(crate) fn power_cycle(&mut self) {
        self.disk().lose_power();
        self.hardware.clocks.lock().since_boot = Duration::ZERO;
        self.boot();
    }

    /// Sets the wall clock forward or back.
    pub(crate) fn step_wall_clock(&self, seconds: i64) {
        let step = Duration::from_secs(seconds.unsigned_abs());
        let mut clocks = self.hardware.clocks.lock();
        if seconds < 0 {
            clocks.since_epoch -= step;
        } else {
            clocks.since_epoch += step;
        }
    }

    /// Makes the clocks run at the true rate, and takes back what the wall clock has gained, as NTP does.
    pub(crate) fn end_drift(&mut self) {
        self.clock_drift_percent = 0;
        self.hardware.clocks.lock().since_epoch -= std::mem::take(&mut self.drift_gain);
    }

    /// Sets how long each write to the disk, and other blocking work, takes.
    pub(crate) fn set_blocking_ms(&self, range: RangeInclusive<u64>) {
        *self.hardware.blocking_ms.lock() = range;
    }

    /// Sets which rare branches the code takes, and returns the previous setting.
    pub(crate) fn replace_rare_branches(
        &self,
        branches: Option<RareBranches>,
    ) -> Option<RareBranches> {
        std::mem::replace(&mut self.hardware.rare_branches.lock(), branches)
    }

    /// Lets `tick_ms` of true time pass. The process's timers fire at their own times within that.
    pub(crate) fn tick(&mut self, tick_ms: u32) {
        // Tokio's timers have a resolution of one millisecond.
        self.drift_remainder += tick_ms * self.clock_drift_percent;
        let elapsed = Duration::from_millis(u64::from(tick_ms + self.drift_remainder / 100));
        self.drift_gain += Duration::from_millis(u64::from(self.drift_remainder / 100));
        self.drift_remainder %= 100;

        let Some(process) = &self.process else {
            return self.hardware.advance_clocks(elapsed);
        };
        match self.run_state {
            RunState::Suspended => self.hardware.advance_clocks(elapsed),
            RunState::Paused => self.paused_for += elapsed,
            RunState::Running => {
                let paused_for = std::mem::take(&mut self.paused_for);
                let run = async {
                    if !paused_for.is_zero() {
                        tokio::time::advance(paused_for).await;
                    }
                    tokio::time::sleep(elapsed).await;
                };
                self.enter_machine(|| process.block_on(run));
            }
        }
    }

    /// Runs `body` on this machine, and in its process if there is one.
    pub(crate) fn enter<T>(&self, body: impl FnOnce() -> T) -> T {
        let _runtime = self.process.as_ref().map(Runtime::enter);
        self.enter_machine(body)
    }

    /// Runs `body` on this machine on behalf of its operator, whom no fault of the disk affects.
    pub(crate) fn administer<T>(&self, body: impl FnOnce() -> T) -> T {
        self.disk().without_faults(|| self.enter(body))
    }

    /// Returns the number of tasks in the process.
    pub(crate) fn task_count(&self) -> usize {
        self.process.as_ref().map_or(0, |process| process.metrics().num_alive_tasks())
    }

    fn enter_machine<T>(&self, body: impl FnOnce() -> T) -> T {
        turmoil_net::set_current(self.id);
        let outer = RUNNING.replace(Some(self.ip));
        let result = simulation::enter(Arc::<Hardware>::clone(&self.hardware), body);
        RUNNING.set(outer);
        result
    }

    /// Gives the boot a new ID, by which an agent notices that the machine has rebooted.
    fn boot(&self) {
        let id: u64 = self.hardware.random.lock().random();
        let written = self.administer(|| {
            let directory = Path::new(BOOT_ID_FILE).parent().expect("the path has a directory");
            fs::create_dir_all(directory, fs::SHARED_DIRECTORY)?;
            fs::write(BOOT_ID_FILE, id.to_string())
        });
        written.expect("the disk accepts writes");
    }
}

impl Hardware {
    /// Returns the current readings of the clocks. Must be called in the process, if there is one.
    fn read_clocks(&self) -> Clocks {
        let start = *self.clocks.lock();
        let elapsed = start.monotonic.map_or(Duration::ZERO, |started| clock::now() - started);
        Clocks {
            since_epoch: start.since_epoch + elapsed,
            since_boot: start.since_boot + elapsed,
            monotonic: None,
        }
    }

    /// Advances the clocks other than the monotonic one.
    fn advance_clocks(&self, time: Duration) {
        let mut clocks = self.clocks.lock();
        clocks.since_epoch += time;
        clocks.since_boot += time;
    }
}

impl Host for Hardware {
    fn network(&self) -> &dyn simulation::network::Network {
        &self.sockets
    }

    fn disk(&self) -> &dyn simulation::disk::Disk {
        &self.disk
    }

    fn since_epoch(&self) -> Duration {
        self.read_clocks().since_epoch
    }

    fn since_boot(&self) -> Duration {
        self.read_clocks().since_boot
    }

    fn takes_rare_branch(&self, name: &'static str) -> bool {
        self.rare_branches.lock().as_mut().is_some_and(|branches| branches.takes(name))
    }

    fn blocking_time(&self) -> Duration {
        let range = self.blocking_ms.lock().clone();
        Duration::from_millis(self.random.lock().random_range(range))
    }
}

#[cfg(test)]
mod tests {
    use herald_gossip::admission::AdmitAll;
    use herald_gossip::pool::{GossipPoolConfig, Pool};
    use herald_runtime::metrics::Metrics;
    use herald_runtime::task::Tasks;

    use super::*;

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

    /// How far the clocks have advanced, in ms.
    #[derive(Debug, PartialEq, Eq)]
    struct Advance {
        monotonic: u128,
        since_boot: u128,
    }

    /// Runs 100 ms after `prepare`, and one more with the process running.
    fn advance_after(prepare: impl FnOnce(&mut Machine)) -> Advance {
        let mut net = turmoil_net::Net::new();
        let id = net.add_host(IP);
        let _entered = net.enter();
        let mut machine = Machine::new(IP, id, 0);
        let start = machine.start_process(clock::now);

        prepare(&mut machine);
        for _ in 0..25 {
            machine.tick(4);
        }
        machine.run_state = RunState::Running;
        machine.tick(1);

        machine.enter(|| Advance {
            monotonic: (clock::now() - start).as_millis(),
            since_boot: clock::since_boot().as_millis(),
        })
    }

    #[test]
    fn all_clocks_go_on_while_the_process_is_paused() {
        let advance = advance_after(|machine| machine.run_state = RunState::Paused);
        assert_eq!(advance, Advance { monotonic: 101, since_boot: 101 });
    }

    #[test]
    fn monotonic_clock_stands_still_while_the_machine_is_suspended() {
        let advance = advance_after(|machine| machine.run_state = RunState::Suspended);
        assert_eq!(advance, Advance { monotonic: 1, since_boot: 101 });
    }

    #[test]
    fn directories_that_an_agent_creates_survive_a_power_failure() {
        let mut net = turmoil_net::Net::new();
        let id = net.add_host(IP);
        let _entered = net.enter();
        for seed in 0..20 {
            let mut machine = Machine::new(IP, id, seed);
            machine.enter(|| fs::create_dir_all("/data/raft", fs::PRIVATE_DIRECTORY)).unwrap();

            machine.power_cycle();

            assert!(machine.enter(|| fs::is_present("/data/raft")), "seed {seed}");
        }
    }

    #[test]
    fn new_gossip_snapshot_survives_a_power_failure() {
        let path = "/data/serf/local.snapshot";
        // A name that was never synced survives with about half of the seeds.
        for seed in 0..20 {
            let mut net = turmoil_net::Net::new();
            let id = net.add_host(IP);
            let _entered = net.enter();
            let mut machine = Machine::new(IP, id, seed);
            let mut config = GossipPoolConfig::lan("n1", (IP, 8301).into());
            config.snapshot = Some(path.into());
            let pool = machine.start_process(|| {
                Pool::start(config, Arc::new(AdmitAll), &Metrics::new(), &Tasks::new()).unwrap()
            });

            machine.kill(|| drop(pool));
            machine.power_cycle();

            assert!(machine.enter(|| fs::is_present(path)), "seed {seed}");
        }
    }

    #[test]
    fn fast_clock_gains_its_drift() {
        let advance = advance_after(|machine| machine.clock_drift_percent = 10);
        assert_eq!(advance, Advance { monotonic: 111, since_boot: 111 });
    }
}
