//! TLS for checks: the trusted CAs and server name verification.

use std::io;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, InvalidDnsNameError, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use herald_tls::{Authorities, Tls, TlsError, Trust, explain_handshake_error, system_roots};

/// The certificate authorities that checks trust.
#[derive(Clone, Debug)]
pub enum TrustRoots {
    /// The system's CAs. `SSL_CERT_FILE` and `SSL_CERT_DIR` override their location.
    System,
    /// Only these CA certificates.
    Custom(Vec<CertificateDer<'static>>),
}

/// The agent's own TLS settings, for checks to use (`enable_agent_tls_for_checks`).
#[derive(Clone, Debug)]
pub struct AgentTls {
    /// The certificate to present, and the agent's CAs. If there are CAs, they replace the
    /// [`TrustRoots`].
    pub tls: Tls,
    /// Server name to verify if a check sets none. Empty means the target's host.
    pub server_name: String,
}

/// The application protocol over TLS (ALPN).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Alpn {
    /// No protocol is negotiated.
    Any,
    Http1,
    Http2,
}

/// The TLS options of one check.
#[derive(Clone, Copy, Debug)]
pub(super) struct TlsOptions<'a> {
    /// Whether any certificate is accepted.
    pub(super) skip_verify: bool,
    /// Server name to verify. Empty means the target's host.
    pub(super) server_name: &'a str,
    pub(super) protocol: Alpn,
}

impl<'a> TlsOptions<'a> {
    pub(super) fn new(skip_verify: bool, server_name: &'a str, protocol: Alpn) -> Self {
        Self { skip_verify, server_name, protocol }
    }
}

/// Why a check has no TLS connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("tls: server name {name:?}: {source}")]
    ServerName { name: String, source: InvalidDnsNameError },
    #[error("tls: no trusted CAs on this system")]
    NoAuthorities,
    #[error("tls: {0}")]
    Config(#[source] Box<TlsError>),
    #[error("tls: {}", explain_handshake_error(.0))]
    Failed(#[source] io::Error),
    #[error("tls: the server does not speak HTTP/2")]
    NoHttp2,
}

/// Performs TLS handshakes for checks. Trusted certificates are loaded on first use, since most
/// agents never need them.
#[derive(Debug)]
pub(super) struct CheckTls {
    roots: TrustRoots,
    /// The parsed `roots`.
    authorities: OnceLock<Arc<Authorities>>,
    /// `None` unless checks use the agent's own TLS settings.
    pub(super) agent: ArcSwapOption<AgentTls>,
    /// Cached client configurations, indexed by the three variants of [`Alpn`] and then by
    /// `skip_verify`.
    configs: [[OnceLock<Arc<ClientConfig>>; 2]; 3],
}

impl CheckTls {
    pub(super) fn new(roots: TrustRoots) -> Self {
        Self {
            roots,
            authorities: OnceLock::new(),
            agent: ArcSwapOption::empty(),
            configs: Default::default(),
        }
    }

    /// Performs the handshake over `stream`, using `host` if the check sets no server name. The
    /// caller applies the timeout.
    pub(super) async fn handshake(
        &self,
        stream: TcpStream,
        host: &str,
        options: TlsOptions<'_>,
    ) -> Result<TlsStream<TcpStream>, HandshakeError> {
        let agent = self.agent.load_full();
        let name = if !options.server_name.is_empty() {
            options.server_name
        } else if let Some(agent) = agent.as_deref()
            && !agent.server_name.is_empty()
        {
            agent.server_name.as_str()
        } else {
            host
        };
        let server_name = ServerName::try_from(name.to_owned())
            .map_err(|source| HandshakeError::ServerName { name: name.to_owned(), source })?;
        let config = match agent.as_deref() {
            // Not cached, because the agent's files may have been renewed.
            Some(agent) => Arc::new(self.build_config(options, Some(&agent.tls))?),
            None => self.cached_config(options)?,
        };

        let connector = TlsConnector::from(config);
        let stream =
            connector.connect(server_name, stream).await.map_err(HandshakeError::Failed)?;
        let (_, session) = stream.get_ref();
        let negotiated = session.alpn_protocol();
        // HTTP/2 over TLS must be negotiated by ALPN (RFC 9113 §3.2).
        if options.protocol == Alpn::Http2 && negotiated != Some(b"h2") {
            return Err(HandshakeError::NoHttp2);
        }
        Ok(stream)
    }

    fn cached_config(&self, options: TlsOptions<'_>) -> Result<Arc<ClientConfig>, HandshakeError> {
        let cell = &self.configs[options.protocol as usize][usize::from(options.skip_verify)];
        if let Some(config) = cell.get() {
            return Ok(Arc::clone(config));
        }
        // Build outside the cell, so that a failure is not cached and the next run retries.
        let config = self.build_config(options, None)?;
        Ok(Arc::clone(cell.get_or_init(|| Arc::new(config))))
    }

    fn build_config(
        &self,
        options: TlsOptions<'_>,
        agent: Option<&Tls>,
    ) -> Result<ClientConfig, HandshakeError> {
        // Unless verification is skipped, the certificate must come from a trusted CA and must
        // match the server name.
        let trust = if options.skip_verify {
            Trust::AnyCertificate
        } else if let Some(authorities) = agent.and_then(Tls::trust_store) {
            Trust::MatchingName(authorities)
        } else {
            Trust::MatchingName(self.authorities()?)
        };
        let built = match agent {
            Some(tls) => tls.client_config(trust),
            // Present no client certificate.
            None => trust.client_config(None),
        };
        let mut config = built.map_err(|error| HandshakeError::Config(Box::new(error)))?;
        config.alpn_protocols = match options.protocol {
            Alpn::Any => Vec::new(),
            Alpn::Http1 => vec![b"http/1.1".to_vec()],
            Alpn::Http2 => vec![b"h2".to_vec()],
        };
        // Each run must test a full handshake. Resumption would also store sessions for all peers.
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    fn authorities(&self) -> Result<Arc<Authorities>, HandshakeError> {
        if let Some(authorities) = self.authorities.get() {
            return Ok(Arc::clone(authorities));
        }
        let authorities = match &self.roots {
            TrustRoots::Custom(certificates) => Authorities::from_parsable(certificates.clone()),
            TrustRoots::System => system_roots().unwrap_or_default(),
        };
        if authorities.is_empty() {
            return Err(HandshakeError::NoAuthorities);
        }
        Ok(Arc::clone(self.authorities.get_or_init(|| Arc::new(authorities))))
    }
}
