//! Finds the current answers for three kinds of client: UDP without EDNS, UDP with EDNS, and TCP.
//! The question takes the same path as a real query: first to a responder, which answers from
//! memory, and then if necessary to the slow path, which may wait for other servers.

use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::Message;
use itertools::izip;

use herald_dns_client::dig;
use herald_runtime::clock;
use herald_types::Datacenter;

use super::{CLIENT_ADDRESS, ClientAnswer, Question, Records};
use crate::answer::{Responder, Sources};
use crate::config::settings::Settings;
use crate::handler::{Action, Handler, MAX_MESSAGE_BYTES, ReceivedQuery, Transport};
use crate::server::handler_pool::HandlerPool;
use crate::server::slow_path::SlowPathSources;
use crate::upstream::UpstreamResults;
use crate::wire::encode::rtype;
use crate::wire::question::CLASS_IN;

/// The EDNS size that most clients advertise.
const EDNS_BYTES: u16 = 1232;
/// Maximum wait for the upstream: the servers that are asked for data that is missing from memory.
pub(super) const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(1);
/// Index in [`CLIENTS`] of the client whose records are shown.
const SHOWN_CLIENT: usize = 1;

/// A kind of client.
struct ClientProfile {
    name: &'static str,
    transport: Transport,
    /// The EDNS size that it advertises.
    edns: Option<u16>,
}

const CLIENTS: [ClientProfile; 3] = [
    ClientProfile { name: "UDP without EDNS", transport: Transport::Udp, edns: None },
    ClientProfile { name: "UDP with EDNS 1232", transport: Transport::Udp, edns: Some(EDNS_BYTES) },
    ClientProfile { name: "TCP", transport: Transport::Tcp, edns: Some(EDNS_BYTES) },
];

/// The replies to one question.
pub(super) struct Replies {
    /// One encoded message for each of the [`CLIENTS`]. An empty one stands for SERVFAIL.
    pub(super) messages: Vec<Vec<u8>>,
    /// The datacenter that the query failed over to, if any.
    pub(super) failed_over: Option<Datacenter>,
}

/// Sends the question as each kind of client.
pub(super) async fn query_all(
    sources: &Sources,
    slow_sources: &SlowPathSources,
    question: &Question,
) -> Replies {
    let mut responder = Responder::new(sources.clone());
    // CNAME targets are resolved by separate responders, so that the state of `responder` still
    // describes the queried name afterwards.
    let sources = sources.clone();
    let target_responders = HandlerPool::new(Arc::new(move || Responder::new(sources.clone())));

    let mut messages = Vec::with_capacity(CLIENTS.len());
    for client in &CLIENTS {
        let message =
            query_as(&mut responder, &target_responders, slow_sources, question, client).await;
        messages.push(message);
    }
    Replies { messages, failed_over: responder.failed_over().cloned() }
}

/// Answers as a DNS worker thread and the slow path would. Returns an empty message where they
/// would send SERVFAIL.
async fn query_as(
    responder: &mut Responder,
    target_responders: &HandlerPool<Responder>,
    sources: &SlowPathSources,
    question: &Question,
    client: &ClientProfile,
) -> Vec<u8> {
    let query = encode_query(question, client.edns);
    let received =
        ReceivedQuery { length: query.len(), transport: client.transport, source: question.client };
    let mut buffer = query.clone();
    buffer.resize(MAX_MESSAGE_BYTES, 0);
    let settings = sources.settings.load_full();

    let (action, message) = match responder.handle(&received, &mut buffer) {
        // Try the sources in the same order as the slow path: the zones from files first, and then
        // memory, with any missing data fetched from the upstream.
        Action::SlowPath => {
            if let Some(zone_answer) = sources.zones.answer(&query, &received, &settings) {
                zone_answer
            } else {
                let attempt = |results: &UpstreamResults| {
                    responder.try_answer(&received, &mut buffer, results)
                };
                let deadline = clock::now() + UPSTREAM_TIMEOUT;
                let resolved = sources.upstream.resolve(&sources.datacenters, deadline, attempt);
                resolved.await.unwrap_or((Action::Drop, Vec::new()))
            }
        }
        action => (action, action.message(&received, &buffer).to_vec()),
    };

    match action {
        Action::Forward | Action::Alias { .. } => {
            let answer = sources.complete(target_responders, action, &message, &received);
            answer.await.unwrap_or_default()
        }
        // `Transfer` covers SOA, AXFR and IXFR queries. Answer only the SOA query, because an
        // explanation must not leak the zone.
        Action::Transfer if question.qtype() == rtype::SOA => {
            let mut messages = sources.transfer(&message, &received).await;
            messages.recv().await.unwrap_or_default()
        }
        Action::Transfer => Vec::new(),
        _ => message,
    }
}

/// Encodes a query as a stub resolver would, with RD set.
fn encode_query(question: &Question, edns: Option<u16>) -> Vec<u8> {
    let additional = u8::from(edns.is_some());
    // The header's six fields have two bytes each: the ID, the flags (only RD), and the counts of
    // questions (1), answers, authority records and additional records (the OPT record, if any).
    let mut query = vec![0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, additional];
    query.extend_from_slice(&question.wire);
    query.extend(question.qtype().to_be_bytes());
    query.extend(CLASS_IN.to_be_bytes());
    if let Some(size) = edns {
        // The OPT record (RFC 6891 §6.1.2): the root name, the type 41, the size, and six zero
        // bytes for no flags and no options.
        query.extend([0, 0, 41]);
        query.extend(size.to_be_bytes());
        query.extend([0; 6]);
    }
    query
}

/// Summarizes the replies, and returns the records of the reply to `SHOWN_CLIENT`.
/// `unlimited_count` is the number of records that an answer without limits would have. If that is
/// unknown, the record count of the largest reply is used.
pub(super) fn describe(
    replies: &[Vec<u8>],
    settings: &Settings,
    qtype: u16,
    unlimited_count: Option<usize>,
) -> (Vec<ClientAnswer>, Records) {
    let decode = |reply: &Vec<u8>| Message::from_vec(reply).ok();
    let messages: Vec<_> = replies.iter().map(decode).collect();
    let max_records = messages.iter().flatten().map(|message| message.answers.len()).max();
    let unlimited_count = unlimited_count.or(max_records).unwrap_or(0);

    let answers = izip!(&CLIENTS, replies, &messages).map(|(client, reply, message)| {
        let Some(message) = message else {
            // The slow path sends SERVFAIL for a query that nothing answers.
            return ClientAnswer {
                client: client.name.to_owned(),
                status: "SERVFAIL".to_owned(),
                ..ClientAnswer::default()
            };
        };
        let errors = message.edns.iter().flat_map(dig::extended_errors);
        ClientAnswer {
            client: client.name.to_owned(),
            status: dig::mnemonic(message.metadata.response_code),
            records: message.answers.len(),
            bytes: reply.len(),
            truncated: message.metadata.truncation,
            errors: errors.map(|(code, text)| error_text(code, &text)).collect(),
            limit: describe_limit(client, settings, qtype, message, unlimited_count),
        }
    });
    let shown_records = match messages.get(SHOWN_CLIENT) {
        Some(Some(message)) => records(message),
        _ => Records::default(),
    };
    (answers.collect(), shown_records)
}

fn error_text(code: u16, text: &str) -> String {
    match text {
        "" => format!("{code}"),
        text => format!("{code}: {text}"),
    }
}

/// Describes the limit that caused answer records to be omitted, if any.
fn describe_limit(
    client: &ClientProfile,
    settings: &Settings,
    qtype: u16,
    message: &Message,
    unlimited_count: usize,
) -> Option<String> {
    let written = message.answers.len();
    if written >= unlimited_count {
        return None;
    }

    let is_address = matches!(qtype, rtype::A | rtype::AAAA | rtype::ANY);
    let is_plain = client.transport == Transport::Udp && client.edns.is_none();
    // The response does not say which limit applied, so infer it from the record count.
    let reason = if is_address && written == settings.a_record_limit {
        format!("dns_config.a_record_limit is {written}")
    } else if is_plain && written == settings.udp_answer_limit {
        format!("dns_config.udp_answer_limit is {written}")
    } else {
        let size = match client.transport {
            Transport::Tcp => u16::MAX,
            Transport::Udp => settings.max_datagram_bytes(CLIENT_ADDRESS.ip(), client.edns),
        };
        format!("the message is limited to {size} bytes")
    };

    let omitted = unlimited_count - written;
    Some(format!("{omitted} of {unlimited_count}: {reason}"))
}

fn records(message: &Message) -> Records {
    let lines =
        |records: &[hickory_proto::rr::Record]| records.iter().map(dig::format_record).collect();
    Records {
        answer: lines(&message.answers),
        authority: lines(&message.authorities),
        additional: lines(&message.additionals),
    }
}
