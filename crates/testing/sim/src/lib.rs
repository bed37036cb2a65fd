//! Runs real agents on a simulated network, disk and clock, injects faults, and checks what must
//! hold. A seed determines everything. `docs/simulation.md` is the guide.
//!
//! - `plan` draws the `cluster` and the faults from the seed.
//! - `machine` and `network` take the place of the operating system, on turmoil-net and turmoil-fs.
//! - `agent` starts and stops a real agent on a machine, and `datacenter` holds all of them.
//! - `faults` injects the faults.
//! - `programs` uses the cluster meanwhile, and `checks` judges what they observe.
//!
//! **Invariant**: one thread runs all machines, one after another, a tick at a time.

mod agent;
mod checks;
mod cluster;
mod datacenter;
mod faults;
mod log;
mod machine;
mod network;
mod plan;
mod programs;
mod report;
mod settings;
mod shell;
mod world;

use std::panic::{self, AssertUnwindSafe};
use std::sync::OnceLock;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use self::datacenter::Datacenter;
use self::faults::Faults;
use self::machine::Machine;
use self::plan::{Fault, Plan};
use self::shell::Shell;
use self::world::{Phase, World};

pub use self::cluster::Cluster;
pub use self::log::print_logs;
pub use self::report::{Property, Report, Violation};

/// The message of the first panic. Tokio catches the panics of tasks, so a hook records them.
static PANIC: OnceLock<String> = OnceLock::new();

/// Returns the cluster that `seed` chooses.
pub fn cluster_of(seed: u64) -> Cluster {
    Plan::new(seed).cluster
}

/// Runs `seed`, with only the faults that have these numbers, or with all for `None`.
///
/// The run is repeatable only as the first in its process, and only if the process's random numbers
/// and its monotonic clock have been replaced, as the binary of this crate does.
pub fn run(seed: u64, only_faults: Option<&[usize]>) -> Report {
    let Plan { cluster, mut faults } = Plan::new(seed);
    if let Some(numbers) = only_faults {
        faults.retain(|fault| numbers.contains(&fault.number));
    }
    // The plan has drawn from `seed` itself.
    let mut random = StdRng::seed_from_u64(!seed);
    let world = World::new(cluster, random.random());
    log::attach(&world);

    panic::set_hook(Box::new(|panic| {
        PANIC.get_or_init(|| panic.to_string());
    }));
    let (mut datacenter, mut programs) = Datacenter::new(&world, &mut random);
    // The hook has recorded a panic that ends the loop.
    drop(panic::catch_unwind(AssertUnwindSafe(|| {
        drive(&world, &mut datacenter, &mut programs, faults);
    })));
    if let Some(message) = PANIC.get() {
        world.check(Err(Property::NoPanic.violated(message)));
    }
    // The process is about to exit, and the agents' destructors would need their machines.
    std::mem::forget((datacenter, programs));
    world.report()
}

/// Advances time until the run has finished.
fn drive(world: &World, datacenter: &mut Datacenter, programs: &mut Machine, faults: Vec<Fault>) {
    let shell = Shell::default();
    programs.start_process(|| world.tasks.spawn(programs::run(world.clone(), shell.clone())));
    let mut faults = Faults::new(faults, world.clone(), shell.clone());
    while world.phase() != Phase::Finished && PANIC.get().is_none() {
        if world.phase() < Phase::Settling {
            faults.tick(datacenter, programs);
        }
        shell.tick(datacenter);
        datacenter.tick();
        programs.tick(world.cluster.tick_ms);
        world.advance(Duration::from_millis(world.cluster.tick_ms.into()));
    }
}
