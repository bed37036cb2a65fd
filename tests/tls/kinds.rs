//! The kinds of certificates that Consul accepts, created by OpenSSL. Each either works, or is
//! refused with the reason before an agent starts.

use herald_testkit::Process;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::interop::agents::consul;
use crate::support::loopback;

/// Shell functions that create keys and certificates. Each takes the stem of its files first.
///
/// - `ec STEM CURVE` and `rsa STEM BITS` create a key.
/// - `root STEM` creates a self-signed certificate.
/// - `sign STEM ISSUER EXTENSIONS` creates a certificate that `ISSUER` has signed.
///
/// `root` and `sign` use an existing key, or create one on the curve P-256, and pass further
/// arguments to OpenSSL. `$NAME` is the extension with a server's name, and `$CA` is the extension
/// that marks a certificate as a CA.
const FUNCTIONS: &str = r#"
set -e
NAME=subjectAltName=DNS:server.dc1.consul
CA=basicConstraints=critical,CA:TRUE
ec() { openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:$2 -out $1-key.pem; }
rsa() { openssl genrsa -traditional -out $1-key.pem $2; }
root() {
    stem=$1; shift
    [ -f $stem-key.pem ] || ec $stem P-256
    openssl req -x509 -key $stem-key.pem -subj /CN=$stem -out $stem.pem "$@"
}
sign() {
    stem=$1 issuer=$2 extensions=$3; shift 3
    [ -f $stem-key.pem ] || ec $stem P-256
    printf '%s\n' $extensions > $stem.ext
    openssl req -new -key $stem-key.pem -subj /CN=$stem | openssl x509 -req -CA $issuer.pem \
        -CAkey $issuer-key.pem ${extensions:+-extfile $stem.ext} -out $stem.pem "$@"
}
"#;

/// Scripts that create `ca.pem`, `own.pem` and `own-key.pem`, with which a server works.
const WORKING: [&str; 16] = [
    "root own -addext $NAME; cp own.pem ca.pem",
    r#"root ca; sign own ca "$NAME $CA""#,
    "ec ca P-521; root ca; ec own P-521; sign own ca $NAME",
    "ec ca P-521; root ca; sign own ca $NAME -sha384",
    "ec ca P-521; root ca; sign own ca $NAME -sha512",
    "root ca; sign own ca $NAME -sha512",
    "ec ca P-384; root ca; ec own P-384; sign own ca $NAME -sha512",
    "root ca; openssl ecparam -genkey -name secp521r1 -out own-key.pem; sign own ca $NAME",
    "root ca; openssl genpkey -algorithm ed25519 -out own-key.pem; sign own ca $NAME",
    "rsa own 2048; cp own-key.pem ca-key.pem; root ca; sign own ca $NAME -sha512",
    "openssl genpkey -algorithm RSA -out own-key.pem; cp own-key.pem ca-key.pem; root ca
     sign own ca $NAME -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest",
    r#"root ca; sign own ca "$NAME extendedKeyUsage=anyExtendedKeyUsage""#,
    "root ca; sign own ca 'subjectAltName=DNS:*.dc1.consul'",
    "root ca; sign a ca $CA; sign b a $CA; sign own b $NAME; cat ca.pem a.pem b.pem >> own.pem",
    "root above; sign ca above $CA; sign own ca $NAME",
    r#"root ca -addext "nameConstraints=critical,permitted;DNS:.consul"; sign own ca "$NAME $CA""#,
];

/// Scripts that create the same files as [`WORKING`], but ones that a server refuses. Each is
/// paired with a part of the expected error.
const REFUSED: [(&str, &str); 18] = [
    (
        r#"root ca; sign a ca "$CA keyUsage=digitalSignature"; sign own a $NAME; cat a.pem >> own.pem"#,
        "is not a CA",
    ),
    ("root above; sign ca above $NAME; sign own ca $NAME", "is not a CA"),
    ("root ca; root other; sign own other $NAME", "its CA must be in ca_file"),
    ("root ca; root own -addext $NAME", "an authority that is not trusted"),
    ("root ca; sign a ca $CA; sign own a $NAME", "intermediate CAs must follow it"),
    (r#"root ca; sign own ca "$NAME $CA"; rm ca-key.pem; root ca"#, "another CA of the same name"),
    ("root ca; sign own ca ''", "it has no subject alternative names"),
    (
        "root ca; sign own ca subjectAltName=DNS:a.example,IP:10.0.0.1",
        r#"only for ["a.example", "10.0.0.1"]"#,
    ),
    (r#"root ca; sign own ca "$NAME extendedKeyUsage=serverAuth""#, "lacks clientAuth"),
    (r#"root ca; sign own ca "$NAME extendedKeyUsage=clientAuth""#, "lacks serverAuth"),
    ("root ca; sign own ca $NAME -sha1", "such as SHA-1"),
    ("root ca; rsa own 1024; sign own ca $NAME", "is not RSA with 2048, 3072 or 4096 bits"),
    ("rsa ca 1024; root ca; sign own ca $NAME", "fewer than 2048 bits"),
    (r#"root ca; sign own ca "$NAME 1.2.3.4=critical,ASN1:NULL""#, "critical extension"),
    (
        r#"root ca -addext "nameConstraints=permitted;DNS:example.com"; sign own ca "$NAME $CA""#,
        "name constraints",
    ),
    ("root ca; sign a ca $NAME; sign own a $NAME; cat a.pem >> own.pem", "is not a CA"),
    (
        "root ca; sign a ca $CA,pathlen:0; sign b a $CA; sign own b $NAME; cat b.pem a.pem >> own.pem",
        "path length",
    ),
    (
        "root ca; sign own ca $NAME; openssl pkey -in own-key.pem -aes128 -passout pass:x -out k; mv k own-key.pem",
        "no unencrypted key",
    ),
];

impl Pki {
    /// Creates the files of `script`, which may call the [`FUNCTIONS`].
    async fn from_script(script: &str) -> Self {
        let pki = Self::empty();
        let mut shell = command("sh".as_ref(), &["-c", &format!("{FUNCTIONS}{script}")]);
        shell.current_dir(pki.path());
        let finished = finish(shell).await;
        assert_eq!(finished.code, 0, "{script}: {}", finished.err);
        pki
    }

    /// Like [`Pki::settings`], with the CAs in `ca.pem`.
    fn script_settings(&self, stem: &str, more: Value) -> Value {
        let mut settings = self.settings(stem, more);
        settings["ca_file"] = json!(self.pem("ca"));
        settings
    }

    /// Writes the configuration of a server with mutual TLS, and returns its path.
    fn server_file(&self) -> String {
        let mut settings = self.script_settings("own", mutual());
        settings["server"] = json!(true);
        settings["bind_addr"] = json!("127.0.0.1");
        settings["data_dir"] = json!(self.path().join("data"));
        let path = self.directory.write("server.json", &settings.to_string());
        path.display().to_string()
    }

    /// Starts an HTTPS server with the certificate `stem`. Returns it and its URL.
    async fn openssl_server(&self, stem: &str, options: &str) -> (Process, String) {
        let arguments = format!(
            "s_server -www -accept 127.0.0.1:0 -cert {stem}.pem -key {stem}-key.pem {options}"
        );
        let mut command = herald_testkit::command("openssl");
        command.args(arguments.split_whitespace()).current_dir(self.path());
        let log = self.path().join(format!("{:x}.log", rand::random::<u64>()));
        let process = Process::start(command, &log).unwrap();
        wait_until(async || listening_url(&process.log()).is_some()).await;
        let url = listening_url(&process.log()).unwrap();
        (process, url)
    }
}

/// Returns the URL of `openssl s_server`, once its log has the whole line `ACCEPT address`.
fn listening_url(log: &str) -> Option<String> {
    let (_, rest) = log.split_once("ACCEPT ")?;
    let (address, _) = rest.split_once('\n')?;
    Some(format!("https://{address}/"))
}

/// Connects two servers that both have the certificate `own`, with every verification.
async fn handshake(pki: &Pki) -> io::Result<()> {
    let config = TlsConfig {
        ca_file: Some(pki.pem("ca")),
        cert_file: Some(pki.pem("own")),
        key_file: Some(pki.key("own")),
        verify_incoming: true,
        verify_server_hostname: true,
        ..TlsConfig::default()
    };
    let tls = Tls::load(&config, "server.dc1.consul").map_err(io::Error::other)?;

    let (server_io, client_io) = tokio::io::duplex(65_536);
    let (mut server, mut client) = tokio::try_join!(tls.accept(server_io), tls.connect(client_io))?;
    tls.verify_peer_is_server(&server)?;
    // Send one byte, to show that both sides consider the connection established.
    server.write_u8(1).await?;
    server.flush().await?;
    client.read_u8().await?;
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn what_validate_accepts_passes_a_handshake() {
    for script in WORKING {
        let pki = Pki::from_script(script).await;
        let finished = herald(&["validate", &pki.server_file()]).await;
        assert_eq!(finished.code, 0, "{script}: {}", finished.err);
        assert!(!finished.err.contains("would reject"), "{script}: {}", finished.err);
        let result = handshake(&pki).await;
        assert!(result.is_ok(), "{script}: {result:?}");
    }
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn validate_explains_what_fails_a_handshake() {
    for (script, reason) in REFUSED {
        let pki = Pki::from_script(script).await;
        let finished = herald(&["validate", &pki.server_file()]).await;
        assert!(finished.code == 1 && finished.err.contains(reason), "{script}: {finished:?}");
        assert!(handshake(&pki).await.is_err(), "{script}");
    }
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn agents_with_unusual_certificates_form_a_cluster() {
    let pki = Pki::from_script(
        r#"root s1 -addext $NAME; ec ca P-521; root ca; sign s2 ca "$NAME $CA" -sha512
           sign old ca ''; cat s1.pem >> ca.pem"#,
    )
    .await;
    let flag = |stem| pki.config_flag(stem, &pki.script_settings(stem, mutual()));
    let mut cluster = TestCluster::empty();
    cluster.add(1, &["-bootstrap-expect=2", &flag("s1")]);
    cluster.add(2, &["-bootstrap-expect=2", &flag("s2")]);

    // `old` was signed without extensions, which makes it a certificate of X.509 version 1.
    wait_for_write(&cluster.client_with("c", CLIENT_HOST, &[&flag("old")])).await;
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn key_on_p521_signs_for_auto_encrypt_and_for_openssl() {
    let pki = Pki::from_script("root ca; ec own P-521; sign own ca $NAME").await;
    let mut settings = pki.script_settings("own", mutual());
    settings["auto_encrypt"] = json!({"allow_tls": true});
    settings["ports"] = json!({"https": HTTPS_PORT});
    let cluster = TestCluster::start_with(1, &[&pki.config_flag("s", &settings)]).await;

    let client = json!({"ca_file": pki.pem("ca"), "auto_encrypt": {"tls": true}});
    wait_for_write(&cluster.client_with("c", CLIENT_HOST, &[&pki.config_flag("c", &client)])).await;

    for version in ["-tls1_2", "-tls1_3"] {
        let arguments = format!(
            "s_client -connect {}:{HTTPS_PORT} {version} -groups P-521 -verify_return_error \
             -CAfile ca.pem -cert own.pem -key own-key.pem",
            cluster.servers[0].client
        );
        let finished = pki.run_program("openssl", &arguments).await;
        assert_eq!(finished.code, 0, "{version}: {}", finished.err);
    }
}

/// The options of an `openssl s_server` that has no cipher suite in common with herald, but has one
/// in common with Consul.
const ONLY_CBC: &str = "-tls1_2 -cipher ECDHE-ECDSA-AES128-SHA";

fn https_check(name: &str, url: &str) -> Value {
    json!({"name": name, "http": url, "interval": "1s", "tls_skip_verify": true})
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn check_that_skips_verification_accepts_any_certificate() {
    let pki = Pki::from_script(
        "root ca; sign old ca ''; ec large P-521; root large; sign odd ca 1.2.3.4=critical,ASN1:NULL
         rsa weak 1024; root weak",
    )
    .await;
    let cluster = TestCluster::start(1).await;
    let agent = &cluster.servers[0];
    // Columns: the server's certificate, its options, and a part of the check's output. `old` has
    // X.509 version 1, `large` a P-521 key, `odd` an unknown critical extension, and `weak` a short
    // RSA key.
    let cases = [
        ("old", "-tls1_2", "200 ok"),
        ("old", "-tls1_3", "200 ok"),
        ("large", "-tls1_2", "200 ok"),
        ("large", "-tls1_3", "200 ok"),
        ("odd", "-tls1_2", "200 ok"),
        ("odd", "-tls1_3", "200 ok"),
        ("old", ONLY_CBC, "no cipher suite in common"),
        ("old", "-tls1_1 -cipher ALL:@SECLEVEL=0", "no version of TLS in common"),
        ("weak", "-cipher ALL:@SECLEVEL=0", "RSA key of fewer than 2048 bits"),
    ];

    // Dropping a process would stop its server.
    let mut processes = Vec::new();
    for (number, (stem, options, _)) in cases.iter().enumerate() {
        let (process, url) = pki.openssl_server(stem, options).await;
        processes.push(process);
        let check = https_check(&number.to_string(), &url);
        agent.put("/v1/agent/check/register", &check).await.unwrap();
    }

    for (number, (stem, options, expected)) in cases.iter().enumerate() {
        let output = async || {
            let checks = agent.get("/v1/agent/checks").await.unwrap();
            checks[number.to_string()]["Output"].as_str().unwrap().to_owned()
        };
        wait_until(async || !output().await.is_empty()).await;
        let output = output().await;
        assert!(output.contains(expected), "{stem} {options}: {output}");
    }
}

#[tokio::test]
#[ignore = "needs Consul and OpenSSL"]
async fn migrate_check_tries_the_checks_and_the_certificate() {
    let pki = Pki::from_script("root ca; sign own ca $NAME; root other").await;
    let (_modern, modern_url) = pki.openssl_server("own", "").await;
    let (_outdated, outdated_url) = pki.openssl_server("own", ONLY_CBC).await;

    let ip = loopback(1);
    let settings = json!({"server": true, "bootstrap": true, "bind_addr": ip, "client_addr": ip,
        "data_dir": pki.path().join("consul"), "performance": {"raft_multiplier": 1},
        "disable_update_check": true,
        "checks": [https_check("modern", &modern_url), https_check("outdated", &outdated_url)]});
    let file = pki.directory.write("consul.json", &settings.to_string());
    let mut consul_command = herald_testkit::command(consul());
    consul_command.args(["agent", "-config-file"]).arg(&file);
    let agent = Process::start(consul_command, &pki.path().join("consul.log")).unwrap();
    wait_until(async || agent.log().contains("Synced node info")).await;

    let check = https_check("registered", &outdated_url).to_string();
    let reply =
        crate::support::http::put((ip, 8500).into(), "/v1/agent/check/register", &check).await;
    assert_eq!(reply.status, 200, "{}", reply.text());

    let address = format!("-http-addr={ip}:8500");
    let finished = herald(&["migrate", "check", &address, file.to_str().unwrap()]).await;
    // The exit code 2 means that something needs a look. Only the check `modern` works with herald.
    assert_eq!(finished.code, 2, "{finished:?}");
    assert!(finished.out.contains("1 of 3 checks with TLS work"), "{finished:?}");
    for name in ["consul.json:1", "the check registered"] {
        let is_warning =
            |line: &str| line.contains(name) && line.contains("no cipher suite in common");
        assert!(finished.out.lines().any(is_warning), "{name}: {finished:?}");
    }

    // Now `ca.pem` has not signed `own.pem`. The exit code 3 means that something must be changed
    // first.
    std::fs::copy(pki.pem("other"), pki.pem("ca")).unwrap();
    let finished = herald(&["migrate", "check", &address, &pki.server_file()]).await;
    assert!(finished.code == 3 && finished.out.contains("peers would reject"), "{finished:?}");
}
