//! HTTP/2 connections for checks, with small receive limits, and the HTTP/2 ping check.

use futures_util::TryFutureExt;
use h2::client::{Builder, Connection, SendRequest};
use hyper::body::Bytes;

use herald_client::address::Target;
use herald_client::exchange::{Stream, drive};

use super::dial::parse_target;
use super::tls::Security;
use super::{Outcome, Run, passing};

/// The flow-control window of a connection.
const WINDOW_OCTETS: u32 = 64 * 1024;
/// Maximum size of a response's headers.
const HEADER_OCTETS_MAX: u32 = 16 * 1024;

/// Connects, optionally over TLS, and performs the HTTP/2 handshake. The caller must drive the
/// connection during requests.
pub(super) async fn open(
    run: Run<'_>,
    target: &Target,
    security: Option<Security<'_>>,
) -> Result<(SendRequest<Bytes>, Connection<Box<dyn Stream>>), String> {
    let late = |limit| format!("no handshake with {target} within {limit:?}");
    let stream = run.connect(target, security, late).await?;
    let handshake = Builder::new()
        .initial_window_size(WINDOW_OCTETS)
        .initial_connection_window_size(WINDOW_OCTETS)
        .max_header_list_size(HEADER_OCTETS_MAX)
        .enable_push(false)
        .handshake(stream)
        .map_err(|error| error.to_string());
    run.deadline.or_late(handshake, late).await
}

/// Passes if the peer speaks HTTP/2 and answers a PING frame (RFC 9113 §6.7).
pub(super) async fn ping(run: Run<'_>, target: &str, security: Option<Security<'_>>) -> Outcome {
    let unreached = |error| format!("Failed to dial to {target}: {error}");
    let parsed = parse_target(target).map_err(unreached)?;
    // The connection closes when its last sender is dropped.
    let (_sender, mut connection) = open(run, &parsed, security).await.map_err(unreached)?;
    let pinger = connection.ping_pong();
    let mut pinger = pinger.ok_or("HTTP2 ping failed: the connection has no room for a ping")?;
    let pong = drive(pinger.ping(h2::Ping::opaque()), connection);
    let pong = run.answer(pong.map_err(|error| error.to_string())).await;
    pong.map_err(|error| format!("HTTP2 ping failed: {error}"))?;
    Ok(passing("HTTP2 ping was successful"))
}
