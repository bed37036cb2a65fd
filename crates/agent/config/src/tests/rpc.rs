//! Tests of RPC and TLS settings. The helpers `read` and `load_error` load their text as a file
//! named `c.json`, in development mode, in which the agent is a server by default.

use rcgen::{CertificateParams, KeyPair};

use herald_tls::{TlsConfig, TlsVersion};

use super::*;

/// Creates a directory with a self-signed certificate and its key.
fn certificates() -> TempDirectory {
    let directory = TempDirectory::new();
    let key = KeyPair::generate().unwrap();
    let parameters = CertificateParams::new(["server.dc1.consul".to_owned()]).unwrap();
    let certificate = parameters.self_signed(&key).unwrap();
    directory.write("c.pem", &certificate.pem());
    directory.write("k.pem", &key.serialize_pem());
    directory
}

/// Loads JSON configuration, after replacing each `D/` in it with the path of `directory`.
fn read_in(directory: &TempDirectory, text: &str) -> Result<Config, LoadError> {
    read(&text.replace("D/", &format!("{}/", directory.0.display())))
}

#[test]
fn only_servers_have_rpc_config() {
    let server = read(r#"{"bind_addr": "0.0.0.0", "advertise_addr": "10.1.2.3"}"#).unwrap();
    let rpc = server.rpc.unwrap();
    assert_eq!(rpc.bind.to_string(), "0.0.0.0:8300");
    assert_eq!(server.identity.server_address.to_string(), "10.1.2.3:8300");
    assert_eq!(rpc.max_conns_per_client, 1_000);
    assert_eq!(server.rpc_pool.source, None);
    assert_eq!(rpc.handshake_timeout, Duration::from_secs(5));
    assert_eq!((rpc.max_streams, rpc.max_request_bytes), (32_768, 4_194_304));
    assert!(rpc.tls.is_none() && !rpc.tls_only);
    assert_eq!(server.tls.rpc(), TlsConfig::default());

    let bound = read(r#"{"server": false, "bind_addr": "127.0.0.1"}"#).unwrap();
    assert_eq!(bound.rpc_pool.source, Some([127, 0, 0, 1].into()));
    assert!(read(r#"{"server": false}"#).unwrap().rpc.is_none());

    // A client agent ignores these RPC server settings, which would be errors on a server.
    let client = r#"{"server": false, "ports": {"server": -1}, "verify_incoming": true}"#;
    assert!(read(client).unwrap().rpc.is_none());
}

#[test]
fn rpc_limits_are_applied() {
    let rpc = |limits: &str| read(limits).unwrap().rpc.unwrap();
    let configured = rpc(r#"{"ports": {"server": 0},
            "limits": {"rpc_max_conns_per_client": 7, "rpc_handshake_timeout": "250ms"}}"#);
    assert_eq!(configured.bind.port(), 0);
    assert_eq!(configured.max_conns_per_client, 7);
    assert_eq!(configured.handshake_timeout, Duration::from_millis(250));
    // 0 removes the per-client limit, which leaves only the total limit.
    let unbounded = rpc(r#"{"limits": {"rpc_max_conns_per_client": 0}}"#);
    assert_eq!(unbounded.max_conns_per_client, unbounded.max_connections);
}

#[test]
fn invalid_rpc_settings_are_rejected_with_location() {
    for (keys, expected) in [
        (
            r#""ports": {"server": -1}"#,
            "ports.server: cannot be disabled on a server, because agents connect to it",
        ),
        (r#""cert_file": 1"#, "cert_file: expected a string, found 1"),
        (
            r#""tls": {"defaults": {"tls_ecdh_curves": "X448"}}"#,
            "tls.defaults.tls_ecdh_curves: needs at least one of X25519MLKEM768, X25519, P-256, P-384 and P-521",
        ),
        (
            r#""tls": {"defaults": {"tls_min_version": "SSLv3"}}"#,
            r#"tls.defaults.tls_min_version: "SSLv3" is neither TLSv1_2 nor TLSv1_3"#,
        ),
        (
            r#""tls": {"internal_rpc": {"verify_incomming": true}}"#,
            "invalid config key tls.internal_rpc.verify_incomming, did you mean verify_incoming?",
        ),
        (
            r#""ports": {"dns_tls": 8853}"#,
            "ports.dns_tls: needs cert_file and key_file, in tls.defaults or tls.dns; `herald tls \
             cert create` creates them",
        ),
        (
            r#""ports": {"dns": -1, "dns_tls": 8853}"#,
            "ports.dns_tls: needs ports.dns, which is disabled",
        ),
    ] {
        let text = load_error(&format!("{{\n{keys}}}"));
        assert_eq!(text, format!("c.json:2: {expected}"));
    }
}

#[test]
fn tls_settings_accept_legacy_and_new_names() {
    let directory = certificates();
    let old = r#"{"cert_file": "D/c.pem", "key_file": "D/k.pem", "ca_file": "D/c.pem",
        "ca_path": "", "verify_incoming_rpc": true, "verify_outgoing": true,
        "verify_server_hostname": true}"#;
    let new = r#"{"tls": {"defaults": {"cert_file": "D/c.pem", "key_file": "D/nowhere",
            "ca_file": "D/c.pem", "verify_incoming": false, "verify_outgoing": true,
            "tls_min_version": "TLSv1_2"},
        "internal_rpc": {"key_file": "D/k.pem", "verify_incoming": true,
            "verify_server_hostname": true}, "https": {}, "grpc": null}}"#;
    let both = r#"{"cert_file": "D/c.pem", "key_file": "D/k.pem", "ca_file": "D/c.pem",
        "verify_incoming": false, "verify_incoming_rpc": true, "verify_server_hostname": true,
        "tls": {"defaults": {"cert_file": "D/c.pem", "verify_outgoing": true},
            "internal_rpc": {"verify_incoming": true}}}"#;
    let path = |name: &str| Some(directory.0.join(name));
    let expected = TlsConfig {
        cert_file: path("c.pem"),
        key_file: path("k.pem"),
        ca_file: path("c.pem"),
        verify_incoming: true,
        verify_outgoing: true,
        verify_server_hostname: true,
        ..TlsConfig::default()
    };
    for text in [old, new, both] {
        let config = read_in(&directory, text).unwrap();
        assert_eq!(config.tls.rpc(), expected, "{text}");
        let rpc = config.rpc.unwrap();
        assert!(rpc.tls.is_some() && rpc.tls_only);
    }

    // With a certificate but no verification, TLS is accepted but not required.
    let unverified = r#"{"cert_file": "D/c.pem", "key_file": "D/k.pem"}"#;
    let rpc = read_in(&directory, unverified).unwrap().rpc.unwrap();
    assert!(rpc.tls.is_some() && !rpc.tls_only);

    // With CAs but no certificate, the server cannot accept TLS.
    let authorities_only = r#"{"ca_path": "D/", "verify_outgoing": true}"#;
    let directory = TempDirectory::new();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::default().self_signed(&key).unwrap();
    directory.write("a.pem", &certificate.pem());
    let config = read_in(&directory, authorities_only).unwrap();
    assert!(config.rpc.unwrap().tls.is_none() && config.tls.verify_outgoing);
}

#[test]
fn most_specific_section_applies_to_each_protocol() {
    let directory = certificates();
    let text = r#"{"tls": {"defaults": {"cert_file": "D/c.pem", "key_file": "D/k.pem",
            "ca_file": "D/c.pem", "tls_min_version": "TLSv1_3"},
        "https": {"tls_min_version": "TLSv1_2"}, "dns": {"cert_file": "D/d.pem"}}}"#;
    let tls = read_in(&directory, text).unwrap().tls;

    for (protocol, cert_file, min_version) in [
        (Protocol::Rpc, "c.pem", TlsVersion::Tls13),
        (Protocol::Https, "c.pem", TlsVersion::Tls12),
        (Protocol::Dns, "d.pem", TlsVersion::Tls13),
    ] {
        let settings = tls.select(protocol);
        let section = protocol.section();
        assert_eq!(settings.cert_file, Some(directory.0.join(cert_file)), "{section}");
        assert_eq!(settings.min_version, min_version, "{section}");
    }
}

#[test]
fn each_spelling_of_verify_incoming_applies_to_its_protocols() {
    let directory = certificates();
    for (keys, rpc_https_dns) in [
        (r#""verify_incoming": true"#, [true, true, false]),
        (r#""verify_incoming_rpc": true"#, [true, false, false]),
        (r#""verify_incoming_https": true"#, [false, true, false]),
        (r#""tls": {"defaults": {"verify_incoming": true}}"#, [true, true, false]),
        (r#""tls": {"dns": {"verify_incoming": true}}"#, [false, false, true]),
        (
            r#""tls": {"defaults": {"verify_incoming": true}, "https": {"verify_incoming": false}}"#,
            [true, false, false],
        ),
    ] {
        let files = r#""cert_file": "D/c.pem", "key_file": "D/k.pem", "ca_file": "D/c.pem""#;
        let tls = read_in(&directory, &format!("{{{files}, {keys}}}")).unwrap().tls;
        let protocols = [Protocol::Rpc, Protocol::Https, Protocol::Dns];
        let actual = protocols.map(|protocol| tls.select(protocol).verify_incoming);
        assert_eq!(actual, rpc_https_dns, "{keys}");
    }
}

#[test]
fn conflicting_tls_aliases_are_rejected() {
    let text = "{\n\"verify_outgoing\": false, \"cert_file\": \"a\",\n\"tls\": {\"internal_rpc\": \
                {\"cert_file\": \"b\"},\n\"defaults\": {\"verify_outgoing\": true}}}";
    let expected = "c.json:3: tls.internal_rpc.cert_file: conflicts with cert_file, which is \
                    another spelling of it\n\
                    c.json:4: tls.defaults.verify_outgoing: conflicts with verify_outgoing, \
                    which is another spelling of it";
    assert_eq!(load_error(text), expected);
}

#[test]
fn tls_setting_that_needs_another_is_named_in_the_error_as_it_was_written() {
    let authorities = "needs ca_file or ca_path: peers are verified against these CAs";
    for (keys, expected) in [
        (
            r#""cert_file": "x""#,
            "cert_file: needs key_file: a certificate requires its key".to_owned(),
        ),
        (
            r#""tls": {"defaults": {"key_file": "x"}}"#,
            "tls.defaults.key_file: needs cert_file: a key requires its certificate".to_owned(),
        ),
        (
            r#""verify_incoming_rpc": true"#,
            "verify_incoming_rpc: needs cert_file and key_file: a server needs them to accept \
             TLS"
            .to_owned(),
        ),
        (r#""verify_outgoing": true"#, format!("verify_outgoing: {authorities}")),
        (
            r#""tls": {"internal_rpc": {"verify_server_hostname": true}}"#,
            format!("tls.internal_rpc.verify_server_hostname: {authorities}"),
        ),
    ] {
        let text = load_error(&format!("{{\n{keys}}}"));
        assert_eq!(text, format!("c.json:2: {expected}"));
    }
}

#[test]
fn unusable_certificate_files_are_named_in_error() {
    let directory = certificates();
    let missing = r#"{"cert_file": "D/c.pem", "key_file": "D/nowhere.pem"}"#;
    let text = read_in(&directory, missing).unwrap_err().to_string();
    let expected = format!("config: cannot read key {}/nowhere.pem: ", directory.0.display());
    assert!(text.starts_with(&expected), "{text}");

    directory.write("other.pem", &KeyPair::generate().unwrap().serialize_pem());
    let other = r#"{"server": false, "cert_file": "D/c.pem", "key_file": "D/other.pem"}"#;
    let text = read_in(&directory, other).unwrap_err().to_string();
    let path = directory.0.display();
    let expected =
        format!("config: key {path}/other.pem does not belong to certificate {path}/c.pem");
    assert_eq!(text, expected);
}

#[test]
fn certificates_and_handshake_timeout_need_restart() {
    let directory = certificates();
    let before = read("{}").unwrap().restart_keys;
    // The two connection limits can be reloaded, so only the other settings need a restart.
    let text = r#"{"limits": {"rpc_max_conns_per_client": 7, "http_max_conns_per_client": 7,
            "rpc_handshake_timeout": "1s"},
        "tls": {"defaults": {"cert_file": "D/c.pem", "key_file": "D/k.pem"}}}"#;
    let after = read_in(&directory, text).unwrap().restart_keys;
    let expected =
        ["limits.rpc_handshake_timeout", "tls.defaults.cert_file", "tls.defaults.key_file"];
    assert_eq!(before.needing_restart(&after), expected);
}

#[test]
fn readable_key_and_unverified_server_name_get_warnings() {
    let directory = certificates();
    set_mode(&directory.0, 0o755);
    let certificate = directory.0.join("c.pem");
    let key = directory.0.join("k.pem");
    for (verifies_name, key_mode, expected) in [
        (true, 0o600, None),
        (false, 0o600, Some("without verify_server_hostname")),
        (true, 0o644, Some("holds this agent's TLS private key")),
    ] {
        set_mode(&key, key_mode);
        let settings = serde_json::json!({"ca_file": certificate, "cert_file": certificate,
            "key_file": key, "verify_incoming": true, "verify_server_hostname": verifies_name});
        let warnings = read(&settings.to_string()).unwrap().warnings;

        match expected {
            Some(part) => {
                assert!(warnings.len() == 1 && warnings[0].contains(part), "{warnings:?}");
            }
            None => assert!(warnings.is_empty(), "{warnings:?}"),
        }
    }
}

/// Returns the configuration of a server that binds to `bind`, and advertises `lan` and `wan`. Both
/// count as addresses of its machine.
fn with_source_addresses(bind: &str, lan: IpAddr, wan: IpAddr) -> Config {
    let mut config = read("{}").unwrap();
    config.identity.server_address.set_ip(lan);
    config.identity.wan_address = wan;
    crate::assemble::set_source_addresses(&mut config, bind.parse().unwrap(), &[lan, wan]);
    config
}

#[test]
fn with_ipv6_raft_connects_from_the_lan_address_and_wan_calls_from_the_wan_address() {
    let lan = "fd00::1".parse().unwrap();
    let wan = "2001:db8::1".parse().unwrap();
    let config = with_source_addresses("::", lan, wan);
    assert_eq!(config.rpc_pool.source, Some(lan));
    assert_eq!(config.raft.source, Some(lan));
    assert_eq!(config.wan_rpc_pool.source, Some(wan));
}

#[test]
fn with_ipv4_raft_leaves_its_source_address_to_the_routes() {
    let lan = IpAddr::from([10, 0, 0, 1]);
    let config = with_source_addresses("10.0.0.1", lan, [192, 0, 2, 1].into());
    assert_eq!(config.rpc_pool.source, Some(lan));
    assert_eq!(config.raft.source, None);
    // A specific bind address is the source of WAN calls too.
    assert_eq!(config.wan_rpc_pool.source, Some(lan));
}
