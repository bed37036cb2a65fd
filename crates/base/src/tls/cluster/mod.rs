//! TLS on 8300, as server and as client: an agent's certificate, and the peers that it trusts.
//!
//! **Invariant**: a peer's certificate is checked against the configured authorities
//! only, never against those of the system.
//!
//! Source: the reference's documentation of these settings.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::crypto::ring;
use rustls::pki_types::ServerName;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use herald_types::Datacenter;

use super::credentials::{self, CredentialsError, Identity};
use super::error::{TlsError, in_plain_words};
use super::spellings::{path, setting, verify_incoming};
use super::trust::Trust;
use crate::document::keys;

keys! {
    /// The TLS settings of port 8300.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct TlsConfig {
        /// PEM file of the agent's certificate and its chain. A server without one takes no TLS
        /// connections.
        cert_file: Option<PathBuf> => setting("cert_file").shown_as("CertFile", path),
        /// PEM file of the private key for `cert_file`.
        key_file: Option<PathBuf> => setting("key_file").shown_as("KeyFile", |_| "hidden".into()),
        /// PEM file of the authorities that peers' certificates must come from.
        ca_file: Option<PathBuf> => setting("ca_file").shown_as("CAFile", path),
        /// Directory of PEM files of authorities. `ca_file` wins over it.
        ca_path: Option<PathBuf> => setting("ca_path").shown_as("CAPath", path),
        /// Makes a server demand TLS and a certificate on the server port.
        verify_incoming: bool => verify_incoming().shown("VerifyIncoming"),
        /// Uses TLS for connections to servers, and verifies their certificates.
        verify_outgoing: bool => setting("verify_outgoing"),
        /// Demands that the certificate of a server names `server.<datacenter>.<domain>`. It
        /// implies `verify_outgoing`.
        verify_server_hostname: bool
            => setting("verify_server_hostname").shown("VerifyServerHostname"),
    }
}

impl TlsConfig {
    /// Whether a server with it takes TLS in.
    pub fn serves(&self) -> bool {
        self.cert_file.is_some()
    }

    /// Whether gossip tells that it does (`use_tls`), so that agents with authorities of their own use
    /// TLS without being told. As in the reference, a server without authorities does not tell.
    pub fn tells(&self) -> bool {
        self.serves() && self.is_authorized()
    }

    /// Whether connections to servers use TLS and check their certificate.
    pub fn verifies_servers(&self) -> bool {
        self.verify_outgoing || self.verify_server_hostname
    }

    fn is_authorized(&self) -> bool {
        self.ca_file.is_some() || self.ca_path.is_some()
    }

    /// Finds a setting that needs further keys, and returns it with those keys.
    pub fn lacks(&self) -> Option<(&'static str, &'static str)> {
        let authorities = "ca_file or ca_path: peers are checked against these authorities";
        match (&self.cert_file, &self.key_file) {
            (Some(_), None) => Some(("cert_file", "key_file: a certificate goes with its key")),
            (None, Some(_)) => Some(("key_file", "cert_file: a key goes with its certificate")),
            (None, None) if self.verify_incoming => Some((
                "verify_incoming",
                "cert_file and key_file: without them a server takes no TLS in",
            )),
            _ if self.is_authorized() => None,
            _ if self.verify_incoming => Some(("verify_incoming", authorities)),
            _ if self.verify_outgoing => Some(("verify_outgoing", authorities)),
            _ if self.verify_server_hostname => Some(("verify_server_hostname", authorities)),
            _ => None,
        }
    }
}

/// Certificates and keys, loaded and checked. Clones share them.
#[derive(Clone, derive_more::Debug)]
pub struct Tls {
    /// `None` without a certificate.
    #[debug("{}", acceptor.is_some())]
    acceptor: Option<TlsAcceptor>,
    #[debug(skip)]
    connector: TlsConnector,
    server_name: ServerName<'static>,
    /// Whether peers that connect as servers must have a server's certificate.
    checks_servers: bool,
}

impl Tls {
    /// Reads the files that `config` names. Servers are called `server_name`, as in
    /// `server.dc1.consul`, which their certificates must say if `config` asks for it. Blocks on
    /// the files.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn load(config: &TlsConfig, server_name: &str) -> Result<Self, TlsError> {
        if let Some((setting, lacking)) = config.lacks() {
            return Err(TlsError::Lacking { setting, lacking });
        }
        let name = server_name.trim_end_matches('.').to_owned();
        let name = ServerName::try_from(name.clone()).map_err(|_| TlsError::ClusterName(name))?;
        let (file, directory) = (config.ca_file.as_deref(), config.ca_path.as_deref());
        let authorities = Arc::new(credentials::authorities(file, directory)?);
        let acceptor = acceptor(config, &authorities)?;
        let trust = if config.verify_server_hostname {
            Trust::Named(authorities)
        } else if config.verify_outgoing {
            Trust::AnyName(authorities)
        } else {
            Trust::AnyCertificate
        };
        Ok(Self {
            acceptor,
            connector: TlsConnector::from(Arc::new(trust.client(identity(config)?)?)),
            server_name: name,
            checks_servers: config.verify_incoming && config.verify_server_hostname,
        })
    }

    /// Gives the same for calls to the servers of another datacenter, whose certificates name that one.
    #[must_use]
    pub fn for_datacenter(&self, datacenter: &Datacenter) -> Self {
        let own = self.server_name.to_str();
        let domain = own.splitn(3, '.').nth(2).unwrap_or_default();
        // Where that is no name of DNS, only a certificate of this datacenter is taken.
        let name = ServerName::try_from(format!("server.{datacenter}.{domain}"));
        Self {
            server_name: name.unwrap_or_else(|_| self.server_name.clone()),
            ..self.clone()
        }
    }

    /// Takes TLS in on a connection.
    ///
    /// # Errors
    /// The other side does not speak TLS, or lacks a certificate that it must show; or there is no
    /// certificate here.
    pub async fn accept<C>(&self, connection: C) -> io::Result<server::TlsStream<C>>
    where
        C: AsyncRead + AsyncWrite + Unpin,
    {
        let Some(acceptor) = &self.acceptor else {
            let reason = "no certificate is configured";
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        };
        acceptor
            .accept(connection)
            .await
            .map_err(|e| in_plain_words(&e))
    }

    /// Verifies that the peer is a server, where names are checked (`verify_incoming` and
    /// `verify_server_hostname`): else any client's certificate would open what is for servers.
    ///
    /// # Errors
    /// It showed no certificate, or one that does not name servers.
    pub fn check_server<C>(&self, stream: &server::TlsStream<C>) -> io::Result<()> {
        if !self.checks_servers {
            return Ok(());
        }
        let shown = stream.get_ref().1.peer_certificates();
        let Some(certificate) = shown.and_then(<[_]>::first) else {
            return Err(io::Error::other("it shows no certificate"));
        };
        let parsed = ParsedCertificate::try_from(certificate).map_err(io::Error::other)?;
        verify_server_name(&parsed, &self.server_name).map_err(io::Error::other)
    }

    /// Whether the peer has shown a certificate. It is one of the configured authorities then:
    /// a certificate is asked for only where it is verified.
    pub fn is_verified<C>(stream: &server::TlsStream<C>) -> bool {
        stream.get_ref().1.peer_certificates().is_some()
    }

    /// Opens TLS on a connection to a server.
    ///
    /// # Errors
    /// The server does not prove what it must, refuses this side, or does not speak TLS.
    pub async fn connect<C>(&self, connection: C) -> io::Result<client::TlsStream<C>>
    where
        C: AsyncRead + AsyncWrite + Unpin,
    {
        let connected = self.connector.connect(self.server_name.clone(), connection);
        connected.await.map_err(|error| in_plain_words(&error))
    }
}

/// Certificate and key, if there are any.
fn identity(config: &TlsConfig) -> Result<Option<Identity<'_>>, CredentialsError> {
    match (&config.cert_file, &config.key_file) {
        (Some(certificate), Some(key)) => Identity::read(certificate, key).map(Some),
        _ => Ok(None),
    }
}

fn acceptor(
    config: &TlsConfig,
    roots: &Arc<RootCertStore>,
) -> Result<Option<TlsAcceptor>, TlsError> {
    let Some(identity) = identity(config)? else {
        return Ok(None);
    };
    let provider = Arc::new(ring::default_provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Versions)?;
    let builder = if config.verify_incoming {
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider);
        builder.with_client_cert_verifier(verifier.build()?)
    } else {
        builder.with_no_client_auth()
    };
    let config = identity.present(|chain, key| builder.with_single_cert(chain, key))?;
    Ok(Some(Arc::new(config).into()))
}

#[cfg(test)]
mod tests;
