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
    use Transport::{Tcp, Udp};
    use TsigError::{BadKey, BadSig, BadTime};

    let keyless = Server::with_options(|_| {});
    let keyed = Server::with_options(with_key);
    let stranger = "192.0.2.54:53";
    let right_key = key("herald", SECRET);
    let key_with_other_secret = key("herald", b"another secret of 16");
    let key_with_other_name = key("other", SECRET);

    // Each signature is a key and the time of signing. 400 s ago is beyond the permitted skew.
    let now = tsig::now();
    let good = Some((&right_key, now));
    let expired = Some((&right_key, now - 400));
    let wrong_secret = Some((&key_with_other_secret, now));
    let unknown_key = Some((&key_with_other_name, now));

    // The server; the request's source, transport and signature; the expected RCODE and TSIG error.
    for (server, source, transport, signed, code, error) in [
        (&keyless, stranger, Tcp, None, Refused, None),
        (&keyless, stranger, Udp, None, Refused, None),
        (&keyless, SECONDARY, Tcp, good, NotAuth, Some(BadKey)),
        (&keyed, SECONDARY, Tcp, None, Refused, None),
        (&keyed, stranger, Tcp, good, Refused, None),
        (&keyed, SECONDARY, Tcp, wrong_secret, NotAuth, Some(BadSig)),
        (&keyed, SECONDARY, Tcp, unknown_key, NotAuth, Some(BadKey)),
        (&keyed, SECONDARY, Tcp, expired, NotAuth, Some(BadTime)),
    ] {
        for mut request in [request(RecordType::AXFR, None), request(RecordType::IXFR, Some(99))] {
            if let Some((key, time)) = signed {
                request.finalize(key, time).unwrap();
            }

            let messages = server.exchange(&request, source, transport).await;

            let answer = Message::from_vec(messages.iter().exactly_one().unwrap()).unwrap();
            assert_eq!(answer.response_code, code);
            assert_eq!(answer.signature().and_then(|record| record.data.error), error);
            assert_eq!(answer.all_sections().count(), 0);
            // The response to a signed request is signed too, unless the key or signature was bad.
            let is_signed = answer.signature().is_some_and(|record| !record.data.mac.is_empty());
            assert_eq!(is_signed, signed.is_some() && !matches!(error, Some(BadKey | BadSig)));
        }
    }

    // AXFR over UDP is refused even for an allowed secondary.
    let udp = keyless.exchange(&request(RecordType::AXFR, None), SECONDARY, Udp).await;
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
        // The server's key is named `herald`, but key names are case-insensitive.
        let mut verifier = request.finalize(&key("Herald", SECRET), tsig::now()).unwrap().unwrap();
        let messages = server.exchange(&request, SECONDARY, Transport::Tcp).await;

        let mut verified_records = 0;
        for message in &messages {
            verified_records += verifier.verify(message).unwrap().answers.len();
        }
        assert_eq!(verified_records, records);
        // The AXFR needs more than three messages, but the SOA response does not.
        assert_eq!(messages.len() > 3, query_type == RecordType::AXFR);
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
        assert_eq!(answer.id, request.id);
        assert_eq!(answer.response_code, ResponseCode::FormErr);
    }
}
