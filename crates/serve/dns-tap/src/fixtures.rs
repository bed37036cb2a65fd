//! Answers for the tests, and a reader of outlets.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::answer::Answer;
use crate::dnstap::encoder::Encoder;
use crate::outlet::{Format, Outlet};
use crate::{Filter, Line, NO_SAMPLING, Tail, Transport};

// The flags of a response (RFC 1035 §4.1.1): AA with NOERROR, AA with NXDOMAIN, and RA with
// NOERROR.
pub(crate) const FOUND: u16 = 0x8400;
pub(crate) const MISSING: u16 = 0x8403;
pub(crate) const RECURSED: u16 = 0x8080;

pub(crate) const CLIENT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), 5353);

/// Returns a name in wire format.
pub(crate) fn wire_name(name: &str) -> Vec<u8> {
    let mut wire = Vec::new();
    for label in name.split('.') {
        wire.push(label.len().try_into().unwrap());
        wire.extend(label.bytes());
    }
    wire.push(0);
    wire
}

/// Returns a response to a question of the type A, with one record.
pub(crate) fn response(flags: u16, name: &str) -> Vec<u8> {
    // The ID, the flags, and the number of entries in each of the four sections.
    let mut message = [0, flags, 1, 1, 0, 0].map(u16::to_be_bytes).concat();
    message.extend(wire_name(name));
    // The type A and the class IN.
    message.extend([0, 1, 0, 1]);
    // A record that points to the question's name, with the address 192.0.2.1.
    message.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 192, 0, 2, 1]);
    message
}

/// Returns `message` as sent to [`CLIENT`] over UDP, 1.5 s after the epoch.
pub(crate) fn answer(message: &[u8]) -> Answer<'_> {
    let time = Duration::from_millis(1_500);
    Answer { message, client: CLIENT, transport: Transport::Udp, time, micros: 42 }
}

/// Returns both ends of an outlet that selects all answers, and that no tap writes to.
pub(crate) fn unfiltered(format: Format) -> (Outlet, Tail) {
    let (outlet, queue) = Outlet::new(Filter::default(), format, NO_SAMPLING);
    (outlet, Tail::new(Arc::default(), queue))
}

/// Takes the chunks that are queued for `tail`.
pub(crate) fn take_chunks(tail: &mut Tail) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    while let Poll::Ready(Some(chunk)) = tail.poll_lines(&mut Context::from_waker(Waker::noop())) {
        chunks.push(chunk);
    }
    chunks
}

/// Takes the queued lines. An answer is shown as its name, and any other line as it is.
pub(crate) fn take_names(tail: &mut Tail) -> Vec<String> {
    let text = String::from_utf8(take_chunks(tail).concat()).unwrap();
    let name = |json: &str| match serde_json::from_str::<Line>(json) {
        Ok(line) => line.name,
        Err(_) => json.to_owned(),
    };
    text.lines().map(name).collect()
}

/// Returns the dnstap frame of `sent`, with the identity `n1`.
pub(crate) fn frame(sent: Answer<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    Encoder::default().write("n1", sent, &mut out);
    out
}
