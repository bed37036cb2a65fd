//! `herald services drain`: removes an instance from lookups and waits for the servers to confirm.

use std::time::Duration;

use anyhow::anyhow;
use itertools::Itertools as _;

use herald_client::refusal::Refusal;
use herald_http_client::{Method, RequestError, encode};
use herald_types::duration::{self, SignedDuration};
use herald_wire::drain::{DEFAULT_WAIT, DrainReport, MAX_WAIT};

use crate::cli::connection::ConnectionFlags;
use crate::cli::exit::Exit;
use crate::cli::text::escape;
use crate::cli::{block_on, print};

/// Exit code if the agent applied the change but not every server confirmed it.
const EXIT_UNCONFIRMED: u8 = 2;

/// How much longer than `-wait` the request may take.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// Removes a service instance registered with this agent from lookups, and returns once every live
/// server has confirmed the removal.
///
/// Run this command before stopping the instance. The removal, called a drain, lasts until you run
/// the command with -undo, or until the instance is registered again over HTTP. If the new
/// registration has the same address and port, the drain still lasts at least as long as the
/// agent's `drain_hold_time` setting, counted from the start of the drain. The exit code is 2 if a
/// server does not confirm in time; the change still reaches that server later.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Stop the drain. An instance that is not drained, or not registered, is not an error.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    undo: bool,
    /// Maximum time to wait for the servers, up to 30s.
    #[arg(long, value_name = "duration", value_parser = parse_wait, default_value = duration::format(DEFAULT_WAIT))]
    wait: Duration,
    /// ID of the instance.
    id: String,
}

pub(super) fn run(options: &Options) -> Result<(), Exit> {
    let id = &options.id;
    let mut client = options.connection.client()?;
    // This command may run as a service's stop hook, so it must end even if the agent hangs.
    client.timeout = options.wait + TIMEOUT_MARGIN;
    let wait = duration::format(options.wait);
    let query = format!("enable={}&wait={}", !options.undo, encode(&wait));
    let path = format!("/v1/agent/service/drain/{}?{query}", encode(id));

    match block_on(client.send_and_decode(Method::PUT, &path, String::new()))? {
        Ok((_headers, report)) => print_report(&report, options),
        // When a systemd unit first starts, `-undo` runs before the service is registered.
        Err(error) if options.undo && is_unknown_instance(&error) => {
            let message = format!("Service is not registered, so not drained: {id}");
            print(&format!("{}\n", escape(&message)));
            Ok(())
        }
        Err(error) if is_unknown_instance(&error) => {
            let hint = "Use -http-addr to select the agent where it is registered.";
            Err(anyhow!("This agent has no instance with ID {id:?}. {hint}").into())
        }
        Err(error) => {
            let context = format!("Error changing the drain of service {id:?}");
            Err(Exit::Error(anyhow!(error).context(context)))
        }
    }
}

/// Prints whether all servers confirmed, and fails if they did not.
fn print_report(report: &DrainReport, options: &Options) -> Result<(), Exit> {
    let id = escape(&options.id);
    let count = report.confirmed.len();
    if count > 0 && report.unconfirmed.is_empty() {
        let action = if options.undo { "Ended the drain of" } else { "Drained" };
        print(&format!("{action} service: {id} ({count} of {count} servers confirmed)\n"));
        return Ok(());
    }

    // If no server is unconfirmed here, none has confirmed either, so the agent has asked none.
    let reason = if report.unconfirmed.is_empty() {
        "it knows no live server".to_owned()
    } else {
        let wait = duration::format(options.wait);
        let servers = report.unconfirmed.iter().join(", ");
        format!("no confirmation arrived within {wait} from {servers}")
    };
    eprintln!("The agent applied the change to service {id} and keeps syncing it, but {reason}.");
    Err(Exit::Code(EXIT_UNCONFIRMED))
}

fn parse_wait(text: &str) -> Result<Duration, String> {
    let max = duration::format(MAX_WAIT);
    match duration::parse(text) {
        Ok(SignedDuration::NonNegative(wait)) if !wait.is_zero() && wait <= MAX_WAIT => Ok(wait),
        _ => Err(format!("expected a duration above 0s and up to {max}")),
    }
}

pub(super) fn is_unknown_instance(error: &RequestError) -> bool {
    Refusal::of(error) == Some(Refusal::NoSuchInstance)
}
