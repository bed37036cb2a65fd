//! Clients for herald's own interfaces: HTTP (plain, over TLS or over a Unix socket) for the
//! command line, and DNS for the demo and the tests.
//!
//! `exchange` performs a single HTTP request and is shared with health checks. `explanation` holds
//! the response types of `explain`. `kv` and `session` are typed clients for the KV and session
//! APIs. The clients limit response size and wait time, and know nothing about agents or the
//! catalog.

pub mod address;
pub mod dig;
pub mod dns;
pub mod drain;
pub mod exchange;
pub mod explanation;
pub mod http;
pub mod kv;
pub mod session;

/// The transport of a DNS query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Transport {
    /// One datagram each way.
    Udp,
    /// Length-prefixed messages over a connection (RFC 7766).
    Tcp,
}
