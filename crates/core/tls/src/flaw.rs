//! Verifies an agent's own certificate as its peers will, when the files are loaded.
//!
//! The peers' settings are unknown, so they are assumed to be the same as this agent's. A [`Flaw`]
//! is a reason why they would reject the certificate, and its [`Severity`] says how serious that
//! is.

use std::path::PathBuf;

use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use herald_runtime::clock;

use super::authorities::Authorities;
use super::config::{Audience, TlsConfig};
use super::expiry::ChainExpiry;
use super::leaf::{self, unix_time, verify_name};
use super::rejection::{Purpose, Rejection};

/// How serious a [`Flaw`] is, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// None of the configured CAs has issued the certificate, but the peers may well trust its CA.
    ForeignIssuer,
    /// Peers would reject the certificate if they verified it, but the settings do not show that
    /// they verify it.
    RejectedIfVerified,
    /// The certificate has expired or is not valid yet. A renewal or a corrected clock fixes that
    /// without a restart.
    OutOfDate,
    /// Every handshake with another agent would fail.
    Fatal,
}

/// Why peers would reject an agent's certificate.
#[derive(Debug, thiserror::Error)]
#[error("peers would reject {}: {rejection}{}", path.display(), advice(rejection))]
pub struct Flaw {
    /// How serious it is.
    pub severity: Severity,
    path: PathBuf,
    rejection: Rejection,
}

impl Flaw {
    /// Verifies the first certificate of `chain` at the current time. Returns `None` if peers would
    /// accept it, or if there is nothing to verify.
    pub(super) fn find(
        chain: &[CertificateDer<'_>],
        authorities: &Authorities,
        config: &TlsConfig,
        server_name: &ServerName<'_>,
    ) -> Option<Self> {
        // Two cases need no check. If the cluster has issued the certificate, the cluster also
        // replaces it. A client agent that calls servers without TLS never presents its
        // certificate.
        if config.is_issued || (is_client_agent(config) && !config.verifies_servers()) {
            return None;
        }

        // The chain is read from `cert_file`, so an agent without that file has nothing to verify.
        let path = config.cert_file.as_ref()?;
        let (own, mut intermediates) = chain.split_first()?;
        // Peers that verify are assumed to have this agent's CAs, so the whole chain is checked.
        // Other peers may trust a CA that this agent does not know.
        if !is_verified_by_peers(config) {
            // Unlike a verification, `ChainExpiry` finds the CA even if the chain has expired.
            let has_trusted_ca = ChainExpiry::of(chain, authorities)?.authority.is_some();
            // The chain leads to none of this agent's CAs, so it is unknown which intermediates the
            // peers use. Leave them out, so that an unused one cannot count as a flaw.
            if !has_trusted_ca {
                intermediates = &[];
            }
        }

        let flaw_at = |time| {
            let verified = verify(own, intermediates, authorities, config, server_name, time);
            let rejection = verified.err()?;
            Some(Self { severity: Severity::of(&rejection, config), path: path.clone(), rejection })
        };
        let flaw = flaw_at(UnixTime::since_unix_epoch(clock::since_epoch()))?;
        if flaw.severity != Severity::OutOfDate {
            return Some(flaw);
        }

        // The dates are checked first, so they may hide a fatal flaw that does not depend on the
        // time. To find such a flaw, verify again at both ends of the certificate's validity.
        let Ok(parsed) = leaf::parse(own) else {
            return Some(flaw);
        };
        for date in [parsed.validity().not_before, parsed.validity().not_after] {
            if let Some(hidden) = flaw_at(unix_time(date))
                && hidden.severity == Severity::Fatal
            {
                return Some(hidden);
            }
        }
        Some(flaw)
    }
}

impl Severity {
    /// Rates how serious it is that peers reject the certificate that `config` names.
    fn of(rejection: &Rejection, config: &TlsConfig) -> Self {
        let is_foreign = matches!(rejection, Rejection::UnknownIssuer);
        if rejection.is_time_related() {
            Self::OutOfDate
        } else if is_client_agent(config) && is_foreign {
            // The servers may trust a CA for client agents that is not among this agent's own CAs.
            Self::RejectedIfVerified
        } else if is_verified_by_peers(config) {
            Self::Fatal
        } else if is_foreign {
            Self::ForeignIssuer
        } else {
            Self::RejectedIfVerified
        }
    }
}

/// Returns whether `config` is that of a client agent, which presents its certificate to servers.
fn is_client_agent(config: &TlsConfig) -> bool {
    matches!(config.audience, Audience::Servers { .. })
}

/// Returns whether peers with the same settings verify the certificate that `config` names.
fn is_verified_by_peers(config: &TlsConfig) -> bool {
    match config.audience {
        Audience::Agents => config.verifies_servers(),
        Audience::Servers { are_verifying } => are_verifying,
        Audience::Programs => false,
    }
}

/// Runs the checks of every kind of handshake in which `certificate` is presented.
fn verify(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    authorities: &Authorities,
    config: &TlsConfig,
    server_name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), Rejection> {
    let verify_for = |purpose| authorities.verify(certificate, intermediates, purpose, now);
    match config.audience {
        // The audience is the other side of the handshake: to servers, this agent is a client.
        Audience::Servers { .. } => verify_for(Purpose::Client),
        Audience::Programs => verify_for(Purpose::Server),
        Audience::Agents => {
            verify_for(Purpose::Server)?;
            if config.verify_server_hostname {
                verify_name(certificate, server_name)?;
            }
            // A server also presents its certificate as a client's: when it calls other servers
            // with TLS, and as the signer in the chain of a delegated certificate.
            if config.verify_incoming && (config.verifies_servers() || config.accepts_delegated) {
                verify_for(Purpose::Client)?;
            }
            Ok(())
        }
    }
}

/// Returns the advice to append to the error message, which may be empty.
fn advice(rejection: &Rejection) -> &'static str {
    match rejection {
        Rejection::UnknownIssuer => {
            "; its CA must be in ca_file or ca_path, and intermediate CAs must follow it in its file"
        }
        Rejection::Purpose(Purpose::Client) => "; an agent is a client when it calls a server",
        _ => "",
    }
}
