//! One recursor, and whether it is silent.
//!
//! A question without a response may be the fault of that name's own servers. So probes start as soon
//! as a response is overdue, and the recursor is silent only if they get none either.
//!
//! **Invariant**: a silent recursor is probed until it responds, whether or not clients ask.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use futures_util::future::{FutureExt as _, select_ok};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use tokio::time::Instant;

use herald_base::clock;
use herald_base::task::Tasks;
use herald_client::Transport;

use super::exchange::{self, Request, SENDS};

/// Least time between the starts of two probes.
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
    /// The last question of a client that got a response.
    answered: Option<Query>,
    is_silent: bool,
    is_probed: bool,
}

impl Server {
    pub(super) fn new(address: SocketAddr, timeout: Duration, tasks: &Tasks) -> Self {
        Self {
            address,
            timeout,
            health: Mutex::default(),
            tasks: tasks.clone(),
        }
    }

    pub(super) fn is_silent(&self) -> bool {
        self.health().is_silent
    }

    /// Asks this recursor, and notes what the outcome says about it.
    ///
    /// # Errors
    /// Those of [`exchange::ask`].
    pub(super) async fn ask(
        self: &Arc<Self>,
        request: &Request,
        transport: Transport,
    ) -> io::Result<Message> {
        let sent = clock::now();
        let mut asked = pin!(exchange::ask(
            self.address,
            request,
            transport,
            self.timeout
        ));
        let early = tokio::time::timeout(self.timeout / SENDS, &mut asked).await;
        let result = if let Ok(result) = early {
            result
        } else {
            self.start_probing(sent, &request.question);
            asked.await
        };
        match &result {
            Ok(_) => {
                self.health().answered = Some(request.question.clone());
                self.note_response();
            }
            Err(error) if means_silence(error) => {
                self.note_silence(sent, error);
                self.start_probing(sent, &request.question);
            }
            Err(_) => {}
        }
        result
    }

    fn note_response(&self) {
        let mut health = self.health();
        health.responded_at = Some(clock::now());
        if std::mem::take(&mut health.is_silent) {
            tracing::info!("recursor {} responds again", self.address);
        }
    }

    fn note_silence(&self, since: Instant, error: &io::Error) {
        let mut health = self.health();
        if health.responded_at < Some(since) && !health.is_silent {
            health.is_silent = true;
            let address = self.address;
            tracing::warn!("recursor {address} does not respond, and is asked last: {error}");
        }
    }

    fn start_probing(self: &Arc<Self>, since: Instant, unanswered: &Query) {
        let mut health = self.health();
        if health.responded_at < Some(since) && !health.is_probed {
            health.is_probed = true;
            let question = health.answered.as_ref().unwrap_or(unanswered).clone();
            self.tasks
                .spawn(probe(Arc::downgrade(self), since, question));
        }
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().expect("no holder of this lock panics")
    }
}

/// Probes `server` until it has responded after `since`, or until a reload has replaced it.
async fn probe(server: Weak<Server>, since: Instant, question: Query) {
    // Most recursors have the root's servers cached. One that has lost its uplink may respond
    // only for inside names, so a client's question goes with that.
    let requests = [Query::query(Name::root(), RecordType::NS), question].map(Request::plain);
    while let Some(server) = server.upgrade() {
        let next = clock::now() + PROBE_INTERVAL;
        let mut probes = Vec::new();
        for request in &requests {
            // As for a client over TCP, which tries both transports: some recursors have only one.
            let asked = exchange::ask(server.address, request, Transport::Tcp, server.timeout);
            probes.push(asked.boxed());
        }
        if select_ok(probes).await.is_ok() {
            server.note_response();
        }
        {
            let mut health = server.health();
            if health.responded_at >= Some(since) && !health.is_silent {
                health.is_probed = false;
                return;
            }
        }
        drop(server);
        tokio::time::sleep_until(next).await;
    }
}

/// Whether an error is about the recursor. Others, such as a lack of descriptors, are this machine's.
fn means_silence(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::TimedOut
            | ErrorKind::ConnectionRefused
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
    )
}
