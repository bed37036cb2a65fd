//! Fuzzes the DNS responder, from parsing a query to encoding the response. The first input byte
//! selects the settings, the transport and the client address. The rest is the query.

#![no_main]

use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use hickory_proto::op::Message;
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

use herald_dns::{
    Action, Datacenters, Freshness, Handler, Options, ReceivedQuery, Responder, Settings, Sources,
    Transport, UpstreamResults,
};

const HEADER_BYTES: usize = 12;
/// The flag QR, in the third byte of a header.
const RESPONSE_FLAG: u8 = 0x80;

/// What the responder reads (the catalog and the settings), in two variants: one with the default
/// options, and one that enables the optional features.
static SOURCES: LazyLock<[Sources; 2]> = LazyLock::new(|| {
    let defaults = Options::new("dc1".parse().unwrap(), "n1".parse().unwrap());
    let mut with_features = defaults.clone();
    with_features.alt_domain = Some("alt.example".to_owned());
    with_features.static_zones = vec!["static.example".to_owned()];
    with_features.reverse_zones = vec!["10.in-addr.arpa".to_owned()];
    with_features.recursors.addresses = vec!["192.0.2.53:53".parse().unwrap()];
    with_features.transfer.notify = vec!["127.0.0.1:53".parse().unwrap()];
    with_features.enable_truncate = true;
    with_features.disable_compression = true;
    [defaults, with_features].map(|options| {
        let datacenters = Datacenters::default();
        datacenters.set(["dc2".parse().unwrap()]);
        Sources {
            catalog: herald_fuzz::CATALOG.clone(),
            datacenters,
            settings: Arc::new(ArcSwap::from_pointee(Settings::new(options).unwrap())),
            freshness: Arc::new(Freshness::fresh()),
            tap: Default::default(),
            unencodable: Default::default(),
            partial_answer_log: None,
        }
    })
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((mode, query)) = input.split_first() else {
        return;
    };
    // Bit 0 of `mode` selects the options, and the other bits select the client. A client outside
    // the local networks gets at most 1,232 bytes over UDP.
    let (transport, client, max_bytes) = match (mode >> 1) % 3 {
        0 => (Transport::Udp, [127, 0, 0, 1], udp_size(query)),
        1 => (Transport::Udp, [192, 0, 2, 9], udp_size(query).min(1232)),
        _ => (Transport::Tcp, [127, 0, 0, 1], u16::MAX),
    };
    let received = ReceivedQuery { length: query.len(), transport, source: (client, 5353).into() };
    let mut buffer = vec![0; query.len().max(65_535)];
    buffer[..query.len()].copy_from_slice(query);

    let mut responder = Responder::new(SOURCES[usize::from(mode & 1)].clone());
    let mut reply = responder.handle(&received, &mut buffer);
    // `SlowPath` means that the query needs data from another server. Handle the query again,
    // without supplying any such data.
    if reply == Action::SlowPath {
        reply = responder.handle_with_upstream(&received, &mut buffer, &UpstreamResults::default());
    }

    let is_query = query.len() >= HEADER_BYTES && query[2] & RESPONSE_FLAG == 0;
    // The responder drops exactly the inputs that are not queries.
    assert_eq!(reply != Action::Drop, is_query);
    let length = match reply {
        Action::Send(length) => length,
        Action::Alias { length: bytes, .. } => bytes.into(),
        // The query was dropped or is left for other code to answer, so the responder must not have
        // overwritten it.
        _ => {
            assert!(buffer.starts_with(query));
            return;
        }
    };
    assert!(length <= max_bytes.into(), "{length} > {max_bytes}");
    assert_eq!(buffer[..2], query[..2], "the response has the query's ID");
    assert_ne!(buffer[2] & RESPONSE_FLAG, 0, "the response flag is set");
    let mut decoder = BinDecoder::new(&buffer[..length]);
    Message::read(&mut decoder).expect("an independent parser accepts the response");
    assert!(decoder.is_empty(), "the response has trailing bytes");
});

/// Returns an upper bound on the UDP payload size that the query advertises. The query is not
/// parsed: every occurrence of the OPT type code (41) is treated as a possible EDNS record.
fn udp_size(query: &[u8]) -> u16 {
    let candidates = query.windows(4).filter(|bytes| bytes[..2] == [0, 41]);
    let sizes = candidates.map(|bytes| u16::from_be_bytes([bytes[2], bytes[3]]));
    // Every client accepts 512 bytes, with or without EDNS.
    sizes.fold(512, u16::max)
}
