//! Gives each run a process of its own, in which nothing differs from one time to the next.
//!
//! mad-turmoil replaces two functions of the C library in this binary. `getrandom` draws from the
//! seed, which makes the order of hash maps, IDs and Tokio's `select!` repeatable, in dependencies
//! too. `clock_gettime` returns the paused clock of the current Tokio runtime, and 0 outside of one.

use std::fmt;
use std::process::Command;

use anyhow::{Context as _, Result, anyhow};
use mad_turmoil::time::SimClocksGuard;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::sys::resource::{Resource, setrlimit};
use nix::unistd::Pid;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use herald_sim::{Property, Report};

/// The kernel kills a run after this much CPU time, in seconds. A task that never waits keeps the
/// simulated time from advancing, so nothing else would end it.
const CPU_LIMIT_SECONDS: u64 = 600;
/// The futures of an unoptimised build are large.
const STACK_BYTES: usize = 64 << 20;

/// A seed, and the faults that are injected.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub(crate) seed: u64,
    /// The numbers of the faults, or `None` for all.
    pub(crate) faults: Option<Vec<usize>>,
}

impl Run {
    /// Runs the seed here. A process can do that once.
    pub(crate) fn in_this_process(self) -> Result<Report> {
        setrlimit(Resource::RLIMIT_CPU, CPU_LIMIT_SECONDS, CPU_LIMIT_SECONDS)?;
        // The number of cores decides the number of shards in some maps, and thereby their order.
        pin_to(sched_getcpu()?)?;
        mad_turmoil::rand::set_rng(StdRng::seed_from_u64(self.seed));

        // A new thread has not drawn the keys of its hash maps yet.
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
            let _clocks = SimClocksGuard::init();
            herald_sim::run(self.seed, self.faults.as_deref())
        })?;
        thread.join().map_err(|_| anyhow!("the simulation has panicked"))
    }

    /// Runs the seed in a new process, with these further arguments.
    pub(crate) fn in_new_process(&self, arguments: &[&str]) -> Result<Report> {
        let output = Command::new(std::env::current_exe()?)
            .args(self.to_string().split(' '))
            .arg("--json")
            .args(arguments)
            .output()
            .context("cannot start a run")?;

        let stdout = String::from_utf8_lossy(&output.stdout);
        if let Some(line) = stdout.lines().next_back()
            && let Ok(report) = serde_json::from_str(line)
        {
            return Ok(report);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let details = format!("the process ended with {}: {}", output.status, stderr.trim());
        Ok(Report { violation: Some(Property::NoPanic.violated(details)), ..Report::default() })
    }
}

/// Displays the arguments that replay the run.
impl fmt::Display for Run {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "replay {}", self.seed)?;
        let Some(faults) = &self.faults else {
            return Ok(());
        };
        write!(formatter, " --faults")?;
        for (position, number) in faults.iter().enumerate() {
            let separator = if position == 0 { ' ' } else { ',' };
            write!(formatter, "{separator}{number}")?;
        }
        Ok(())
    }
}

/// Restricts this thread, and the threads and processes that it starts, to one core.
pub(crate) fn pin_to(core: usize) -> Result<()> {
    let mut cores = CpuSet::new();
    cores.set(core)?;
    sched_setaffinity(Pid::from_raw(0), &cores).context("cannot choose a core")
}
