//! TCP checks: pass if a connection, and optionally a TLS handshake, succeeds.

use super::dial::parse_target;
use super::tls::Security;
use super::{Outcome, Run, passing};

pub(super) async fn run(run: Run<'_>, target: &str, security: Option<Security<'_>>) -> Outcome {
    let parsed = parse_target(target)?;
    let late = |limit| format!("tls: no handshake with {parsed} within {limit:?}");
    run.connect(&parsed, security, late).await?;
    Ok(passing(format!("TCP connect {target}: Success")))
}
