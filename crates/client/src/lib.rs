//! Clients of the own interfaces: HTTP (plain, over TLS or a Unix socket) for the
//! command line, DNS for the demo and the tests.
//!
//! `exchange` makes one HTTP request, also for checks, and `explanation` has the answer of `explain`.
//! `kv` and `session` are typed calls of keys and sessions.
//! The clients bound what they read and how long they wait; neither knows about agents or the catalog.

pub mod address;
pub mod dig;
pub mod dns;
pub mod drain;
pub mod exchange;
pub mod explanation;
pub mod http;
pub mod kv;
pub mod session;

/// How a DNS question travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Transport {
    /// One datagram each way.
    Udp,
    /// Length-prefixed messages over a connection (RFC 7766).
    Tcp,
}
