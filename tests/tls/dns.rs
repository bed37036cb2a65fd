//! DNS over TLS. The end-to-end test `resolvers` runs real resolvers against it.

use std::time::Duration;

use hickory_proto::op::ResponseCode;

use super::*;
use crate::support::cluster::wait_until;
use crate::support::recursor::{self, query, receive, send};

/// Starts a server and waits until it resolves `web.service.consul`.
async fn start(pki: &Pki, settings: Value) -> Server {
    let server = pki.start_server(settings).await;
    server.register("web", [10, 1, 0, 1].into()).await.unwrap();
    wait_until(async || !server.addresses("web").await.is_empty()).await;
    server
}

/// Resolves `web.service.consul` over TLS, and returns the number of records in the answer.
async fn resolve(server: &Server, config: ClientConfig) -> io::Result<usize> {
    let mut stream = connect(server, DNS_TLS_PORT, config).await?;
    send(&mut stream, &query("web.service.consul.")).await?;
    Ok(receive(&mut stream).await?.answers.len())
}

#[tokio::test]
async fn slow_query_does_not_hold_up_later_ones() {
    let respond = |query: &_| Some(recursor::addresses(query, &["192.0.2.1"]));
    let recursor = recursor::delayed(Duration::from_secs(1), respond).await;
    let pki = Pki::new().await;
    let server = start(&pki, json!({"recursors": [recursor]})).await;
    let mut config = pki.client(None);
    config.enable_sni = false;
    let mut stream = connect(&server, DNS_TLS_PORT, config).await.unwrap();

    let mut names = vec!["web.service.consul."; 8];
    names[0] = "slow.example.com.";
    for name in &names {
        send(&mut stream, &query(name)).await.unwrap();
    }

    // The response to the slow query, which was sent first, arrives last.
    for name in names.iter().rev() {
        let response = receive(&mut stream).await.unwrap();
        assert_eq!(response.queries[0].name.to_ascii(), *name);
        assert_eq!((response.response_code, response.answers.len()), (ResponseCode::NoError, 1));
    }
}

#[tokio::test]
async fn client_certificate_is_required_only_by_the_dns_section() {
    let pki = Pki::new().await;
    // The top-level `verify_incoming` does not apply to DNS over TLS.
    let server = start(&pki, json!({"verify_incoming": true})).await;
    assert_eq!(resolve(&server, pki.client(None)).await.unwrap(), 1);
    drop(server);

    let server = start(&pki, json!({"tls": {"dns": {"verify_incoming": true}}})).await;
    assert!(resolve(&server, pki.client(None)).await.is_err());
    assert_eq!(resolve(&server, pki.client(Some((&pki, CLI)))).await.unwrap(), 1);
}

#[tokio::test]
async fn resolver_that_rejects_the_certificate_is_logged_and_counted() {
    let pki = Pki::new().await;
    let other = Pki::new().await;
    let server = start(&pki, json!({})).await;

    // The client trusts only the other CA.
    assert!(resolve(&server, other.client(None)).await.is_err());

    let line = "a DNS over TLS handshake failed: received fatal alert: UnknownCA";
    wait_for_log(&server, line).await;
    let failed = server.metric("herald_dns_tls_handshakes_failed_total").await;
    assert_eq!(failed, Some(1));
}

#[tokio::test]
async fn forward_config_reads_the_port_and_name_from_the_agent() {
    let pki = Pki::new().await;
    let server = start(&pki, json!({})).await;
    let ip = server.client;
    for (arguments, code, expected) in [
        ("unbound -tls", 0, format!("stub-addr: {ip}@8853#server.dc1.consul\n")),
        ("systemd-resolved -tls -tls-name a", 0, format!("DNS={ip}:8853#a\n")),
        ("knot-resolver -tls -tls-name a -dns-addr ::1", 0, "{'::1@8853', hostname='a'}".into()),
        ("unbound -tls -dns-addr ::1", 1, "needs -tls-name".into()),
        ("unbound -tls -tls-ca ca.pem", 1, "an absolute path".into()),
        ("unbound -tls-name a", 1, "need -tls".into()),
        ("dnsmasq -tls", 1, "-tls works with".into()),
        ("-secondary nsd -tls", 1, "does not support -tls".into()),
    ] {
        let line = format!("forward-config -http-addr={ip}:8500 {arguments}");
        let finished = pki.run_program(program(), &line).await;
        let output = if code == 0 { &finished.out } else { &finished.err };
        assert!(finished.code == code && output.contains(&expected), "{arguments}: {finished:?}");
    }
}

#[tokio::test]
#[ignore = "needs dig"]
async fn dig_gets_a_padded_answer_only_if_it_pads_over_tls() {
    let pki = Pki::new().await;
    let server = start(&pki, json!({})).await;
    let tls = format!("-p {DNS_TLS_PORT} +tls-ca={CA}.pem +tls-hostname=server.dc1.consul");
    for (options, is_padded) in [
        (format!("{tls} +padding=128"), true),
        (tls, false),
        ("-p 8600 +tcp +padding=128".to_owned(), false),
    ] {
        let arguments = format!("-r @{} {options} web.service.consul", server.client);
        let out = pki.run_program("dig", &arguments).await.out;
        assert!(out.contains("10.1.0.1"), "{out}");
        // A padded response fills a block of 468 bytes (RFC 8467 §4.1).
        assert_eq!(out.contains("rcvd: 468"), is_padded, "{out}");
    }
}
