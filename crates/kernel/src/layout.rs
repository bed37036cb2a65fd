//! Encodes the keys and values of the tc program's maps. `answer.bpf.c` has the same layouts.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The number of answers to each question, of which the program picks one at random.
pub(crate) const ORDERS: usize = 16;
/// Every client accepts an answer of this size.
pub(crate) const MAX_ANSWER_BYTES: usize = 512;
/// The query types that are answered: A, AAAA and SRV.
pub(crate) const QUERY_TYPES: [u16; 3] = [1, 28, 33];

const MAX_NAME_BYTES: usize = 120;
const HEADER_BYTES: usize = 12;
const LENGTHS_OFFSET: usize = 16;
const MESSAGES_OFFSET: usize = LENGTHS_OFFSET + 2 * ORDERS;

/// `struct question`.
pub(crate) type Question = [u8; MAX_NAME_BYTES + 8];
/// `struct answers`.
pub(crate) type Answers = [u8; MESSAGES_OFFSET + ORDERS * MAX_ANSWER_BYTES];
/// `struct listener`.
pub(crate) type Listener = [u8; 24];

/// Returns the keys for the DNS server at `addresses`. A wildcard stands for the host's own addresses,
/// since a packet on its way to another host must not be answered.
pub(crate) fn listeners(
    addresses: &[SocketAddr],
    host_addresses: impl Fn() -> Vec<IpAddr>,
) -> Vec<Listener> {
    let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
    let mut keys = Vec::new();
    for address in addresses {
        let mut ips = vec![address.ip()];
        if address.ip().is_unspecified() {
            // `::` covers IPv4 too, unless that has an address of its own.
            ips = host_addresses();
            ips.retain(|ip| ip.is_ipv4() == address.is_ipv4() || !has_ipv4);
        }
        for ip in ips {
            let mapped = match ip {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            // A loopback address is not reachable through other interfaces.
            for is_via_loopback in u32::from(ip.is_loopback())..=1 {
                let parts = [
                    &mapped.octets()[..],
                    &u32::from(address.port()).to_ne_bytes(),
                    &is_via_loopback.to_ne_bytes(),
                ];
                keys.push(parts.concat().try_into().expect("the parts fill a key"));
            }
        }
    }
    keys
}

/// A query that stands for all those with the same [`Question`].
pub(crate) struct Query {
    pub(crate) message: Vec<u8>,
    question_end: usize,
    /// The position of its type in [`QUERY_TYPES`].
    type_index: u32,
}

impl Query {
    /// Builds the query, unless `question` is malformed or of another type.
    pub(crate) fn new(question: &Question) -> Option<Self> {
        let (name, &[type0, type1, class0, class1, flags0, flags1, has_edns, edns_flags]) =
            question.split_last_chunk()?;
        let mut name_end = 0;
        while let length @ 1..=63 = *name.get(name_end)? {
            name_end += 1 + usize::from(length);
        }
        // The program takes the first zero byte for the end of the name.
        name.iter().position(|byte| *byte == 0).filter(|at| *at == name_end)?;
        let type_index =
            (0..).zip(QUERY_TYPES).find(|(_, it)| it.to_be_bytes() == [type0, type1])?.0;
        let header = [0, 0, flags0, flags1, 0, 1, 0, 0, 0, 0, 0, has_edns];
        let mut message = [
            &header[..],
            // No other name in the answer to such a question points into it, so that none takes on the
            // spelling of a client.
            &name[..=name_end].to_ascii_uppercase(),
            &[type0, type1, class0, class1],
        ]
        .concat();
        let question_end = message.len();
        if has_edns == 1 {
            // The largest size, so that only an answer from which nothing was omitted fits the table.
            message.extend([0, 0, 41, 0xff, 0xff, 0, 0, edns_flags, 0, 0, 0]);
        }
        Some(Self { message, question_end, type_index })
    }

    /// Returns a value without messages that expires at `expires_at` on the boot clock.
    pub(crate) fn empty_answers(&self, expires_at: Duration) -> Answers {
        let mut answers = [0; _];
        answers[..8]
            .copy_from_slice(&u64::try_from(expires_at.as_nanos()).unwrap_or(0).to_ne_bytes());
        answers[8..12].copy_from_slice(&self.type_index.to_ne_bytes());
        answers
    }

    /// Stores `message` as the answer with the number `order`. Returns `None` if it is too long.
    pub(crate) fn set_answer(
        &self,
        answers: &mut Answers,
        order: usize,
        message: &[u8],
    ) -> Option<()> {
        if message.len() > MAX_ANSWER_BYTES {
            return None;
        }
        // The program leaves the query's own question in the packet.
        let stored = [message.get(..HEADER_BYTES)?, message.get(self.question_end..)?].concat();
        answers[MESSAGES_OFFSET + order * MAX_ANSWER_BYTES..][..stored.len()]
            .copy_from_slice(&stored);
        let length = u16::try_from(stored.len()).ok()?;
        answers[LENGTHS_OFFSET + 2 * order..][..2].copy_from_slice(&length.to_ne_bytes());
        Some(())
    }
}
