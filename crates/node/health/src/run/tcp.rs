//! TCP checks: pass if a connection, and optionally a TLS handshake, succeeds.

use super::dial::parse_target;
use super::tls::TlsOptions;
use super::{RunContext, RunResult, passing};

pub(super) async fn run(
    run: RunContext<'_>,
    target: &str,
    tls_options: Option<TlsOptions<'_>>,
) -> RunResult {
    let endpoint = parse_target(target)?;
    let on_timeout = |limit| format!("tls: no handshake with {endpoint} within {limit:?}");
    run.connect(&endpoint, tls_options, on_timeout).await?;
    Ok(passing(format!("TCP connect {target}: Success")))
}
