//! A DNS client on real sockets: one query over UDP, or any number pipelined on one TCP connection.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::rdata::SRV;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::DecodeError;
use itertools::Itertools;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use herald_runtime::clock;
use herald_runtime::net::TcpStream;
use herald_runtime::udp::connect_udp;
use herald_types::Transport;

use super::dig;

/// A DNS question as `dig` takes it: a name and a type.
#[derive(Clone, Debug)]
pub struct Question {
    name: Name,
    record_type: RecordType,
    /// The UDP payload size to advertise. With `None`, the query has no OPT record.
    edns_size: Option<u16>,
}

/// The string is not a valid question. Nothing was sent.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{0:?} is not a valid question, expected a name and a type as in \"web.service.consul SRV\""
)]
pub struct QuestionError(String);

impl FromStr for Question {
    type Err = QuestionError;

    /// Parses `NAME TYPE`, as in `web.service.consul SRV`. The name is always treated as fully
    /// qualified.
    fn from_str(text: &str) -> Result<Self, QuestionError> {
        let error = || QuestionError(text.to_owned());
        let (name, record_type) = text.split_once(' ').ok_or_else(error)?;
        let mut name = Name::from_ascii(name).map_err(|_| error())?;
        name.set_fqdn(true);
        Ok(Self {
            name,
            record_type: record_type.trim().parse().map_err(|_| error())?,
            edns_size: None,
        })
    }
}

impl Question {
    /// Adds an OPT record (RFC 6891) that advertises a UDP payload size of `bytes`.
    #[must_use]
    pub fn with_edns(mut self, bytes: u16) -> Self {
        self.edns_size = Some(bytes);
        self
    }

    /// Encodes a query with a random ID, for a caller that has a socket of its own.
    ///
    /// # Errors
    /// [`DnsQueryError::Encode`].
    pub fn encode(&self) -> Result<Vec<u8>, DnsQueryError> {
        self.message().to_vec().map_err(DnsQueryError::Encode)
    }

    /// Builds a query with a random ID and the recursion-desired flag, as a stub resolver would.
    fn message(&self) -> Message {
        let mut message = Message::query();
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(self.name.clone(), self.record_type));
        if let Some(bytes) = self.edns_size {
            let mut edns = Edns::new();
            edns.set_max_payload(bytes);
            message.set_edns(edns);
        }
        message
    }
}

/// Why a DNS query failed.
#[derive(Debug, thiserror::Error)]
pub enum DnsQueryError {
    /// The question cannot be encoded.
    #[error("cannot encode the question: {0}")]
    Encode(#[source] hickory_proto::ProtoError),
    /// The connection could not be opened, or broke.
    #[error("cannot query {0}: {1}")]
    Connection(SocketAddr, #[source] std::io::Error),
    /// The query timed out.
    #[error("no answer from {0} within {1:?}")]
    Timeout(SocketAddr, Duration),
    /// The response is not a valid DNS message.
    #[error("cannot decode the answer from {0}: {1}")]
    Decode(SocketAddr, #[source] DecodeError),
}

/// A received DNS response.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The message.
    pub message: Message,
    /// Its length, in bytes.
    pub bytes: usize,
    /// Time since the query was sent.
    pub elapsed: Duration,
    /// The server that answered.
    pub server: SocketAddr,
    /// The transport that was used.
    pub transport: Transport,
}

impl Answer {
    /// Returns the response code, including the extended bits from EDNS.
    pub fn code(&self) -> ResponseCode {
        self.message.metadata.response_code
    }

    /// Returns the data of the answer records of the queried type, as sorted strings.
    pub fn data(&self) -> Vec<String> {
        let query_type = self.message.queries.first().map(|query| query.query_type);
        self.message
            .answers
            .iter()
            .filter(|record| Some(record.record_type()) == query_type)
            .map(|record| dig::format_rdata(&record.data))
            .sorted()
            .collect()
    }

    fn srv_records(&self) -> impl Iterator<Item = &SRV> {
        self.message.answers.iter().filter_map(|record| match &record.data {
            RData::SRV(srv) => Some(srv),
            _ => None,
        })
    }

    /// Returns the ports of the SRV records in the answer section, sorted.
    pub fn ports(&self) -> Vec<u16> {
        self.srv_records().map(|srv| srv.port).sorted().collect()
    }

    /// Returns the targets of the SRV records in the answer section, in message order.
    pub fn targets(&self) -> Vec<Name> {
        self.srv_records().map(|srv| srv.target.clone()).collect()
    }

    /// Returns the address of an SRV target from the additional section.
    pub fn glue(&self, target: &Name) -> Option<IpAddr> {
        self.message
            .additionals
            .iter()
            .filter(|record| record.name == *target)
            .find_map(|record| record.data.ip_addr())
    }

    /// Returns the serial of the SOA record in the answer section, if the answer is authoritative.
    pub fn serial(&self) -> Option<u32> {
        if !self.message.authoritative {
            return None;
        }
        self.message.answers.iter().find_map(|record| match &record.data {
            RData::SOA(soa) => Some(soa.serial),
            _ => None,
        })
    }

    /// Returns whether the authority section holds an SOA record, as negative answers must
    /// (RFC 2308 §3).
    pub fn has_soa(&self) -> bool {
        let is_soa = |record: &Record| record.record_type() == RecordType::SOA;
        self.message.authorities.iter().any(is_soa)
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        dig::write_message(formatter, &self.message)?;
        let transport = self.transport.to_string().to_uppercase();
        let ip = self.server.ip();
        let port = self.server.port();
        let micros = self.elapsed.as_micros();
        writeln!(formatter, "\n;; Query time: {micros} usec")?;
        writeln!(formatter, ";; SERVER: {ip}#{port}({ip}) ({transport})")?;
        writeln!(formatter, ";; MSG SIZE  rcvd: {}", self.bytes)
    }
}

/// Time after which an unanswered UDP query is considered lost and sent again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum size of a DNS message.
const MAX_MESSAGE_BYTES: usize = 65_535;
/// Size of the ID with which a DNS message starts.
const ID_BYTES: usize = 2;

/// Sends one query and waits for its answer. Datagrams can be lost, and an overloaded server can
/// drop them, so a UDP query is resent every 500 ms, as resolvers do.
///
/// # Errors
/// [`DnsQueryError`].
pub async fn send_query(
    server: SocketAddr,
    transport: Transport,
    question: &Question,
    timeout: Duration,
) -> Result<Answer, DnsQueryError> {
    if transport == Transport::Tcp {
        let mut answers = send_pipelined(server, std::slice::from_ref(question), timeout).await?;
        // `send_pipelined` returns exactly one answer per question.
        return Ok(answers.remove(0));
    }

    let query = question.encode()?;
    let started = clock::now();
    let datagram = with_timeout(server, timeout, exchange_udp(server, &query)).await?;
    decode(server, Transport::Udp, &datagram, started.elapsed())
}

/// Sends the encoded `query` repeatedly until a response arrives, and returns the response.
async fn exchange_udp(server: SocketAddr, query: &[u8]) -> std::io::Result<Vec<u8>> {
    let socket = connect_udp(server).await?;
    let mut buffer = vec![0; MAX_MESSAGE_BYTES];
    loop {
        // A resent query has the same ID, so a delayed answer to an earlier attempt is accepted too.
        socket.send(query).await?;
        let Ok(received) = tokio::time::timeout(RETRY_INTERVAL, socket.recv(&mut buffer)).await
        else {
            continue;
        };

        let length = received?;
        let datagram = buffer.get(..length).unwrap_or_default();
        // Ignore datagrams that answer another query.
        if datagram.get(..ID_BYTES) == query.get(..ID_BYTES) {
            return Ok(datagram.to_vec());
        }
    }
}

/// Sends all queries on one TCP connection before reading the first answer (RFC 7766 §6.2.1.1), and
/// returns the answers in the order of `questions`.
///
/// # Errors
/// [`DnsQueryError`]. One missing answer fails the whole call.
pub async fn send_pipelined(
    server: SocketAddr,
    questions: &[Question],
    timeout: Duration,
) -> Result<Vec<Answer>, DnsQueryError> {
    // Answers are matched by ID, so the IDs must be unique. Count up from a random start.
    let first_id = rand::random::<u16>();
    let mut queries = Vec::new();
    for (position, question) in questions.iter().enumerate() {
        let mut message = question.message();
        message.metadata.id = first_id.wrapping_add(u16::try_from(position).unwrap_or(u16::MAX));
        let encoded = message.to_vec().map_err(DnsQueryError::Encode)?;
        // A message with one question always fits the 16-bit length prefix.
        let length = u16::try_from(encoded.len()).unwrap_or(u16::MAX);
        queries.extend_from_slice(&length.to_be_bytes());
        queries.extend_from_slice(&encoded);
    }

    let started = clock::now();
    let exchange = exchange_tcp(server, &queries, questions.len());
    let responses = with_timeout(server, timeout, exchange).await?;

    let mut answers = Vec::with_capacity(responses.len());
    for response in &responses {
        answers.push(decode(server, Transport::Tcp, response, started.elapsed())?);
    }
    // The server may answer out of order. An ID minus `first_id` is the position of its question.
    answers.sort_by_key(|answer| answer.message.metadata.id.wrapping_sub(first_id));
    Ok(answers)
}

/// Writes `queries`, each with its length prefix, to a new connection, and reads `count` responses.
async fn exchange_tcp(
    server: SocketAddr,
    queries: &[u8],
    count: usize,
) -> std::io::Result<Vec<Vec<u8>>> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(queries).await?;

    let mut responses = Vec::with_capacity(count);
    for _ in 0..count {
        let length = stream.read_u16().await?;
        let mut response = vec![0; usize::from(length)];
        stream.read_exact(&mut response).await?;
        responses.push(response);
    }
    Ok(responses)
}

async fn with_timeout<T>(
    server: SocketAddr,
    timeout: Duration,
    work: impl Future<Output = std::io::Result<T>>,
) -> Result<T, DnsQueryError> {
    match tokio::time::timeout(timeout, work).await {
        Ok(result) => result.map_err(|source| DnsQueryError::Connection(server, source)),
        Err(_) => Err(DnsQueryError::Timeout(server, timeout)),
    }
}

fn decode(
    server: SocketAddr,
    transport: Transport,
    bytes: &[u8],
    elapsed: Duration,
) -> Result<Answer, DnsQueryError> {
    let message = Message::from_vec(bytes).map_err(|error| DnsQueryError::Decode(server, error))?;
    Ok(Answer { message, bytes: bytes.len(), elapsed, server, transport })
}
