//! Encodes an answer as a data frame of dnstap. Source: `dnstap.proto`.

use std::net::IpAddr;

use prost::Message as _;

use herald_types::Transport;

use crate::answer::{Answer, is_authoritative, is_recursion_available};

/// The type of a `Dnstap` that has a `message`.
const MESSAGE: u32 = 1;

// The socket families.
const INET: u32 = 1;
const INET6: u32 = 2;

// The socket protocols.
const UDP: u32 = 1;
const TCP: u32 = 2;

// The types of messages.
const AUTH_RESPONSE: u32 = 2;
const CLIENT_RESPONSE: u32 = 6;

/// The protobuf message `Dnstap`. One value encodes many answers, so that its memory is reused.
#[derive(prost::Message)]
pub(crate) struct Encoder {
    #[prost(string, required, tag = "1")]
    identity: String,
    #[prost(message, required, tag = "14")]
    message: Message,
    /// Always [`MESSAGE`].
    #[prost(uint32, required, tag = "15")]
    kind: u32,
}

/// The protobuf message `Message`, which describes one answer.
#[derive(prost::Message)]
struct Message {
    /// [`AUTH_RESPONSE`] or [`CLIENT_RESPONSE`].
    #[prost(uint32, required, tag = "1")]
    kind: u32,
    /// [`INET`] or [`INET6`].
    #[prost(uint32, required, tag = "2")]
    family: u32,
    /// [`UDP`] or [`TCP`].
    #[prost(uint32, required, tag = "3")]
    protocol: u32,
    #[prost(bytes = "vec", required, tag = "4")]
    client_address: Vec<u8>,
    #[prost(uint32, required, tag = "6")]
    client_port: u32,
    #[prost(uint64, required, tag = "12")]
    seconds: u64,
    #[prost(fixed32, required, tag = "13")]
    nanoseconds: u32,
    #[prost(bytes = "vec", required, tag = "14")]
    response: Vec<u8>,
}

impl Encoder {
    /// Appends the data frame of `answer`.
    pub(crate) fn write(&mut self, identity: &str, answer: Answer<'_>, out: &mut Vec<u8>) {
        identity.clone_into(&mut self.identity);
        self.kind = MESSAGE;
        self.message.fill(answer);

        let length = u32::try_from(self.encoded_len()).unwrap_or(u32::MAX);
        out.extend(length.to_be_bytes());
        self.encode(out).expect("a vector grows as needed");
    }
}

impl Message {
    /// Sets every field from `answer`.
    fn fill(&mut self, answer: Answer<'_>) {
        // An answer of a recursor has the flag RA, and not AA.
        let is_recursive =
            is_recursion_available(answer.message) && !is_authoritative(answer.message);
        self.kind = if is_recursive { CLIENT_RESPONSE } else { AUTH_RESPONSE };

        match answer.client.ip().to_canonical() {
            IpAddr::V4(ip) => {
                self.family = INET;
                ip.octets().as_slice().clone_into(&mut self.client_address);
            }
            IpAddr::V6(ip) => {
                self.family = INET6;
                ip.octets().as_slice().clone_into(&mut self.client_address);
            }
        }
        self.protocol = if answer.transport == Transport::Tcp { TCP } else { UDP };
        self.client_port = answer.client.port().into();

        self.seconds = answer.time.as_secs();
        self.nanoseconds = answer.time.subsec_nanos();
        answer.message.clone_into(&mut self.response);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{FOUND, RECURSED, answer, frame, response};

    fn decoded(sent: Answer<'_>) -> Message {
        // A frame starts with its length in 4 bytes.
        Encoder::decode(&frame(sent)[4..]).unwrap().message
    }

    #[test]
    fn frame_has_its_length_and_the_fields_of_dnstap() {
        let expected: &[&[u8]] = &[
            // The length of the frame, the identity, and the tag and length of `message`.
            b"\0\0\0\x24",
            b"\x0a\x02n1",
            b"\x72\x1c",
            // AUTH_RESPONSE, INET and UDP.
            b"\x08\x02\x10\x01\x18\x01",
            // 10.0.0.1 and 5353.
            b"\x22\x04\x0a\0\0\x01\x30\xe9\x29",
            // One second, and 500,000,000 nanoseconds.
            b"\x60\x01\x6d\x00\x65\xcd\x1d",
            // The DNS response, and then the type MESSAGE.
            b"\x72\x04\0\0\x84\0",
            b"\x78\x01",
        ];
        assert_eq!(frame(answer(b"\0\0\x84\0")), expected.concat());
    }

    #[test]
    fn only_an_answer_of_a_recursor_is_a_client_response() {
        // 6 is CLIENT_RESPONSE, and 2 is AUTH_RESPONSE. 0x8005 is a REFUSED without AA or RA.
        for (flags, kind) in [(RECURSED, 6), (FOUND, 2), (FOUND | RECURSED, 2), (0x8005, 2)] {
            assert_eq!(decoded(answer(&response(flags, "web"))).kind, kind, "{flags:#x}");
        }
    }

    #[test]
    fn family_and_protocol_follow_the_client() {
        // The family 1 is INET, the family 2 is INET6, and the protocol 2 is TCP.
        for (address, family, address_bytes) in
            [("[fd00::1]:1", 2, 16), ("[::ffff:10.0.0.1]:1", 1, 4)]
        {
            let client = address.parse().unwrap();
            let message = decoded(Answer { client, transport: Transport::Tcp, ..answer(&[]) });
            assert_eq!(message.family, family);
            assert_eq!(message.client_address.len(), address_bytes);
            assert_eq!(message.protocol, 2);
        }
    }

    #[test]
    fn reused_encoder_appends_a_frame_without_traces_of_the_previous_one() {
        let message = response(RECURSED, "example.com");
        let long = Answer { client: "[fd00::1]:1".parse().unwrap(), ..answer(&message) };
        let mut encoder = Encoder::default();
        let mut out = Vec::new();
        encoder.write("n1", long, &mut out);
        encoder.write("n1", answer(&[]), &mut out);
        assert_eq!(out, [frame(long), frame(answer(&[]))].concat());
    }
}
