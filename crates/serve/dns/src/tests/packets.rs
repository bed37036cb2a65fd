//! Tests malformed and unusual packets.
//!
//! Byte 2 of the header has the QR flag (`0x80`), and the low four bits of byte 3 are the RCODE. A
//! name's bytes `\xc0\x0c` are a pointer to the question, which starts at offset 12.

use super::fixture::{Fixture, new_query, wire};
use crate::{Action, Transport};

// The offsets of the low bytes of the four counts in the header.
const QUESTION_COUNT: usize = 5;
const ANSWER_COUNT: usize = 7;
const AUTHORITY_COUNT: usize = 9;
const ADDITIONAL_COUNT: usize = 11;

fn single_node() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.node("n1", "10.0.0.1");
    fixture
}

fn query() -> Vec<u8> {
    new_query("n1.node.consul", "A").without_edns().encode()
}

/// The RCODE and length of a reply.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    rcode: u8,
    length: usize,
}

/// A FORMERR reply that consists only of the header.
const FORMERR: Outcome = Outcome { rcode: 1, length: 12 };
/// The RCODE of a successful reply.
const NOERROR: u8 = 0;

/// Sends `bytes` over UDP, and expects a reply with the QR flag.
fn outcome(fixture: &mut Fixture, bytes: &[u8]) -> Outcome {
    let reply = fixture.send_raw(bytes, Transport::Udp).unwrap();
    assert!(reply[2] & 0x80 != 0);
    Outcome { rcode: reply[3] & 0x0f, length: reply.len() }
}

#[test]
fn responses_and_short_packets_are_dropped() {
    let mut fixture = single_node();
    let mut response = query();
    // Set the QR flag.
    response[2] |= 0x80;
    assert_eq!(fixture.send_raw(&response, Transport::Udp), Err(Action::Drop));
    for length in 0..12 {
        assert_eq!(fixture.send_raw(&query()[..length], Transport::Udp), Err(Action::Drop));
    }

    // A valid query is still answered.
    assert_eq!(outcome(&mut fixture, &query()).rcode, NOERROR);
}

#[test]
fn any_number_of_questions_but_one_is_malformed() {
    let mut fixture = single_node();
    let mut no_question = query();
    no_question[QUESTION_COUNT] = 0;
    assert_eq!(outcome(&mut fixture, &no_question), FORMERR);

    for has_edns in [false, true] {
        for count in [0, 2] {
            // A header with all counts 0. Each question is for type A and class IN.
            let mut packet = b"\x12\x34\0\0\0\0\0\0\0\0\0\0".to_vec();
            packet[QUESTION_COUNT] = count;
            for _ in 0..count {
                packet.extend(wire("n1.node.consul"));
                packet.extend(b"\0\x01\0\x01");
            }
            if has_edns {
                packet[ADDITIONAL_COUNT] = 1;
                // An OPT record, which adds 11 bytes to the FORMERR reply.
                packet.extend(b"\0\0\x29\x04\xd0\0\0\0\0\0\0");
            }
            let length = if has_edns { 12 + 11 } else { 12 };
            assert_eq!(outcome(&mut fixture, &packet), Outcome { length, ..FORMERR }, "{count}");
        }
    }
}

#[test]
fn too_many_records_are_malformed() {
    let mut fixture = single_node();
    for (count_offset, max) in [(ANSWER_COUNT, 1), (AUTHORITY_COUNT, 1), (ADDITIONAL_COUNT, 2)] {
        let mut packet = query();
        packet[count_offset] = max + 1;
        for _ in 0..=max {
            // An A record for the root name.
            packet.extend(b"\0\0\x01\0\x01\0\0\0\0\0\x04\x01\x02\x03\x04");
        }
        assert_eq!(outcome(&mut fixture, &packet), FORMERR);

        // With the count lowered, the last record becomes trailing bytes, which are ignored.
        packet[count_offset] = max;
        assert_eq!(outcome(&mut fixture, &packet).rcode, NOERROR);
    }
}

#[test]
fn extra_records_in_a_query_are_ignored_but_must_be_complete() {
    let mut fixture = single_node();
    for count_offset in [ANSWER_COUNT, AUTHORITY_COUNT, ADDITIONAL_COUNT] {
        let mut packet = query();
        packet[count_offset] = 1;
        // An A record whose name is a pointer to the question.
        packet.extend(b"\xc0\x0c\0\x01\0\x01\0\0\0\0\0\x04\x01\x02\x03\x04");
        assert_eq!(outcome(&mut fixture, &packet).rcode, NOERROR);

        packet.pop();
        assert_eq!(outcome(&mut fixture, &packet), FORMERR);
    }
}

#[test]
fn trailing_bytes_are_ignored() {
    let mut fixture = single_node();
    let mut packet = query();
    let expected = outcome(&mut fixture, &packet);
    packet.extend([0xff; 40]);
    assert_eq!(outcome(&mut fixture, &packet), expected);
}

#[test]
fn truncated_question_is_parsed_as_far_as_possible() {
    let mut fixture = single_node();
    let packet = query();
    let end = packet.len();

    // A bare header gets REFUSED (5).
    assert_eq!(outcome(&mut fixture, &packet[..12]), Outcome { rcode: 5, length: 12 });
    // These packets end within the name. The last four bytes are the type and the class.
    for length in 13..end - 4 {
        assert_eq!(outcome(&mut fixture, &packet[..length]), FORMERR, "{length}");
    }

    // A question that ends before its type and class is treated as a query for type 0.
    let answer = fixture.send_bytes(&packet[..end - 4], Transport::Udp).unwrap();
    assert!(answer.is_nodata());
    // Half a type is malformed, and so is half a class below.
    assert_eq!(outcome(&mut fixture, &packet[..end - 3]), FORMERR);

    // A question that lacks only its class is answered.
    let answer = fixture.send_bytes(&packet[..end - 2], Transport::Udp).unwrap();
    assert_eq!(answer.answers().len(), 1);
    assert_eq!(outcome(&mut fixture, &packet[..end - 1]), FORMERR);

    // A cut-off question is malformed if the header announces a record after it.
    let mut overcounted = packet[..end - 4].to_vec();
    overcounted[ADDITIONAL_COUNT] = 1;
    assert_eq!(outcome(&mut fixture, &overcounted), FORMERR);
}

#[test]
fn invalid_names_are_malformed() {
    let mut fixture = single_node();
    let header = b"\x12\x34\0\0\0\x01\0\0\0\0\0\0";
    let long_label = [&[64][..], &[b'a'; 64], &[0]].concat();
    let long_name = [&[63][..], &[b'a'; 63]].concat().repeat(4);
    for name in [
        b"\xc0\x0c".as_slice(), // pointer to itself
        b"\xc0\x40",            // forward pointer
        b"\xc0\x00",            // pointer into the header
        b"\x01a\xc0\x0c",       // pointer to the start of the same name
        // Two reserved label types, and a label that is longer than the packet.
        b"\x40a\0",
        b"\x80a\0",
        b"\x3fab",
        // A label of 64 bytes, and a name of 257.
        &long_label,
        &[&long_name[..], &[0]].concat(),
    ] {
        let packet = [header, name, b"\0\x01\0\x01"].concat();
        assert_eq!(outcome(&mut fixture, &packet), FORMERR, "{name:02x?}");
    }
}

#[test]
fn record_pointers_must_point_backwards() {
    let mut fixture = single_node();
    // Builds a query with an additional A record of this owner name.
    let with_owner = |owner: &[u8]| {
        let mut packet = query();
        packet[ADDITIONAL_COUNT] = 1;
        packet.extend(owner);
        packet.extend(b"\0\x01\0\x01\0\0\0\0\0\x04\x01\x02\x03\x04");
        packet
    };

    let owner_offset = u8::try_from(query().len()).unwrap();
    let itself = [0xc0, owner_offset];
    let forward = [0xc0, owner_offset + 4];
    let loops = [1, b'a', 0xc0, owner_offset];
    // The last two owners point into the header and past the end of the packet.
    for owner in [&itself[..], &forward, &loops, b"\xc0\x02", b"\xff\xff"] {
        assert_eq!(outcome(&mut fixture, &with_owner(owner)), FORMERR, "{owner:02x?}");
    }

    // Valid owners: a pointer to the question; the label `a` followed by a pointer into the
    // question; the root.
    for owner in [&b"\xc0\x0c"[..], b"\x01a\xc0\x0f", b"\0"] {
        assert_eq!(outcome(&mut fixture, &with_owner(owner)).rcode, NOERROR, "{owner:02x?}");
    }
}

#[test]
fn invalid_opt_record_is_malformed() {
    let mut fixture = single_node();
    for record in [
        b"\x01a\0\0\x29\x04\xd0\0\0\0\0\0\0".as_slice(), // owner is not the root
        b"\0\0\x29\x04\xd0\0\0\0\0\0\x04\0\x0a\0\x05",   // option longer than the record
        b"\0\0\x29\x04\xd0\0\0\0\0\0\x02\0\x0a",         // half an option
        b"\0\0\x29\x04\xd0\0\0\0\0\0\x09",               // record longer than the packet
        b"\0\0\x29\x04\xd0\0\0\0\0\0\x08\0\x08\0\x04\0\x01\x21\0", // subnet prefix of 33 bits
    ] {
        let mut packet = query();
        packet[ADDITIONAL_COUNT] = 1;
        packet.extend(record);
        assert_eq!(outcome(&mut fixture, &packet), FORMERR, "{record:02x?}");
    }
}

#[test]
fn rd_and_cd_are_echoed_but_ad_and_z_are_not() {
    let mut fixture = single_node();
    let mut packet = query();
    // Set RD, and every bit of byte 3 except RA.
    packet[2] = 0x01;
    packet[3] = 0x7f;
    let reply = fixture.send_raw(&packet, Transport::Udp).unwrap();
    // The reply has QR, AA and RD in byte 2, and only CD in byte 3.
    assert_eq!((reply[2], reply[3]), (0x85, 0x10));

    packet[2] = 0;
    packet[3] = 0;
    let reply = fixture.send_raw(&packet, Transport::Udp).unwrap();
    // Without any flag in the query, the reply has only QR and AA.
    assert_eq!((reply[2], reply[3]), (0x84, 0x00));
}
