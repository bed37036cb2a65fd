//! One zone that was loaded from a file, and name lookup in it (RFC 1034 §4.3.2, RFC 2308,
//! RFC 4592).
//!
//! A lookup stops at a CNAME. `server::aliases` follows it, wherever its target is.

use std::collections::HashMap;

use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::wire::response::{has_type, shuffle_addresses};

/// The records of one zone.
///
/// **Invariant**: every name between a record and the apex is in `nodes`, even if it has no
/// records. A node here is a name in the DNS tree, not a node of the catalog.
#[derive(Debug)]
pub(super) struct Zone {
    apex: Name,
    nodes: HashMap<Name, Vec<Record>>,
}

/// The result of walking from the apex down to a name.
enum Match<'a> {
    /// The records of the name, or of the wildcard that matches it.
    Node(&'a [Record]),
    /// The records at the zone cut that is at or above the name.
    Delegation(&'a [Record]),
    Missing,
}

impl Zone {
    /// Indexes `records`, which are all at or below `apex`.
    pub(super) fn new(apex: Name, records: impl Iterator<Item = Record>) -> Self {
        let mut nodes = HashMap::<Name, Vec<Record>>::new();
        for record in records {
            // Ancestors are added even without records, so that they answer NODATA and not NXDOMAIN
            // (RFC 8020).
            for depth in apex.iter().count()..record.name.iter().count() {
                nodes.entry(record.name.trim_to(depth)).or_default();
            }
            let node = nodes.entry(record.name.clone()).or_default();
            // Most names have one record, and a vector would reserve four.
            node.reserve_exact(1);
            node.push(record);
        }
        Self { apex, nodes }
    }

    /// Returns the SOA record with the TTL of a negative answer (RFC 2308 §3).
    fn negative_soa(&self) -> Option<Record> {
        self.node(&self.apex).iter().find_map(|record| {
            let RData::SOA(soa) = &record.data else {
                return None;
            };
            let mut record = record.clone();
            record.ttl = record.ttl.min(soa.minimum);
            Some(record)
        })
    }

    /// Returns whether `name` has NS records in this zone.
    pub(super) fn delegates(&self, name: &Name) -> bool {
        has_type(self.node(name), RecordType::NS)
    }

    /// Looks up a name at or below the apex. The result has the RCODE, AA and the three sections.
    pub(super) fn lookup(&self, name: &Name, query_type: RecordType) -> Message {
        // The ID 0 is a placeholder, since the query is not known here.
        let mut response = Message::response(0, OpCode::Query);
        response.metadata.authoritative = true;
        match self.find(name, query_type) {
            Match::Missing => response.metadata.response_code = ResponseCode::NXDomain,
            Match::Node(node) if query_type == RecordType::ANY => response.answers = node.to_vec(),
            // A CNAME answers every type (RFC 1034 §3.6.2).
            Match::Node(node) if has_type(node, RecordType::CNAME) => {
                response.answers = node.to_vec();
            }
            Match::Node(node) => response.answers = record_set(node, query_type),
            Match::Delegation(node) => {
                response.metadata.authoritative = false;
                response.authorities = record_set(node, RecordType::NS);
            }
        }

        // RFC 4592 §3.3.1: wildcard records take the query name.
        for record in &mut response.answers {
            record.name = name.clone();
        }
        shuffle_addresses(&mut response.answers);

        // A referral also has no answers, but it is not negative and gets no SOA.
        if response.answers.is_empty() && response.authoritative {
            response.authorities.extend(self.negative_soa());
        }
        response.additionals = self.target_addresses(&response);
        response
    }

    #[cfg(test)]
    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        self.nodes.values().flatten()
    }

    /// Returns the records of exactly this name, ignoring wildcards and delegations.
    fn node(&self, name: &Name) -> &[Record] {
        self.nodes.get(name).map_or(&[], Vec::as_slice)
    }

    /// Finds the records for `name`, taking wildcards and zone cuts into account. A zone cut is a
    /// name below the apex whose NS records delegate it to other servers.
    fn find(&self, name: &Name, query_type: RecordType) -> Match<'_> {
        let labels = name.iter().count();
        // Walk down from the apex, so that the highest zone cut wins. The apex itself is skipped,
        // because its NS records are not a delegation.
        for depth in self.apex.iter().count() + 1..=labels {
            let suffix = name.trim_to(depth);
            let Some(node) = self.nodes.get(&suffix) else {
                // RFC 4592 §3.3.1: only the wildcard below the closest existing ancestor counts.
                // That ancestor is the parent of `suffix`, and `into_wildcard` replaces the first
                // label of `suffix` by `*`.
                let wildcard = self.nodes.get(&suffix.into_wildcard());
                return wildcard.map_or(Match::Missing, |node| Match::Node(node));
            };
            // RFC 4035 §3.1.4.1: the DS records of a zone cut belong to the parent.
            let is_parent_side = depth == labels && query_type == RecordType::DS;
            if has_type(node, RecordType::NS) && !is_parent_side {
                return Match::Delegation(node);
            }
        }
        Match::Node(self.node(name))
    }

    /// Collects this zone's addresses for the targets of the NS, MX and SRV records in `response`.
    fn target_addresses(&self, response: &Message) -> Vec<Record> {
        let mut addresses: Vec<Record> = Vec::new();
        for record in response.answers.iter().chain(&response.authorities) {
            let target = match &record.data {
                RData::NS(server) => &server.0,
                RData::MX(mail) => &mail.exchange,
                RData::SRV(service) => &service.target,
                _ => continue,
            };
            // Targets outside the zone have no addresses here, and a shared target is added only
            // once.
            if !self.apex.zone_of(target) || addresses.iter().any(|added| added.name == *target) {
                continue;
            }

            let node = match self.find(target, RecordType::A) {
                Match::Node(node) => node,
                // Data below a zone cut is glue, which is only for finding name servers.
                Match::Delegation(_) if record.record_type() == RecordType::NS => self.node(target),
                Match::Delegation(_) | Match::Missing => continue,
            };
            for record_type in [RecordType::A, RecordType::AAAA] {
                for address in record_set(node, record_type) {
                    addresses.push(Record::from_rdata(target.clone(), address.ttl, address.data));
                }
            }
        }
        addresses
    }
}

/// Copies the records of one type. They all get the lowest TTL among them (RFC 2181 §5.2).
fn record_set(node: &[Record], record_type: RecordType) -> Vec<Record> {
    let set = node.iter().filter(|record| record.record_type() == record_type);
    let ttl = set.clone().map(|record| record.ttl).min().unwrap_or(0);
    set.map(|record| Record::from_rdata(record.name.clone(), ttl, record.data.clone())).collect()
}
