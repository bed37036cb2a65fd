//! The command line of the simulation. `docs/simulation.md` is the guide.

#![expect(clippy::print_stdout, reason = "this is a command line")]

mod campaign;
mod process;
mod shrink;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use tracing_subscriber::filter::Targets;

use self::process::Run;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs real agents on a simulated network, disk and clock. A seed determines everything.
#[derive(Parser)]
#[expect(clippy::large_enum_variant, reason = "there is one value")]
enum Command {
    /// Runs many seeds, and prints those that fail.
    Search(campaign::Options),
    /// Runs one seed, and prints its timeline.
    Replay {
        seed: u64,
        /// Injects only the faults with these numbers, as in `2,7`.
        #[arg(long, value_delimiter = ',', num_args = 0..)]
        faults: Option<Vec<usize>>,
        /// Prints log lines, as in `info` or `warn,herald_raft=debug`.
        #[arg(long)]
        log: Option<Targets>,
        /// Looks for the fewest faults with which the same property fails.
        #[arg(long, conflicts_with_all = ["log", "json"])]
        shrink: bool,
        /// Prints the report as one line of JSON, after any log lines.
        #[arg(long)]
        json: bool,
    },
}

fn main() -> Result<ExitCode> {
    let has_passed = match Command::parse() {
        Command::Search(options) => campaign::search(&options)?,
        Command::Replay { seed, faults, shrink: true, .. } => shrink::shrink(Run { seed, faults })?,
        Command::Replay { seed, faults, log, json, .. } => {
            if let Some(filter) = log {
                herald_sim::print_logs(filter);
            }
            let report = Run { seed, faults }.in_this_process()?;
            if json {
                println!("{}", serde_json::to_string(&report)?);
            } else {
                println!("seed {seed}: {report}");
            }
            report.violation.is_none()
        }
    };
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
