//! Notifies each secondary of each new serial (NOTIFY, RFC 1996).
//!
//! Every herald server sends a NOTIFY once it has applied the change from the Raft log. Knot, NSD
//! and PowerDNS transfer the zone from the server that sent the NOTIFY, so a dead server causes no
//! delay.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder, Restrict};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout, timeout_at};

use herald_runtime::clock;
use herald_runtime::retry::{Backoff, FailureLog};
use herald_runtime::task::Tasks;
use herald_store::zone::Versions;

use super::{Primary, Published, records, tsig};
use crate::config::settings::Settings;

/// Timeout for the response to a NOTIFY, and the initial retry delay.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time between NOTIFY messages, even if the zone has not changed. After failed transfers,
/// Knot and NSD back off until a NOTIFY arrives.
const MAX_NOTIFY_INTERVAL: Duration = Duration::from_secs(60);
/// Size of the buffer for the response to a NOTIFY.
const MAX_RESPONSE_BYTES: usize = 1_232;

impl Primary {
    /// Starts notifying the secondaries in `settings`, from one of the `local` addresses. Notifying
    /// restarts whenever `reloaded` signals that the settings were reloaded.
    pub fn start_notifying(
        &self,
        local: Vec<IpAddr>,
        settings: Arc<ArcSwap<Settings>>,
        mut reloaded: watch::Receiver<impl Send + Sync + 'static>,
        tasks: &Tasks,
    ) {
        let primary = self.clone();
        tasks.spawn_named("dns-notify", async move {
            loop {
                let settings = settings.load_full();
                let secondaries = settings.transfer.notify.iter().copied();
                let notify = |to| primary.notify_loop(source_address(&local, to), to, &settings);
                let loops = join_all(secondaries.map(notify));
                // A reload drops all loops and restarts them. The first branch is disabled if there
                // are no secondaries, because `loops` would finish immediately and end the task.
                tokio::select! {
                    _ = loops, if !settings.transfer.notify.is_empty() => return,
                    changed = reloaded.changed() => if changed.is_err() { return },
                }
            }
        });
    }

    /// Notifies one secondary, forever.
    async fn notify_loop(&self, from: IpAddr, to: SocketAddr, settings: &Settings) {
        let reader = &self.0.reader;
        // The empty prefix covers every change of the zone's version.
        let scope = Versions::prefix_scope("").into();
        let mut backoff = Backoff::new(RESPONSE_TIMEOUT, MAX_NOTIFY_INTERVAL);
        let mut failure_log = FailureLog::default();
        loop {
            // Watch before reading the serial, or a change in between would be missed.
            let mut watcher = reader.watch(&scope);
            let current_soa = Published::from_state(&reader.state(), settings)
                .map(|zone| zone.origin.soa(zone.serial));
            let Some(soa) = current_soa else {
                watcher.changed().await;
                continue;
            };

            let sent_at = clock::now();
            let answer = timeout(RESPONSE_TIMEOUT, exchange(from, to, &soa, settings)).await;
            let (outcome, failure) = match answer {
                Ok(Ok(ResponseCode::NoError)) => ("accepted", None),
                Ok(Ok(code)) => ("refused", Some(format!("it responded with \"{code}\""))),
                Ok(Err(error)) => ("unanswered", Some(error.to_string())),
                Err(_) => ("unanswered", Some("no response".to_owned())),
            };
            self.0.metrics.notifies.with([outcome]).inc();

            let max_wait = if let Some(reason) = failure {
                failure_log.failed(|| tracing::warn!("cannot notify the secondary {to}: {reason}"));
                backoff.next_delay()
            } else {
                failure_log.succeeded(|| tracing::info!("the secondary {to} accepts NOTIFY again"));
                backoff.reset();
                MAX_NOTIFY_INTERVAL
            };

            // Keep the configured minimum time between two NOTIFY messages. Changes during this
            // delay still wake the watcher, and are coalesced into the next NOTIFY.
            sleep_until(sent_at + settings.transfer.notify_interval).await;
            // Wait for a change, but notify again after the timeout even without one.
            let deadline = sent_at + max_wait;
            drop(timeout_at(deadline, watcher.changed()).await);
        }
    }
}

/// Picks the source address among `local`, the addresses on which this server answers DNS, since a
/// secondary accepts a NOTIFY only from a primary's address.
fn source_address(local: &[IpAddr], to: SocketAddr) -> IpAddr {
    // A loopback address can reach only a loopback secondary.
    let reaches =
        |ip: &&IpAddr| ip.is_ipv4() == to.is_ipv4() && (to.ip().is_loopback() || !ip.is_loopback());
    // Prefer an address of the same kind: loopback for a loopback secondary, and routable
    // otherwise. (`false`, for the same kind, is the minimum.)
    let best =
        local.iter().filter(reaches).min_by_key(|ip| ip.is_loopback() != to.ip().is_loopback());
    match (best, to) {
        (Some(ip), _) => *ip,
        (None, SocketAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
        (None, SocketAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// Sends one NOTIFY and waits for the response.
async fn exchange(
    from: IpAddr,
    to: SocketAddr,
    soa: &records::Record,
    settings: &Settings,
) -> io::Result<ResponseCode> {
    let id = rand::random();
    let message = encode_notify(id, soa, settings).ok_or(io::ErrorKind::InvalidInput)?;
    let socket = UdpSocket::bind((from, 0)).await?;
    socket.connect(to).await?;
    socket.send(&message).await?;

    let mut buffer = [0; MAX_RESPONSE_BYTES];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let datagram = buffer.get(..length).unwrap_or_default();
        if let Ok(answer) = Message::from_vec(datagram)
            && answer.id == id
        {
            return Ok(answer.response_code);
        }
    }
}

fn encode_notify(id: u16, soa: &records::Record, settings: &Settings) -> Option<Vec<u8>> {
    let zone = Name::from_bytes(&settings.primary().wire).ok()?;
    let length = Restrict::new(u16::try_from(soa.rdata.len()).ok()?);
    let data = RData::read(&mut BinDecoder::new(&soa.rdata), RecordType::SOA, length).ok()?;

    let mut message = Message::new(id, MessageType::Query, OpCode::Notify);
    message.metadata.authoritative = true;
    message.add_query(Query::query(zone.clone(), RecordType::SOA));
    // The SOA carries the new serial (RFC 1996 §3.7).
    message.add_answer(Record::from_rdata(zone, soa.ttl, data));
    if let Some(key) = tsig::key(&settings.transfer) {
        message.finalize(&key, tsig::now()).ok()?;
    }
    message.to_vec().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notify_is_sent_from_a_dns_address_that_reaches_the_secondary() {
        // The agent's DNS addresses, the secondary, and the expected source address.
        for (local, to, expected) in [
            ("127.0.0.1 10.0.0.1", "10.0.0.53:53", "10.0.0.1"),
            ("10.0.0.1 127.0.0.2", "127.0.0.1:53", "127.0.0.2"),
            ("10.0.0.1", "127.0.0.1:53", "10.0.0.1"),
            ("127.0.0.1", "10.0.0.53:53", "0.0.0.0"),
            ("10.0.0.1 fd00::1", "[fd00::53]:53", "fd00::1"),
            ("0.0.0.0", "[fd00::53]:53", "::"),
        ] {
            let local: Vec<_> = local.split(' ').map(|ip| ip.parse().unwrap()).collect();
            assert_eq!(source_address(&local, to.parse().unwrap()).to_string(), expected);
        }
    }
}
