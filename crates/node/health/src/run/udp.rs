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
use super::dial::parse_target;
use super::{RunContext, RunResult, passing};

/// How long to wait for a "port unreachable" error, which takes one round trip.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn run(run: RunContext<'_>, target: &str) -> RunResult {
    // The shared dialer words its errors for TCP.
    let reword = |error: String| error.replace("dial tcp", "dial udp");
    let endpoint = parse_target(target).map_err(reword)?;
    let on_timeout = |_| format!("dial udp {endpoint}: i/o timeout");
    let lookup = run.runner.dialer.resolve_allowed(&endpoint);
    let resolved = run.deadline.within_or_else(lookup, on_timeout).await;
    let addresses = resolved.map_err(reword)?;
    let no_such_host = || format!("dial udp {target}: no such host");
    let address = *addresses.first().ok_or_else(no_such_host)?;

    let probed = probe(address, run.deadline).await;
    probed.map_err(|error| format!("udp {address}: {}", format_io_error(&error)))?;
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
        Some(Ok(Err(error))) => Err(error),
        // A response passes, and so does either timeout.
        _ => Ok(()),
    }
}
