//! Prints the log lines of all agents and programs, each with the true time and its machine.

use std::fmt;
use std::sync::OnceLock;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::machine;
use crate::world::{World, ip_of};

/// The run of this process.
static WORLD: OnceLock<World> = OnceLock::new();

/// Prints the log lines that `filter` selects to standard output.
pub fn print_logs(filter: Targets) {
    let format = tracing_subscriber::fmt::layer().with_ansi(false).with_timer(TimeAndMachine);
    tracing_subscriber::registry().with(format).with(filter).init();
}

/// Makes the log lines carry the time of `world`.
pub(crate) fn attach(world: &World) {
    WORLD.get_or_init(|| world.clone());
}

struct TimeAndMachine;

impl FormatTime for TimeAndMachine {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let Some(world) = WORLD.get() else {
            return Ok(());
        };
        let running = machine::running();
        let agent = (0..world.cluster.agents()).find(|agent| Some(ip_of(*agent)) == running);
        let name = agent.map_or_else(|| "--".to_owned(), |agent| world.cluster.name(agent));
        write!(writer, "{:8.3} {name}", world.now().as_secs_f64())
    }
}
