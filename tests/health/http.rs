//! HTTP and HTTPS checks.
//!
//! `run` runs a check once, with at most 4,096 bytes of output, and `summary` formats the result as
//! its status, a space and its output. `Peer` is a test server for a check to target; the first
//! argument of its constructors is its TLS identity, or `None` for plain TCP.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use herald_health::{CheckResult, CheckSettings, RunnerConfig, TrustRoots};
use herald_types::Status;

use super::{assert_critical, run, run_with, settings, summary};
use crate::support::peers::{Identity, Peer, closed_port, http_response, read_request, redirect};

fn http(url: String) -> CheckSettings {
    settings(|settings| settings.http = url)
}

async fn check_path(peer: &Peer, path: &str) -> CheckResult {
    run(http(format!("http://{}{path}", peer.address))).await
}

#[tokio::test]
async fn response_status_determines_the_check_status() {
    let peer = Peer::http(None, |request| {
        let path = request.split(' ').nth(1).unwrap_or_default();
        match path {
            "/gone" => http_response("404 Not Found", "no such page"),
            "/own" => http_response("299 Fine By Me", ""),
            "/busy" => http_response("429 Too Many Requests", ""),
            "/down" => http_response("503 Service Unavailable", ""),
            _ => http_response("200 OK", "up"),
        }
    })
    .await;

    let url = format!("http://{}", peer.address);
    for (path, expected) in [
        ("/", format!("passing HTTP GET {url}/: 200 OK Output: up")),
        ("/own", format!("passing HTTP GET {url}/own: 299 Fine By Me Output: ")),
        ("/busy", format!("warning HTTP GET {url}/busy: 429 Too Many Requests Output: ")),
        ("/gone", format!("critical HTTP GET {url}/gone: 404 Not Found Output: no such page")),
        ("/down", format!("critical HTTP GET {url}/down: 503 Service Unavailable Output: ")),
    ] {
        assert_eq!(summary(&check_path(&peer, path).await), expected);
    }
}

#[tokio::test]
async fn output_has_no_secret_of_the_definition_even_if_the_response_repeats_it() {
    let peer = Peer::http(None, |request| http_response("401 Unauthorized", request)).await;
    let mut check = http(format!("http://secret-user@{}/?key=secret-query", peer.address));
    check.header = vec![("X-Api-Key".to_owned(), vec!["secret-header".to_owned()])];
    check.header.push(("X-Signature".to_owned(), vec!["secret-signature".to_owned()]));
    check.body = r#"{"login": "secret-body"}"#.into();

    let output = run(check).await.output;

    assert!(output.contains("401 Unauthorized Output: GET /?key=xxxxx"), "{output}");
    // `c2VjcmV0` is `secret` in base64, the encoding of the URL's credentials in a request.
    assert!(!output.contains("secret") && !output.contains("c2VjcmV0"), "{output}");
}

#[tokio::test]
async fn method_headers_and_body_are_sent_as_registered() {
    let last_request = Arc::new(Mutex::new(String::new()));
    let recorded = Arc::clone(&last_request);
    let peer = Peer::http(None, move |request| {
        request.clone_into(&mut recorded.lock().unwrap());
        http_response("200 OK", "")
    })
    .await;

    let mut check = http(format!("http://{}/health?deep=1", peer.address));
    check.method = "Post".to_owned();
    check.body = "ping".to_owned();
    check.header = vec![
        ("Host".to_owned(), vec!["web.example".to_owned()]),
        ("X-Tag".to_owned(), vec!["a".to_owned(), "b".to_owned()]),
    ];

    assert_eq!(run(check).await.status, Status::Passing);

    let request = last_request.lock().unwrap().to_ascii_lowercase();
    assert!(request.starts_with("post /health?deep=1 http/1.1\r\n"), "{request}");
    for line in [
        "host: web.example",
        "x-tag: a",
        "x-tag: b",
        "user-agent: consul health check",
        "accept: text/plain, text/*, */*",
        "content-length: 4",
    ] {
        assert!(request.lines().any(|actual| actual == line), "{line}: {request}");
    }
    assert!(request.ends_with("\r\n\r\nping"), "{request}");
}

#[tokio::test]
async fn redirects_are_followed_on_the_same_host_and_port_only() {
    let other = Peer::http(None, |_| http_response("200 OK", "should not be requested")).await;
    let other_url = format!("http://{}/", other.address);
    let peer =
        Peer::http(None, move |request| match request.split(' ').nth(1).unwrap_or_default() {
            "/first" => redirect("/second"),
            "/second" => redirect("/third?x"),
            "/third?x" => http_response("200 OK", "found"),
            "/loop" => redirect("/loop"),
            "/metadata" => redirect("http://169.254.169.254/latest"),
            "/file" => redirect("file:///etc/passwd"),
            _ => redirect(&other_url),
        })
        .await;

    let followed = check_path(&peer, "/first").await;
    assert_eq!(
        summary(&followed),
        format!("passing HTTP GET http://{}/first: 200 OK Output: found", peer.address)
    );

    assert_critical(&check_path(&peer, "/loop").await, "stopped after 5 redirects");
    for path in ["/metadata", "/file", "/away"] {
        let result = check_path(&peer, path).await;
        assert_critical(&result, "is not followed");
    }

    let mut no_redirects = http(format!("http://{}/first", peer.address));
    no_redirects.disable_redirects = true;
    assert_critical(&run(no_redirects).await, "302 Found");
}

#[tokio::test]
async fn refused_connection_is_reported() {
    let address = closed_port();
    let result = run(http(format!("http://{address}/health"))).await;
    assert_eq!(
        summary(&result),
        format!(
            "critical Get \"http://{address}/health\": dial tcp {address}: connect: connection refused"
        )
    );
}

#[tokio::test]
async fn endless_body_is_read_only_up_to_the_output_limit() {
    let (closed, mut closed_receiver) = tokio::sync::mpsc::channel(1);
    let peer = Peer::start(None, move |mut stream| {
        let closed = closed.clone();
        async move {
            read_request(&mut stream).await;
            let head = b"HTTP/1.1 200 OK\r\n\r\n";
            let mut sent = stream.write_all(head).await;
            while sent.is_ok() {
                sent = stream.write_all(&[b'x'; 8192]).await;
            }
            let _ = closed.send(()).await;
        }
    })
    .await;

    let result = check_path(&peer, "/").await;

    assert_eq!(result.status, Status::Passing);
    assert!(result.output.ends_with(&"x".repeat(4_096)));
    // Besides the body, the output has only the request's URL and the status line.
    assert!(result.output.len() < 4_200);
    // The check closes the connection instead of reading to the end.
    closed_receiver.recv().await.unwrap();
}

#[tokio::test]
async fn trickling_body_is_cut_off_at_the_timeout() {
    let peer = Peer::start(None, |mut stream| async move {
        read_request(&mut stream).await;
        let mut sent = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
        while sent.is_ok() {
            sent = stream.write_all(b"x").await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    })
    .await;

    let mut check = http(format!("http://{}/", peer.address));
    check.timeout = Duration::from_millis(1_500);

    let result = tokio::time::timeout(Duration::from_secs(10), run(check)).await.unwrap();

    // The status line alone determines the result. The output has the part of the body that arrived
    // before the timeout.
    assert_eq!(result.status, Status::Passing);
    assert!(result.output.contains("200 OK Output: x"), "{}", result.output);
}

#[tokio::test]
async fn missing_or_endless_response_head_is_critical() {
    let silent = Peer::start(None, |mut stream| async move {
        read_request(&mut stream).await;
        // Block until the check disconnects.
        let _ = stream.read(&mut [0]).await;
    })
    .await;
    let mut check = http(format!("http://{}/", silent.address));
    check.timeout = Duration::from_millis(300);
    assert_critical(&run(check).await, "no answer within 300ms");

    let endless = Peer::start(None, |mut stream| async move {
        read_request(&mut stream).await;
        let mut sent = stream.write_all(b"HTTP/1.1 200 OK\r\n").await;
        while sent.is_ok() {
            sent = stream.write_all(b"X-Long: xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx\r\n").await;
        }
    })
    .await;
    assert_critical(&check_path(&endless, "/").await, "Get \"http://");

    // A very long reason phrase or redirect target must not make the output long.
    let long_reason =
        Peer::http(None, |_| http_response(&format!("500 {}", "x".repeat(30_000)), "")).await;
    let result = check_path(&long_reason, "/").await;
    assert_critical(&result, "500 xxx");
    assert!(result.output.len() < 1_000);

    let long_redirect = Peer::http(None, |_| redirect(&format!("//{}/", "x".repeat(30_000)))).await;
    let result = check_path(&long_redirect, "/").await;
    assert_critical(&result, "redirect to \"//xxx");
    assert!(result.output.len() <= 4_096);

    // The peer speaks another protocol.
    let garbage = Peer::http(None, |_| "SSH-2.0-x\r\n".to_owned()).await;
    assert_critical(&check_path(&garbage, "/").await, "Get \"http://");
}

mod tls {
    use super::*;

    fn https(peer: &Peer) -> CheckSettings {
        http(format!("https://{}/", peer.address))
    }

    #[tokio::test]
    async fn untrusted_certificate_is_critical_unless_verification_is_skipped() {
        // The peer has a self-signed certificate for `web.example`, and offers the ALPN protocol
        // `http/1.1`.
        let identity = Identity::new("web.example", b"http/1.1");
        let peer = Peer::http(Some(&identity), |_| http_response("200 OK", "secret")).await;
        assert_critical(&run(https(&peer)).await, "tls: ");

        let mut insecure = https(&peer);
        insecure.tls_skip_verify = true;
        let result = run(insecure).await;
        assert_eq!(result.status, Status::Passing, "{}", result.output);
        assert!(result.output.ends_with("200 OK Output: secret"));
    }

    #[tokio::test]
    async fn trusted_certificate_must_match_the_server_name() {
        let identity = Identity::new("web.example", b"http/1.1");
        let peer = Peer::http(Some(&identity), |_| http_response("200 OK", "")).await;
        let trusting = || RunnerConfig {
            roots: TrustRoots::Custom(vec![identity.certificate.clone()]),
            ..RunnerConfig::default()
        };

        // Without `tls_server_name`, the certificate is checked against the IP address in the URL.
        let result = run_with(trusting(), https(&peer)).await;
        assert_critical(&result, "tls: ");

        for (name, status) in [
            ("web.example", Status::Passing),
            ("db.example", Status::Critical),
            ("not a name", Status::Critical),
        ] {
            let mut named = https(&peer);
            named.tls_server_name = name.to_owned();
            let result = run_with(trusting(), named).await;
            assert_eq!(result.status, status, "{name}: {}", result.output);
        }
    }

    #[tokio::test]
    async fn https_check_of_a_server_without_tls_is_critical() {
        let peer = Peer::start(None, |mut stream| async move {
            let _ = stream.read(&mut [0; 512]).await;
            let _ = stream.write_all(http_response("400 Bad Request", "").as_bytes()).await;
        })
        .await;
        let mut insecure = https(&peer);
        insecure.tls_skip_verify = true;
        assert_critical(&run(insecure).await, "tls: ");
    }

    #[tokio::test]
    async fn stalled_handshake_is_critical() {
        let silent = Peer::start(None, |mut stream| async move {
            while matches!(stream.read(&mut [0; 512]).await, Ok(1..)) {}
        })
        .await;
        let mut check = https(&silent);
        check.timeout = Duration::from_millis(300);
        assert_critical(&run(check).await, "no handshake within 300ms");
    }
}
