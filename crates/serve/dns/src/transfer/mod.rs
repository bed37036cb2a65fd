//! Serves the catalog as a zone to secondary name servers: SOA, AXFR (RFC 5936) and IXFR (RFC
//! 1995).
//!
//! This module authorizes requests and picks the response. The submodule `records` builds the
//! records, `content` lists those of a transfer, `response` packs them into messages, `tsig` signs
//! the messages, and `notify` notifies the secondaries of each change. The leader publishes the
//! zone's serial and settings through Raft (`herald_store::zone`), so every server serves the same
//! zone for a given serial.
//!
//! **Invariant**: all records of a transfer come from the same snapshot of the replicated state.
//!
//! **Invariant**: an unauthorized client gets the SOA record and nothing else.

mod content;
mod notify;
mod records;
mod response;
mod tsig;

use std::iter::once;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, OpCode, ResponseCode};
use hickory_proto::rr::{RData, RecordType};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::metrics::{Metrics, metrics, set_count};
use herald_runtime::task::spawn_blocking;
use herald_store::zone::Serial;
use herald_store::{Reader, State};

use self::content::{Content, Summary};
use self::records::Origin;
use self::response::Response;
use self::tsig::Signer;
use super::handler::{ReceivedQuery, Transport};
use crate::Access;
use crate::config::settings::Settings;

/// Maximum number of concurrent transfers. Each has its own thread.
const MAX_CONCURRENT_TRANSFERS: usize = 8;
/// Maximum time that a transfer waits for one of the running transfers to finish.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between two log lines about rejected requests.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

metrics! {
    /// The metrics of zone transfer.
    struct TransferMetrics {
        transfers: Counter[outcome] = "dns_transfers", "Zone transfer requests, by outcome";
        notifies: Counter[outcome] = "dns_notifies", "NOTIFY messages, by outcome";
        omitted: Gauge = "dns_transfer_omitted",
            "Instances omitted from zone transfers by dns_config.transfer.max_records_per_type";
    }
}

/// A server in its role as the zone's primary. Clones share their state.
#[derive(Clone, Debug)]
pub struct Primary(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    reader: Reader,
    /// The record counts and SRV targets of the services, as of the last transfer.
    summary: Mutex<Summary>,
    permits: Arc<Semaphore>,
    last_warning: Mutex<Option<Instant>>,
    metrics: TransferMetrics,
}

/// The version of the zone that a leader has published.
struct Published {
    serial: Serial,
    origin: Origin,
}

impl Published {
    /// Returns `None` until a leader has published the zone.
    fn from_state(state: &State, settings: &Settings) -> Option<Self> {
        let version = state.zone.version()?;
        let origin = Origin::new(&settings.primary().wire, &settings.datacenter, &version.settings);
        Some(Self { serial: version.serial, origin })
    }

    /// Returns whether the zone may be served under `access`, the current permissions of the DNS
    /// token. Unless the token may read everything, the zone must have been published with the same
    /// permissions. A zone may instead date from before ACLs were enabled, or from before the DNS
    /// token was changed or deleted.
    fn respects(&self, access: &Access) -> bool {
        match access {
            Access::All => true,
            Access::Only(own) => self.origin.settings.visibility.as_ref() == Some(&own.visibility),
            Access::Unavailable => false,
        }
    }
}

/// How to respond to a request.
enum Plan {
    Fail(ResponseCode),
    /// The SOA record alone.
    Soa(Serial, Origin),
    /// The whole zone (`None`), or the changes since the given serial, which the secondary already
    /// has.
    Transfer(Option<Serial>),
}

impl Primary {
    /// Serves the catalog that `reader` reads, once a leader has published the zone.
    pub fn new(reader: Reader, metrics: &Metrics) -> Self {
        Self(Arc::new(Shared {
            reader,
            summary: Mutex::default(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_TRANSFERS)),
            last_warning: Mutex::default(),
            metrics: TransferMetrics::new(metrics),
        }))
    }

    /// Answers an SOA, AXFR or IXFR query for the zone. Over UDP the answer is a single message.
    pub(super) async fn answer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
        settings: Arc<Settings>,
    ) -> mpsc::Receiver<Vec<u8>> {
        // The small channel applies backpressure, so a slow secondary never causes the whole zone
        // to be buffered.
        let (sender, messages) = mpsc::channel(2);
        let Ok(request) = Message::from_vec(query) else {
            // The ID is in the first two bytes.
            let id = query.first_chunk().copied().map_or(0, u16::from_be_bytes);
            let error = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
            if let Ok(message) = error.to_vec() {
                drop(sender.try_send(message));
            }
            return messages;
        };

        let signer = Signer::for_request(&request, query, tsig::key(&settings.transfer));
        let plan = self.plan(&request, signer.as_ref(), received, &settings);
        let response = Response::new(&request, &settings, signer);
        let single_message = match plan {
            Plan::Fail(code) => response.failure(code),
            Plan::Soa(serial, origin) => {
                let edns_size = request.edns.as_ref().map(Edns::max_payload);
                let max_bytes = received.max_answer_bytes(edns_size, &settings);
                response.single(origin.soa(serial), max_bytes)
            }
            Plan::Transfer(from) => {
                let acquire = Arc::clone(&self.0.permits).acquire_owned();
                if let Ok(Ok(permit)) = tokio::time::timeout(PERMIT_TIMEOUT, acquire).await {
                    let primary = self.clone();
                    // The thread exits when the connection closes, because its next send fails.
                    drop(spawn_blocking(move || {
                        primary.transfer(from, &settings, response, &sender);
                        drop(permit);
                    }));
                    return messages;
                }
                self.count("busy");
                response.failure(ResponseCode::ServFail)
            }
        };
        if let Some(message) = single_message {
            // The channel is still empty, so there is capacity for the message.
            drop(sender.try_send(message));
        }
        messages
    }

    /// Authorizes a request, and decides how to respond to it.
    fn plan(
        &self,
        request: &Message,
        signer: Option<&Signer>,
        received: &ReceivedQuery,
        settings: &Settings,
    ) -> Plan {
        let options = &settings.transfer;
        let client = received.source.ip();
        let query_type = request.queries.first().map(|query| query.query_type);
        let is_udp = received.transport == Transport::Udp;
        let reject = |code, reason: &str| {
            self.record_rejection(client, reason);
            Plan::Fail(code)
        };

        if let Some(error) = signer.and_then(Signer::error) {
            let reason = format!("its signature failed verification with {error:?}");
            return reject(ResponseCode::NotAuth, &reason);
        }
        // Anyone may query the SOA record; only transfers are restricted.
        if query_type != Some(RecordType::SOA) {
            if !options.allows(client) {
                let reason =
                    "it is in neither dns_config.transfer.notify nor dns_config.transfer.allow";
                return reject(ResponseCode::Refused, reason);
            }
            if options.key_name.is_some() && signer.is_none() {
                return reject(ResponseCode::Refused, "its request is not signed");
            }
        }

        let published = Published::from_state(&self.0.reader.state(), settings)
            .filter(|zone| zone.respects(&settings.access));
        let Some(Published { serial, origin }) = published else {
            self.count("unpublished");
            return Plan::Fail(ResponseCode::ServFail);
        };

        let secondary_serial = request.authorities.iter().find_map(|record| match &record.data {
            RData::SOA(soa) => Some(Serial(soa.serial)),
            _ => None,
        });
        match (query_type, secondary_serial) {
            (Some(RecordType::AXFR), _) if is_udp => {
                reject(ResponseCode::Refused, "AXFR needs TCP")
            }
            (Some(RecordType::AXFR), _) => Plan::Transfer(None),
            // An IXFR request must carry the secondary's SOA (RFC 1995 §3).
            (Some(RecordType::IXFR), None) => Plan::Fail(ResponseCode::FormErr),
            (Some(RecordType::IXFR), Some(from)) if serial.is_after(from) && !is_udp => {
                Plan::Transfer(Some(from))
            }
            // RFC 1995 §2: the SOA alone signals to a secondary that it is up to date, or must
            // retry over TCP.
            _ => Plan::Soa(serial, origin),
        }
    }

    /// Sends the whole zone, or the changes since the serial `from`. Blocks whenever `sender` is
    /// full because the secondary reads slowly.
    fn transfer(
        &self,
        from: Option<Serial>,
        settings: &Settings,
        response: Response,
        sender: &mpsc::Sender<Vec<u8>>,
    ) {
        // The state is loaded while the lock on the cached `summary` is held, so that the summary
        // never moves back to an older serial.
        let mut summary = self.0.summary.lock();
        let state = self.0.reader.state();
        let Some(Published { serial, origin }) = Published::from_state(&state, settings) else {
            return;
        };
        let content =
            Content { origin: &origin, catalog: &state.catalog, zone: &state.zone, serial };
        summary.advance(&content);
        set_count(&self.0.metrics.omitted, summary.omitted);

        // If the changes since `from` are unknown or larger than the zone, an IXFR is answered with
        // the whole zone (RFC 1995 §4).
        let soa = |serial| once(origin.soa(serial));
        let body: Box<dyn Iterator<Item = _>> = if let Some(from) = from
            && let Some(difference) = content.difference(from, &summary)
        {
            self.count("incremental");
            // The old SOA precedes the removed records, and the new SOA the added ones.
            let removed = soa(from).chain(difference.removed);
            Box::new(removed.chain(soa(serial)).chain(difference.added))
        } else {
            self.count("whole");
            Box::new(content.all_records(summary.targets()))
        };
        // Release the lock before sending, or one slow secondary would block all other transfers.
        drop(summary);

        // A transfer starts and ends with the current SOA (RFC 5936 §2.2).
        let all_records = soa(serial).chain(body).chain(soa(serial));
        for message in response.stream(all_records) {
            if sender.blocking_send(message).is_err() {
                self.count("broken");
                break;
            }
        }
    }

    /// Counts a request for the zone in the metrics, by outcome.
    fn count(&self, outcome: &'static str) {
        self.0.metrics.transfers.with([outcome]).inc();
    }

    /// Counts a rejection, and logs it unless another one was logged recently.
    fn record_rejection(&self, client: IpAddr, reason: &str) {
        self.count("refused");
        let mut last_warning = self.0.last_warning.lock();
        if last_warning.is_none_or(|then| clock::now() - then >= WARNING_INTERVAL) {
            *last_warning = Some(clock::now());
            tracing::warn!("{client} was denied a zone transfer: {reason}");
        }
    }
}

#[cfg(test)]
mod tests;
