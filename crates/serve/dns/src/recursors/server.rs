//! One recursor and its health.
//!
//! If a response is missing, the fault may lie with the authoritative servers of the queried name
//! and not with the recursor. So as soon as a response is overdue, the recursor is probed with
//! separate queries. It counts as unresponsive only if the probes get no response either.
//!
//! **Invariant**: an unresponsive recursor is probed until it responds, whether or not clients send
//! queries.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{FutureExt as _, select_ok};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::task::Tasks;
use herald_types::Transport;

use super::exchange::{self, Request, UDP_ATTEMPTS};

/// Minimum time between the starts of two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A recursor.
#[derive(Debug)]
pub(super) struct Server {
    address: SocketAddr,
    timeout: Duration,
    health: Mutex<Health>,
    tasks: Tasks,
}

#[derive(Debug, Default)]
struct Health {
    /// Time of the last response, with any RCODE.
    responded_at: Option<Instant>,
    /// The last client question that got a response.
    last_answered: Option<Query>,
    is_unresponsive: bool,
    /// Whether a probe task is running.
    is_being_probed: bool,
}

impl Health {
    /// Returns whether the recursor has responded at `time` or later.
    fn has_responded_since(&self, time: Instant) -> bool {
        self.responded_at.is_some_and(|responded_at| responded_at >= time)
    }
}

impl Server {
    pub(super) fn new(address: SocketAddr, timeout: Duration, tasks: &Tasks) -> Self {
        Self { address, timeout, health: Mutex::default(), tasks: tasks.clone() }
    }

    pub(super) fn is_unresponsive(&self) -> bool {
        self.health.lock().is_unresponsive
    }

    /// Queries this recursor, and updates its health from the outcome.
    ///
    /// # Errors
    /// Those of [`exchange::send_query`].
    pub(super) async fn query(
        self: &Arc<Self>,
        request: &Request,
        transport: Transport,
    ) -> io::Result<Message> {
        let sent_at = clock::now();
        let query = exchange::send_query(self.address, request, transport, self.timeout);
        let mut response = pin!(query);
        // Wait for one retransmission interval only, so that probing starts before the query times
        // out.
        let early_result = tokio::time::timeout(self.timeout / UDP_ATTEMPTS, &mut response).await;
        let result = if let Ok(result) = early_result {
            result
        } else {
            self.start_probing(sent_at, &request.question);
            response.await
        };

        match &result {
            Ok(_) => {
                self.health.lock().last_answered = Some(request.question.clone());
                self.record_response();
            }
            Err(error) if is_recursor_failure(error) => {
                self.record_no_response(sent_at, error);
                self.start_probing(sent_at, &request.question);
            }
            // A local error says nothing about the recursor's health.
            Err(_) => {}
        }
        result
    }

    fn record_response(&self) {
        let mut health = self.health.lock();
        health.responded_at = Some(clock::now());
        if health.is_unresponsive {
            health.is_unresponsive = false;
            tracing::info!("recursor {} responds again", self.address);
        }
    }

    /// Marks the recursor as unresponsive after the failure of a query that was sent at `since`.
    fn record_no_response(&self, since: Instant, error: &io::Error) {
        let mut health = self.health.lock();
        // A response to any other query since the failed one was sent proves that the recursor is
        // alive.
        if !health.has_responded_since(since) && !health.is_unresponsive {
            health.is_unresponsive = true;
            let address = self.address;
            tracing::warn!("recursor {address} is not responding and will be tried last: {error}");
        }
    }

    /// Starts a probe task, unless one is running or the recursor has responded after `since`.
    /// `unanswered` is the question that was sent at `since`.
    fn start_probing(self: &Arc<Self>, since: Instant, unanswered: &Query) {
        let mut health = self.health.lock();
        if !health.has_responded_since(since) && !health.is_being_probed {
            health.is_being_probed = true;
            // Prefer a question that is known to work, since the unanswered name may itself be the
            // problem.
            let question = health.last_answered.as_ref().unwrap_or(unanswered).clone();
            self.tasks.spawn_named("recursor-probe", probe(Arc::downgrade(self), since, question));
        }
    }
}

/// Probes `server` until it has responded after `since`, or until a reload has replaced it.
async fn probe(server: Weak<Server>, since: Instant, question: Query) {
    // Each probe has two questions, and a response to either counts. One asks for the root name
    // servers, which most recursors have cached. The other is `question`, which a client has asked,
    // because a recursor that has lost its uplink may respond only for internal names.
    let requests = [Query::query(Name::root(), RecordType::NS), question].map(Request::plain);
    while let Some(server) = server.upgrade() {
        let next_probe_at = clock::now() + PROBE_INTERVAL;
        let mut probes = Vec::new();
        for request in &requests {
            // With `Transport::Tcp`, `send_query` tries both UDP and TCP. The probe needs that,
            // since some recursors support only one of them.
            let response =
                exchange::send_query(server.address, request, Transport::Tcp, server.timeout);
            probes.push(response.boxed());
        }
        if select_ok(probes).await.is_ok() {
            server.record_response();
        }

        {
            let mut health = server.health.lock();
            // Check the health and clear `is_being_probed` under one lock, so that a new failure
            // either sees this probe running or starts another.
            if health.has_responded_since(since) && !health.is_unresponsive {
                health.is_being_probed = false;
                return;
            }
        }

        // Do not keep the server alive while sleeping, so that a reload can end this task.
        drop(server);
        tokio::time::sleep_until(next_probe_at).await;
    }
}

/// Returns whether an error is the recursor's fault. Others, such as running out of descriptors,
/// are local.
fn is_recursor_failure(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::TimedOut
            | ErrorKind::ConnectionRefused
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
    )
}
