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

use crate::wire::{flags, response};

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
pub(super) struct Request {
    pub(super) question: Query,
    has_edns: bool,
    pub(super) flags: DnssecFlags,
}

/// The DNSSEC flags of a query. By default none is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct DnssecFlags {
    /// DO: the answer should carry signatures (RFC 3225).
    pub(super) dnssec_ok: bool,
    /// AD: the answer should say whether it was validated (RFC 6840 §5.7).
    pub(super) authentic_data: bool,
    /// CD: the answer need not be validated (RFC 4035 §3.2.2).
    pub(super) checking_disabled: bool,
}

impl Request {
    /// Copies the question and flags of a client's query. Returns `None` if it has no question.
    pub(super) fn new(query: &Message) -> Option<Self> {
        let question = query.queries.first()?;
        Some(Self {
            question: Query::query(question.name.clone(), question.query_type),
            has_edns: query.edns.is_some(),
            flags: DnssecFlags {
                dnssec_ok: response::is_dnssec_ok(query),
                authentic_data: query.authentic_data,
                checking_disabled: query.checking_disabled,
            },
        })
    }

    /// Creates a request without EDNS and without DNSSEC flags, as in RFC 1035.
    pub(super) fn plain(question: Query) -> Self {
        Self { question, has_edns: false, flags: DnssecFlags::default() }
    }

    fn encode(&self, id: u16) -> io::Result<Vec<u8>> {
        let mut query = Message::query();
        query.metadata.id = id;
        query.metadata.recursion_desired = true;
        query.metadata.authentic_data = self.flags.authentic_data;
        query.metadata.checking_disabled = self.flags.checking_disabled;
        query.add_query(self.question.clone());
        if self.has_edns {
            let edns = query.edns.insert(Edns::new());
            edns.set_max_payload(EDNS_BYTES);
            edns.set_dnssec_ok(self.flags.dnssec_ok);
        }
        query.to_vec().map_err(io::Error::other)
    }

    /// Returns whether `response` echoes this question or has no question at all. Some old servers
    /// omit the question, and Consul accepts that.
    fn matches(&self, response: &Message) -> bool {
        response.queries.iter().all(|echoed| *echoed == self.question)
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
    if request.has_edns && should_retry_without_edns(request, &first_result) {
        let plain = Request::plain(request.question.clone());
        // If the retry fails too, the first result is the more informative one.
        return exchange.run(&plain).await.or(first_result);
    }
    first_result
}

/// Returns whether `result` suggests that the recursor cannot handle the OPT record of `request`.
fn should_retry_without_edns(request: &Request, result: &io::Result<Message>) -> bool {
    if let Ok(message) = result
        && matches!(message.response_code, ResponseCode::FormErr | ResponseCode::NotImp)
    {
        return true;
    }
    // FORMERR and NOTIMP aside, a client that wants DNSSEC gets no retry without EDNS: the error
    // may be transient, and the unsigned answer would be cached.
    if request.flags.dnssec_ok {
        return false;
    }
    // RFC 6891 §7 requires FORMERR, but servers without EDNS also send other errors, or garbage.
    match result {
        Ok(message) => message.edns.is_none() && !response::is_conclusive(message),
        Err(error) => error.kind() == io::ErrorKind::InvalidData,
    }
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
            // UDP has failed. If TCP fails too, report the error of UDP.
            Ok(Err(error)) => self.over_tcp(request).await.or(Err(error)),
            // UDP is overdue but may still succeed, so race it against TCP.
            Err(_) => {
                let (response, _) = select_ok([udp, self.over_tcp(request).boxed()]).await?;
                Ok(response)
            }
        }
    }

    /// Queries over UDP with retransmission, and over TCP if the response is truncated or
    /// undecodable.
    async fn over_udp(&self, request: &Request) -> io::Result<Message> {
        // All attempts share one socket and id, so a delayed response to an earlier one still
        // counts.
        let socket = connect_udp(self.server).await?;
        let id = rand::random();
        let plain = Request::plain(request.question.clone());

        for attempt in 1..=UDP_ATTEMPTS {
            let is_last = attempt == UDP_ATTEMPTS;
            // Some firewalls drop EDNS, so the last attempt omits it, unless the client needs
            // signatures.
            let sent = if is_last && !request.flags.dnssec_ok { &plain } else { request };
            let attempt_deadline = if is_last {
                self.deadline
            } else {
                self.deadline.min(clock::now() + self.interval)
            };

            socket.send(&sent.encode(id)?).await?;
            let Ok(received) = timeout_at(attempt_deadline, receive(&socket, id, request)).await
            else {
                continue;
            };
            return match received? {
                Some(response) if !response.truncation => Ok(response),
                // If TCP fails, the truncated response is the best available.
                Some(truncated) => Ok(self.over_tcp(sent).await.unwrap_or(truncated)),
                // The datagram could not be decoded. If TCP fails too, report `InvalidData`, for
                // which `send_query` may retry without EDNS.
                None => {
                    let result = self.over_tcp(sent).await;
                    result.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
                }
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
        // The outer error is the timeout, and the inner one comes from the socket.
        let bytes = timeout_at(self.deadline, exchange).await??;

        match Message::from_vec(&bytes) {
            Ok(response) if response.id == id && request.matches(&response) => Ok(response),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// Waits for the response to `request`. Returns `None` if a response with this `id` arrives but
/// cannot be decoded, for example because it was cut off.
async fn receive(socket: &UdpSocket, id: u16, request: &Request) -> io::Result<Option<Message>> {
    let mut bytes = Vec::with_capacity(MAX_DATAGRAM_BYTES);
    loop {
        bytes.clear();
        socket.recv_buf(&mut bytes).await?;
        let has_id = bytes.starts_with(&id.to_be_bytes());
        let is_response =
            bytes.get(flags::HIGH_BYTE).is_some_and(|byte| byte & flags::RESPONSE != 0);
        if !has_id || !is_response {
            continue;
        }
        match Message::from_vec(&bytes) {
            // A response to another question may be forged, so keep waiting for the real one
            // (RFC 5452 §9.1).
            Ok(response) if !request.matches(&response) => {}
            Ok(response) => return Ok(Some(response)),
            Err(_) => return Ok(None),
        }
    }
}
