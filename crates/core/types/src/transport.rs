//! How a DNS message travels.

/// The transport of a DNS query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Transport {
    /// One datagram each way.
    Udp,
    /// Length-prefixed messages over a connection (RFC 7766).
    Tcp,
}
