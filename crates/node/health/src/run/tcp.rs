//! TCP checks: pass if a connection, and optionally a TLS handshake, succeeds.

use std::time::Duration;

use herald_http_client::Target;

use super::dial::{DialError, parse_target};
use super::tls::{HandshakeError, TlsOptions};
use super::{RunContext, passing};
use crate::CheckResult;

/// Why a TCP check is critical.
#[derive(Debug, thiserror::Error)]
pub(super) enum TcpError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error("tls: no handshake with {target} within {limit:?}")]
    HandshakeTimeout { target: Target, limit: Duration },
}

pub(super) async fn run(
    run: RunContext<'_>,
    target: &str,
    tls_options: Option<TlsOptions<'_>>,
) -> Result<CheckResult, TcpError> {
    let endpoint = parse_target(target).map_err(DialError::tcp)?;
    let on_timeout = |limit| TcpError::HandshakeTimeout { target: endpoint.clone(), limit };
    run.connect(&endpoint, tls_options, on_timeout).await?;
    Ok(passing(format!("TCP connect {target}: Success")))
}
