//! TLS for checks: the trusted CAs and server name verification.

use std::sync::{Arc, OnceLock};

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use herald_base::tls::{Trust, in_plain_words, system_authorities};

/// The certificate authorities that checks trust.
#[derive(Clone, Debug)]
pub enum Roots {
    /// The system's. `SSL_CERT_FILE` and `SSL_CERT_DIR` override their location.
    System,
    /// Only these.
    Given(Vec<CertificateDer<'static>>),
}

/// The application protocol over TLS (ALPN).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    /// No protocol is negotiated.
    Any,
    Http1,
    Http2,
}

/// The TLS options of one check.
#[derive(Clone, Copy, Debug)]
pub(super) struct Security<'a> {
    /// Whether any certificate is accepted.
    pub(super) skip_verify: bool,
    /// Server name to verify. Empty means the target's host.
    pub(super) server_name: &'a str,
    pub(super) protocol: Protocol,
}

impl<'a> Security<'a> {
    pub(super) fn new(skip_verify: bool, server_name: &'a str, protocol: Protocol) -> Self {
        Self {
            skip_verify,
            server_name,
            protocol,
        }
    }
}

/// Performs TLS handshakes for checks. Trusted certificates are loaded on first use, since most
/// agents never need them.
#[derive(Debug)]
pub(super) struct Tls {
    roots: Roots,
    /// Indexed by protocol, then by `skip_verify`.
    configs: [[OnceLock<Arc<ClientConfig>>; 2]; 3],
}

impl Tls {
    pub(super) fn new(roots: Roots) -> Self {
        Self {
            roots,
            configs: Default::default(),
        }
    }

    /// Performs the handshake over `stream`, using `host` if the check sets no server name. The
    /// caller applies the timeout.
    pub(super) async fn secure(
        &self,
        stream: TcpStream,
        host: &str,
        security: Security<'_>,
    ) -> Result<TlsStream<TcpStream>, String> {
        let name = match security.server_name {
            "" => host,
            name => name,
        };
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| format!("tls: server name {name:?}: {error}"))?;
        let connector = TlsConnector::from(self.config(security)?);
        let stream = connector
            .connect(name, stream)
            .await
            .map_err(|error| format!("tls: {}", in_plain_words(&error)))?;
        let agreed = stream.get_ref().1.alpn_protocol();
        if security.protocol == Protocol::Http2 && agreed != Some(b"h2") {
            return Err("tls: the server does not speak HTTP/2".to_owned());
        }
        Ok(stream)
    }

    fn config(&self, security: Security<'_>) -> Result<Arc<ClientConfig>, String> {
        let cell = &self.configs[security.protocol as usize][usize::from(security.skip_verify)];
        if let Some(config) = cell.get() {
            return Ok(Arc::clone(config));
        }
        let config = self.build(security)?;
        Ok(Arc::clone(cell.get_or_init(|| Arc::new(config))))
    }

    fn build(&self, security: Security<'_>) -> Result<ClientConfig, String> {
        let trust = if security.skip_verify {
            Trust::AnyCertificate
        } else {
            Trust::Named(Arc::new(self.trusted()?))
        };
        let mut config = trust
            .client(None)
            .map_err(|error| format!("tls: {error}"))?;
        config.alpn_protocols = match security.protocol {
            Protocol::Any => Vec::new(),
            Protocol::Http1 => vec![b"http/1.1".to_vec()],
            Protocol::Http2 => vec![b"h2".to_vec()],
        };
        // Each run must test a full handshake, and resumption would store sessions for all peers.
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    fn trusted(&self) -> Result<RootCertStore, String> {
        let mut store = RootCertStore::empty();
        match &self.roots {
            Roots::Given(certificates) => {
                store.add_parsable_certificates(certificates.clone());
            }
            Roots::System => store = system_authorities().unwrap_or(store),
        }
        if store.is_empty() {
            return Err("tls: the system names no authority to trust".to_owned());
        }
        Ok(store)
    }
}
