//! HTTP/2 connections for checks, with small receive limits, and the HTTP/2 ping check.

use std::time::Duration;

use h2::client::{Builder, Connection, SendRequest};
use hyper::body::Bytes;

use herald_http_client::Target;
use herald_http_client::exchange::drive;
use herald_runtime::stream::IoStream;

use super::dial::{DialError, parse_target};
use super::tls::{HandshakeError, TlsOptions};
use super::{NoAnswer, RunContext, passing};
use crate::CheckResult;

/// The flow-control window of a connection.
const WINDOW_BYTES: u32 = 64 * 1024;
/// Maximum size of a response's headers.
const MAX_HEADER_BYTES: u32 = 16 * 1024;

/// Why there is no HTTP/2 connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Tls(#[from] HandshakeError),
    #[error(transparent)]
    Http2(#[from] h2::Error),
    /// The handshake of TLS or of HTTP/2 has timed out.
    #[error("no handshake with {target} within {limit:?}")]
    Timeout { target: Target, limit: Duration },
}

/// Why a ping check is critical.
#[derive(Debug, thiserror::Error)]
pub(super) enum PingError {
    #[error("Failed to dial to {target}: {source}")]
    Open { target: String, source: OpenError },
    #[error("HTTP2 ping failed: the connection cannot send a ping")]
    CannotPing,
    #[error("HTTP2 ping failed: {0}")]
    Http2(#[from] h2::Error),
    #[error("HTTP2 ping failed: {0}")]
    NoAnswer(#[from] NoAnswer),
}

/// Connects, optionally over TLS, and performs the HTTP/2 handshake. The caller must keep polling
/// the returned connection during requests, for example by passing the request's future and the
/// connection to `drive`.
pub(super) async fn open(
    run: RunContext<'_>,
    target: &Target,
    tls_options: Option<TlsOptions<'_>>,
) -> Result<(SendRequest<Bytes>, Connection<Box<dyn IoStream>>), OpenError> {
    let on_timeout = |limit| OpenError::Timeout { target: target.clone(), limit };
    let stream = run.connect(target, tls_options, on_timeout).await?;
    let handshake = Builder::new()
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_header_list_size(MAX_HEADER_BYTES)
        .enable_push(false)
        .handshake(stream);
    run.deadline.within_or_else(handshake, on_timeout).await
}

/// Passes if the peer speaks HTTP/2 and answers a PING frame (RFC 9113 §6.7).
pub(super) async fn ping(
    run: RunContext<'_>,
    target: &str,
    tls_options: Option<TlsOptions<'_>>,
) -> Result<CheckResult, PingError> {
    let open_error = |source| PingError::Open { target: target.to_owned(), source };
    let endpoint =
        parse_target(target).map_err(|cause| open_error(DialError::tcp(cause).into()))?;
    // The connection closes when its last sender is dropped, so keep `_sender` until the end.
    let (_sender, mut connection) = open(run, &endpoint, tls_options).await.map_err(open_error)?;

    let mut pinger = connection.ping_pong().ok_or(PingError::CannotPing)?;
    let pong = drive(pinger.ping(h2::Ping::opaque()), connection);
    run.await_response(pong).await??;
    Ok(passing("HTTP2 ping was successful"))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use tokio::net::TcpListener;
    use tokio_rustls::LazyConfigAcceptor;
    use tokio_rustls::rustls::server::Acceptor;

    use crate::run::{AliasResolver, AliasTarget, CheckOrigin, CheckRunner, RunnerConfig};
    use crate::{CheckKind, CheckSettings};

    struct NoAliases;

    impl AliasResolver for NoAliases {
        type Error = Infallible;

        async fn resolve(&self, _: &str, _: &str) -> Result<AliasTarget, Infallible> {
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
