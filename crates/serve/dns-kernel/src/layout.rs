//! Encodes the keys and values of the tc program's maps. `answer.bpf.c` has the same layouts.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The number of answers that are stored for each question, each with its own order of the records.
/// The program picks one of them at random.
pub(crate) const ORDERS: usize = 16;
/// Every client accepts an answer of this size.
pub(crate) const MAX_ANSWER_BYTES: usize = 512;
/// The query types that are answered: A, AAAA and SRV.
pub(crate) const QUERY_TYPES: [u16; 3] = [1, 28, 33];

/// The size of the name field in `struct question`. The program leaves longer names to the socket.
const MAX_NAME_BYTES: usize = 120;
const HEADER_BYTES: usize = 12;
/// The type of the EDNS record (RFC 6891 §6.1.1).
const TYPE_OPT: u8 = 41;

// The offsets of the fields of `struct answers`. Its first field, at 0, is the time of expiry. Each
// length has 2 bytes.
const TYPE_INDEX_OFFSET: usize = 8;
const LENGTHS_OFFSET: usize = 16;
const MESSAGES_OFFSET: usize = LENGTHS_OFFSET + 2 * ORDERS;

/// `struct question`: a name that is padded with zeros, and 8 bytes for the type, the class, the
/// flags and EDNS.
pub(crate) type Question = [u8; MAX_NAME_BYTES + 8];
/// `struct answers`: the stored answers to one question.
pub(crate) type Answers = [u8; MESSAGES_OFFSET + ORDERS * MAX_ANSWER_BYTES];
/// `struct listener`: an IPv6 address in 16 bytes, and a port and an `Interface` in 4 bytes each.
pub(crate) type Listener = [u8; 24];

/// Returns the keys of the map `listeners` for a DNS server that listens on `addresses`. A wildcard
/// address is expanded to the host's own addresses, since a packet on its way to another host must
/// not be answered.
pub(crate) fn listeners(
    addresses: &[SocketAddr],
    host_addresses: impl Fn() -> Vec<IpAddr>,
) -> Vec<Listener> {
    let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
    let mut keys = Vec::new();
    for address in addresses {
        let ips = if address.ip().is_unspecified() {
            let mut own = host_addresses();
            // A wildcard covers its own family. `::` covers IPv4 too, unless `addresses` has an
            // IPv4 address.
            own.retain(|ip| ip.is_ipv4() == address.is_ipv4() || !has_ipv4);
            own
        } else {
            vec![address.ip()]
        };
        for ip in ips {
            // A loopback address is not reachable through other interfaces.
            if !ip.is_loopback() {
                keys.push(listener(ip, address.port(), Interface::Other));
            }
            keys.push(listener(ip, address.port(), Interface::Loopback));
        }
    }
    keys
}

/// The kind of interface on which a query arrives. The values are those of the field
/// `is_via_loopback` in `struct listener`.
#[derive(Clone, Copy)]
enum Interface {
    Other = 0,
    Loopback = 1,
}

fn listener(ip: IpAddr, port: u16, interface: Interface) -> Listener {
    let mapped = match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    let mut key: Listener = [0; _];
    key[..16].copy_from_slice(&mapped.octets());
    key[16..20].copy_from_slice(&u32::from(port).to_ne_bytes());
    key[20..].copy_from_slice(&(interface as u32).to_ne_bytes());
    key
}

/// Returns the name at the start of `padded`, with its root label, unless it is malformed.
fn unpadded_name(padded: &[u8]) -> Option<&[u8]> {
    let mut end = 0;
    while let length @ 1..=63 = *padded.get(end)? {
        end += 1 + usize::from(length);
    }
    // The program takes the first zero byte for the end of the name, so a label must not contain a
    // zero.
    let first_zero = padded.iter().position(|byte| *byte == 0)?;
    if first_zero != end {
        return None;
    }
    Some(&padded[..=end])
}

/// The query from which the answers to a [`Question`] are computed. It stands for the queries of
/// all clients with that question.
pub(crate) struct Query {
    pub(crate) message: Vec<u8>,
    /// The offset in `message` at which the question ends.
    question_end: usize,
    /// The position of its type in [`QUERY_TYPES`].
    type_index: u32,
}

impl Query {
    /// Builds the query. Returns `None` if `question` is malformed, or its type is not in
    /// [`QUERY_TYPES`].
    pub(crate) fn new(question: &Question) -> Option<Self> {
        let (padded_name, fields) = question.split_last_chunk::<8>()?;
        let [type0, type1, class0, class1, flags0, flags1, has_edns, edns_flags] = *fields;
        let name = unpadded_name(padded_name)?;
        let query_type = u16::from_be_bytes([type0, type1]);
        let position = QUERY_TYPES.iter().position(|known| *known == query_type)?;
        let type_index = u32::try_from(position).ok()?;

        // The header has the ID 0, one question, and with EDNS one additional record.
        let mut message = vec![0, 0, flags0, flags1, 0, 1, 0, 0, 0, 0, 0, has_edns];
        // The name is put in upper case, so that no other name in the answer is compressed to a
        // pointer into the question. The program keeps each client's own question, so such a name
        // would take on that client's spelling.
        message.extend(name.to_ascii_uppercase());
        message.extend([type0, type1, class0, class1]);
        let question_end = message.len();
        if has_edns == 1 {
            // This OPT record offers the largest size, 65,535 bytes, so that the responder omits no
            // records to make the answer fit. `set_answer` then refuses an answer that is too long.
            message.extend([0, 0, TYPE_OPT, 0xff, 0xff, 0, 0, edns_flags, 0, 0, 0]);
        }
        Some(Self { message, question_end, type_index })
    }

    /// Returns an [`Answers`] that has no messages yet, and expires at `expires_at` on the boot
    /// clock.
    pub(crate) fn empty_answers(&self, expires_at: Duration) -> Answers {
        let nanoseconds = u64::try_from(expires_at.as_nanos()).unwrap_or(0);
        let mut answers: Answers = [0; _];
        answers[..TYPE_INDEX_OFFSET].copy_from_slice(&nanoseconds.to_ne_bytes());
        answers[TYPE_INDEX_OFFSET..][..4].copy_from_slice(&self.type_index.to_ne_bytes());
        answers
    }

    /// Stores `message` as the answer with the number `order`, which is below [`ORDERS`]. Returns
    /// `None` if the message is too long, or ends before its question does.
    pub(crate) fn set_answer(
        &self,
        answers: &mut Answers,
        order: usize,
        message: &[u8],
    ) -> Option<()> {
        if message.len() > MAX_ANSWER_BYTES {
            return None;
        }
        // The question is not stored, because the program leaves the client's question in the
        // packet.
        let header = message.get(..HEADER_BYTES)?;
        let records = message.get(self.question_end..)?;
        let stored = [header, records].concat();

        let start = MESSAGES_OFFSET + order * MAX_ANSWER_BYTES;
        answers[start..start + stored.len()].copy_from_slice(&stored);
        let length = u16::try_from(stored.len()).ok()?;
        answers[LENGTHS_OFFSET + 2 * order..][..2].copy_from_slice(&length.to_ne_bytes());
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    const WEB: &[u8] = b"\x03web\x06consul\0";
    /// Where the question for `WEB` ends: after the header, the name, the type and the class.
    const QUESTION_END: usize = 12 + 12 + 4;

    // The query types.
    const A: u8 = 1;
    const AAAA: u8 = 28;
    const SRV: u8 = 33;

    /// Builds a `struct question` of the class IN, with the flag RD and without EDNS.
    fn question(name: &[u8], query_type: u8) -> Question {
        let mut key = [0; 128];
        key[..name.len()].copy_from_slice(name);
        key[120..].copy_from_slice(&[0, query_type, 0, 1, 1, 0, 0, 0]);
        key
    }

    /// Builds a name of two labels. With the root label that the padding adds, its size is
    /// `second_label_bytes` plus 63.
    fn long_name(second_label_bytes: u8) -> Vec<u8> {
        let mut name = Vec::new();
        for length in [60, second_label_bytes] {
            name.push(length);
            name.extend(std::iter::repeat_n(b'a', length.into()));
        }
        name
    }

    /// Returns an answer to `query` of `bytes` in total, whose records consist of the byte 7.
    fn answer(query: &Query, bytes: usize) -> Vec<u8> {
        let mut message = query.message.clone();
        // The flags QR, AA and RD.
        message[2] = 0x85;
        message.resize(bytes, 7);
        message
    }

    /// Returns the keys for `addresses`, each as `ADDRESS PORT IS_VIA_LOOPBACK`, on a host with one
    /// address of each family.
    fn listener_keys(addresses: &[&str]) -> Vec<String> {
        let parsed: Vec<SocketAddr> = addresses.iter().map(|text| text.parse().unwrap()).collect();
        let host_addresses = || vec!["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()];
        let describe = |key: &Listener| {
            let address = Ipv6Addr::from(<[u8; 16]>::try_from(&key[..16]).unwrap());
            let port = u32::from_ne_bytes(key[16..20].try_into().unwrap());
            let is_via_loopback = u32::from_ne_bytes(key[20..].try_into().unwrap());
            format!("{address} {port} {is_via_loopback}")
        };
        listeners(&parsed, host_addresses).iter().map(describe).collect()
    }

    #[test]
    fn sizes_are_those_of_the_program() {
        let program = include_str!("answer.bpf.c");
        for definition in [
            format!("MAX_NAME_BYTES = {MAX_NAME_BYTES},"),
            format!("MAX_ANSWER_BYTES = {MAX_ANSWER_BYTES},"),
            format!("HEADER_BYTES = {HEADER_BYTES},"),
            format!("ORDERS = {ORDERS},"),
            format!("QUERY_TYPES = {} ", QUERY_TYPES.len()),
        ] {
            assert!(program.contains(&definition), "{definition}");
        }
        // The expiry, the position of the type, padding, the lengths and the messages.
        assert_eq!(size_of::<Answers>(), 8 + 4 + 4 + 16 * 2 + 16 * 512);
    }

    #[test]
    fn address_is_answered_on_loopback_and_on_other_interfaces() {
        assert_eq!(
            listener_keys(&["10.0.0.9:8600"]),
            ["::ffff:10.0.0.9 8600 0", "::ffff:10.0.0.9 8600 1"]
        );
    }

    #[test]
    fn loopback_address_is_answered_only_on_loopback() {
        assert_eq!(
            listener_keys(&["127.0.0.1:53", "[::1]:54"]),
            ["::ffff:127.0.0.1 53 1", "::1 54 1"]
        );
    }

    #[test]
    fn ipv4_wildcard_stands_for_the_ipv4_addresses_of_the_host() {
        assert_eq!(
            listener_keys(&["0.0.0.0:53"]),
            ["::ffff:10.0.0.1 53 0", "::ffff:10.0.0.1 53 1"]
        );
    }

    #[test]
    fn ipv6_wildcard_covers_ipv4_unless_that_has_an_address_of_its_own() {
        assert_eq!(
            listener_keys(&["[::]:53"]),
            ["::ffff:10.0.0.1 53 0", "::ffff:10.0.0.1 53 1", "fd00::1 53 0", "fd00::1 53 1"]
        );
        assert_eq!(
            listener_keys(&["[::]:53", "127.0.0.1:53"]),
            ["fd00::1 53 0", "fd00::1 53 1", "::ffff:127.0.0.1 53 1"]
        );
    }

    #[test]
    fn query_has_the_flags_of_the_question_and_its_name_in_upper_case() {
        let query = Query::new(&question(WEB, SRV)).unwrap();
        assert_eq!(query.message, b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x03WEB\x06CONSUL\0\0\x21\0\x01");
    }

    #[test]
    fn query_with_edns_offers_the_largest_size_and_keeps_the_flag_do() {
        let mut key = question(WEB, A);
        // The last two bytes are `has_edns`, and `edns_flags` with DO.
        key[126..].copy_from_slice(&[1, 0x80]);
        let query = Query::new(&key).unwrap();
        // The query has one additional record, the OPT record.
        assert_eq!(query.message[10..12], [0, 1]);
        assert_eq!(query.message[QUESTION_END..], [0, 0, 41, 0xff, 0xff, 0, 0, 0x80, 0, 0, 0]);

        // The OPT record of the answer is stored, unlike its question.
        let mut answers = query.empty_answers(Duration::ZERO);
        query.set_answer(&mut answers, 0, &query.message).unwrap();
        // The first message starts at 48, and the OPT record follows its header of 12 bytes.
        assert_eq!(answers[60..71], query.message[QUESTION_END..]);
    }

    #[test]
    fn only_a_aaaa_and_srv_are_answered() {
        let is_answered = |query_type: &u8| Query::new(&question(WEB, *query_type)).is_some();
        assert_eq!((0..=u8::MAX).filter(is_answered).collect::<Vec<_>>(), [A, AAAA, SRV]);
        // CAA is 257, which differs from A only in its high byte.
        let mut caa = question(WEB, A);
        caa[120] = 1;
        assert!(Query::new(&caa).is_none());
    }

    #[test]
    fn label_has_at_most_63_bytes() {
        for (length, is_valid) in [(63, true), (64, false)] {
            let mut name = vec![b'a'; usize::from(length) + 1];
            name[0] = length;
            assert_eq!(Query::new(&question(&name, A)).is_some(), is_valid, "{length}");
        }
    }

    #[test]
    fn name_has_at_most_120_bytes() {
        assert!(Query::new(&question(&long_name(57), A)).is_some());
        assert!(Query::new(&question(&long_name(58), A)).is_none());
    }

    #[test]
    fn name_with_a_pointer_or_a_zero_in_a_label_is_refused() {
        assert!(Query::new(&question(b"\x03web\xc0\x0c", A)).is_none());
        assert!(Query::new(&question(b"\x03w\0b\0", A)).is_none());
    }

    #[test]
    fn empty_value_has_only_the_expiry_in_nanoseconds_and_the_position_of_the_type() {
        for (position, query_type) in [(0_u32, A), (1, AAAA), (2, SRV)] {
            let query = Query::new(&question(WEB, query_type)).unwrap();
            let answers = query.empty_answers(Duration::new(5, 7));
            assert_eq!(answers[..8], 5_000_000_007_u64.to_ne_bytes());
            assert_eq!(answers[8..12], position.to_ne_bytes());
            assert!(answers[12..].iter().all(|byte| *byte == 0));
        }
    }

    #[test]
    fn answer_is_stored_at_its_order_without_the_question() {
        let query = Query::new(&question(WEB, A)).unwrap();
        let message = answer(&query, QUESTION_END + 5);
        for order in [0, 3, 15] {
            let mut answers = query.empty_answers(Duration::ZERO);
            let mut expected = answers;
            query.set_answer(&mut answers, order, &message).unwrap();

            // The lengths start at 16, and the messages at 48. The stored 17 bytes are the header
            // and the 5 bytes of records.
            expected[16 + 2 * order..][..2].copy_from_slice(&17_u16.to_ne_bytes());
            let stored = &mut expected[48 + 512 * order..];
            stored[..12].copy_from_slice(&message[..12]);
            stored[12..17].fill(7);
            assert_eq!(answers, expected, "{order}");
        }
    }

    #[test]
    fn answer_needs_its_question_and_at_most_512_bytes() {
        let query = Query::new(&question(WEB, A)).unwrap();
        // The header ends at 12 bytes, and the question at 28.
        for (bytes, is_stored) in [(11, false), (27, false), (28, true), (512, true), (513, false)]
        {
            let mut answers = query.empty_answers(Duration::ZERO);
            let stored = query.set_answer(&mut answers, 15, &answer(&query, bytes));
            assert_eq!(stored.is_some(), is_stored, "{bytes}");
        }
    }
}
