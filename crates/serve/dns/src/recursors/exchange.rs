//! Sends one query to one recursor: over UDP with retransmission, falling back to TCP.
//!
//! Each query has its own connected socket, so its source port is random (RFC 5452 §9.2) and a
//! closed port fails immediately.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{FutureExt as _, select_ok};
use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};

use herald_runtime::clock;
use herald_runtime::udp::connect_udp;
use herald_types::Transport;

use crate::wire::response;

/// Number of datagrams sent within the timeout, at equal intervals.
pub(super) const UDP_ATTEMPTS: u32 = 3;
/// The EDNS size advertised to recursors, which avoids fragmentation on common paths.
const EDNS_BYTES: u16 = 1_232;
/// Size of the receive buffer. Some servers send more than the advertised size.
const MAX_DATAGRAM_BYTES: usize = 4_096;

/// A question with the flags that affect its answer.
///
/// The flags are copied from the client's query. A recursor that cannot handle EDNS or the AD flag
/// therefore still works for clients that do not use them, as it does with Consul.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the query")]
pub(super) struct Request {
    pub(super) question: Query,
    has_edns: bool,
    /// DO: the answer should carry signatures (RFC 3225).
    dnssec_ok: bool,
    /// AD: the answer should say whether it was validated (RFC 6840 §5.7).
    authentic_data: bool,
    /// CD: the answer need not be validated (RFC 4035 §3.2.2).
    checking_disabled: bool,
}

impl Request {
    /// Copies the question and flags of a client's query. Returns `None` if it has no question.
    pub(super) fn new(query: &Message) -> Option<Self> {
        let question = query.queries.first()?;
        Some(Self {
            question: Query::query(question.name.clone(), question.query_type),
            has_edns: query.edns.is_some(),
            dnssec_ok: response::is_dnssec_ok(query),
            authentic_data: query.authentic_data,
            checking_disabled: query.checking_disabled,
        })
    }

    /// Creates a request without EDNS and without DNSSEC flags, as in RFC 1035.
    pub(super) fn plain(question: Query) -> Self {
        Self {
            question,
            has_edns: false,
            dnssec_ok: false,
            authentic_data: false,
            checking_disabled: false,
        }
    }

    /// Returns the flags DO, AD and CD.
    pub(super) fn flags(&self) -> [bool; 3] {
        [self.dnssec_ok, self.authentic_data, self.checking_disabled]
    }

    fn encode(&self, id: u16) -> io::Result<Vec<u8>> {
        let mut query = Message::query();
        query.metadata.id = id;
        query.metadata.recursion_desired = true;
        query.metadata.authentic_data = self.authentic_data;
        query.metadata.checking_disabled = self.checking_disabled;
        query.add_query(self.question.clone());
        if self.has_edns {
            let edns = query.edns.insert(Edns::new());
            edns.set_max_payload(EDNS_BYTES);
            edns.set_dnssec_ok(self.dnssec_ok);
        }
        query.to_vec().map_err(io::Error::other)
    }

    /// Returns whether `response` echoes this question. Some old servers omit the question, and
    /// Consul accepts that.
    fn matches(&self, response: &Message) -> bool {
        response.queries.iter().all(|it| *it == self.question)
    }
}

/// Queries `server` and returns its response, whatever the RCODE. `transport` is the transport on
/// which the client's query arrived.
///
/// # Errors
/// `TimedOut` after `limit`, `InvalidData` for an unusable response, or the socket's error.
pub(super) async fn send_query(
    server: SocketAddr,
    request: &Request,
    transport: Transport,
    limit: Duration,
) -> io::Result<Message> {
    let exchange = Exchange {
        server,
        transport,
        interval: limit / UDP_ATTEMPTS,
        deadline: clock::now() + limit,
    };
    let first_result = exchange.run(request).await;
    let is_rejection = |code| matches!(code, ResponseCode::FormErr | ResponseCode::NotImp);
    let rejects_edns = match &first_result {
        Ok(it) if is_rejection(it.response_code) => true,
        // After any other error, do not retry without EDNS if the client wants DNSSEC: the error
        // may be transient, and the unsigned answer would be cached.
        _ if request.dnssec_ok => false,
        // RFC 6891 §7 requires FORMERR, but servers without EDNS also send other errors, or
        // garbage.
        Ok(it) => it.edns.is_none() && !response::is_conclusive(it),
        Err(error) => error.kind() == io::ErrorKind::InvalidData,
    };
    if request.has_edns && rejects_edns {
        let plain = Request::plain(request.question.clone());
        // If the retry fails too, the first result is the more informative one.
        return exchange.run(&plain).await.or(first_result);
    }
    first_result
}

/// The parameters that all attempts of one query share.
struct Exchange {
    server: SocketAddr,
    /// The transport on which the client's query arrived.
    transport: Transport,
    /// Time between two datagrams.
    interval: Duration,
    deadline: Instant,
}

impl Exchange {
    async fn run(&self, request: &Request) -> io::Result<Message> {
        let mut udp = self.over_udp(request).boxed();
        if self.transport == Transport::Udp {
            return udp.await;
        }
        // Consul forwards TCP queries over TCP, so existing setups may have TCP-only recursors. For
        // a TCP client, therefore, try UDP first and then TCP.
        match timeout(self.interval, &mut udp).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => self.over_tcp(request).await.or(Err(error)),
            // UDP is overdue but may still succeed, so race it against TCP.
            Err(_) => Ok(select_ok([udp, self.over_tcp(request).boxed()]).await?.0),
        }
    }

    /// Queries over UDP with retransmission, and over TCP if the response is truncated or
    /// undecodable.
    async fn over_udp(&self, request: &Request) -> io::Result<Message> {
        // All attempts share one socket and id, so a delayed response to an earlier one still
        // counts.
        let (socket, id) = (connect_udp(self.server).await?, rand::random());
        let plain = Request::plain(request.question.clone());
        for attempt in 1..=UDP_ATTEMPTS {
            // Some firewalls drop EDNS, so the last attempt omits it, unless the client needs
            // signatures.
            let (sent, until) = match attempt {
                UDP_ATTEMPTS if request.dnssec_ok => (request, self.deadline),
                UDP_ATTEMPTS => (&plain, self.deadline),
                _ => (request, self.deadline.min(clock::now() + self.interval)),
            };
            socket.send(&sent.encode(id)?).await?;
            let Ok(received) = timeout_at(until, receive(&socket, id, request)).await else {
                continue;
            };
            return match received? {
                Some(response) if !response.truncation => Ok(response),
                // If TCP fails, the truncated response is the best available.
                partial => self.over_tcp(sent).await.or_else(|error| {
                    partial.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, error))
                }),
            };
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    async fn over_tcp(&self, request: &Request) -> io::Result<Message> {
        let id = rand::random();
        let query = request.encode(id)?;
        let length = u16::try_from(query.len()).map_err(io::Error::other)?;
        let framed = [&length.to_be_bytes()[..], &query].concat();
        let exchange = async {
            let mut stream = TcpStream::connect(self.server).await?;
            stream.write_all(&framed).await?;
            let mut bytes = vec![0; stream.read_u16().await?.into()];
            stream.read_exact(&mut bytes).await?;
            io::Result::Ok(bytes)
        };
        let response = Message::from_vec(&timeout_at(self.deadline, exchange).await??).ok();
        let response = response.filter(|it| it.id == id && request.matches(it));
        response.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

/// Waits for the response to `request`. Returns `None` if it cannot be decoded, for example because
/// it was cut off.
async fn receive(socket: &UdpSocket, id: u16, request: &Request) -> io::Result<Option<Message>> {
    let mut bytes = Vec::with_capacity(MAX_DATAGRAM_BYTES);
    loop {
        bytes.clear();
        socket.recv_buf(&mut bytes).await?;
        // Ignore messages with another ID, and those that are not responses (QR, the top bit of the
        // third byte, is clear).
        if !bytes.starts_with(&id.to_be_bytes()) || !matches!(bytes.get(2), Some(0x80..)) {
            continue;
        }
        match Message::from_vec(&bytes) {
            // A response to another question may be forged, so keep waiting for the real one
            // (RFC 5452 §9.1).
            Ok(response) if !request.matches(&response) => {}
            response => return Ok(response.ok()),
        }
    }
}
