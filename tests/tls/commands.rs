//! `herald tls ca create` and `herald tls cert create`.

use std::os::unix::fs::PermissionsExt as _;

use super::*;
use crate::interop::agents::consul;

impl Pki {
    /// Returns the name and content of every file.
    fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(self.path()).unwrap() {
            let path = entry.unwrap().path();
            let content = std::fs::read(&path).unwrap();
            files.push((path, content));
        }
        files.sort();
        files
    }

    /// Returns whether OpenSSL accepts the certificate `stem` with these `options`.
    async fn openssl_accepts(&self, stem: &str, options: &str) -> bool {
        let arguments = format!("verify -x509_strict -CAfile {CA}.pem {options} {stem}.pem");
        self.run_program("openssl", &arguments).await.code == 0
    }
}

#[tokio::test]
async fn files_are_numbered_and_only_the_owner_reads_the_keys() {
    let pki = Pki::empty();
    let saved = |stem| format!("==> Saved {stem}.pem\n==> Saved {stem}-key.pem\n");
    pki.run("ca create").await.assert_output(0, &saved(CA), "");

    let using = format!("==> Using {CA}.pem and {CA}-key.pem\n");
    for stem in [SERVER, "dc1-server-consul-1"] {
        let finished = pki.run("cert create -server").await;
        finished.assert_output(0, &format!("{using}{}", saved(stem)), "");
    }

    for stem in [CA, SERVER] {
        let mode = pki.key(stem).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    // By default, the CA is valid for 1,825 days.
    let outlives = pki.run("cert create -cli -days 2000").await;
    assert!(outlives.err.starts_with("The CA expires before"), "{outlives:?}");
}

#[tokio::test]
async fn invalid_request_changes_no_file() {
    let pki = Pki::new().await;
    let other = Pki::new().await;
    // Of the CA for the domain `half`, only the key exists. It must not be overwritten.
    pki.directory.write("half-agent-ca-key.pem", "kept");
    let other_key = format!("cert create -server -key {}", other.key(CA).display());
    let before = pki.files();

    for (arguments, expected) in [
        ("ca create", "consul-agent-ca.pem already exists."),
        ("ca create -domain half", "half-agent-ca-key.pem already exists."),
        ("ca create -domain x -days 0", "from 1 to 36500"),
        ("ca create -domain x -additional-name-constraint y", "needs -name-constraint"),
        ("ca create -domain ../x", "-domain"),
        ("cert create", "Please provide either -server, -client, or -cli"),
        ("cert create -server -client", "Please provide either"),
        ("cert create -client -node n", "-node requires -server"),
        ("cert create -server -dc a/b", "-dc"),
        ("cert create -server -additional-dnsname 10.0.0.1", "-additional-ipaddress"),
        ("cert create -server -additional-dnsname a..b", "expected a host name"),
        ("cert create -server -domain x", "`herald tls ca create` creates a CA"),
        ("cert create -server -ca dc1-cli-consul-0.pem", "is not the certificate of a CA"),
        ("cert create -server -key consul-agent-ca.pem", "contains no key"),
        (&other_key, "does not belong to the certificate"),
    ] {
        let Finished { code, out, err } = pki.run(arguments).await;
        assert!(code == 1 && out.is_empty() && err.contains(expected), "{arguments}: {out}{err}");
    }

    assert!(pki.files() == before);
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn certificate_is_valid_only_for_its_role_and_names() {
    let pki = Pki::new().await;
    let names = "-node n -additional-dnsname *.Example.com. -additional-ipaddress fd00::1";
    pki.create(&format!("cert create -server -dc dc2 {names}")).await;
    let other = "dc2-server-consul-0";

    // Columns: the certificate, the options of `openssl verify`, and whether OpenSSL accepts it.
    for (stem, options, expected) in [
        (SERVER, "-purpose sslserver -verify_hostname server.dc1.consul", true),
        (SERVER, "-purpose sslclient -verify_ip 127.0.0.1", true),
        (SERVER, "-verify_hostname server.dc2.consul", false),
        (CLIENT, "-purpose sslserver -verify_hostname client.dc1.consul", true),
        (CLIENT, "-verify_hostname server.dc1.consul", false),
        (CLI, "-purpose sslclient", true),
        (CLI, "-purpose sslserver", false),
        (other, "-verify_hostname n.server.dc2.consul -verify_ip fd00::1", true),
        (other, "-verify_hostname a.example.com", true),
    ] {
        assert_eq!(pki.openssl_accepts(stem, options).await, expected, "{stem} {options}");
    }
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn constrained_ca_vouches_only_for_its_domains() {
    let pki = Pki::empty();
    pki.create("ca create -name-constraint -additional-name-constraint example.com").await;
    pki.create("cert create -server -additional-dnsname a.example.com").await;
    pki.create("cert create -client -additional-dnsname a.example.org").await;
    // The server's additional name is in `example.com`, and the client's is not.
    assert!(pki.openssl_accepts(SERVER, "").await);
    assert!(!pki.openssl_accepts(CLIENT, "").await);
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn ca_may_have_any_common_type_of_key() {
    for key in ["rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-384", "ed25519"] {
        let pki = Pki::empty();
        let arguments = format!(
            "req -x509 -nodes -days 400 -subj /O=test/CN=ca -addext keyUsage=keyCertSign \
             -newkey {key} -keyout {CA}-key.pem -out {CA}.pem"
        );
        assert_eq!(pki.run_program("openssl", &arguments).await.code, 0);
        pki.create("cert create -server").await;
        assert!(pki.openssl_accepts(SERVER, "").await, "{key}");
    }
}

#[tokio::test]
#[ignore = "needs Consul and OpenSSL"]
async fn herald_and_consul_sign_with_the_ca_of_the_other() {
    let herald = program().to_owned();
    let consul = consul();
    for (creator, signer) in [(&herald, &consul), (&consul, &herald)] {
        let pki = Pki::empty();
        for (program, arguments) in
            [(creator, "tls ca create"), (signer, "tls cert create -server")]
        {
            let finished = pki.run_program(program, arguments).await;
            assert_eq!(finished.code, 0, "{finished:?}");
        }
        assert!(pki.openssl_accepts(SERVER, "-verify_hostname server.dc1.consul").await);
    }
}
