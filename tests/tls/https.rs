//! The HTTPS port.

use bytes::Bytes;
use futures_util::future::join_all;
use h2::client::SendRequest;
use hyper::{Request, StatusCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use herald_runtime::task::Tasks;

use super::*;
use crate::interop::agents::consul;
use crate::support::cluster::wait_until;
use crate::support::http;

const SECONDS_PER_DAY: u64 = 86_400;

/// Requests the leader over HTTP/1.1, and returns the whole response.
async fn get_leader(server: &Server, config: ClientConfig) -> io::Result<String> {
    let mut stream = connect(server, HTTPS_PORT, config).await?;
    let request = b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

#[derive(Debug)]
struct Http2Response {
    status: StatusCode,
    body: String,
}

/// An HTTP/2 connection.
#[derive(Clone)]
struct Http2(SendRequest<Bytes>);

impl Http2 {
    async fn open(pki: &Pki, server: &Server) -> Self {
        let mut config = pki.client(None);
        config.alpn_protocols = vec![b"http/1.1".into(), b"h2".into()];
        let stream = connect(server, HTTPS_PORT, config).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
        let (sender, connection) = h2::client::handshake(stream).await.unwrap();
        Tasks::new().spawn(async { drop(connection.await) });
        Self(sender)
    }

    /// Sends a request, and reads the whole response. `url` has no scheme.
    async fn send(&self, method: &str, url: &str, body: &str) -> Http2Response {
        let request = Request::builder().method(method).uri(format!("https://{url}"));
        let mut sender = self.0.clone().ready().await.unwrap();
        // The booleans say whether a frame ends the request: the headers do not, and the body does.
        let (response, mut stream) = sender.send_request(request.body(()).unwrap(), false).unwrap();
        // The server may already have responded to a request whose body it does not need.
        drop(stream.send_data(body.to_owned().into(), true));

        let (head, mut body) = response.await.unwrap().into_parts();
        let mut content = Vec::new();
        while let Some(chunk) = body.data().await {
            let chunk = chunk.unwrap();
            drop(body.flow_control().release_capacity(chunk.len()));
            content.extend(chunk);
        }
        Http2Response { status: head.status, body: String::from_utf8(content).unwrap() }
    }
}

/// Waits until exactly `count` blocking queries are waiting at `server`.
async fn wait_for_blocking_queries(server: &Server, count: u64) {
    wait_until(async || server.metric("herald_http_blocking_queries").await == Some(count)).await;
}

/// Writes the key `k`, and returns the URL of a blocking query that waits for its next change.
async fn blocking_url(server: &Server) -> String {
    server.put("/v1/kv/k", &json!(1)).await.unwrap();
    let index = &server.get("/v1/kv/k").await.unwrap()[0]["ModifyIndex"];
    format!("localhost/v1/kv/k?raw&index={index}")
}

/// Returns the certificate that a port presents to a new connection.
async fn presented(pki: &Pki, server: &Server, port: u16) -> CertificateDer<'static> {
    let stream = connect(server, port, pki.client(None)).await.unwrap();
    stream.get_ref().1.peer_certificates().unwrap()[0].clone()
}

#[tokio::test]
async fn one_http2_connection_carries_blocking_queries_and_writes() {
    let pki = Pki::new().await;
    let server = pki.start_server(json!({})).await;
    let client = Http2::open(&pki, &server).await;
    let url = blocking_url(&server).await;
    // The value is larger than the flow control window in both directions.
    let value = "v".repeat(300_000);

    let queries = join_all((0..20).map(|_| client.send("GET", &url, "")));
    let write = async {
        wait_for_blocking_queries(&server, 20).await;
        client.send("PUT", "localhost/v1/kv/k", &value).await
    };
    let (responses, written) = tokio::join!(queries, write);

    assert_eq!(written.status, StatusCode::OK);
    assert!(responses.iter().all(|response| response.status == StatusCode::OK));
    assert!(responses.iter().all(|response| response.body == value));
}

#[tokio::test]
async fn http2_has_the_guards_of_http1() {
    let pki = Pki::new().await;
    let server = pki.start_server(json!({})).await;
    let client = Http2::open(&pki, &server).await;
    let url = blocking_url(&server).await;

    // The protection against DNS rebinding rejects this host name.
    let foreign_host = client.send("GET", "example.com/v1/kv/k", "").await;
    assert_eq!(foreign_host.status, StatusCode::FORBIDDEN);

    // A KV value is limited to 512 KiB by default.
    let too_large = client.send("PUT", "localhost/v1/kv/k", &"v".repeat(600_000)).await;
    assert_eq!(too_large.status, StatusCode::PAYLOAD_TOO_LARGE);

    // Dropping a request resets its stream, which must end the query.
    tokio::select! {
        response = client.send("GET", &url, "") => panic!("{response:?}"),
        () = wait_for_blocking_queries(&server, 1) => {}
    }
    wait_for_blocking_queries(&server, 0).await;
}

#[tokio::test]
async fn plain_http_on_the_https_port_gets_an_explanation() {
    let pki = Pki::new().await;
    let server = pki.start_server(json!({})).await;

    let reply = http::get((server.client, HTTPS_PORT).into(), "/v1/status/leader").await;
    let expected = "Client sent an HTTP request to an HTTPS server.\n";
    assert_eq!((reply.status, reply.text().as_str()), (400, expected));
    wait_for_log(&server, "the client sent plain HTTP").await;
}

#[tokio::test]
async fn verify_incoming_admits_only_certificates_of_the_ca() {
    let pki = Pki::new().await;
    let other = Pki::new().await;
    let server = pki.start_server(json!({"verify_incoming_https": true})).await;

    // Two handshakes fail: one with a certificate of another CA, and one without a certificate.
    for identity in [Some((&other, CLI)), None] {
        let response = get_leader(&server, pki.client(identity)).await;
        assert!(response.is_err(), "{response:?}");
    }

    let response = get_leader(&server, pki.client(Some((&pki, CLI)))).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    let failed = "herald_http_tls_handshakes_failed_total";
    wait_until(async || server.metric(failed).await == Some(2)).await;
    wait_for_log(&server, "an HTTPS handshake failed: ").await;

    let members = format!(
        "members -http-addr=https://{}:{HTTPS_PORT} -tls-server-name=localhost -ca-file={CA}.pem \
         -client-cert={CLI}.pem -client-key={CLI}-key.pem",
        server.client
    );
    let finished = pki.run_program(program(), &members).await;
    assert!(finished.out.contains("alive"), "{finished:?}");
}

#[tokio::test]
async fn check_uses_the_certificate_ca_and_server_name_of_the_agent() {
    let pki = Pki::new().await;
    let settings = json!({"verify_incoming_https": true, "enable_agent_tls_for_checks": true,
        "server_name": "server.dc1.consul"});
    let server = pki.start_server(settings).await;

    // The checks query the agent's own HTTPS port. That port requires a client certificate, and the
    // system's CAs do not vouch for it. So a check passes only with the agent's TLS settings.
    let url = format!("https://{}:{HTTPS_PORT}/v1/status/leader", server.client);
    // An empty `TLSServerName` inherits the agent's. The other name is not in the certificate.
    for (id, name) in [("inherited", ""), ("own", "other.example")] {
        let check = json!({"Name": id, "HTTP": url, "TLSServerName": name, "Interval": "1s"});
        server.put("/v1/agent/check/register", &check).await.unwrap();
    }

    wait_until(async || {
        let checks = server.get("/v1/agent/checks").await.unwrap();
        let refusal = checks["own"]["Output"].as_str().unwrap();
        checks["inherited"]["Status"] == "passing" && refusal.contains("tls: ")
    })
    .await;
}

/// A resumed session would skip the verification of the client's certificate.
#[tokio::test]
async fn session_with_a_client_certificate_is_never_resumed() {
    let pki = Pki::new().await;
    let server = pki.start_server(json!({"verify_incoming_https": true})).await;
    // The clones share a session cache. If the server issued session tickets, the first connection
    // would put one there, and the second would resume with it.
    let config = pki.client(Some((&pki, CLI)));
    get_leader(&server, config.clone()).await.unwrap();

    let stream = connect(&server, HTTPS_PORT, config).await.unwrap();
    assert_eq!(stream.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Full));
}

#[tokio::test]
async fn changed_files_are_loaded_without_dropping_a_connection() {
    let pki = Pki::new().await;
    let server = pki.start_server(json!({})).await;
    let client = Http2::open(&pki, &server).await;
    let url = blocking_url(&server).await;
    let old = pki.certificate(SERVER);
    let renewed = "dc1-server-consul-1";
    pki.create("cert create -server -days 700").await;
    let expiry = r#"herald_tls_certificate_expiry_timestamp_seconds{protocol="https"}"#;
    let old_expiry = server.metric(expiry).await.unwrap();

    let renew = async {
        wait_for_blocking_queries(&server, 1).await;
        // Without its key the new certificate is useless, so the old one must stay in use.
        std::fs::copy(pki.pem(renewed), pki.pem(SERVER)).unwrap();
        let failures = r#"herald_tls_renewals_failed_total{protocol="https"}"#;
        wait_until(async || server.metric(failures).await == Some(1)).await;
        let error = server.put("/v1/agent/reload", &Value::Null).await.unwrap_err();
        assert!(error.to_string().contains("does not belong to certificate"), "{error}");
        assert_eq!(presented(&pki, &server, HTTPS_PORT).await, old);

        std::fs::copy(pki.key(renewed), pki.key(SERVER)).unwrap();
        for port in [HTTPS_PORT, DNS_TLS_PORT] {
            wait_until(async || presented(&pki, &server, port).await == pki.certificate(renewed))
                .await;
        }
        server.put("/v1/kv/k", &json!(2)).await.unwrap();
    };
    let (response, ()) = tokio::join!(client.send("GET", &url, ""), renew);

    assert_eq!(response.status, StatusCode::OK);
    assert_eq!(response.body, "2");
    // The old certificate has the default validity of 365 days.
    let days_gained = |new_expiry: u64| (new_expiry - old_expiry) / SECONDS_PER_DAY;
    wait_until(async || server.metric(expiry).await.map(days_gained) == Some(700 - 365)).await;
}

#[tokio::test]
async fn renewal_that_peers_would_reject_is_not_used() {
    let pki = Pki::new().await;
    let foreign = Pki::new().await;
    let server = pki.start_server(json!({"verify_server_hostname": true})).await;
    let old = pki.certificate(SERVER);
    pki.sign_for_period("expired", -200, -100);

    for (source, stem, reason) in [
        (&pki, "expired", "certificate expired at"),
        (&foreign, SERVER, "an authority that is not trusted"),
        (&pki, CLIENT, "peers would reject"),
    ] {
        pki.replace_server(source, stem);
        let error = server.put("/v1/agent/reload", &Value::Null).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
        assert_eq!(presented(&pki, &server, HTTPS_PORT).await, old);
    }

    // This certificate becomes valid only in 4 s, as if the CA's clock were ahead. The agent must
    // then start using it, although the files do not change again.
    pki.sign_for_period("early", 4, 1_000);
    pki.replace_server(&pki, "early");
    let early = pki.certificate("early");
    wait_until(async || presented(&pki, &server, HTTPS_PORT).await == early).await;

    // By default, a CA is valid for five years.
    let expiry = r#"herald_tls_ca_expiry_timestamp_seconds{protocol="rpc"}"#;
    let seconds =
        server.metric(expiry).await.unwrap() - herald_runtime::clock::since_epoch().as_secs();
    assert_eq!(seconds.div_ceil(SECONDS_PER_DAY), 5 * 365);
}

#[tokio::test]
async fn reload_loads_the_files_before_it_responds() {
    let pki = Pki::new().await;
    let server = pki.start_server(json!({})).await;
    let renewed = "dc1-server-consul-1";
    pki.create("cert create -server").await;
    std::fs::rename(pki.key(renewed), pki.key(SERVER)).unwrap();
    std::fs::copy(pki.pem(renewed), pki.pem(SERVER)).unwrap();

    server.put("/v1/agent/reload", &Value::Null).await.unwrap();

    for port in [HTTPS_PORT, DNS_TLS_PORT] {
        assert_eq!(presented(&pki, &server, port).await, pki.certificate(renewed));
    }
}

#[tokio::test]
#[ignore = "needs curl"]
async fn curl_gets_the_versions_that_the_agent_allows() {
    let pki = Pki::new().await;
    // The last column is the status code and the HTTP version. curl prints zeros if the handshake
    // fails.
    for (min_version, options, expected) in [
        ("TLSv1_2", "--http1.1 --tls-max 1.2", "200 1.1"),
        ("TLSv1_3", "--http2", "200 2"),
        ("TLSv1_3", "--tls-max 1.2", "000 0"),
    ] {
        let server = pki.start_server(json!({"tls_min_version": min_version})).await;
        let arguments = format!(
            "-q --noproxy * --cacert {CA}.pem --connect-to ::{}:{HTTPS_PORT} {options} -o /dev/null \
             -w %{{http_code}}/%{{http_version}} https://localhost/v1/status/leader",
            server.client
        );
        let finished = pki.run_program("curl", &arguments).await;
        assert_eq!(finished.out.replace('/', " "), expected, "{}", finished.err);
    }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn consul_commands_work_over_https() {
    let pki = Pki::new().await;
    let server = pki.start_server(json!({"verify_incoming_https": true})).await;
    let flags = format!(
        "-http-addr=https://{}:{HTTPS_PORT} -tls-server-name=server.dc1.consul -ca-file={CA}.pem \
         -client-cert={CLI}.pem -client-key={CLI}-key.pem",
        server.client
    );
    for (arguments, expected) in [
        (format!("kv put {flags} a b"), "Success! Data written to: a\n"),
        (format!("kv get {flags} a"), "b\n"),
        (format!("lock {flags} l echo locked"), "locked\n"),
    ] {
        let finished = pki.run_program(consul(), &arguments).await;
        finished.assert_output(0, expected, "");
    }
}
