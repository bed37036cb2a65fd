//! Floods the agent's UDP port with queries for distinct names outside its zones. The agent
//! forwards them to its only recursor, which never responds.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::Result;
use tokio_util::sync::CancellationToken;

use herald_runtime::clock::monotonic;

use super::Tally;
use crate::dns::generator::{connect, encode_query, rcode};
use crate::time::scaled;

/// How long to wait for the last responses. The agent gives up on its recursor after 2 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The RCODE that every query should get (RFC 1035 §4.1.1).
const SERVFAIL: u8 = 2;

/// Sends `rate` queries per second, regardless of responses, until `stop` is cancelled.
pub(super) fn flood(
    dns: SocketAddr,
    recursor: &UdpSocket,
    rate: f64,
    stop: &CancellationToken,
) -> Result<Vec<Tally>> {
    let socket = connect(dns)?;
    recursor.set_nonblocking(true)?;
    let mut answered = Tally::new("outside names: answered with SERVFAIL");
    let mut forwarded = Tally::new("outside names: forwarded to the silent recursor");

    let start = monotonic();
    // `elapsed` stops advancing once `stop` is cancelled. That ends the sending, while the
    // remaining responses are still received.
    let mut elapsed = Duration::ZERO;
    let mut sent: usize = 0;
    let mut buffer = [0; 512];
    loop {
        let outstanding = sent.saturating_sub(answered.succeeded + answered.failed);
        if !stop.is_cancelled() {
            elapsed = start.elapsed();
        } else if outstanding == 0 || start.elapsed() > elapsed + scaled(DRAIN_TIMEOUT) {
            answered.fail(outstanding, || "no response".to_owned());
            break;
        }

        // `due` is the number of queries that should have been sent by now.
        let due = (elapsed.as_secs_f64() * rate) as usize;
        while sent < due {
            socket.send(&encode_query(&format!("host-{sent}.example.com A"))?)?;
            sent += 1;
        }
        while let Ok(length) = socket.recv(&mut buffer) {
            match rcode(&buffer[..length]) {
                Some(SERVFAIL) => answered.succeeded += 1,
                other => answered.fail(1, || format!("a response with RCODE {other:?}")),
            }
        }
        // Count the queries that the agent has forwarded, and leave them unanswered.
        while recursor.recv(&mut buffer).is_ok() {
            forwarded.succeeded += 1;
        }
        std::thread::sleep(Duration::from_millis(1));
    }

    if forwarded.succeeded == 0 {
        forwarded.fail(1, || "the agent forwarded nothing".to_owned());
    }
    Ok(vec![Tally { elapsed, ..answered }, Tally { elapsed, ..forwarded }])
}
