//! gRPC health checks and HTTP/2 ping checks.
//!
//! `run` runs a check once, and `summary` formats the result as its status, a space and its output.
//! `Peer` is a test server for a check to target; the first argument of its constructors is its TLS
//! identity, or `None` for plain TCP.

use std::time::Duration;

use hyper::body::Bytes;
use hyper::{HeaderMap, Request, Response};
use tokio::io::AsyncReadExt as _;

use herald_health::{CheckSettings, RunnerConfig, TrustRoots};
use herald_types::Status;

use super::{assert_critical, run, run_with, settings, summary};
use crate::support::peers::{Accepted, Identity, Peer, closed_port, http_response};

/// How the test server responds to a health check.
enum Outcome {
    /// A serving status: 1 is `SERVING`, and 2 is `NOT_SERVING`.
    ServingStatus(u8),
    /// A gRPC error code: 5 is `NOT_FOUND`, and 13 is `INTERNAL`.
    ErrorCode(&'static str),
}

fn outcome_for(service: &[u8]) -> Outcome {
    match service {
        b"" | b"web" => Outcome::ServingStatus(1),
        b"down" => Outcome::ServingStatus(2),
        b"strange" => Outcome::ServingStatus(99),
        b"broken" => Outcome::ErrorCode("13"),
        _ => Outcome::ErrorCode("5"),
    }
}

/// Serves the gRPC health service on a connection.
async fn serve_health(stream: Accepted) {
    let Ok(mut connection) = h2::server::handshake(stream).await else {
        return;
    };
    while let Some(Ok((request, respond))) = connection.accept().await {
        // The h2 connection only makes progress while it is polled.
        tokio::select! {
            () = serve_call(request, respond) => {}
            _ = std::future::poll_fn(|context| connection.poll_closed(context)) => return,
        }
    }
}

/// Responds to one gRPC health check request.
async fn serve_call(
    request: Request<h2::RecvStream>,
    mut respond: h2::server::SendResponse<Bytes>,
) {
    let call = read_call(request).await;
    // The service name follows the 5-byte gRPC prefix and the tag and length of protobuf field 1.
    // The field is omitted if the name is empty.
    let service = call.get(7..).unwrap_or_default();

    // The boolean of `send_response` and `send_data` says whether the frame ends the stream.
    let head = Response::builder().header("content-type", "application/grpc");
    match outcome_for(service) {
        Outcome::ServingStatus(status) => {
            let mut body = respond.send_response(head.body(()).unwrap(), false).unwrap();
            // The message is the gRPC prefix (not compressed, payload of 2 bytes), then the tag of
            // protobuf field 1, and then the status as that field's value.
            let message = vec![0, 0, 0, 0, 2, 8, status];
            body.send_data(Bytes::from(message), false).unwrap();
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", "0".parse().unwrap());
            body.send_trailers(trailers).unwrap();
        }
        // A gRPC error has no body, and carries its status in the response headers.
        Outcome::ErrorCode(code) => {
            let error = head.header("grpc-status", code).header("grpc-message", "no such thing");
            respond.send_response(error.body(()).unwrap(), true).unwrap();
        }
    }
}

/// Reads a gRPC health check request, asserts its path and headers, and returns its body.
async fn read_call(request: Request<h2::RecvStream>) -> Vec<u8> {
    assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
    let (head, mut body) = request.into_parts();
    let mut bytes = Vec::new();
    while let Some(Ok(data)) = body.data().await {
        bytes.extend_from_slice(&data);
    }
    assert_eq!(head.headers.get("content-type").unwrap(), "application/grpc");
    assert_eq!(head.headers.get("te").unwrap(), "trailers");
    bytes
}

fn grpc(target: String) -> CheckSettings {
    settings(|settings| settings.grpc = target)
}

fn plain_ping(target: String) -> CheckSettings {
    settings(|settings| {
        settings.h2ping = target;
        settings.h2ping_use_tls = false;
    })
}

fn tls_ping(target: String) -> CheckSettings {
    settings(|settings| {
        settings.h2ping = target;
        settings.h2ping_use_tls = true;
    })
}

#[tokio::test]
async fn grpc_check_reports_the_health_of_each_service() {
    let peer = Peer::start(None, serve_health).await;
    for (path, status, output) in [
        ("", "passing", "success"),
        ("/web", "passing", "success"),
        ("/down", "critical", "the service is NOT_SERVING"),
        ("/strange", "critical", "the service is in the unknown state 99"),
        ("/nope", "critical", "unknown service"),
        ("/broken", "critical", "code 13: no such thing"),
    ] {
        let target = format!("{}{path}", peer.address);

        let result = run(grpc(target.clone())).await;

        assert_eq!(summary(&result), format!("{status} gRPC check {target}: {output}"));
    }
}

#[tokio::test]
async fn grpc_check_over_tls_needs_a_trusted_certificate() {
    let identity = Identity::new("web.example", b"h2");
    let peer = Peer::start(Some(&identity), serve_health).await;
    let mut check = grpc(peer.address.to_string());
    check.grpc_use_tls = true;
    assert_critical(&run(check.clone()).await, "tls: ");

    let mut insecure = check.clone();
    insecure.tls_skip_verify = true;
    assert_eq!(run(insecure).await.status, Status::Passing);

    check.tls_server_name = "web.example".to_owned();
    let trusting = RunnerConfig {
        roots: TrustRoots::Custom(vec![identity.certificate.clone()]),
        ..RunnerConfig::default()
    };
    let result = run_with(trusting, check).await;
    assert_eq!(result.status, Status::Passing, "{}", result.output);
}

#[tokio::test]
async fn non_grpc_target_is_critical() {
    let http = Peer::http(None, |_| http_response("200 OK", "")).await;
    assert_critical(&run(grpc(http.address.to_string())).await, "gRPC check");

    let refused = run(grpc(closed_port().to_string())).await;
    assert_critical(&refused, "connection refused");

    // This TLS server offers only HTTP/1.1 in ALPN.
    let identity = Identity::new("web.example", b"http/1.1");
    let http1 = Peer::http(Some(&identity), |_| http_response("200 OK", "")).await;
    let mut check = grpc(http1.address.to_string());
    check.grpc_use_tls = true;
    check.tls_skip_verify = true;
    assert_critical(&run(check).await, "tls: ");
}

#[tokio::test]
async fn hanging_grpc_server_times_out() {
    let peer = Peer::start(None, |mut stream| async move {
        while matches!(stream.read(&mut [0; 512]).await, Ok(1..)) {}
    })
    .await;

    let mut check = grpc(peer.address.to_string());
    check.timeout = Duration::from_millis(300);
    assert_critical(&run(check).await, "no answer within 300ms");

    let mut check = plain_ping(peer.address.to_string());
    check.timeout = Duration::from_millis(300);
    assert_critical(&run(check).await, "HTTP2 ping failed");
}

#[tokio::test]
async fn an_http2_server_answers_a_ping() {
    let plain = Peer::start(None, serve_health).await;
    let result = run(plain_ping(plain.address.to_string())).await;
    assert_eq!(summary(&result), "passing HTTP2 ping was successful");

    let identity = Identity::new("web.example", b"h2");
    let secured = Peer::start(Some(&identity), serve_health).await;
    let check = tls_ping(secured.address.to_string());
    assert_critical(&run(check.clone()).await, "tls: ");

    let mut insecure = check;
    insecure.tls_skip_verify = true;
    assert_eq!(summary(&run(insecure).await), "passing HTTP2 ping was successful");
}

#[tokio::test]
async fn h2ping_fails_on_a_non_http2_target() {
    let http = Peer::http(None, |_| http_response("400 Bad Request", "")).await;
    let result = run(plain_ping(http.address.to_string())).await;
    assert_critical(&result, "HTTP2 ping failed");

    let refused = run(tls_ping(closed_port().to_string())).await;
    assert_critical(&refused, "Failed to dial to");
}
