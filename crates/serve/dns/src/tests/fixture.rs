//! The test fixture: a catalog, a responder that answers DNS queries from it, and an independent
//! decoder for the replies.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use arc_swap::ArcSwap;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{RData, Record, RecordType};
use prometheus_client::metrics::counter::Counter;

use herald_store::catalog::{Deregistration, Operation, Registration};
use herald_store::zone::{Serial, Version};
use herald_store::{Command, Outcome, Writer, open_server};
use herald_types::{
    Address, Check, CheckType, Index, Meta, Node, Service, Status, TaggedAddress, Weights,
};

use crate::wire::question::CLASS_IN;
use crate::{
    Action, Freshness, Handler, Options, ReceivedQuery, Responder, Settings, Sources, Transport,
    UpstreamResults,
};

/// Size of the buffer that the DNS server passes to the responder.
pub(crate) const BUFFER_BYTES: usize = 65_535;

/// A server with its catalog.
pub(crate) struct Fixture {
    writer: Writer,
    pub(crate) sources: Sources,
    pub(crate) responder: Responder,
    options: Options,
    buffer: Vec<u8>,
}

/// A query to send.
#[derive(Clone, Debug)]
pub(crate) struct TestQuery {
    pub(crate) name: String,
    pub(crate) qtype: u16,
    pub(crate) class: u16,
    pub(crate) transport: Transport,
    /// The size in the OPT record, or `None` for no OPT record.
    pub(crate) edns: Option<u16>,
    /// Options of the OPT record.
    pub(crate) options: Vec<u8>,
    /// EDNS version in the OPT record.
    pub(crate) version: u8,
}

/// Builds a UDP query with an EDNS size of 1232.
pub(crate) fn new_query(name: &str, qtype: &str) -> TestQuery {
    let qtype = match qtype {
        "IXFR" => RecordType::Unknown(251),
        known => known.parse().unwrap(),
    };
    TestQuery {
        name: name.to_owned(),
        qtype: qtype.into(),
        class: CLASS_IN,
        transport: Transport::Udp,
        edns: Some(1232),
        options: Vec::new(),
        version: 0,
    }
}

/// Encodes a dotted name in wire format. `\.` is a dot inside a label.
pub(crate) fn wire(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    // An escaped dot is hidden as the byte 1 while the name is split.
    let escaped = name.trim_end_matches('.').replace("\\.", "\u{1}");
    for label in escaped.split('.').filter(|label| !label.is_empty()) {
        bytes.push(u8::try_from(label.len()).unwrap());
        bytes.extend(label.bytes().map(|byte| if byte == 1 { b'.' } else { byte }));
    }
    bytes.push(0);
    bytes
}

impl TestQuery {
    /// Removes EDNS, which limits the reply to 512 bytes and a few answers.
    pub(crate) fn without_edns(mut self) -> Self {
        self.edns = None;
        self
    }

    /// Sets the EDNS size.
    pub(crate) fn with_edns_size(mut self, bytes: u16) -> Self {
        self.edns = Some(bytes);
        self
    }

    /// Sets the transport to TCP.
    pub(crate) fn over_tcp(mut self) -> Self {
        self.transport = Transport::Tcp;
        self
    }

    /// Encodes the query.
    pub(crate) fn encode(&self) -> Vec<u8> {
        // The header: id 0x1234, RD set, and one question.
        let mut packet = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0".to_vec();
        packet.extend(wire(&self.name));
        packet.extend(self.qtype.to_be_bytes());
        packet.extend(self.class.to_be_bytes());
        if let Some(size) = self.edns {
            // Byte 11 is the low byte of the additional count.
            packet[11] = 1;
            // The OPT record has the root name, type 41, and the size in place of a class.
            packet.extend([0, 0, 41]);
            packet.extend(size.to_be_bytes());
            // The extended RCODE, the version, and two bytes of flags with DO set.
            packet.extend([0, self.version, 0x80, 0]);
            packet.extend(u16::try_from(self.options.len()).unwrap().to_be_bytes());
            packet.extend(&self.options);
        }
        packet
    }
}

/// A decoded reply.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) message: Message,
    pub(crate) bytes: Vec<u8>,
}

impl Answer {
    /// Decodes a reply, which must be well-formed.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let message =
            Message::from_vec(bytes).unwrap_or_else(|error| panic!("{error} in {bytes:02x?}"));
        Self { message, bytes: bytes.to_vec() }
    }

    pub(crate) fn rcode(&self) -> ResponseCode {
        self.message.metadata.response_code
    }

    /// Returns whether the mask `bit` is set in the header byte at offset `byte`.
    pub(crate) fn flag(&self, byte: usize, bit: u8) -> bool {
        self.bytes[byte] & bit != 0
    }

    pub(crate) fn is_authoritative(&self) -> bool {
        self.flag(2, 0x04)
    }

    pub(crate) fn is_truncated(&self) -> bool {
        self.flag(2, 0x02)
    }

    /// Returns each answer record as `owner TYPE data`, sorted.
    pub(crate) fn answers(&self) -> Vec<String> {
        sorted(&self.message.answers)
    }

    pub(crate) fn additionals(&self) -> Vec<String> {
        sorted(&self.message.additionals)
    }

    pub(crate) fn authorities(&self) -> Vec<String> {
        sorted(&self.message.authorities)
    }

    /// Returns the owner of the SOA in the authority section.
    pub(crate) fn soa_owner(&self) -> Option<String> {
        let is_soa = |record: &&Record| matches!(record.data, RData::SOA(_));
        let soa = self.message.authorities.iter().find(is_soa);
        soa.map(|record| record.name.to_string())
    }

    /// Returns whether this is NOERROR without answers, with the SOA of RFC 2308.
    pub(crate) fn is_nodata(&self) -> bool {
        self.rcode() == ResponseCode::NoError
            && self.message.answers.is_empty()
            && self.soa_owner().is_some()
            && self.is_authoritative()
    }

    /// Returns whether this is NXDOMAIN with the SOA of RFC 2308.
    pub(crate) fn is_nxdomain(&self) -> bool {
        self.rcode() == ResponseCode::NXDomain
            && self.message.answers.is_empty()
            && self.soa_owner().is_some()
            && self.is_authoritative()
    }

    /// Returns the codes and texts of the extended errors.
    pub(crate) fn errors(&self) -> Vec<(u16, String)> {
        let Some(edns) = &self.message.edns else {
            return Vec::new();
        };
        let mut errors = Vec::new();
        for (option_code, option) in edns.options().as_ref() {
            // Option 15 is an extended error: a two-byte code, and a text.
            if u16::from(*option_code) == 15
                && let EdnsOption::Unknown(_, data) = option
            {
                let code = u16::from_be_bytes([data[0], data[1]]);
                errors.push((code, String::from_utf8(data[2..].to_vec()).unwrap()));
            }
        }
        errors
    }
}

/// Formats each record as `owner TYPE data`, and sorts them.
fn sorted(records: &[Record]) -> Vec<String> {
    let text =
        |record: &Record| format!("{} {} {}", record.name, record.record_type(), record.data);
    let mut texts: Vec<String> = records.iter().map(text).collect();
    texts.sort();
    texts
}

impl Fixture {
    pub(crate) fn new() -> Self {
        Self::with_options(|_| {})
    }

    /// Creates a server whose default options are modified by `change`.
    pub(crate) fn with_options(change: impl FnOnce(&mut Options)) -> Self {
        let mut options = Options::new("dc1".parse().unwrap(), "n1".parse().unwrap());
        change(&mut options);
        let (writer, catalog) = open_server();
        let settings = Settings::new(options.clone()).unwrap();
        let sources = Sources {
            datacenters: crate::Datacenters::default(),
            catalog,
            settings: Arc::new(ArcSwap::from_pointee(settings)),
            freshness: Arc::new(Freshness::fresh()),
            unencodable: Counter::default(),
            tap: herald_dns_tap::Tap::default(),
            partial_answer_log: None,
        };
        Self {
            writer,
            responder: Responder::new(sources.clone()),
            sources,
            options,
            buffer: vec![0; BUFFER_BYTES],
        }
    }

    /// Modifies the options and reloads them.
    pub(crate) fn reload(&mut self, change: impl FnOnce(&mut Options)) {
        change(&mut self.options);
        let settings = Settings::new(self.options.clone()).unwrap();
        self.sources.settings.store(Arc::new(settings));
    }

    /// Applies `operations` to the catalog as the next Raft log entry.
    pub(crate) fn apply(&mut self, operations: Vec<Operation>) {
        let index = Index(self.writer.applied().0 + 1);
        // The request ID, here 0, only identifies a command in logs and responses.
        let command = Command::new(0, operations);
        let outcomes = self.writer.apply(vec![(index, command)]).unwrap();
        assert_eq!(outcomes, [Outcome::applied(index)]);
    }

    /// Publishes the zone for transfer to secondaries, with this serial and this server's settings,
    /// as a leader does.
    pub(crate) fn publish_zone(&mut self, serial: u32) -> &mut Self {
        let version = Version {
            serial: Serial(serial),
            settings: Arc::clone(self.sources.settings.load().transfer_settings().unwrap()),
        };
        let command = Command::new(0, [herald_store::Operation::Zone(version)]);
        self.writer.apply(vec![(self.writer.applied().next(), command)]).unwrap();
        self
    }

    /// Registers a node.
    pub(crate) fn node(&mut self, name: &str, address: &str) -> &mut Self {
        self.node_with(name, address, |_| {})
    }

    /// Registers a node that `change` has modified.
    pub(crate) fn node_with(
        &mut self,
        name: &str,
        address: &str,
        change: impl FnOnce(&mut Node),
    ) -> &mut Self {
        let mut node = Node {
            id: None,
            name: name.parse().unwrap(),
            address: Address::from_text(address),
            tagged_addresses: BTreeMap::new(),
            meta: Meta::default(),
            locality: None,
        };
        change(&mut node);
        self.apply(vec![Operation::Register(Box::new(Registration {
            node,
            skip_node_update: false,
            service: None,
            checks: Vec::new(),
        }))]);
        self
    }

    /// Registers an instance on an existing node. `id` is `<service>` or `<service>-<rest>`, from
    /// which the service takes its name. Unless `change` modifies it, the instance has port 80 and
    /// its node's address.
    pub(crate) fn instance(
        &mut self,
        node: &str,
        id: &str,
        change: impl FnOnce(&mut Service),
    ) -> &mut Self {
        let name = id.split_once('-').map_or(id, |(name, _)| name);
        let mut service = Service {
            id: id.parse().unwrap(),
            name: name.parse().unwrap(),
            tags: Arc::new([]),
            address: Address::None,
            port: 80,
            meta: Meta::default(),
            weights: Weights::default(),
            enable_tag_override: false,
            tagged_addresses: None,
            passthrough: None,
        };
        change(&mut service);
        self.register(node, Some(service), Vec::new())
    }

    /// Sets the status of check `id` on a node. The check belongs to `instance`, or to the node
    /// itself if that is `None`.
    pub(crate) fn check(
        &mut self,
        node: &str,
        id: &str,
        instance: Option<&str>,
        status: Status,
    ) -> &mut Self {
        let check = Check {
            id: id.parse().unwrap(),
            name: "check".into(),
            status,
            notes: "".into(),
            output: "".into(),
            service_id: instance.map(|id| id.parse().unwrap()),
            check_type: CheckType::Ttl,
            definition: None,
            passthrough: None,
        };
        self.register(node, None, vec![check])
    }

    /// Registers `service` and `checks` on an existing node. Of the `Node` below, only the name is
    /// used.
    fn register(&mut self, node: &str, service: Option<Service>, checks: Vec<Check>) -> &mut Self {
        let node = Node {
            id: None,
            name: node.parse().unwrap(),
            address: Address::None,
            tagged_addresses: BTreeMap::new(),
            meta: Meta::default(),
            locality: None,
        };
        self.apply(vec![Operation::Register(Box::new(Registration {
            node,
            skip_node_update: true,
            service,
            checks,
        }))]);
        self
    }

    /// Removes an instance.
    pub(crate) fn remove(&mut self, node: &str, id: &str) -> &mut Self {
        let removal = Deregistration::Service(node.parse().unwrap(), id.parse().unwrap());
        self.apply(vec![Operation::Deregister(removal)]);
        self
    }

    /// Sends a query and decodes the reply. Panics if the responder writes no answer.
    pub(crate) fn send(&mut self, query: &TestQuery) -> Answer {
        let bytes = query.encode();
        let answer = self.send_bytes(&bytes, query.transport);
        answer.unwrap_or_else(|reply| panic!("{reply:?} to {query:?}"))
    }

    /// Like `send`, but the query comes from `client` instead of loopback.
    pub(crate) fn send_from(&mut self, client: IpAddr, query: &TestQuery) -> Answer {
        let bytes = query.encode();
        self.buffer[..bytes.len()].copy_from_slice(&bytes);
        let received =
            ReceivedQuery { source: (client, 5353).into(), ..received(&bytes, query.transport) };
        let reply = self.responder.handle(&received, &mut self.buffer);
        let Action::Send(length) = reply else {
            panic!("{reply:?} to {query:?}");
        };
        Answer::decode(&self.buffer[..length])
    }

    /// Sends arbitrary bytes and decodes the answer. If the responder writes no answer, its
    /// `Action` (such as `Drop` or `SlowPath`) is returned as the error.
    pub(crate) fn send_bytes(
        &mut self,
        bytes: &[u8],
        transport: Transport,
    ) -> Result<Answer, Action> {
        self.send_raw(bytes, transport).map(Answer::decode)
    }

    /// Returns the answer that the slow path (the tasks that may wait for other servers) gives when
    /// it has no results from them.
    pub(crate) fn send_without_upstream(&mut self, bytes: &[u8]) -> Answer {
        self.send_with_results(bytes, &UpstreamResults::without_upstream())
    }

    /// Returns the answer that the slow path gives once it has fetched `results`.
    pub(crate) fn send_with_results(&mut self, bytes: &[u8], results: &UpstreamResults) -> Answer {
        self.buffer[..bytes.len()].copy_from_slice(bytes);
        let received = received(bytes, Transport::Udp);
        let reply = self.responder.handle_with_upstream(&received, &mut self.buffer, results);
        let Action::Send(length) = reply else {
            panic!("{reply:?}");
        };
        Answer::decode(&self.buffer[..length])
    }

    /// Sends a query from `client`, and returns the responder's `Action`, which tells a DNS worker
    /// thread what to do next.
    pub(crate) fn next_step(&mut self, client: &str, query: &TestQuery) -> Action {
        let bytes = query.encode();
        self.buffer[..bytes.len()].copy_from_slice(&bytes);
        let received = ReceivedQuery {
            source: SocketAddr::new(client.parse().unwrap(), 5353),
            ..received(&bytes, query.transport)
        };
        self.responder.handle(&received, &mut self.buffer)
    }

    /// Like `send_bytes`, but does not decode the answer. If the answer ends in a CNAME that the
    /// slow path would follow, returns the part written so far.
    pub(crate) fn send_raw(&mut self, bytes: &[u8], transport: Transport) -> Result<&[u8], Action> {
        self.buffer[..bytes.len()].copy_from_slice(bytes);
        let received = received(bytes, transport);
        match self.responder.handle(&received, &mut self.buffer) {
            reply @ (Action::Send(_) | Action::Alias { .. }) => {
                Ok(reply.message(&received, &self.buffer))
            }
            other => Err(other),
        }
    }
}

/// Describes `bytes` as a query from a client on loopback.
fn received(bytes: &[u8], transport: Transport) -> ReceivedQuery {
    ReceivedQuery {
        length: bytes.len(),
        transport,
        source: SocketAddr::from(([127, 0, 0, 1], 5353)),
    }
}

/// Builds an instance's tags.
pub(crate) fn tags(tags: &[&str]) -> Arc<[Arc<str>]> {
    tags.iter().map(|tag| Arc::from(*tag)).collect()
}

/// Adds a tagged address to an instance.
pub(crate) fn add_tagged_address(service: &mut Service, label: &str, address: &str) {
    let tagged = TaggedAddress { address: Address::from_text(address), port: service.port };
    let addresses = service.tagged_addresses.get_or_insert_default();
    addresses.insert(label.into(), tagged);
}

/// Builds metadata from key-value pairs.
pub(crate) fn meta(pairs: &[(&str, &str)]) -> Meta {
    Meta::from_pairs(pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())))
}
