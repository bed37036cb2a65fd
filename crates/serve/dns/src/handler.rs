//! The interface between the DNS engine, which does the socket I/O, and the handler, which answers
//! one query per call.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::config::settings::Settings;
use crate::upstream::{LookupMiss, UpstreamResults};
pub use herald_types::Transport;

/// Maximum size of a DNS message, whether it is a query or an answer.
pub(crate) const MAX_MESSAGE_BYTES: usize = 65_535;

/// A received query, which occupies the first `length` bytes of the buffer.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedQuery {
    /// Length of the query.
    pub length: usize,
    /// The transport that it arrived on.
    pub transport: Transport,
    /// The client's address.
    pub source: SocketAddr,
}

impl ReceivedQuery {
    /// Returns the maximum answer size for a client that advertised the EDNS size `edns_size`.
    pub(super) fn max_answer_bytes(&self, edns_size: Option<u16>, settings: &Settings) -> u16 {
        match self.transport {
            Transport::Tcp => u16::MAX,
            Transport::Udp => settings.max_datagram_bytes(self.source.ip(), edns_size),
        }
    }
}

/// The properties of a query that are recorded in metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each has a counter of its own")]
pub struct QuerySummary {
    /// The query type, or `None` if the message was not a query with one question.
    pub qtype: Option<u16>,
    /// Whether the answer is marked as stale.
    pub stale: bool,
    /// Whether instances were omitted from the answer, because of a limit on its size or on its
    /// number of records.
    pub partial: bool,
    /// Whether another datacenter answered because the service has no eligible local instance.
    pub failed_over: bool,
    /// Whether the guard (`dns-min-healthy`) has added critical instances, because too few are
    /// healthy.
    pub guarded: bool,
    /// How near to the client the instances are, if the answer is zone-aware.
    pub step: Option<LocalityStep>,
}

/// Which instances a zone-aware answer contains. A zone here is an availability zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalityStep {
    /// Those of the client's zone.
    Zone,
    /// Those of the client's region.
    Region,
    /// All, because neither the zone nor the region has enough healthy instances.
    All,
    /// All, because the client's locality is unknown.
    Unknown,
}

/// What the engine should do next with a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send this many bytes from the start of the buffer.
    Send(usize),
    /// Send nothing: the message is a response, or too short to be a query.
    Drop,
    /// The query cannot be answered from memory. Pass it to the slow path, which runs on tokio and
    /// may wait for other servers. The query is still intact in the buffer.
    SlowPath,
    /// The service has no eligible instance in this datacenter, so the next failover datacenter
    /// must be tried. The query is still intact in the buffer. `Responder`, the production handler,
    /// tries that datacenter itself, and never returns this action to the engine.
    FailOver,
    /// The recursors must resolve the name. Pass the query to the slow path.
    Forward,
    /// A secondary name server may be requesting the zone or its serial. Pass the query to the
    /// `Primary`, which serves zone transfers.
    Transfer,
    /// The buffer holds an answer that ends in an alias (a CNAME). Pass it to the slow path, which
    /// follows the alias.
    Alias {
        /// Length of the answer so far.
        length: u16,
        /// Maximum length of the finished answer.
        max_bytes: u16,
        /// Whether the query had an OPT record.
        has_edns: bool,
    },
}

impl Action {
    /// Returns the part of `buffer` that the next step needs: the answer so far, or the query.
    pub(super) fn message<'b>(self, received: &ReceivedQuery, buffer: &'b [u8]) -> &'b [u8] {
        let length = match self {
            Self::Send(length) => length,
            Self::Alias { length, .. } => length.into(),
            Self::Drop => 0,
            Self::SlowPath | Self::FailOver | Self::Forward | Self::Transfer => received.length,
        };
        buffer.get(..length).unwrap_or_default()
    }
}

/// Answers queries in place. Each worker has its own handler, which never blocks and does not
/// allocate in the steady state.
pub trait Handler: Send + 'static {
    /// Answers the query in `buffer[..received.length]` by overwriting it. `buffer` is as long as
    /// the longest possible answer (65,535 bytes).
    fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Action;

    /// Answers on the slow path, using the results fetched so far from the upstream (the servers).
    ///
    /// If this returns [`Action::SlowPath`], the query is still intact in the buffer. The caller
    /// then fetches what [`Handler::take_miss`] returns and tries again, or sends SERVFAIL if there
    /// is no miss.
    fn handle_with_upstream(
        &mut self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        _results: &UpstreamResults,
    ) -> Action {
        self.handle(received, buffer)
    }

    /// Answers on the slow path. Returns the next action and the message that it applies to, or
    /// `None` if there is no answer and fetching more would not produce one.
    ///
    /// # Errors
    /// [`LookupMiss`] if the answer needs more from the upstream than `results` holds.
    fn try_answer(
        &mut self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        results: &UpstreamResults,
    ) -> Result<Option<(Action, Vec<u8>)>, LookupMiss> {
        match self.handle_with_upstream(received, buffer, results) {
            Action::Drop => Ok(None),
            Action::SlowPath | Action::FailOver => match self.take_miss() {
                Some(miss) => Err(miss),
                None => Ok(None),
            },
            action => Ok(Some((action, action.message(received, buffer).to_vec()))),
        }
    }

    /// Takes the miss (the data that memory lacked) that prevented the last query from being
    /// answered. By default there is none.
    fn take_miss(&mut self) -> Option<LookupMiss> {
        None
    }

    /// Returns a summary of the last query. By default it is empty.
    fn summary(&self) -> QuerySummary {
        QuerySummary::default()
    }
}

/// Creates handlers.
pub(crate) type HandlerFactory<H> = Arc<dyn Fn() -> H + Send + Sync>;
