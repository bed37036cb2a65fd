//! `herald services drain`: removes an instance from lookups and waits for the servers to confirm.

use std::time::Duration;

use anyhow::anyhow;
use itertools::Itertools as _;

use herald_client::drain::{DEFAULT_WAIT, DrainReport, MAX_WAIT};
use herald_client::http::{Method, RequestError, encode};
use herald_types::duration::{self, SignedDuration};

use crate::cli::connection::ConnectionFlags;
use crate::cli::text::escape;
use crate::cli::{Exit, block_on, flags, print};

/// Exit code if the agent applied the change but not every server confirmed it.
const EXIT_UNCONFIRMED: u8 = 2;

/// Removes an instance of this agent from lookups, and returns once every live server has confirmed
/// that.
///
/// Run it before stopping the instance. The drain lasts until -undo, or until the instance is
/// registered again over HTTP; with the same address and port, it lasts at least the agent's
/// `drain_hold_time`. Exits with 2 if a server does not confirm in time; the change still reaches
/// that server later.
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

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    let Options {
        connection,
        undo,
        wait,
        id,
    } = flags::parse("services drain", arguments)?;
    let mut client = connection.client()?;
    // A stop hook must not hang even if the agent does.
    client.timeout = wait + Duration::from_secs(5);
    let wait = duration::format(wait);
    let path = format!(
        "/v1/agent/service/drain/{}?enable={}&wait={}",
        encode(&id),
        !undo,
        encode(&wait)
    );
    match block_on(client.read(Method::PUT, &path, String::new()))? {
        Ok((_, report)) => print_report(&report, &escape(&id), undo, &wait),
        // On a unit's first start, this runs before the service is registered.
        Err(error) if undo && is_unknown_service(&error) => {
            print(&format!(
                "Service is not registered, so not drained: {}\n",
                escape(&id)
            ));
            Ok(())
        }
        Err(error) if is_unknown_service(&error) => {
            let hint = "Use -http-addr to select the agent where it is registered.";
            Err(anyhow!("This agent has no instance with ID {id:?}. {hint}").into())
        }
        Err(error) => Err(anyhow!(error)
            .context(format!("Error changing the drain of service {id:?}"))
            .into()),
    }
}

/// Prints whether all servers confirmed, and fails if they did not.
fn print_report(report: &DrainReport, id: &str, undo: bool, wait: &str) -> Result<(), Exit> {
    let reason = match (report.confirmed.len(), report.unconfirmed.as_slice()) {
        (0, []) => "it knows no live server".to_owned(),
        (all, []) => {
            let done = if undo {
                "Ended the drain of"
            } else {
                "Drained"
            };
            print(&format!(
                "{done} service: {id} ({all} of {all} servers confirmed)\n"
            ));
            return Ok(());
        }
        (_, servers) => format!(
            "no confirmation arrived within {wait} from {}",
            servers.iter().join(", ")
        ),
    };
    eprintln!("The agent applied the change to service {id} and keeps syncing it, but {reason}.");
    Err(Exit::Code(EXIT_UNCONFIRMED))
}

fn parse_wait(text: &str) -> Result<Duration, String> {
    match duration::parse(text) {
        Ok(SignedDuration::NonNegative(wait)) if !wait.is_zero() && wait <= MAX_WAIT => Ok(wait),
        _ => Err(format!(
            "expected a duration above 0s and up to {}",
            duration::format(MAX_WAIT)
        )),
    }
}

/// Returns whether the agent reported an unknown service. Any other 404 comes from something that
/// does not support drains.
fn is_unknown_service(error: &RequestError) -> bool {
    matches!(error, RequestError::Status { status, text }
        if status.as_u16() == 404 && text.starts_with("No service registered"))
}
