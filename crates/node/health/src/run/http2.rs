//! HTTP/2 connections for checks, with small receive limits, and the HTTP/2 ping check.

use futures_util::TryFutureExt;
use h2::client::{Builder, Connection, SendRequest};
use hyper::body::Bytes;

use herald_http_client::Target;
use herald_http_client::exchange::drive;
use herald_runtime::stream::IoStream;

use super::dial::parse_target;
use super::tls::TlsOptions;
use super::{RunContext, RunResult, passing};

/// The flow-control window of a connection.
const WINDOW_BYTES: u32 = 64 * 1024;
/// Maximum size of a response's headers.
const MAX_HEADER_BYTES: u32 = 16 * 1024;

/// Connects, optionally over TLS, and performs the HTTP/2 handshake. The caller must keep polling
/// the returned connection during requests, for example by passing the request's future and the
/// connection to `drive`.
pub(super) async fn open(
    run: RunContext<'_>,
    target: &Target,
    tls_options: Option<TlsOptions<'_>>,
) -> Result<(SendRequest<Bytes>, Connection<Box<dyn IoStream>>), String> {
    let on_timeout = |limit| format!("no handshake with {target} within {limit:?}");
    let stream = run.connect(target, tls_options, on_timeout).await?;
    let handshake = Builder::new()
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_header_list_size(MAX_HEADER_BYTES)
        .enable_push(false)
        .handshake(stream)
        .map_err(|error| error.to_string());
    run.deadline.within_or_else(handshake, on_timeout).await
}

/// Passes if the peer speaks HTTP/2 and answers a PING frame (RFC 9113 §6.7).
pub(super) async fn ping(
    run: RunContext<'_>,
    target: &str,
    tls_options: Option<TlsOptions<'_>>,
) -> RunResult {
    let dial_error = |error| format!("Failed to dial to {target}: {error}");
    let endpoint = parse_target(target).map_err(dial_error)?;
    // The connection closes when its last sender is dropped, so keep `_sender` until the end.
    let (_sender, mut connection) = open(run, &endpoint, tls_options).await.map_err(dial_error)?;

    let mut pinger =
        connection.ping_pong().ok_or("HTTP2 ping failed: the connection cannot send a ping")?;
    let pong =
        drive(pinger.ping(h2::Ping::opaque()), connection).map_err(|error| error.to_string());
    run.await_response(pong).await.map_err(|error| format!("HTTP2 ping failed: {error}"))?;
    Ok(passing("HTTP2 ping was successful"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::net::TcpListener;
    use tokio_rustls::LazyConfigAcceptor;
    use tokio_rustls::rustls::server::Acceptor;

    use crate::run::{AliasResolver, AliasTarget, CheckOrigin, CheckRunner, RunnerConfig};
    use crate::{CheckKind, CheckSettings};

    struct NoAliases;

    impl AliasResolver for NoAliases {
        async fn resolve(&self, _: &str, _: &str) -> Result<AliasTarget, String> {
            unreachable!("a ping has no alias")
        }
    }

    /// Returns the server name in the TLS handshake of a ping with this `TLSServerName`.
    async fn requested_name(tls_server_name: &str) -> Option<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let kind = CheckKind::from_settings(CheckSettings {
            h2ping: listener.local_addr().unwrap().to_string(),
            h2ping_use_tls: true,
            tls_skip_verify: true,
            tls_server_name: tls_server_name.to_owned(),
            interval: Duration::from_secs(10),
            ..CheckSettings::default()
        })
        .unwrap();
        let read_hello = async {
            let (stream, _) = listener.accept().await.unwrap();
            let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await.unwrap();
            handshake.client_hello().server_name().map(str::to_owned)
        };
        let runner = CheckRunner::new(RunnerConfig::default());
        tokio::select! {
            name = read_hello => name,
            result = runner.run(&kind, CheckOrigin::File, 100, &NoAliases) => panic!("{result:?}"),
        }
    }

    #[tokio::test]
    async fn ping_asks_for_its_tls_server_name() {
        assert_eq!(requested_name("web.example").await.as_deref(), Some("web.example"));
        // RFC 6066 §3: an IP address is not sent as a name.
        assert_eq!(requested_name("").await, None);
    }
}
