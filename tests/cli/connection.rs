//! How commands connect to an agent: address, TLS and credentials.

use std::net::SocketAddr;

use herald_testkit::Directory;

use super::{herald, herald_with, run_cli};
use crate::support::agent::TestAgent;
use crate::support::proxy::{Proxy, TestCa};
use crate::support::script::{ScriptedServer, status};

/// Returns the expected output of `herald members` for a test agent, whose node name is always
/// `n1`.
fn members_output(agent: &TestAgent) -> String {
    let address = agent.lan().to_string();
    format!(
        "Node  {:width$}  Status  Type    Build         Protocol  DC   Segment\n\
         n1    {address}  alive   server  herald/{}  2         dc1  <all>\n",
        "Address",
        env!("CARGO_PKG_VERSION"),
        width = address.len()
    )
}

/// An agent behind a TLS proxy.
struct TlsSetup {
    agent: TestAgent,
    /// The CA that signed the proxy's certificate.
    authority: TestCa,
    proxy: Proxy,
}

/// Starts an agent behind a TLS proxy that has a certificate for `name`. If `client_ca` is given,
/// the proxy requires a client certificate signed by that CA.
async fn behind_tls(name: &str, client_ca: Option<&TestCa>) -> TlsSetup {
    let agent = TestAgent::start().await;
    let authority = TestCa::new();
    let proxy = Proxy::tls(agent.http_address(), &authority, name, client_ca).await;
    TlsSetup { agent, authority, proxy }
}

#[tokio::test]
async fn command_connects_over_tls() {
    let TlsSetup { agent, authority, proxy } = behind_tls("127.0.0.1", None).await;
    let address = format!("-http-addr=https://{}", proxy.address);
    let file = format!("-ca-file={}", authority.path("ca.pem").display());
    let directory = format!("-ca-path={}", authority.path("").display());
    for ca_flag in [&file, &directory] {
        let finished = herald(&["members", &address, ca_flag]).await;
        finished.assert_output(0, &members_output(&agent), "");
    }
    agent.stop().await;
}

#[tokio::test]
async fn untrusted_server_certificate_is_rejected() {
    let TlsSetup { agent, proxy, .. } = behind_tls("127.0.0.1", None).await;
    let other_ca = TestCa::new();
    let address = format!("-http-addr=https://{}", proxy.address);
    let file = format!("-ca-file={}", other_ca.path("ca.pem").display());
    let text = format!(
        "Error querying agent: Get \"https://{}/v1/agent/self\": tls: certificate is signed by an \
         authority that is not trusted here; pass -ca-file, or set HERALD_CACERT\n",
        proxy.address
    );
    herald(&["info", &address, &file]).await.assert_output(1, "", &text);

    // With a plain HTTP address, `-ca-file` only causes a notice.
    let plain = format!("-http-addr={}", agent.http_address());
    let finished = herald(&["members", &plain, &file]).await;
    let notice =
        format!("-ca-file has no effect: {} is queried without TLS\n", agent.http_address());
    finished.assert_output(0, &members_output(&agent), &notice);
    agent.stop().await;
}

#[tokio::test]
async fn certificate_must_match_the_server_name() {
    let TlsSetup { agent, authority, proxy } = behind_tls("agent.internal", None).await;
    let address = format!("-http-addr=https://{}", proxy.address);
    let file = format!("-ca-file={}", authority.path("ca.pem").display());

    let finished = herald(&["members", &address, &file]).await;
    assert_eq!((finished.code, finished.out.as_str()), (1, ""));
    assert!(finished.err.contains("tls: invalid peer certificate"), "{}", finished.err);

    let name = "-tls-server-name=agent.internal";
    let finished = herald(&["members", &address, &file, name]).await;
    finished.assert_output(0, &members_output(&agent), "");

    let finished = herald(&["members", &address, &file, "-tls-server-name=a b"]).await;
    let text = "server name \"a b\" is neither a host name nor an IP address\n";
    finished.assert_output(1, "", text);
    agent.stop().await;
}

#[tokio::test]
async fn client_certificate_is_presented_when_required() {
    let client_ca = TestCa::new();
    // This writes `operator.pem` and `operator.key`.
    client_ca.sign("operator");
    let TlsSetup { agent, authority, proxy } = behind_tls("127.0.0.1", Some(&client_ca)).await;
    let address = format!("-http-addr=https://{}", proxy.address);
    let file = format!("-ca-file={}", authority.path("ca.pem").display());

    let finished = herald(&["members", &address, &file]).await;
    assert_eq!((finished.code, finished.out.as_str()), (1, ""));

    let certificate = format!("-client-cert={}", client_ca.path("operator.pem").display());
    let key = format!("-client-key={}", client_ca.path("operator.key").display());
    let finished = herald(&["members", &address, &file, &certificate, &key]).await;
    finished.assert_output(0, &members_output(&agent), "");

    let finished = herald(&["members", &address, &file, &certificate]).await;
    let text = "a client certificate and its key must be specified together\n";
    finished.assert_output(1, "", text);
    agent.stop().await;
}

#[tokio::test]
async fn environment_variables_are_equivalent_to_flags() {
    let client_ca = TestCa::new();
    client_ca.sign("operator");
    let TlsSetup { agent, authority, proxy } = behind_tls("agent.internal", Some(&client_ca)).await;
    let address = proxy.address.to_string();
    let path = |authority: &TestCa, name| authority.path(name).display().to_string();
    let settings = [
        ("HTTP_ADDR", address),
        ("HTTP_SSL", "true".to_owned()),
        ("CACERT", path(&authority, "ca.pem")),
        // This variable is ignored, because the CA file takes precedence.
        ("CAPATH", "/nowhere".to_owned()),
        ("CLIENT_CERT", path(&client_ca, "operator.pem")),
        ("CLIENT_KEY", path(&client_ca, "operator.key")),
        ("TLS_SERVER_NAME", "agent.internal".to_owned()),
    ];

    for prefix in ["CONSUL_", "HERALD_"] {
        let prefixed = settings.each_ref().map(|(name, value)| (format!("{prefix}{name}"), value));
        let variables = prefixed.each_ref().map(|(name, value)| (name.as_str(), value.as_str()));
        let finished = herald_with(&variables, &["members"]).await;
        finished.assert_output(0, &members_output(&agent), "");
    }
    agent.stop().await;
}

#[tokio::test]
async fn certificate_verification_can_be_disabled() {
    let TlsSetup { agent, proxy, .. } = behind_tls("elsewhere", None).await;
    let address = format!("https://{}", proxy.address);
    let address_variable = ("CONSUL_HTTP_ADDR", address.as_str());

    let variables = [address_variable, ("CONSUL_HTTP_SSL_VERIFY", "false")];
    let finished = herald_with(&variables, &["members"]).await;
    finished.assert_output(0, &members_output(&agent), "");

    let variables = [address_variable, ("HERALD_HTTP_SSL_VERIFY", "maybe")];
    let text = "HERALD_HTTP_SSL_VERIFY: \"maybe\" is neither true nor false\n";
    let finished = herald_with(&variables, &["members"]).await;
    finished.assert_output(1, "", text);
    agent.stop().await;
}

#[tokio::test]
async fn unusable_ca_files_are_named_in_the_error() {
    let directory = Directory::new();
    let empty = directory.write("empty.pem", "nothing here\n");
    // Nothing listens at this address. The commands fail before they connect.
    let address = "-http-addr=https://127.0.0.1:9";
    let file = format!("-ca-file={}", empty.display());
    let text = format!("no CA certificates in {}\n", empty.display());
    herald(&["info", address, &file]).await.assert_output(1, "", &text);

    let finished = herald(&["info", address, "-ca-file=/nowhere/ca.pem"]).await;
    assert!(
        finished.code == 1
            && finished.err.starts_with("cannot read CA certificates /nowhere/ca.pem: "),
        "{}",
        finished.err
    );

    let finished = herald(&["info", address, "-ca-path=/nowhere"]).await;
    assert!(
        finished.code == 1 && finished.err.starts_with("cannot read CA directory /nowhere: "),
        "{}",
        finished.err
    );
}

#[tokio::test]
async fn command_connects_through_a_unix_socket() {
    let agent = TestAgent::start().await;
    let directory = Directory::new();
    let path = directory.0.join("herald.sock");
    let _proxy = Proxy::unix(&path, agent.http_address());
    let address = format!("unix://{}", path.display());

    let finished = herald(&["members", "-http-addr", &address]).await;
    finished.assert_output(0, &members_output(&agent), "");
    let finished = herald_with(&[("CONSUL_HTTP_ADDR", &address)], &["members"]).await;
    finished.assert_output(0, &members_output(&agent), "");

    let text = "Error querying agent: Get \"unix:///nowhere/x.sock/v1/agent/self\": dial unix \
                /nowhere/x.sock: connect: no such file or directory\n";
    let finished = herald(&["info", "-http-addr=unix:///nowhere/x.sock"]).await;
    finished.assert_output(1, "", text);
    agent.stop().await;
}

#[tokio::test]
async fn credentials_are_sent_in_headers() {
    let directory = Directory::new();
    let token_path = directory.write("token", " from-file \n");
    let file = token_path.to_str().unwrap();
    // One response for each of the five cases below.
    let responses = vec![status("200 OK", "[]"); 5];
    let mut script = ScriptedServer::start(responses).await;
    let address = script.address.to_string();
    let command = ["catalog", "datacenters"];

    for (variables, arguments, expected) in [
        (
            &[("CONSUL_HTTP_AUTH", "Aladdin:open sesame")][..],
            &[][..],
            // The user name and password above, in base64.
            "authorization: Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==",
        ),
        (&[("CONSUL_HTTP_TOKEN", "variable")], &[], "x-consul-token: variable"),
        (
            // The `HERALD_` variable takes precedence.
            &[("CONSUL_HTTP_TOKEN", "one"), ("HERALD_HTTP_TOKEN", "other")],
            &[],
            "x-consul-token: other",
        ),
        (&[("CONSUL_HTTP_TOKEN_FILE", file)], &[], "x-consul-token: from-file"),
        (&[("CONSUL_HTTP_TOKEN_FILE", file)], &["-token=flag"], "x-consul-token: flag"),
    ] {
        let mut environment = vec![("CONSUL_HTTP_ADDR", address.as_str())];
        environment.extend(variables);
        let finished = herald_with(&environment, &[&command[..], arguments].concat()).await;
        finished.assert_output(0, "", "");
        let request = script.request().await;
        let found = request.lines().any(|line| line == expected);
        assert!(found, "{expected} in {request}");
    }
}

#[tokio::test]
async fn legacy_rpc_addr_flag_falls_back_to_http() {
    let agent = TestAgent::start().await;
    // The command ignores the port in `-rpc-addr` and always connects to port 8500. To avoid a
    // conflict with other processes, the proxy listens on a loopback address that is derived from
    // the process ID.
    let [.., high, low] = std::process::id().to_be_bytes();
    let host = std::net::Ipv4Addr::new(127, 84, high, low.clamp(1, 254));
    let listen = SocketAddr::from((host, 8500));
    let _proxy = Proxy::plain(listen, agent.http_address()).await;

    let flag = format!("-rpc-addr={host}:8400");
    let notice = format!(
        "{flag}: commands no longer use RPC; connecting to {host}:8500 over HTTP. \
         Use -http-addr={host}:8500 to avoid this notice.\n"
    );
    herald(&["members", &flag]).await.assert_output(0, &members_output(&agent), &notice);

    // The flag overrides the agent address that `run_cli` sets in the environment.
    let finished = run_cli(&agent, &format!("catalog datacenters {flag}")).await;
    finished.assert_output(0, "dc1\n", &notice);

    let conflict_error = "Specify either -http-addr or -rpc-addr, not both.\n";
    let finished = herald(&["members", &flag, "-http-addr=127.0.0.1:1"]).await;
    finished.assert_output(1, "", conflict_error);

    for address in ["", "a/b", "unix:///x"] {
        let finished = herald(&["members", &format!("-rpc-addr={address}")]).await;
        let text = format!("-rpc-addr {address:?} is not of the form host:port\n");
        finished.assert_output(1, "", &text);
    }
    agent.stop().await;
}

#[tokio::test]
async fn invalid_address_error_names_its_source() {
    let form = "is not of the form host:port, http://host:port, https://host:port or unix:///path";
    let finished = herald(&["members", "-http-addr=a/b"]).await;
    finished.assert_output(1, "", &format!("address \"a/b\" {form}\n"));
    let finished = herald_with(&[("HERALD_HTTP_ADDR", "a/b")], &["members"]).await;
    let text = format!("HERALD_HTTP_ADDR: address \"a/b\" {form}\n");
    finished.assert_output(1, "", &text);
}
