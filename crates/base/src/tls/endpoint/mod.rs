//! TLS on one of an agent's ports, as server and, for RPC, as client: the agent's certificate and
//! the peers it trusts.
//!
//! **Invariant**: a peer's certificate is verified only against the configured CAs, never against
//! the system's.
//! **Invariant**: renewed files replace the old ones all at once or not at all. Connections that
//! are already open are not affected.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use herald_types::Datacenter;

use super::credentials::{self, CredentialsError, Identity};
use super::delegation::{DelegationVerifier, is_delegated, verify_name};
use super::error::{TlsError, explain_handshake_error};
use super::trust::Trust;
use super::version::TlsVersion;
use crate::clock;
use crate::tls::crypto_provider;

const NOT_ISSUED: &str = "this agent has not received its certificate yet";

/// The TLS settings of one port. [`AgentTlsConfig`](super::AgentTlsConfig) documents them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the settings are independent"
)]
pub struct TlsConfig {
    /// PEM file of the certificate and its chain.
    pub cert_file: Option<PathBuf>,
    /// PEM file of the certificate's private key.
    pub key_file: Option<PathBuf>,
    /// PEM file of the trusted CAs.
    pub ca_file: Option<PathBuf>,
    /// Directory of PEM files of the trusted CAs. Ignored if `ca_file` is set.
    pub ca_path: Option<PathBuf>,
    /// The oldest protocol version to use.
    pub min_version: TlsVersion,
    /// Whether clients must present a certificate from a trusted CA.
    pub verify_incoming: bool,
    /// Whether servers must present a certificate from a trusted CA.
    pub verify_outgoing: bool,
    /// Whether a server's certificate must also have the name that servers have.
    pub verify_server_hostname: bool,
    /// Whether the agent gets its files from the cluster, so that they may not exist yet. Until they
    /// do, it accepts no connections, and opens only those of [`Tls::for_enrolment`].
    pub is_issued: bool,
    /// Whether a client's certificate may also be signed by a server's own key (`auto_encrypt`).
    pub accepts_delegated: bool,
    /// The application protocols that a server offers, preferred first (RFC 7301). A client that
    /// asks for none is served too.
    pub alpn: &'static [&'static str],
}

/// Identifies the content of a set of files without reading them. Two values differ if a file has
/// been written, replaced, added or removed in between.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileVersions(Vec<Option<(u64, u64, i64, i64)>>);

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

    /// Returns whether CAs are configured.
    pub fn has_ca(&self) -> bool {
        self.ca_file.is_some() || self.ca_path.is_some()
    }

    /// Returns `path`, unless it is a file that the cluster has not issued yet.
    fn available<'a>(&self, path: Option<&'a Path>) -> Option<&'a Path> {
        path.filter(|path| !self.is_issued || path.exists())
    }

    /// Returns the current versions of the files, with blocking I/O.
    fn file_versions(&self) -> FileVersions {
        let in_directory = self.ca_path.as_deref().map(credentials::list_ca_files);
        let in_directory = in_directory.and_then(Result::ok).unwrap_or_default();
        let files = [&self.cert_file, &self.key_file, &self.ca_file];
        // `metadata` follows symlinks, which is how Kubernetes replaces the files of a secret. The
        // change time is used because tools that copy files can preserve the modification time.
        let version = |path: &Path| {
            let it = path.metadata().ok()?;
            Some((it.ino(), it.len(), it.ctime(), it.ctime_nsec()))
        };
        let paths = files.into_iter().flatten().chain(&in_directory);
        FileVersions(paths.map(|path| version(path)).collect())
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

/// Certificates and keys, loaded and checked. Clones share them, also after a renewal.
#[derive(Clone, derive_more::Debug)]
pub struct Tls {
    config: Arc<TlsConfig>,
    #[debug(skip)]
    loaded: watch::Sender<Loaded>,
    server_name: ServerName<'static>,
    is_for_enrolment: bool,
}

/// What has been built from the files of a [`TlsConfig`].
struct Loaded {
    /// `None` without a certificate.
    acceptor: Option<TlsAcceptor>,
    /// Like `acceptor`, but asks for no client certificate.
    enrolment_acceptor: Option<TlsAcceptor>,
    connector: TlsConnector,
    expiry: Option<i64>,
    versions: FileVersions,
}

impl Loaded {
    fn read(config: &TlsConfig, server_name: &ServerName<'static>) -> Result<Self, TlsError> {
        // Take the versions first, so that a write during the reads below counts as a change.
        let versions = config.file_versions();
        let file = config.available(config.ca_file.as_deref());
        let authorities = Arc::new(credentials::load_roots(file, config.ca_path.as_deref())?);
        let identity = load_identity(config)?;
        let expiry = identity.as_ref().and_then(Identity::expiry);
        let (mut acceptor, mut enrolment_acceptor) = (None, None);
        if let Some(identity) = &identity {
            let verifier = client_verifier(config, &authorities, server_name)?;
            acceptor = Some(build_acceptor(config, identity.clone(), verifier)?);
            enrolment_acceptor = Some(build_acceptor(config, identity.clone(), None)?);
        }
        // With `verify_server_hostname`, the CA and the name are verified; with `verify_outgoing`,
        // only the CA. With neither, TLS only encrypts: any server certificate is accepted.
        let trust = if config.is_issued && authorities.is_empty() {
            // This trusts nobody. The verifier for names cannot be built without a CA.
            Trust::AnyName(authorities)
        } else if config.verify_server_hostname {
            Trust::MatchingName(authorities)
        } else if config.verify_outgoing {
            Trust::AnyName(authorities)
        } else {
            Trust::AnyCertificate
        };
        let client = trust.client_config_from(config.min_version, identity)?;
        Ok(Self {
            acceptor,
            enrolment_acceptor,
            connector: Arc::new(client).into(),
            expiry,
            versions,
        })
    }

    fn has_current_certificate(&self) -> bool {
        self.expiry > Some(clock::since_epoch().as_secs().cast_signed())
    }
}

/// Files that have been read again and checked, but are not in use yet.
#[must_use = "the files are not used until `apply` is called"]
pub struct Renewal {
    target: watch::Sender<Loaded>,
    loaded: Loaded,
}

impl Renewal {
    /// Uses the new files for all further handshakes.
    pub fn apply(self) {
        self.target.send_replace(self.loaded);
    }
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
        Ok(Self {
            loaded: watch::Sender::new(Loaded::read(config, &name)?),
            config: Arc::new(config.clone()),
            server_name: name,
            is_for_enrolment: false,
        })
    }

    /// Reads the files again, with blocking I/O.
    ///
    /// # Errors
    /// [`TlsError`]. The files that were read before stay in use.
    pub fn read_again(&self) -> Result<Renewal, TlsError> {
        Ok(Renewal {
            target: self.loaded.clone(),
            loaded: Loaded::read(&self.config, &self.server_name)?,
        })
    }

    /// Returns the versions of the files on disk if they differ from those in use, with blocking
    /// I/O.
    pub fn changed_files(&self) -> Option<FileVersions> {
        let on_disk = self.config.file_versions();
        (on_disk != self.loaded.borrow().versions).then_some(on_disk)
    }

    /// Returns when the first certificate of the agent's own chain expires, in seconds since the
    /// Unix epoch. Returns `None` without a certificate.
    pub fn expiry(&self) -> Option<i64> {
        self.loaded.borrow().expiry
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

    /// Returns a copy for the connection on which an agent asks for its certificate. That agent
    /// verifies the server as usual, but presents no certificate.
    #[must_use]
    pub fn for_enrolment(&self) -> Self {
        Self {
            is_for_enrolment: true,
            ..self.clone()
        }
    }

    /// Waits until the cluster has issued a certificate that has not expired. Returns immediately if
    /// the certificate is configured instead.
    pub async fn wait_until_issued(&self) {
        let is_ready = |it: &Loaded| !self.config.is_issued || it.has_current_certificate();
        // The wait cannot fail, because `self` holds the sender.
        drop(self.loaded.subscribe().wait_for(is_ready).await);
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
        let acceptor = if self.is_for_enrolment {
            self.loaded.borrow().enrolment_acceptor.clone()
        } else {
            self.loaded.borrow().acceptor.clone()
        };
        let Some(acceptor) = acceptor else {
            let reason = if self.config.is_issued {
                NOT_ISSUED
            } else {
                "no certificate is configured"
            };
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
        if !(self.config.verify_incoming && self.config.verify_server_hostname) {
            return Ok(());
        }
        let presented = stream.get_ref().1.peer_certificates();
        let Some(certificate) = presented.and_then(<[_]>::first) else {
            return Err(io::Error::other("the peer presented no certificate"));
        };
        verify_name(certificate, &self.server_name).map_err(io::Error::other)?;
        if !self.is_verified(stream) {
            return Err(io::Error::other("its certificate is not signed by the CA"));
        }
        Ok(())
    }

    /// Returns whether the peer presented a certificate that a configured CA has signed. A server
    /// requests a certificate only with `verify_incoming`, and then verifies it. A certificate from
    /// `auto_encrypt` does not count, because it may have been given to any caller.
    pub fn is_verified<C>(&self, stream: &server::TlsStream<C>) -> bool {
        let chain = stream.get_ref().1.peer_certificates();
        let Some((_, intermediates)) = chain.and_then(<[_]>::split_first) else {
            return false;
        };
        !(self.config.accepts_delegated && is_delegated(intermediates, &self.server_name))
    }

    /// Performs the client side of the TLS handshake with a server.
    ///
    /// # Errors
    /// The server fails verification, rejects this client, or does not speak TLS.
    pub async fn connect<C>(&self, connection: C) -> io::Result<client::TlsStream<C>>
    where
        C: AsyncRead + AsyncWrite + Unpin,
    {
        // The server would reject the connection only after the handshake, when a caller can no
        // longer tell that its request was not executed.
        let needs_certificate = self.config.is_issued && !self.is_for_enrolment;
        if needs_certificate && !self.loaded.borrow().has_current_certificate() {
            return Err(io::Error::other(NOT_ISSUED));
        }
        let connector = self.loaded.borrow().connector.clone();
        let connected = connector
            .connect(self.server_name.clone(), connection)
            .await;
        connected.map_err(|error| explain_handshake_error(&error))
    }
}

/// Loads the certificate and key, if configured.
fn load_identity(config: &TlsConfig) -> Result<Option<Identity<'_>>, CredentialsError> {
    match (
        config.available(config.cert_file.as_deref()),
        &config.key_file,
    ) {
        (Some(certificate), Some(key)) => Identity::read(certificate, key).map(Some),
        _ => Ok(None),
    }
}

/// Returns the verifier of clients' certificates, or `None` if the port asks for none.
fn client_verifier(
    config: &TlsConfig,
    roots: &Arc<RootCertStore>,
    server_name: &ServerName<'static>,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, TlsError> {
    // Request a client certificate only when it is verified; `is_verified` relies on that.
    if !config.verify_incoming {
        return Ok(None);
    }
    let provider = crypto_provider();
    let direct =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider).build()?;
    if !config.accepts_delegated {
        return Ok(Some(direct));
    }
    let server_name = server_name.clone();
    Ok(Some(Arc::new(DelegationVerifier {
        direct,
        server_name,
    })))
}

fn build_acceptor(
    config: &TlsConfig,
    identity: Identity<'_>,
    verifier: Option<Arc<dyn ClientCertVerifier>>,
) -> Result<TlsAcceptor, TlsError> {
    let builder = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&config.min_version.and_later())
        .map_err(TlsError::Versions)?;
    let builder = match verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let mut server = identity.install_with(|chain, key| builder.with_single_cert(chain, key))?;
    if config.verify_incoming {
        // A resumed session skips verification and yields new tickets, so a client could stay
        // admitted indefinitely after its certificate has expired.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
    }
    server.alpn_protocols = config.alpn.iter().map(|it| it.as_bytes().into()).collect();
    Ok(Arc::new(server).into())
}

#[cfg(test)]
mod tests;
