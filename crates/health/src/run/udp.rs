//! UDP checks: pass unless the peer reports the port as closed.
//!
//! The check sends an empty datagram, which no service can mistake for a request. A response and
//! silence both pass. Only the "port unreachable" error is critical.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use herald_client::address::connect_udp;
use herald_client::exchange::reason;

use super::dial::parse_target;
use super::{Deadline, Outcome, Run, passing};

/// How long to wait for a "port unreachable" error, which takes one round trip.
const SILENCE: Duration = Duration::from_secs(1);

pub(super) async fn run(run: Run<'_>, target: &str) -> Outcome {
    let reword = |error: String| error.replace("dial tcp", "dial udp");
    let parsed = parse_target(target).map_err(reword)?;
    let late = |_| format!("dial udp {parsed}: i/o timeout");
    let lookup = run.runner.dialer.addresses(&parsed);
    let addresses = run.deadline.or_late(lookup, late).await.map_err(reword)?;
    let unknown = || format!("dial udp {target}: no such host");
    let address = *addresses.first().ok_or_else(unknown)?;
    let probed = probe(address, run.deadline).await;
    probed.map_err(|error| format!("udp {address}: {}", reason(&error)))?;
    Ok(passing(format!("UDP connect {target}: Success")))
}

async fn probe(address: SocketAddr, deadline: Deadline) -> io::Result<()> {
    let socket = connect_udp(address).await?;
    socket.send(&[]).await?;
    let mut answer = [0];
    let heard = tokio::time::timeout(SILENCE, socket.recv(&mut answer));
    match deadline.within(heard).await {
        Some(Ok(Err(error))) => Err(error),
        _ => Ok(()),
    }
}
