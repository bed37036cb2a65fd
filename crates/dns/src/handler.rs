//! What lies between the engine and the answers: one call for each query.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::config::settings::Settings;
use crate::upstream::{LookupMiss, UpstreamFacts};
pub use herald_client::Transport;

/// A query as received; its octets are the first `length` of the buffer.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedQuery {
    /// Octets of the query.
    pub length: usize,
    /// How it came.
    pub transport: Transport,
    /// The client's address.
    pub source: SocketAddr,
}

impl ReceivedQuery {
    /// Gives the most octets of its answer, for a client whose OPT record says `accepted`.
    pub(super) fn answer_max(&self, accepted: Option<u16>, settings: &Settings) -> u16 {
        match self.transport {
            Transport::Tcp => u16::MAX,
            Transport::Udp => settings.datagram_max(self.source.ip(), accepted),
        }
    }
}

/// The facts about a query that the metrics count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuerySummary {
    /// The type of its question; none if it was no query with one question.
    pub qtype: Option<u16>,
    /// Whether the answer is marked as older than what the leader may know.
    pub stale: bool,
    /// Whether the answer leaves out instances of a service that would be in it but for a limit.
    pub partial: bool,
    /// Whether another datacenter has answered, since the service has no eligible instance here.
    pub failed_over: bool,
}

/// The engine's next step with a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Send the first octets of the buffer, this many.
    Send(usize),
    /// Nothing: a response, or too short to be a query.
    Drop,
    /// This server's memory cannot answer: hand the query, still whole in the buffer, to the slow
    /// path.
    Slow,
    /// The recursors answer this name: hand the query to the slow path.
    Forward,
    /// A secondary may be asking for the zone or its serial: hand the query to the zone's primary.
    Transfer,
    /// The buffer holds an answer that ends in an alias: hand it to the slow path, which follows that.
    Alias {
        /// Octets of the answer.
        octets: u16,
        /// Most octets that it may grow to.
        octets_max: u16,
        /// Whether the query had an OPT record.
        has_edns: bool,
    },
}

impl Reply {
    /// Gives the part of `buffer` that the next step takes: the answer so far, or the query.
    pub(super) fn message<'b>(self, received: &ReceivedQuery, buffer: &'b [u8]) -> &'b [u8] {
        let octets = match self {
            Self::Send(octets) => octets,
            Self::Alias { octets, .. } => octets.into(),
            Self::Drop => 0,
            Self::Slow | Self::Forward | Self::Transfer => received.length,
        };
        buffer.get(..octets).unwrap_or_default()
    }
}

/// Answers queries in place. One value for each worker; it never blocks and, in the steady state,
/// never allocates.
pub trait Handler: Send + 'static {
    /// Answers the query in `buffer[..received.length]` by overwriting it. `buffer` is as long as
    /// the longest possible answer (65,535 octets).
    fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Reply;

    /// Answers on the slow path, with the facts that the upstream has given so far. [`Reply::Slow`]
    /// leaves the query whole in the buffer, and is SERVFAIL unless [`Handler::lacks`] names a miss.
    fn handle_knowing(
        &mut self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        _known: &UpstreamFacts,
    ) -> Reply {
        self.handle(received, buffer)
    }

    /// Answers on the slow path; `None` if there is no answer.
    ///
    /// # Errors
    /// The upstream must be asked for more than `known` holds.
    fn attempt(
        &mut self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        known: &UpstreamFacts,
    ) -> Result<Option<(Reply, Vec<u8>)>, LookupMiss> {
        match self.handle_knowing(received, buffer, known) {
            Reply::Drop => Ok(None),
            Reply::Slow => self.lacks().map_or(Ok(None), Err),
            reply => Ok(Some((reply, reply.message(received, buffer).to_vec()))),
        }
    }

    /// Takes the miss that kept the last query from being answered. By default there is none.
    fn lacks(&mut self) -> Option<LookupMiss> {
        None
    }

    /// Summarises the query handled last. By default the summary is empty.
    fn asked(&self) -> QuerySummary {
        QuerySummary::default()
    }
}

/// Makes handlers.
pub(crate) type Handlers<H> = Arc<dyn Fn() -> H + Send + Sync>;
