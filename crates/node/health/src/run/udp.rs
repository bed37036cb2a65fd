//! UDP checks: pass unless the peer reports the port as closed.
//!
//! The check sends an empty datagram, which no service can mistake for a request. It passes whether
//! or not the service responds. Only a "port unreachable" error makes it critical.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use herald_http_client::exchange::format_io_error;
use herald_runtime::udp::connect_udp;

use super::deadline::Deadline;
use super::dial::{DialCause, DialError, parse_target};
use super::{RunContext, passing};
use crate::CheckResult;

/// How long to wait for a "port unreachable" error, which takes one round trip.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a UDP check is critical.
#[derive(Debug, thiserror::Error)]
pub(super) enum UdpError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("dial udp {0}: no such host")]
    NoAddress(String),
    /// The socket has reported an error, such as "port unreachable".
    #[error("udp {address}: {}", format_io_error(.source))]
    Probe { address: SocketAddr, source: io::Error },
}

pub(super) async fn run(run: RunContext<'_>, target: &str) -> Result<CheckResult, UdpError> {
    let endpoint = parse_target(target).map_err(DialError::udp)?;
    let on_timeout = |_| DialCause::LookupTimeout(endpoint.clone());
    let lookup = run.runner.dialer.resolve_allowed(&endpoint);
    let addresses =
        run.deadline.within_or_else(lookup, on_timeout).await.map_err(DialError::udp)?;
    let Some(&address) = addresses.first() else {
        return Err(UdpError::NoAddress(target.to_owned()));
    };

    probe(address, run.deadline).await.map_err(|source| UdpError::Probe { address, source })?;
    Ok(passing(format!("UDP connect {target}: Success")))
}

/// Sends an empty datagram. Fails if the socket reports an error, such as "port unreachable",
/// before the wait ends.
async fn probe(address: SocketAddr, deadline: Deadline) -> io::Result<()> {
    // Only a connected UDP socket receives ICMP errors.
    let socket = connect_udp(address).await?;
    socket.send(&[]).await?;
    let mut response = [0];
    let received = tokio::time::timeout(UNREACHABLE_TIMEOUT, socket.recv(&mut response));
    match deadline.within(received).await {
        // Neither the run's deadline nor `UNREACHABLE_TIMEOUT` has passed, and `recv` has failed.
        Some(Ok(Err(error))) => Err(error),
        // A response passes, and so does either timeout.
        _ => Ok(()),
    }
}
