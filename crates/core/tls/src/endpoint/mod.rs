//! TLS on one of an agent's ports, as server and, for RPC, as client: the agent's certificate and
//! the peers it trusts.
//!
//! **Invariant**: a peer's certificate is verified against the configured CAs, never against the
//! system's. If the peer is a client agent, the roots of [`Tls::trust_agent_roots`] count too.
//!
//! **Invariant**: renewed files replace the old ones all at once or not at all. Connections that
//! are already open are not affected.
//!
//! **Invariant**: a renewal (reading the files again) is rejected if peers would have a more
//! serious reason to reject the certificate afterwards.

mod stream;

use std::io;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, watch};
use tokio_rustls::{TlsAcceptor, TlsConnector, server};

use herald_runtime::clock;
use herald_types::Datacenter;

pub use self::stream::ClientStream;
use super::agent_roots::{AgentRoots, is_agent_certificate};
use super::authorities::Authorities;
use super::config::{Audience, FileVersions, MissingRequirement, TlsConfig};
use super::credentials::{self, CredentialsError};
use super::delegation::{ClientVerifier, acts_as_ca, is_delegated};
use super::error::{TlsError, explain_handshake_error};
use super::expiry::{self, ChainExpiry};
use super::flaw::{Flaw, Severity};
use super::leaf::verify_name;
use super::provider::WallClock;
use super::trust::Trust;

const NOT_ISSUED: &str = "this agent has not received its certificate yet";

/// Decides whether a verified certificate, in DER, has been revoked.
pub type RevocationCheck = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// Certificates and keys, loaded and checked. Clones share them, also after a renewal.
#[derive(Clone, derive_more::Debug)]
pub struct Tls {
    config: Arc<TlsConfig>,
    #[debug(skip)]
    loaded: watch::Sender<Loaded>,
    /// The name in the certificates of servers, such as `server.dc1.consul`.
    server_name: ServerName<'static>,
    /// Whether this copy comes from `for_enrolment`.
    is_for_enrolment: bool,
    #[debug(skip)]
    agent_roots: Arc<AgentRoots>,
    #[debug(skip)]
    revocations: watch::Sender<Option<RevocationCheck>>,
}

/// The state that is built from the files of a [`TlsConfig`], and replaced as a whole by a renewal.
struct Loaded {
    /// `None` without a certificate.
    acceptor: Option<TlsAcceptor>,
    /// Like `acceptor`, but asks for no client certificate.
    enrolment_acceptor: Option<TlsAcceptor>,
    connector: TlsConnector,
    /// The agent's own certificate chain and private key.
    identity: Option<Arc<CertifiedKey>>,
    authorities: Arc<Authorities>,
    expiry: Option<ChainExpiry>,
    /// What [`Tls::authority_expiry`] returns.
    authority_expiry: Option<i64>,
    /// Notified when a server has refused `identity`.
    refusal: Arc<Notify>,
    versions: FileVersions,
}

impl Loaded {
    fn read(
        config: &TlsConfig,
        server_name: &ServerName<'static>,
        agent_roots: &Arc<AgentRoots>,
    ) -> Result<Self, TlsError> {
        // Take the versions first, so that a write during the reads below counts as a change.
        let versions = config.file_versions();
        let file = config.available_ca_file();
        let authorities = Arc::new(credentials::load_roots(file, config.ca_path.as_deref())?);
        let identity = load_identity(config)?;

        let mut acceptor = None;
        let mut enrolment_acceptor = None;
        let mut expiry = None;
        if let Some(identity) = &identity {
            check_delegation(config, identity, &authorities)?;
            let verifier = client_verifier(config, &authorities, server_name, agent_roots);
            acceptor = Some(build_acceptor(config, identity, verifier)?);
            // An agent that enrols has no certificate yet, so there is no verifier.
            enrolment_acceptor = Some(build_acceptor(config, identity, None)?);
            expiry = ChainExpiry::of(&identity.cert, &authorities);
        }
        let authority_expiry = expiry
            .and_then(|expiry| expiry.authority)
            .or_else(|| expiry::last_expiry(&authorities));

        // With `verify_server_hostname`, the CA and the name are verified; with `verify_outgoing`,
        // only the CA. With neither, TLS only encrypts: any server certificate is accepted.
        let trust = if config.verify_server_hostname {
            Trust::MatchingName(Arc::clone(&authorities))
        } else if config.verify_outgoing {
            Trust::AnyName(Arc::clone(&authorities))
        } else {
            Trust::AnyCertificate
        };
        let client = trust.client_config_from(config, identity.clone())?;
        Ok(Self {
            acceptor,
            enrolment_acceptor,
            connector: Arc::new(client).into(),
            identity,
            authorities,
            expiry,
            authority_expiry,
            refusal: Arc::default(),
            versions,
        })
    }

    /// Returns the certificate and its intermediates, or nothing without a certificate.
    fn chain(&self) -> &[CertificateDer<'static>] {
        self.identity.as_ref().map_or(&[], |identity| identity.cert.as_slice())
    }

    /// Returns whether there is a certificate, and neither it nor its intermediates have expired.
    fn has_current_certificate(&self) -> bool {
        let now = clock::since_epoch().as_secs().cast_signed();
        self.expiry.is_some_and(|expiry| expiry.certificate > now)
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
    /// `verify_server_hostname` is set. [`Tls::flaw`] tells whether peers accept the certificate.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn load(config: &TlsConfig, server_name: &str) -> Result<Self, TlsError> {
        if let Some(MissingRequirement { setting, lacking }) = config.missing_requirement() {
            return Err(TlsError::MissingSetting { setting, lacking });
        }
        let host_name = server_name.trim_end_matches('.');
        let name = ServerName::try_from(host_name.to_owned())
            .map_err(|_| TlsError::ClusterName(host_name.to_owned()))?;

        let agent_roots = Arc::new(AgentRoots::default());
        Ok(Self {
            loaded: watch::Sender::new(Loaded::read(config, &name, &agent_roots)?),
            config: Arc::new(config.clone()),
            server_name: name,
            is_for_enrolment: false,
            agent_roots,
            revocations: watch::Sender::new(None),
        })
    }

    /// Returns why peers would reject the certificate in use, if they would.
    pub fn flaw(&self) -> Option<Flaw> {
        self.flaw_of(&self.loaded.borrow())
    }

    fn flaw_of(&self, loaded: &Loaded) -> Option<Flaw> {
        Flaw::find(loaded.chain(), &loaded.authorities, &self.config, &self.server_name)
    }

    /// Reads the files again, with blocking I/O.
    ///
    /// # Errors
    /// [`TlsError`], also if the certificate has a more serious [`Flaw`] with these files than with
    /// those in use. The files that were read before stay in use.
    pub fn read_again(&self) -> Result<Renewal, TlsError> {
        let loaded = Loaded::read(&self.config, &self.server_name, &self.agent_roots)?;
        if let Some(flaw) = self.flaw_of(&loaded) {
            let is_worse = self.flaw().is_none_or(|old| flaw.severity > old.severity);
            // If the certificate is unchanged and its issuer is now foreign, only this agent's list
            // of CAs has changed. Peers verify against their own CAs, so they notice nothing.
            let is_unnoticed = flaw.severity == Severity::ForeignIssuer
                && loaded.chain() == self.loaded.borrow().chain();
            if is_worse && !is_unnoticed {
                return Err(flaw.into());
            }
        }
        Ok(Renewal { target: self.loaded.clone(), loaded })
    }

    /// Returns the versions of the files on disk, or `None` if these are the files in use. Does
    /// blocking I/O.
    pub fn changed_files(&self) -> Option<FileVersions> {
        let on_disk = self.config.file_versions();
        (on_disk != self.loaded.borrow().versions).then_some(on_disk)
    }

    /// Returns when the agent's certificate or an intermediate that it needs expires, in seconds
    /// since the Unix epoch. Returns `None` without a certificate.
    pub fn expiry(&self) -> Option<i64> {
        Some(self.loaded.borrow().expiry?.certificate)
    }

    /// Returns when the CA of the agent's certificate expires, in seconds since the Unix epoch. If
    /// none of the configured CAs has issued the certificate, returns when the last configured CA
    /// expires. Returns `None` without CAs.
    pub fn authority_expiry(&self) -> Option<i64> {
        self.loaded.borrow().authority_expiry
    }

    /// Returns the certificate chain and the key that are in use.
    pub fn identity(&self) -> Option<Arc<CertifiedKey>> {
        self.loaded.borrow().identity.clone()
    }

    /// Returns the configured CAs for verifying a peer, or `None` if the settings name none.
    pub fn trust_store(&self) -> Option<Arc<Authorities>> {
        if !self.config.has_ca() {
            return None;
        }
        Some(Arc::clone(&self.loaded.borrow().authorities))
    }

    /// Builds a configuration for connections to other programs than agents. It presents the
    /// certificate in use, and has this port's versions and algorithms.
    ///
    /// # Errors
    /// [`TlsError`] if rustls rejects the protocol versions.
    pub fn client_config(&self, trust: Trust) -> Result<ClientConfig, TlsError> {
        trust.client_config_from(&self.config, self.identity())
    }

    /// Returns a copy of the certificate of each configured CA, for passing on to others.
    pub fn ca_certificates_der(&self) -> Vec<CertificateDer<'static>> {
        self.loaded.borrow().authorities.certificates().to_vec()
    }

    /// Makes a port with `accepts_delegated` accept client agents whose certificates lead to one of
    /// the roots in `pem`, and no longer those of the roots from the previous call.
    pub fn trust_agent_roots(&self, pem: &str) {
        self.agent_roots.replace(pem);
    }

    /// Replaces the check behind [`Tls::wait_until_revoked`].
    pub fn set_revocations(&self, check: RevocationCheck) {
        self.revocations.send_replace(Some(check));
    }

    /// Waits until the certificate of the client on `stream` is revoked. If it is revoked already,
    /// the future is ready when it is first polled.
    pub fn wait_until_revoked<C>(
        &self,
        stream: &server::TlsStream<C>,
    ) -> impl Future<Output = ()> + use<C> {
        let certificate = peer_chain(stream).first().map_or(Vec::new(), |der| der.to_vec());
        // Holding a sender keeps the channel open.
        let sender = self.revocations.clone();
        async move {
            let mut checks = sender.subscribe();
            while !checks.borrow_and_update().as_ref().is_some_and(|check| check(&certificate)) {
                drop(checks.changed().await);
            }
        }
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
        Self { server_name: name.unwrap_or_else(|_| self.server_name.clone()), ..self.clone() }
    }

    /// Returns a copy for enrolment, the connection on which an agent asks a server for its
    /// certificate. Both sides use such a copy. The agent verifies the server as usual, and the
    /// server requests no certificate from the agent.
    #[must_use]
    pub fn for_enrolment(&self) -> Self {
        Self { is_for_enrolment: true, ..self.clone() }
    }

    /// Waits until the cluster has issued a certificate that has not expired. Returns immediately if
    /// the certificate is configured instead.
    pub async fn wait_until_issued(&self) {
        let is_ready = |loaded: &Loaded| !self.config.is_issued || loaded.has_current_certificate();
        // The wait cannot fail, because `self` holds the sender.
        drop(self.loaded.subscribe().wait_for(is_ready).await);
    }

    /// Waits until a server has refused the certificate in use, or the trusted CAs have changed.
    pub async fn wait_until_outdated(&self) {
        let mut loaded = self.loaded.subscribe();
        let authorities = Arc::clone(&loaded.borrow().authorities);
        while loaded.borrow_and_update().authorities == authorities {
            // Each renewal creates a new `refusal`, so fetch the current one in each round.
            let refusal = Arc::clone(&loaded.borrow().refusal);
            tokio::select! {
                () = refusal.notified() => return,
                _ = loaded.changed() => {}
            }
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
        let acceptor = if self.is_for_enrolment {
            self.loaded.borrow().enrolment_acceptor.clone()
        } else {
            self.loaded.borrow().acceptor.clone()
        };
        let Some(acceptor) = acceptor else {
            let reason =
                if self.config.is_issued { NOT_ISSUED } else { "no certificate is configured" };
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        };
        let accepted = acceptor.accept(connection).await;
        accepted.map_err(|error| explain_handshake_error(&error))
    }

    /// Verifies that the peer is a server, if `verify_incoming` is set. Without this check, the
    /// certificate of any client agent would grant access to server-only protocols. Without
    /// `verify_server_hostname`, the name is not checked, so the only certificates that can be
    /// rejected as a client agent's are those from `auto_encrypt`.
    ///
    /// # Errors
    /// The peer presented no certificate, or one without the server name.
    pub fn verify_peer_is_server<C>(&self, stream: &server::TlsStream<C>) -> io::Result<()> {
        if !self.config.verify_incoming {
            return Ok(());
        }
        let Some(certificate) = peer_chain(stream).first() else {
            return Err(io::Error::other("the peer presented no certificate"));
        };

        if self.config.verify_server_hostname {
            verify_name(certificate, &self.server_name).map_err(|rejection| {
                io::Error::other(format!("invalid peer certificate: {rejection}"))
            })?;
        }
        if !self.is_verified(stream) {
            return Err(io::Error::other("its certificate is not signed by the CA"));
        }
        Ok(())
    }

    /// Returns whether the peer presented a certificate that a configured CA has signed. A server
    /// requests a certificate only with `verify_incoming`, and then verifies it. A certificate from
    /// `auto_encrypt` does not count, because it may have been given to any caller.
    pub fn is_verified<C>(&self, stream: &server::TlsStream<C>) -> bool {
        let Some((certificate, intermediates)) = peer_chain(stream).split_first() else {
            return false;
        };
        if !self.config.accepts_delegated {
            return true;
        }
        !is_delegated(intermediates, &self.server_name) && !is_agent_certificate(certificate)
    }

    /// Performs the client side of the TLS handshake with a server.
    ///
    /// # Errors
    /// The server fails verification, rejects this client, or does not speak TLS.
    pub async fn connect<C>(&self, connection: C) -> io::Result<ClientStream<C>>
    where
        C: AsyncRead + AsyncWrite + Unpin,
    {
        // Fail now if the certificate is missing or has expired. The server would reject the
        // connection only after the handshake, and the caller could then not be sure that its
        // request was not executed.
        let needs_certificate = self.config.is_issued && !self.is_for_enrolment;
        if needs_certificate && !self.loaded.borrow().has_current_certificate() {
            return Err(io::Error::other(NOT_ISSUED));
        }

        let refusal = Arc::clone(&self.loaded.borrow().refusal);
        let connector = self.loaded.borrow().connector.clone();
        let connected = connector.connect(self.server_name.clone(), connection).await;
        let stream = connected.map_err(|error| explain_handshake_error(&error))?;
        Ok(ClientStream::new(stream, refusal))
    }
}

/// Returns the certificate and the intermediates that the client has presented, if any.
fn peer_chain<C>(stream: &server::TlsStream<C>) -> &[CertificateDer<'_>] {
    let (_, connection) = stream.get_ref();
    connection.peer_certificates().unwrap_or_default()
}

/// Loads the certificate and key, if configured.
fn load_identity(config: &TlsConfig) -> Result<Option<Arc<CertifiedKey>>, CredentialsError> {
    match (config.available_cert_file(), &config.key_file) {
        (Some(certificate), Some(key)) => credentials::read_identity(certificate, key).map(Some),
        _ => Ok(None),
    }
}

/// Rejects the settings of a server that signs for `auto_encrypt` if its own certificate acts as a
/// CA's. `acts_as_ca` explains the danger.
fn check_delegation(
    config: &TlsConfig,
    identity: &CertifiedKey,
    authorities: &Authorities,
) -> Result<(), TlsError> {
    let signs = config.accepts_delegated && config.audience == Audience::Agents;
    let certificate = identity.cert.first();
    if signs && certificate.is_some_and(|certificate| acts_as_ca(certificate, authorities)) {
        return Err(TlsError::MissingSetting {
            setting: "auto_encrypt.allow_tls",
            lacking: "a cert_file that is neither a CA nor in ca_file: any caller could get a \
                      certificate that counts as signed by the CA",
        });
    }
    Ok(())
}

/// Returns the verifier of clients' certificates, or `None` if the port asks for none.
fn client_verifier(
    config: &TlsConfig,
    authorities: &Arc<Authorities>,
    server_name: &ServerName<'static>,
    agent_roots: &Arc<AgentRoots>,
) -> Option<ClientVerifier> {
    // Request a client certificate only when it is verified; `is_verified` relies on that.
    if !config.verify_incoming {
        return None;
    }
    let delegating_server = config.accepts_delegated.then(|| server_name.clone());
    Some(ClientVerifier::new(Arc::clone(authorities), delegating_server, Arc::clone(agent_roots)))
}

fn build_acceptor(
    config: &TlsConfig,
    identity: &Arc<CertifiedKey>,
    verifier: Option<ClientVerifier>,
) -> Result<TlsAcceptor, TlsError> {
    let with_versions = ServerConfig::builder_with_details(config.provider(), Arc::new(WallClock))
        .with_protocol_versions(&config.min_version.and_later())
        .map_err(TlsError::Versions)?;
    let with_verifier = match verifier {
        Some(verifier) => with_versions.with_client_cert_verifier(Arc::new(verifier)),
        None => with_versions.with_no_client_auth(),
    };
    let certificate = SingleCertAndKey::from(Arc::clone(identity));
    let mut server = with_verifier.with_cert_resolver(Arc::new(certificate));

    if config.verify_incoming {
        // A resumed session skips verification and yields new tickets, so a client could stay
        // admitted indefinitely after its certificate has expired.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
    }
    server.alpn_protocols = config.alpn.iter().map(|protocol| protocol.as_bytes().into()).collect();
    Ok(Arc::new(server).into())
}

#[cfg(test)]
mod tests;
