//! TLS on the server RPC port (8300), as server and client: the agent's certificate and the peers
//! it trusts.
//!
//! **Invariant**: a peer's certificate is verified only against the configured CAs, never against
//! the system's.
//!
//! Source: Consul's documentation of these settings.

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
use super::error::{TlsError, explain_handshake_error};
use super::settings::{path, setting, verify_incoming};
use super::trust::Trust;
use crate::document::keys;

keys! {
    /// The TLS settings of port 8300.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct TlsConfig {
        /// PEM file of the agent's certificate and its chain. A server without a certificate
        /// accepts no TLS connections.
        cert_file: Option<PathBuf> => setting("cert_file").shown_as("CertFile", path),
        /// PEM file of the private key for `cert_file`.
        key_file: Option<PathBuf> => setting("key_file").shown_as("KeyFile", |_| "hidden".into()),
        /// PEM file of the CAs that peer certificates are verified against.
        ca_file: Option<PathBuf> => setting("ca_file").shown_as("CAFile", path),
        /// Directory of PEM files of CAs. It is ignored if `ca_file` is set.
        ca_path: Option<PathBuf> => setting("ca_path").shown_as("CAPath", path),
        /// Makes a server require TLS and a client certificate on the server port.
        verify_incoming: bool => verify_incoming().shown("VerifyIncoming"),
        /// Uses TLS for connections to servers, and verifies their certificates.
        verify_outgoing: bool => setting("verify_outgoing"),
        /// Requires a server's certificate to be valid for `server.<datacenter>.<domain>`. Implies
        /// `verify_outgoing`.
        verify_server_hostname: bool
            => setting("verify_server_hostname").shown("VerifyServerHostname"),
    }
}

impl TlsConfig {
    /// Returns whether a server with these settings accepts TLS connections.
    pub fn accepts_tls(&self) -> bool {
        self.cert_file.is_some()
    }

    /// Returns whether the server advertises TLS in gossip (`use_tls`), so that agents with a CA
    /// use it automatically. As in Consul, a server without a CA does not advertise it.
    pub fn advertises_tls(&self) -> bool {
        self.accepts_tls() && self.has_ca()
    }

    /// Returns whether connections to servers use TLS and verify the certificate.
    pub fn verifies_servers(&self) -> bool {
        self.verify_outgoing || self.verify_server_hostname
    }

    fn has_ca(&self) -> bool {
        self.ca_file.is_some() || self.ca_path.is_some()
    }

    /// Finds the first setting that requires another setting which is missing. Returns its name,
    /// and a description of what it requires.
    pub fn missing_requirement(&self) -> Option<(&'static str, &'static str)> {
        let needs_ca = "ca_file or ca_path: peers are verified against these CAs";
        let identity = "cert_file and key_file: a server needs them to accept TLS";
        match (&self.cert_file, &self.key_file) {
            (Some(_), None) => Some(("cert_file", "key_file: a certificate requires its key")),
            (None, Some(_)) => Some(("key_file", "cert_file: a key requires its certificate")),
            (None, None) if self.verify_incoming => Some(("verify_incoming", identity)),
            _ if self.has_ca() => None,
            _ if self.verify_incoming => Some(("verify_incoming", needs_ca)),
            _ if self.verify_outgoing => Some(("verify_outgoing", needs_ca)),
            _ if self.verify_server_hostname => Some(("verify_server_hostname", needs_ca)),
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
    /// Whether a peer that connects for a server-only protocol (Raft) must present a certificate
    /// for `server_name`.
    verifies_server_peers: bool,
}

impl Tls {
    /// Reads the files that `config` names, with blocking I/O. `server_name`, such as
    /// `server.dc1.consul`, is the name that server certificates must have if
    /// `verify_server_hostname` is set.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn load(config: &TlsConfig, server_name: &str) -> Result<Self, TlsError> {
        if let Some((setting, lacking)) = config.missing_requirement() {
            return Err(TlsError::MissingSetting { setting, lacking });
        }
        let name = server_name.trim_end_matches('.').to_owned();
        let name = ServerName::try_from(name.clone()).map_err(|_| TlsError::ClusterName(name))?;
        let (file, directory) = (config.ca_file.as_deref(), config.ca_path.as_deref());
        let authorities = Arc::new(credentials::load_roots(file, directory)?);
        let acceptor = build_acceptor(config, &authorities)?;
        // With `verify_server_hostname`, the CA and the name are verified; with `verify_outgoing`,
        // only the CA. With neither, TLS only encrypts: any server certificate is accepted.
        let trust = if config.verify_server_hostname {
            Trust::MatchingName(authorities)
        } else if config.verify_outgoing {
            Trust::AnyName(authorities)
        } else {
            Trust::AnyCertificate
        };
        Ok(Self {
            acceptor,
            connector: TlsConnector::from(Arc::new(trust.client_config(load_identity(config)?)?)),
            server_name: name,
            verifies_server_peers: config.verify_incoming && config.verify_server_hostname,
        })
    }

    /// Returns a copy for calls to another datacenter, whose server certificates name that
    /// datacenter.
    #[must_use]
    pub fn for_datacenter(&self, datacenter: &Datacenter) -> Self {
        let local_name = self.server_name.to_str();
        // The name has the form `server.<datacenter>.<domain>`, and the domain may contain dots.
        let domain = local_name.splitn(3, '.').nth(2).unwrap_or_default();
        // If the new name is not a valid DNS name, keep the local one. Only a certificate of the
        // local datacenter is then accepted.
        let name = ServerName::try_from(format!("server.{datacenter}.{domain}"));
        Self {
            server_name: name.unwrap_or_else(|_| self.server_name.clone()),
            ..self.clone()
        }
    }

    /// Performs the server side of the TLS handshake.
    ///
    /// # Errors
    /// The peer does not speak TLS or lacks a required certificate, or no certificate is configured
    /// here.
    pub async fn accept<C>(&self, connection: C) -> io::Result<server::TlsStream<C>>
    where
        C: AsyncRead + AsyncWrite + Unpin,
    {
        let Some(acceptor) = &self.acceptor else {
            let reason = "no certificate is configured";
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        };
        let accepted = acceptor.accept(connection).await;
        accepted.map_err(|error| explain_handshake_error(&error))
    }

    /// Verifies that the peer is a server, if `verify_incoming` and `verify_server_hostname` are
    /// set. Without this check, the certificate of any client agent would grant access to
    /// server-only protocols.
    ///
    /// # Errors
    /// The peer presented no certificate, or one without the server name.
    pub fn verify_peer_is_server<C>(&self, stream: &server::TlsStream<C>) -> io::Result<()> {
        if !self.verifies_server_peers {
            return Ok(());
        }
        let presented = stream.get_ref().1.peer_certificates();
        let Some(certificate) = presented.and_then(<[_]>::first) else {
            return Err(io::Error::other("the peer presented no certificate"));
        };
        let parsed = ParsedCertificate::try_from(certificate).map_err(io::Error::other)?;
        verify_server_name(&parsed, &self.server_name).map_err(io::Error::other)
    }

    /// Returns whether the peer presented a certificate. If so, a configured CA signed it, because
    /// the server requests a certificate only with `verify_incoming`, and then verifies it.
    pub fn is_verified<C>(stream: &server::TlsStream<C>) -> bool {
        stream.get_ref().1.peer_certificates().is_some()
    }

    /// Performs the client side of the TLS handshake with a server.
    ///
    /// # Errors
    /// The server fails verification, rejects this client, or does not speak TLS.
    pub async fn connect<C>(&self, connection: C) -> io::Result<client::TlsStream<C>>
    where
        C: AsyncRead + AsyncWrite + Unpin,
    {
        let name = self.server_name.clone();
        let connected = self.connector.connect(name, connection).await;
        connected.map_err(|error| explain_handshake_error(&error))
    }
}

/// Loads the certificate and key, if configured.
fn load_identity(config: &TlsConfig) -> Result<Option<Identity<'_>>, CredentialsError> {
    match (&config.cert_file, &config.key_file) {
        (Some(certificate), Some(key)) => Identity::read(certificate, key).map(Some),
        _ => Ok(None),
    }
}

fn build_acceptor(
    config: &TlsConfig,
    roots: &Arc<RootCertStore>,
) -> Result<Option<TlsAcceptor>, TlsError> {
    let Some(identity) = load_identity(config)? else {
        return Ok(None);
    };
    let provider = Arc::new(ring::default_provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Versions)?;
    // Request a client certificate only when it is verified; `is_verified` relies on that.
    let builder = if config.verify_incoming {
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider);
        builder.with_client_cert_verifier(verifier.build()?)
    } else {
        builder.with_no_client_auth()
    };
    let config = identity.install_with(|chain, key| builder.with_single_cert(chain, key))?;
    Ok(Some(Arc::new(config).into()))
}

#[cfg(test)]
mod tests;
