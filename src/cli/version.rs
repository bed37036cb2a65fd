//! `herald version`.

use herald_gossip::tags::CONSUL_VERSION;

use super::{Exit, VERSION, flags, print};

/// Prints the version.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {}

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    let Options {} = flags::parse("version", arguments)?;
    print(&format!(
        "herald v{VERSION}\nReports itself to clients as Consul v{CONSUL_VERSION}\n"
    ));
    Ok(())
}
