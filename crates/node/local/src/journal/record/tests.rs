use proptest::prelude::*;

use herald_health::{CheckKind, CheckSettings};
use herald_types::{
    Address, Meta, PassthroughFields, Status, TaggedAddress, TaggedAddresses, Weights,
};

use super::*;
use crate::definition::tests::service;

/// The types of checks that `settings` generates.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Ttl,
    LocalAlias,
    RemoteAlias,
    Http,
    Tcp,
    Udp,
    Grpc,
    H2Ping,
    Script,
    Docker,
    OsService,
}

fn kinds() -> impl Strategy<Value = Kind> {
    proptest::sample::select(vec![
        Kind::Ttl,
        Kind::LocalAlias,
        Kind::RemoteAlias,
        Kind::Http,
        Kind::Tcp,
        Kind::Udp,
        Kind::Grpc,
        Kind::H2Ping,
        Kind::Script,
        Kind::Docker,
        Kind::OsService,
    ])
}

fn settings() -> impl Strategy<Value = CheckSettings> {
    let durations = (1..1_000_000_000_000_u64).prop_map(Duration::from_nanos);
    let arg_lists = proptest::collection::vec(".{0,12}", 1..4);
    let inputs = (durations, kinds(), "[^\0]{1,24}", arg_lists, any::<[bool; 3]>());
    inputs.prop_map(
        |(duration, kind, text, args, [use_tls, tls_skip_verify, disable_redirects])| {
            let base = CheckSettings { tls_skip_verify, ..CheckSettings::default() };
            let periodic =
                CheckSettings { interval: duration, timeout: duration / 2, ..base.clone() };
            match kind {
                Kind::Ttl => CheckSettings { ttl: duration, ..base },
                Kind::LocalAlias => CheckSettings { alias_service: text, ..base },
                Kind::RemoteAlias => {
                    CheckSettings { alias_node: text.clone(), alias_service: text, ..base }
                }
                Kind::Http => CheckSettings {
                    http: text.clone(),
                    header: vec![(text.clone(), args)],
                    method: "purge".into(),
                    body: text.clone(),
                    disable_redirects,
                    tls_server_name: text,
                    ..periodic
                },
                Kind::Tcp => CheckSettings { tcp: text, ..periodic },
                Kind::Udp => CheckSettings { udp: text, ..periodic },
                Kind::Grpc => CheckSettings { grpc: text, grpc_use_tls: use_tls, ..periodic },
                Kind::H2Ping => CheckSettings { h2ping: text, h2ping_use_tls: use_tls, ..periodic },
                Kind::Script => CheckSettings { args, ..periodic },
                Kind::Docker => CheckSettings {
                    shell: text.clone(),
                    docker_container_id: text,
                    args,
                    ..periodic
                },
                Kind::OsService => CheckSettings { os_service: text, ..periodic },
            }
        },
    )
}

fn checks() -> impl Strategy<Value = CheckDefinition> {
    let numbers = (any::<[u32; 3]>(), any::<Option<u32>>(), any::<Option<u16>>());
    (settings(), ".{0,20}", numbers, any::<bool>()).prop_map(
        |(settings, text, (thresholds, reap_secs, max_bytes), of_service)| CheckDefinition {
            name: text.clone().into(),
            notes: text.into(),
            status: of_service.then_some(Status::Warning),
            service_id: of_service.then(|| "web-1".parse().unwrap()),
            deregister_critical_service_after: reap_secs
                .map(|secs| Duration::from_secs(secs.into())),
            success_before_passing: thresholds[0],
            failures_before_warning: thresholds[1],
            failures_before_critical: thresholds[2],
            max_output_bytes: max_bytes.map(usize::from),
            ..CheckDefinition::new(CheckKind::from_settings(settings).unwrap())
        },
    )
}

fn services() -> impl Strategy<Value = Service> {
    let meta = proptest::collection::btree_map("[a-z]{1,8}", ".{0,20}", 0..4);
    let tags = proptest::collection::vec("[^\0]{0,12}", 0..4);
    let address = prop_oneof![Just("10.0.0.1"), Just("2001:db8::1"), Just("db.example")];
    let numbers = (any::<u16>(), 1..u16::MAX, any::<u16>(), any::<bool>());
    (meta, tags, address, numbers).prop_map(
        |(meta, tags, address_text, (port, passing, warning, set_optional_fields))| {
            let mut web = service("web", "web-1");
            web.address = Address::from_text(address_text);
            web.port = port;
            web.meta = Meta::from_pairs(meta);
            web.tags = tags.into_iter().map(Into::into).collect();
            web.weights = Weights { passing, warning };
            if set_optional_fields {
                let lan = TaggedAddress { address: web.address.clone(), port };
                web.tagged_addresses = Some(Box::new(TaggedAddresses::from([("lan".into(), lan)])));
                web.enable_tag_override = true;
                web.passthrough = PassthroughFields::new(port.to_be_bytes());
            }
            web
        },
    )
}

fn round_trip(records: &[Record]) -> Vec<Record> {
    let mut line = Vec::new();
    write(records, &mut line);
    assert_eq!(line.pop(), Some(b'\n'));
    assert!(!line.contains(&b'\n'), "a line contains no line break");
    read(&line).unwrap()
}

proptest! {
    #[test]
    fn records_round_trip(
        service in services(), check in checks(), output in ".{0,40}", until in any::<Option<u32>>(),
    ) {
        let id: CheckId = "service:web-1".parse().unwrap();
        let report = CheckResult { status: Status::Critical, output: output.into() };
        let until = until.map(|secs| Duration::from_secs(secs.into()));
        let records = [
            // `until` doubles as the random choice of whether the service has a token.
            Record::Service(Arc::new(service), until.map(|_| "secret".into())),
            Record::Check(id.clone(), Arc::new(check)),
            Record::RemoveService("web-1".parse().unwrap()),
            Record::RemoveCheck(id.clone()),
            Record::State(id.clone(), SavedHealth { report, until }),
            Record::RemoveState(id),
        ];
        prop_assert_eq!(round_trip(&records), records);
    }

    #[test]
    fn arbitrary_bytes_never_panic(line in any::<Vec<u8>>()) {
        drop(read(&line));
        // Repeat with a valid checksum, so that the bytes reach the parser.
        let mut summed = format!("{:08x} ", crc32c::crc32c(&line)).into_bytes();
        summed.extend_from_slice(&line);
        drop(read(&summed));
    }

    #[test]
    fn flipped_bit_is_detected(check in checks(), position in any::<prop::sample::Index>(), bit in 0..8_u32) {
        let records = [Record::Check("c".parse().unwrap(), Arc::new(check))];
        let mut line = Vec::new();
        write(&records, &mut line);
        // `read` takes the line without its newline.
        line.pop();
        let position = position.index(line.len());
        line[position] ^= 1_u8 << bit;
        // The line may still decode correctly: changing the case of a hex digit in the checksum
        // does not change its value.
        if let Ok(decoded) = read(&line) {
            prop_assert_eq!(decoded, records);
        }
    }
}

#[test]
fn maintenance_check_round_trips() {
    let check = Arc::new(CheckDefinition {
        name: "Node Maintenance Mode".into(),
        ..CheckDefinition::new(CheckKind::Maintenance)
    });
    let records = [Record::Check("_node_maintenance".parse().unwrap(), check)];
    assert_eq!(round_trip(&records), records);
}

#[test]
fn lines_of_an_earlier_release_round_trip() {
    for line in include_str!("../../../../../../tests/vectors/journal.txt").lines() {
        let mut written = Vec::new();
        write(&read(line.as_bytes()).unwrap(), &mut written);
        assert_eq!(str::from_utf8(&written).unwrap().trim_end(), line);
    }
}
