//! The stored encoding of the data model in `herald_types`: the order of each type's fields and the
//! numbers of its variants. These must never change: see the invariants of `stored`.
//!
//! In `record!`, a `required` field is always written, and a `field` has a default and may be
//! omitted. `numbered!` gives each variant its number. In both, the string is the error text for
//! data from a later release. `stored_as!` stores a type as another one, given a conversion in each
//! direction.
//!
//! Decoding accepts every value that a type can hold and validates nothing more, because every
//! server must be able to read what any server has put in the log.

use std::net::{Ipv4Addr, Ipv6Addr};

use herald_types::{
    Address, Check, CheckDefinition, CheckId, CheckType, Locality, Meta, Node, NodeId, NodeName,
    PassthroughFields, Service, ServiceId, ServiceName, Status, TaggedAddress, Weights,
};

use super::StoredError;
use super::codec::{Decoder, Encoder, Stored, numbered, record, stored_as};

/// Encodes name types as strings. Each string literal is the error text for an invalid name.
macro_rules! name {
    ($($type:ty, $error:literal;)*) => { $(
        impl Stored for $type {
            fn encode(&self, out: &mut Encoder) {
                out.text(self.as_str());
            }

            fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
                let name = from.text()?.parse();
                name.map_err(|_| from.malformed($error))
            }
        }
    )* };
}
name! {
    NodeName, "invalid node name";
    ServiceName, "invalid service name";
    ServiceId, "invalid service ID";
    CheckId, "invalid check ID";
}

numbered!(Status, "status of a check": 0 = Passing, 1 = Warning, 2 = Critical);
numbered!(
    CheckType, "type of a check":
    0 = Unknown, 1 = Ttl, 2 = Http, 3 = Tcp, 4 = Udp, 5 = Script, 6 = Grpc, 7 = H2Ping,
    8 = Docker, 9 = OsService, 10 = Alias, 11 = Maintenance, 12 = Session
);

stored_as!(Ipv4Addr, [u8; 4], |ip| ip.octets(), Self::from);
stored_as!(Ipv6Addr, [u8; 16], |ip| ip.octets(), Self::from);
numbered!(Address, "kind of address": 0 = None, 1 = V4(ip), 2 = V6(ip), 3 = Text(text));

stored_as!(NodeId, u128, |id| id.as_u128(), Self::from_u128);

impl Stored for Meta {
    fn encode(&self, out: &mut Encoder) {
        out.length(self.iter().count());
        for (key, value) in self.iter() {
            out.text(key);
            out.text(value);
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        Vec::<(String, String)>::decode(from).map(Self::from_pairs)
    }
}

/// Encoded as length-prefixed bytes.
impl Stored for PassthroughFields {
    fn encode(&self, out: &mut Encoder) {
        out.length(self.as_bytes().len());
        out.raw(self.as_bytes());
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let length = from.length()?;
        let fields = Self::new(from.bytes(length)?);
        fields.ok_or_else(|| from.malformed("empty passthrough fields"))
    }
}

stored_as! {
    Weights, (u16, u16),
    |weights| (weights.passing, weights.warning),
    |(passing, warning)| Self { passing, warning }
}

record!(Node, "bytes after the last field of a node" {
    name: required,
    address: field,
    id: field,
    tagged_addresses: field,
    meta: field,
    locality: field,
});

record!(Locality, "bytes after the last field of a locality" {
    region: field,
    zone: field,
});

record!(TaggedAddress, "bytes after the last field of an address" {
    address: field,
    port: field,
});

record!(Service, "bytes after the last field of a service" {
    id: required,
    name: required,
    address: field,
    port: field,
    tags: field,
    meta: field,
    weights: field,
    enable_tag_override: field,
    tagged_addresses: field,
    passthrough: field,
});

record!(CheckDefinition, "bytes after the last field of a definition of a check" {
    interval: field,
    timeout: field,
    deregister_critical_service_after: field,
    http: field,
    header: field,
    method: field,
    tls_skip_verify: field,
    tcp: field,
});

record!(Check, "bytes after the last field of a check" {
    id: required,
    status: required,
    service_id: field,
    check_type: field,
    name: field,
    output: field,
    notes: field,
    definition: field,
    passthrough: field,
});
