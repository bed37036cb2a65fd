//! Tests signed, unauthorized and malformed requests.

use hickory_proto::rr::TSigner;
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError};

use super::*;
use crate::Secret;

const SECRET: &[u8] = b"sixteen bytes or more";

/// Builds a TSIG key that permits a clock skew of 300 s.
fn key(name: &str, secret: &[u8]) -> TSigner {
    TSigner::new(secret.to_vec(), TsigAlgorithm::HmacSha256, name.parse().unwrap(), 300).unwrap()
}

fn with_key(options: &mut Options) {
    options.transfer.key_name = Some("herald".to_owned());
    options.transfer.key_secret = Some(Secret(SECRET.to_vec()));
}

#[tokio::test]
async fn unauthorized_clients_and_bad_signatures_get_no_records() {
    use ResponseCode::{NotAuth, Refused};
    use TsigError::{BadKey, BadSig, BadTime};

    let (keyless, keyed) = (Server::with_options(|_| {}), Server::with_options(with_key));
    let (herald, now) = (key("herald", SECRET), tsig::now());
    // A key and the time of signing. 400 s ago is beyond the permitted skew.
    let (good, expired) = (Some((&herald, now)), Some((&herald, now - 400)));
    let keys = [key("herald", b"another secret of 16"), key("other", SECRET)];
    let [wrong_secret, unknown_key] = keys.each_ref().map(|key| Some((key, now)));
    let (stranger, tcp) = ("192.0.2.54:53", Transport::Tcp);
    for (server, source, transport, signed, code, error) in [
        (&keyless, stranger, tcp, None, Refused, None),
        (&keyless, stranger, Transport::Udp, None, Refused, None),
        (&keyless, SECONDARY, tcp, good, NotAuth, Some(BadKey)),
        (&keyed, SECONDARY, tcp, None, Refused, None),
        (&keyed, stranger, tcp, good, Refused, None),
        (&keyed, SECONDARY, tcp, wrong_secret, NotAuth, Some(BadSig)),
        (&keyed, SECONDARY, tcp, unknown_key, NotAuth, Some(BadKey)),
        (&keyed, SECONDARY, tcp, expired, NotAuth, Some(BadTime)),
    ] {
        for mut request in [request(RecordType::AXFR, None), request(RecordType::IXFR, Some(99))] {
            if let Some((key, time)) = signed {
                request.finalize(key, time).unwrap();
            }
            let messages = server.exchange(&request, source, transport).await;
            let answer = Message::from_vec(messages.iter().exactly_one().unwrap()).unwrap();
            assert_eq!(
                (answer.response_code, answer.signature().and_then(|it| it.data.error)),
                (code, error)
            );
            assert_eq!(answer.all_sections().count(), 0);
            // The response to a signed request is signed too, unless the key or signature was bad.
            let is_signed = answer.signature().is_some_and(|it| !it.data.mac.is_empty());
            assert_eq!(is_signed, signed.is_some() && !matches!(error, Some(BadKey | BadSig)));
        }
    }
    // AXFR over UDP is refused even for an allowed secondary.
    let udp = keyless.exchange(&request(RecordType::AXFR, None), SECONDARY, Transport::Udp).await;
    assert_eq!(Message::from_vec(&udp[0]).unwrap().response_code, ResponseCode::Refused);
}

#[tokio::test]
async fn each_message_of_a_long_transfer_is_signed() {
    let mut server = Server::with_options(with_key);
    for node in 0..1_000 {
        server.fixture.node(&format!("node-{node}"), "10.0.0.1");
    }
    // The zone has two names per node, the NS record, and the SOA at both ends.
    for (query_type, records) in [(RecordType::AXFR, 2_003), (RecordType::SOA, 1)] {
        let mut request = request(query_type, None);
        request.set_edns(Edns::new());
        let mut verifier = request.finalize(&key("Herald", SECRET), tsig::now()).unwrap().unwrap();
        let messages = server.exchange(&request, SECONDARY, Transport::Tcp).await;
        let counts = messages.iter().map(|it| verifier.verify(it).unwrap().answers.len());
        // The AXFR needs more than three messages, but the SOA response does not.
        assert_eq!((counts.sum::<usize>(), messages.len() > 3), (records, records > 1));
    }
}

#[tokio::test]
async fn malformed_request_gets_formerr() {
    let server = Server::with_options(|_| {});
    let mut with_bad_record = request(RecordType::IXFR, None);
    let data = RData::Unknown {
        code: RecordType::SOA,
        rdata: hickory_proto::rr::rdata::NULL::with(vec![0]),
    };
    with_bad_record.add_authority(Record::from_rdata(Name::root(), 0, data));
    // An IXFR without the secondary's SOA, and one whose SOA cannot be decoded.
    for request in [request(RecordType::IXFR, None), with_bad_record] {
        let messages = server.exchange(&request, SECONDARY, Transport::Tcp).await;
        let answer = Message::from_vec(&messages[0]).unwrap();
        assert_eq!((answer.id, answer.response_code), (request.id, ResponseCode::FormErr));
    }
}
