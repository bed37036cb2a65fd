//! Tests of TLS handshakes over in-memory connections with test CAs, and of loading TLS settings.
//! The numbers from `2_000` to `4_000` are years: a certificate that ends in `2_001` has expired,
//! and one that ends in `3_000` or later has not.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// The name that a server's certificate must have with `verify_server_hostname`.
const NAME: &str = "server.dc1.consul";

/// Buffer size of an in-memory connection, per direction.
const PIPE_BUFFER_BYTES: usize = 65_536;

/// A temporary directory, removed on drop.
struct Directory(PathBuf);

impl Directory {
    fn new() -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("herald-rpc-tls-{}-{number}", std::process::id());
        let path = std::env::temp_dir().join(name);
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.join(name);
        fs::write(&path, text).unwrap();
        path
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

/// A test certificate authority.
struct Authority {
    directory: Directory,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    fn new(name: &str) -> Self {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let issuer = CertifiedIssuer::self_signed(parameters, key).unwrap();
        let directory = Directory::new();
        directory.write("ca.pem", &issuer.pem());
        Self { directory, issuer }
    }

    fn file(&self) -> PathBuf {
        self.directory.0.join("ca.pem")
    }

    /// Issues a certificate for `name` that is valid from the year `from` to the year `to`. Returns
    /// settings that contain only this certificate and its key.
    fn sign_for(&self, name: &str, [from, to]: [i32; 2]) -> TlsConfig {
        let key = KeyPair::generate().unwrap();
        let mut parameters = CertificateParams::new([name.to_owned()]).unwrap();
        parameters.not_before = rcgen::date_time_ymd(from, 1, 1);
        parameters.not_after = rcgen::date_time_ymd(to, 1, 1);
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        let write = |extension: &str, text: &str| {
            self.directory.write(&format!("{name}.{extension}"), text)
        };
        TlsConfig {
            cert_file: Some(write("pem", &certificate.pem())),
            key_file: Some(write("key", &key.serialize_pem())),
            ..TlsConfig::default()
        }
    }

    /// Issues a currently valid certificate for `name`, and returns settings that use it.
    fn sign(&self, name: &str) -> TlsConfig {
        self.sign_for(name, [2_000, 4_000])
    }

    /// Returns the settings of a client that trusts this CA.
    fn trusting_client(&self) -> TlsConfig {
        TlsConfig { ca_file: Some(self.file()), verify_outgoing: true, ..TlsConfig::default() }
    }
}

fn load(config: &TlsConfig) -> Tls {
    Tls::load(config, NAME).unwrap()
}

fn load_error(config: &TlsConfig) -> String {
    Tls::load(config, NAME).unwrap_err().to_string()
}

/// Performs a handshake and sends a byte each way. Returns the server's and the client's result.
async fn handshake(server: &TlsConfig, client: &TlsConfig) -> [io::Result<()>; 2] {
    let server = load(server);
    let client = load(client);
    let (server_io, client_io) = tokio::io::duplex(PIPE_BUFFER_BYTES);
    let serve = async {
        let mut stream = server.accept(server_io).await?;
        let byte = stream.read_u8().await?;
        stream.write_u8(byte).await?;
        stream.flush().await
    };
    let request = async {
        let mut stream = client.connect(client_io).await?;
        let any_byte = 4;
        stream.write_u8(any_byte).await?;
        stream.flush().await?;
        assert_eq!(stream.read_u8().await?, any_byte);
        Ok(())
    };
    let (at_server, at_client): (io::Result<()>, io::Result<()>) = tokio::join!(serve, request);
    [at_server, at_client]
}

#[track_caller]
fn assert_both_ok(results: &[io::Result<()>; 2]) {
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

#[tokio::test]
async fn without_verification_any_peer_is_accepted() {
    let authority = Authority::new("a");
    let server = authority.sign("anything");
    assert!(server.accepts_tls() && !TlsConfig::default().accepts_tls());
    assert_both_ok(&handshake(&server, &TlsConfig::default()).await);
}

#[tokio::test]
async fn verify_outgoing_checks_ca_but_not_name() {
    let own_ca = Authority::new("own");
    let other_ca = Authority::new("foreign");
    let server = own_ca.sign("10.0.0.1");
    assert_both_ok(&handshake(&server, &own_ca.trusting_client()).await);

    let [_, client] = handshake(&server, &other_ca.trusting_client()).await;
    let expected = "certificate is signed by an authority that is not trusted here";
    assert_eq!(client.unwrap_err().to_string(), expected);
}

#[tokio::test]
async fn verify_server_hostname_checks_name() {
    let authority = Authority::new("a");
    let strict = TlsConfig {
        verify_outgoing: false,
        verify_server_hostname: true,
        ..authority.trusting_client()
    };
    assert!(strict.verifies_servers());
    assert_both_ok(&handshake(&authority.sign(NAME), &strict).await);

    let [_, client] = handshake(&authority.sign("server.dc2.consul"), &strict).await;
    let reason = client.unwrap_err().to_string();
    assert!(reason.contains("not valid for name"), "{reason}");

    let [_, client] = handshake(&authority.sign("client.dc1.consul"), &strict).await;
    assert!(client.is_err());
}

#[tokio::test]
async fn verify_incoming_requires_client_certificate_from_ca() {
    let own_ca = Authority::new("own");
    let other_ca = Authority::new("foreign");
    let server =
        TlsConfig { ca_file: Some(own_ca.file()), verify_incoming: true, ..own_ca.sign(NAME) };
    assert_both_ok(&handshake(&server, &own_ca.sign("client")).await);

    let [server_result, client] = handshake(&server, &TlsConfig::default()).await;
    assert!(server_result.unwrap_err().to_string().contains("no certificates"));
    assert!(client.is_err());

    let [server_result, client] = handshake(&server, &other_ca.sign("client")).await;
    let expected = "certificate is signed by an authority that is not trusted here";
    assert_eq!(server_result.unwrap_err().to_string(), expected);
    assert!(client.is_err());
}

#[tokio::test]
async fn client_is_verified_only_with_verify_incoming() {
    let authority = Authority::new("a");
    let permissive = authority.sign(NAME);
    let strict =
        TlsConfig { ca_file: Some(authority.file()), verify_incoming: true, ..permissive.clone() };
    let client_config = authority.sign("client");

    for (server_config, expected) in [(permissive, false), (strict, true)] {
        let server = load(&server_config);
        let client = load(&client_config);
        let (server_io, client_io) = tokio::io::duplex(PIPE_BUFFER_BYTES);
        let (accepted, connected) =
            tokio::join!(server.accept(server_io), client.connect(client_io));
        connected.unwrap();
        assert_eq!(server.is_verified(&accepted.unwrap()), expected);
    }
}

#[tokio::test]
async fn expired_certificate_is_rejected() {
    let authority = Authority::new("a");
    let expired = authority.sign_for("old", [2_000, 2_001]);
    let [_, client] = handshake(&expired, &authority.trusting_client()).await;
    let reason = client.unwrap_err().to_string();
    assert!(reason.contains("certificate expired"), "{reason}");
}

/// Returns the content of a CA's certificate that is valid from the year 2000 to the year `to`.
fn ca_parameters(name: &str, to: i32) -> CertificateParams {
    let mut parameters = CertificateParams::new([NAME.to_owned()]).unwrap();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before = rcgen::date_time_ymd(2_000, 1, 1);
    parameters.not_after = rcgen::date_time_ymd(to, 1, 1);
    parameters
}

fn start_of(year: i32) -> i64 {
    rcgen::date_time_ymd(year, 1, 1).unix_timestamp()
}

/// Writes the files of a server, and returns settings with every verification.
fn strict_server(directory: &Directory, chain: &str, key: &KeyPair, ca: &str) -> TlsConfig {
    TlsConfig {
        cert_file: Some(directory.write("own.pem", chain)),
        key_file: Some(directory.write("own.key", &key.serialize_pem())),
        ca_file: Some(directory.write("trusted.pem", ca)),
        verify_incoming: true,
        verify_server_hostname: true,
        ..TlsConfig::default()
    }
}

#[tokio::test]
async fn certificate_of_a_ca_is_verified_like_any_other() {
    let authority = Authority::new("a");
    let impostor = Authority::new("a");
    let directory = Directory::new();
    let key = KeyPair::generate().unwrap();
    let server = |issuer: &Authority, parameters: CertificateParams| {
        let chain = parameters.signed_by(&key, &issuer.issuer).unwrap().pem();
        strict_server(&directory, &chain, &key, &authority.issuer.pem())
    };

    let valid = server(&authority, ca_parameters("own", 4_000));
    assert_both_ok(&handshake(&valid, &valid).await);

    // A server whose certificate is a CA's must not delegate: its clients could present their
    // certificates as signed by an intermediate CA.
    let delegating = TlsConfig { accepts_delegated: true, ..valid };
    assert!(load_error(&delegating).contains("neither a CA nor in ca_file"));

    let mut nameless = ca_parameters("own", 4_000);
    nameless.subject_alt_names.clear();
    for (issuer, parameters, reason) in [
        (&impostor, ca_parameters("own", 4_000), "does not verify"),
        (&authority, ca_parameters("own", 2_001), "certificate expired"),
        (&authority, nameless, "not valid for name"),
    ] {
        let config = server(issuer, parameters);
        let [_, client] = handshake(&config, &config).await;
        assert!(client.as_ref().unwrap_err().to_string().contains(reason), "{client:?}");
    }
}

#[tokio::test]
async fn only_the_certificates_that_a_peer_needs_can_expire() {
    let [root_key, middle_key, key] = [(); 3].map(|()| KeyPair::generate().unwrap());
    let root = |to| ca_parameters("root", to).self_signed(&root_key).unwrap().pem();
    let root_issuer = rcgen::Issuer::new(ca_parameters("root", 4_000), &root_key);
    let middle = |to| {
        let signed = ca_parameters("middle", to).signed_by(&middle_key, &root_issuer);
        signed.unwrap().pem()
    };
    let middle_issuer = rcgen::Issuer::new(ca_parameters("middle", 4_000), &middle_key);
    let parameters = CertificateParams::new([NAME.to_owned()]).unwrap();
    let own = parameters.signed_by(&key, &middle_issuer).unwrap().pem();
    let directory = Directory::new();
    let server = |intermediates: &[String], authorities: &[String]| {
        let chain = own.clone() + &intermediates.concat();
        strict_server(&directory, &chain, &key, &authorities.concat())
    };

    // The chain and the CA file both have expired copies, which a peer would not use. The last CA
    // has the root's name and lasts longer, but does not count because it has another key.
    let config = server(
        &[middle(2_001), root(2_001), middle(3_000)],
        &[root(2_001), middle(2_001), root(3_500), Authority::new("root").issuer.pem()],
    );
    let tls = load(&config);
    assert!(tls.flaw().is_none());
    assert_eq!(tls.expiry(), Some(start_of(3_000)));
    assert_eq!(tls.authority_expiry(), Some(start_of(3_500)));
    assert_both_ok(&handshake(&config, &config).await);

    for (middle_expiry, root_expiry) in [(2_001, 3_500), (3_000, 2_001)] {
        let config = server(&[middle(middle_expiry)], &[root(root_expiry)]);
        let tls = load(&config);
        assert_eq!(tls.flaw().unwrap().severity, Severity::OutOfDate);
        assert_eq!(tls.expiry(), Some(start_of(middle_expiry)));
        assert_eq!(tls.authority_expiry(), Some(start_of(root_expiry)));
        let [_, client] = handshake(&config, &config).await;
        let reason = client.unwrap_err().to_string();
        assert!(reason.contains("CA certificate that expired at 2001"), "{reason}");
    }
}

#[test]
fn dates_do_not_hide_a_wrong_name_or_ca() {
    let own = Authority::new("own");
    let foreign = Authority::new("foreign");
    // The certificate has expired, or is not valid yet.
    for years in [[2_000, 2_001], [3_000, 4_000]] {
        for (issuer, name, severity) in [
            (&own, NAME, Severity::OutOfDate),
            (&own, "other", Severity::Fatal),
            (&foreign, NAME, Severity::Fatal),
        ] {
            let config = TlsConfig {
                ca_file: Some(own.file()),
                verify_server_hostname: true,
                ..issuer.sign_for(name, years)
            };

            let flaw = load(&config).flaw().unwrap();

            assert_eq!(flaw.severity, severity, "{flaw}");
        }
    }
}

#[test]
fn listener_may_have_a_foreign_certificate_but_does_not_change_to_one() {
    let own = Authority::new("own");
    let foreign = Authority::new("foreign");
    let directory = Directory::new();
    let config = TlsConfig {
        cert_file: Some(directory.0.join("own.pem")),
        key_file: Some(directory.0.join("own.key")),
        ca_file: Some(directory.write("trusted.pem", &own.issuer.pem())),
        audience: Audience::Programs,
        ..TlsConfig::default()
    };
    let install = |issuer: &Authority, to| {
        let files = issuer.sign_for("web", [2_000, to]);
        fs::copy(files.cert_file.unwrap(), directory.0.join("own.pem")).unwrap();
        fs::copy(files.key_file.unwrap(), directory.0.join("own.key")).unwrap();
    };

    // The issuer and the year of expiry of the certificate in use, the same of its replacement, and
    // whether the renewal is accepted.
    for (old, old_expiry, new, new_expiry, is_accepted) in [
        (&own, 4_000, &foreign, 4_000, false),
        (&own, 4_000, &own, 2_001, false),
        (&foreign, 4_000, &foreign, 2_001, false),
        (&foreign, 4_000, &foreign, 3_000, true),
        (&foreign, 2_001, &foreign, 3_000, true),
        (&own, 2_001, &own, 2_001, true),
    ] {
        install(old, old_expiry);
        let tls = load(&config);
        install(new, new_expiry);
        assert_eq!(tls.read_again().is_ok(), is_accepted, "{old_expiry} {new_expiry}");
    }

    // The listener may stop trusting the CA of its own certificate, if the certificate stays the
    // same.
    install(&own, 4_000);
    let tls = load(&config);
    directory.write("trusted.pem", &foreign.issuer.pem());
    assert!(tls.read_again().is_ok());
}

/// Returns the settings of a client whose certificate is signed with the key of `signer`.
fn delegate(signer: &TlsConfig, name: &str, directory: &Directory) -> TlsConfig {
    let read = |path: &Option<PathBuf>| fs::read_to_string(path.as_ref().unwrap()).unwrap();
    let chain = read(&signer.cert_file);
    let signer_key = read(&signer.key_file);
    let issuer = rcgen::Issuer::from_ca_cert_pem(&chain, KeyPair::from_pem(&signer_key).unwrap());
    let key = KeyPair::generate().unwrap();
    let parameters = CertificateParams::new([name.to_owned()]).unwrap();
    let certificate = parameters.signed_by(&key, &issuer.unwrap()).unwrap();
    TlsConfig {
        cert_file: Some(directory.write("delegated.pem", &(certificate.pem() + &chain))),
        key_file: Some(directory.write("delegated.key", &key.serialize_pem())),
        ..TlsConfig::default()
    }
}

#[tokio::test]
async fn only_a_valid_server_can_sign_for_a_client() {
    // `past` is trusted too. It signs the expired certificate, which in the directory of `own`
    // would overwrite the server's files.
    let [own, other, past] = ["own", "other", "own"].map(Authority::new);
    let roots = own.directory.write("roots.pem", &(own.issuer.pem() + &past.issuer.pem()));
    let server = TlsConfig {
        ca_file: Some(roots),
        verify_incoming: true,
        verify_server_hostname: true,
        accepts_delegated: true,
        ..own.sign(NAME)
    };
    let directory = Directory::new();

    let client = delegate(&server, "client", &directory);
    assert_both_ok(&handshake(&server, &client).await);
    assert_both_ok(&handshake(&server, &own.sign("client")).await);

    let without_setting = TlsConfig { accepts_delegated: false, ..server.clone() };
    assert!(handshake(&without_setting, &client).await[0].is_err());

    // The signers are a client agent, a server of another CA, an expired server, and a certificate
    // that is itself delegated.
    let second_level = Directory::new();
    for signer in [
        own.sign("client"),
        other.sign(NAME),
        past.sign_for(NAME, [2_000, 2_001]),
        delegate(&server, NAME, &second_level),
    ] {
        let client = delegate(&signer, "client", &directory);
        assert!(handshake(&server, &client).await[0].is_err(), "{signer:?}");
    }

    // A delegated certificate is not a server's, even if it has the servers' name.
    let client = load(&delegate(&server, NAME, &directory));
    let server = load(&server);
    let (server_io, client_io) = tokio::io::duplex(PIPE_BUFFER_BYTES);
    let (accepted, _connected) = tokio::join!(server.accept(server_io), client.connect(client_io));
    let accepted = accepted.unwrap();
    assert!(!server.is_verified(&accepted));
    assert!(server.verify_peer_is_server(&accepted).is_err());
}

#[tokio::test]
async fn agent_roots_admit_only_client_agents_and_never_as_servers() {
    // `connect` stands for the CA of Consul's mesh, which signs for client agents and for services.
    let [own, connect] = ["own", "connect"].map(Authority::new);
    // Consul signs any name that an agent asks for, even that of the servers.
    let client = |uri: &str| {
        let key = KeyPair::generate().unwrap();
        let mut parameters = CertificateParams::new([NAME.to_owned()]).unwrap();
        let id = rcgen::SanType::URI(uri.try_into().unwrap());
        parameters.subject_alt_names.push(id);
        let certificate = parameters.signed_by(&key, &connect.issuer).unwrap();
        load(&TlsConfig {
            cert_file: Some(connect.directory.write("c.pem", &certificate.pem())),
            key_file: Some(connect.directory.write("c.key", &key.serialize_pem())),
            ..TlsConfig::default()
        })
    };
    let accept = async |server: &Tls, client: &Tls| {
        let (server_io, client_io) = tokio::io::duplex(PIPE_BUFFER_BYTES);
        let (accepted, _connected) =
            tokio::join!(server.accept(server_io), client.connect(client_io));
        accepted
    };
    let agent = client("spiffe://a.consul/agent/client/dc/dc1/id/c");
    let service = client("spiffe://a.consul/ns/default/dc/dc1/svc/web");

    for verify_server_hostname in [true, false] {
        let server = load(&TlsConfig {
            ca_file: Some(own.file()),
            verify_incoming: true,
            verify_server_hostname,
            accepts_delegated: true,
            ..own.sign(NAME)
        });
        assert!(accept(&server, &agent).await.is_err());

        server.trust_agent_roots(&connect.issuer.pem());
        // The roots outlast a renewal of the files.
        server.read_again().unwrap().apply();
        let accepted = accept(&server, &agent).await.unwrap();
        assert!(!server.is_verified(&accepted));
        assert!(server.verify_peer_is_server(&accepted).is_err());
        assert!(accept(&server, &service).await.is_err());
    }
}

#[tokio::test]
async fn all_files_in_ca_path_are_trusted() {
    let first = Authority::new("first");
    let second = Authority::new("second");
    let directory = Directory::new();
    directory.write("1.pem", &first.issuer.pem());
    directory.write("2.pem", &second.issuer.pem());
    let client = TlsConfig {
        ca_path: Some(directory.0.clone()),
        verify_outgoing: true,
        ..TlsConfig::default()
    };
    for authority in [first, second] {
        assert_both_ok(&handshake(&authority.sign("x"), &client).await);
    }
}

#[tokio::test]
async fn accept_fails_without_certificate() {
    let (server_io, _client_io) = tokio::io::duplex(1_024);
    let error = load(&TlsConfig::default()).accept(server_io).await.unwrap_err();
    assert_eq!(error.to_string(), "no certificate is configured");
}

#[tokio::test]
async fn non_tls_client_is_rejected() {
    let authority = Authority::new("a");
    let (server_io, mut client_io) = tokio::io::duplex(1_024);
    // Arbitrary bytes that are not a TLS record.
    client_io.write_all(&[4, 0, 1, 0, 1, 0, 0]).await.unwrap();
    assert!(load(&authority.sign("x")).accept(server_io).await.is_err());
}

#[test]
fn key_mismatch_error_names_both_files() {
    let authority = Authority::new("a");
    let mut config = authority.sign("one");
    config.key_file = authority.sign("other").key_file;

    let path = authority.directory.0.display();
    let expected = format!("key {path}/other.key does not belong to certificate {path}/one.pem");
    assert_eq!(load_error(&config), expected);
}

#[test]
fn errors_name_missing_or_invalid_files() {
    let authority = Authority::new("a");
    let good = authority.sign("x");
    let path = authority.directory.0.display();
    let empty = authority.directory.write("empty.pem", "nothing\n");
    let broken_pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let broken = authority.directory.write("broken.pem", broken_pem);
    let nowhere = authority.directory.0.join("nowhere");

    // The certificate file is missing, then has no PEM section, then has an invalid certificate.
    let mut config = good.clone();
    config.cert_file = Some(nowhere.clone());
    let text = load_error(&config);
    let expected = format!("cannot read certificate {path}/nowhere: ");
    assert!(text.starts_with(&expected), "{text}");
    config.cert_file = Some(empty.clone());
    let expected = format!("no certificate in {path}/empty.pem");
    assert_eq!(load_error(&config), expected);
    config.cert_file = Some(broken.clone());
    let text = load_error(&config);
    let expected = format!("certificate {path}/broken.pem: ");
    assert!(text.starts_with(&expected), "{text}");

    // The key file has no key.
    config = good;
    config.key_file = Some(empty);
    let text = load_error(&config);
    let expected = format!("cannot read key {path}/empty.pem: ");
    assert!(text.starts_with(&expected), "{text}");

    // The CA file has an invalid certificate, and then the CA directory is missing.
    config = authority.trusting_client();
    config.ca_file = Some(broken);
    let text = load_error(&config);
    let expected = format!("cannot read CA certificates {path}/broken.pem: ");
    assert!(text.starts_with(&expected), "{text}");
    config.ca_file = None;
    config.ca_path = Some(nowhere);
    let text = load_error(&config);
    let expected = format!("cannot read CA directory {path}/nowhere: ");
    assert!(text.starts_with(&expected), "{text}");
}

#[test]
fn incomplete_settings_are_rejected() {
    let authority = Authority::new("a");
    let good = authority.sign("x");
    let error_with_only = |change: fn(&mut TlsConfig)| {
        let mut config = TlsConfig::default();
        change(&mut config);
        load_error(&config)
    };

    let keyless = TlsConfig { key_file: None, ..good.clone() };
    let expected = "cert_file needs key_file: a certificate requires its key";
    assert_eq!(load_error(&keyless), expected);

    let no_certificate = TlsConfig { cert_file: None, ..good.clone() };
    let expected = "key_file needs cert_file: a key requires its certificate";
    assert_eq!(load_error(&no_certificate), expected);

    let expected = "verify_incoming needs cert_file and key_file: a server needs them to accept \
                    TLS";
    assert_eq!(error_with_only(|config| config.verify_incoming = true), expected);

    let no_ca = TlsConfig { verify_incoming: true, ..good };
    let needs_ca = "needs ca_file or ca_path: peers are verified against these CAs";
    assert_eq!(load_error(&no_ca), format!("verify_incoming {needs_ca}"));
    let text = error_with_only(|config| config.verify_outgoing = true);
    assert_eq!(text, format!("verify_outgoing {needs_ca}"));
    let text = error_with_only(|config| config.verify_server_hostname = true);
    assert_eq!(text, format!("verify_server_hostname {needs_ca}"));
}

#[test]
fn server_name_must_be_a_host_name() {
    let config = TlsConfig::default();
    for name in ["server.dc1.consul.", "server.my_dc.example", "server.dc-1.x"] {
        assert!(Tls::load(&config, name).is_ok(), "{name}");
    }
    let error = Tls::load(&config, "server dc1").unwrap_err();
    assert_eq!(error.to_string(), "server name \"server dc1\" is not a host name");
}

#[tokio::test]
async fn peers_need_a_curve_in_common() {
    use rustls::NamedGroup::{X25519, secp384r1};

    use crate::Curves;

    let authority = Authority::new("a");
    let mut server = authority.sign("anything");
    server.curves = Some(Curves(vec![secp384r1]));
    let mut client = TlsConfig::default();
    assert_both_ok(&handshake(&server, &client).await);

    client.curves = Some(Curves(vec![X25519]));
    let [at_server, at_client] = handshake(&server, &client).await;
    assert!(at_server.is_err() && at_client.is_err());
}

#[tokio::test]
async fn agents_agree_on_the_hybrid_group_without_another_round_trip() {
    let authority = Authority::new("a");
    let server = load(&authority.sign("anything"));
    let client = load(&TlsConfig::default());
    let (server_io, client_io) = tokio::io::duplex(PIPE_BUFFER_BYTES);

    let (accepted, _connected) =
        tokio::try_join!(server.accept(server_io), client.connect(client_io)).unwrap();

    let (_, connection) = accepted.get_ref();
    assert_eq!(connection.handshake_kind(), Some(rustls::HandshakeKind::Full));
    let group = connection.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519MLKEM768);
}

#[test]
fn cipher_suites_restrict_only_the_older_version() {
    use crate::CipherSuites;

    let allowed = rustls::CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384;
    let config =
        TlsConfig { cipher_suites: Some(CipherSuites(vec![allowed])), ..TlsConfig::default() };

    let provider = config.provider();
    let suites = &provider.cipher_suites;
    assert!(suites.iter().any(|suite| suite.tls13().is_some()));
    let older = suites.iter().filter(|suite| suite.tls13().is_none());
    let names: Vec<_> = older.map(rustls::SupportedCipherSuite::suite).collect();
    assert_eq!(names, [allowed]);
}
