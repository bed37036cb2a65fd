//! Obtains this agent's certificate from the cluster. On a server, also issues the certificates of
//! other agents. The crate `herald_pki` describes the protocol.
//!
//! Until the certificate has arrived, the agent takes part in gossip and serves HTTP and DNS, but
//! neither makes nor accepts calls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use tokio::time::{sleep_until, timeout};

use herald_acl::TokenKind;
use herald_api::{Api, MethodError, Resource};
use herald_config::{CertificateSource, Config};
use herald_gossip::membership::Membership;
use herald_gossip::tags;
use herald_pki::enrolment::{Credential, Delegation, EnrolError, Issuer, Permit, Refusal, enrol};
use herald_pki::{PkiError, Role, Store};
use herald_rpc::{BoxFuture, ConnectionHandler};
use herald_runtime::clock;
use herald_runtime::fs;
use herald_runtime::retry::Backoff;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_tls::{Tls, TlsError};
use herald_types::{Datacenter, MemberStatus, NodeName, RequestContext};

use super::rotation;
use crate::leave::{ExitReason, ExitSignal};
use crate::peers::Peers;

/// The first and the longest delay before the servers are asked again.
pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(100);
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// The shortest and the longest time after which `auto_encrypt` renews a certificate that works.
/// The longest time is far below a certificate's lifetime, so that client agents soon get new
/// certificates after the signing server has got a new one.
const MIN_RENEWAL_DELAY: Duration = Duration::from_secs(1);
const MAX_RENEWAL_DELAY: Duration = Duration::from_secs(3_600);
/// If a server refuses a certificate that is younger than this, renewing has not helped. The agent
/// then backs off before it requests the next one.
const REPEATED_REFUSAL_AGE: Duration = Duration::from_secs(60);

/// The files that the cluster issues cannot be obtained or used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A file cannot be read or written.
    #[error(transparent)]
    Files(#[from] PkiError),
    /// No server issued a certificate.
    #[error(transparent)]
    Enrol(#[from] EnrolError),
    /// No server signed the certificate for HTTPS.
    #[error(transparent)]
    Sign(#[from] MethodError),
    /// The files cannot be used for TLS.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The agent is stopping.
    #[error(transparent)]
    Stopping(#[from] tokio::task::JoinError),
}

/// Prepares the files of a closed cluster: trusts the CA in the join secret or, on the first
/// server, sets up the cluster's CA. Then chooses the gossip key. Does blocking I/O, and needs the
/// lock on the data directory. Returns whether this call created a cluster.
pub(crate) fn prepare(config: &mut Config) -> Result<bool, CredentialsError> {
    let CertificateSource::ClosedCluster(store) = &config.security.source else {
        return Ok(false);
    };
    let secret = config.security.join_secret();
    let is_new = secret.is_none() && !fs::is_present(store.ca_file());
    if let Some(secret) = secret {
        // `trust` writes the CA file. If that file exists but the agent has not joined, an earlier
        // start has tried a secret without success.
        let has_tried_before = fs::is_present(store.ca_file()) && is_pending(config);
        store.trust(secret)?;
        if has_tried_before {
            // The keyring files hold the gossip key of the earlier secret, and would take
            // precedence over the key in this one.
            remove_keyrings(config);
        }
    } else if is_new {
        match (&config.security.ca_file, &config.security.ca_key_file) {
            (Some(certificate), Some(key)) => store.adopt_authority(certificate, key)?,
            _ => store.create_authority()?,
        }
    }

    if !config.identity.has_gossip {
        return Ok(is_new);
    }
    // Use the first gossip key that exists: the configured key, the key in the saved keyring, the
    // key in the join secret, or the key that is derived from the CA's key.
    let mut key =
        store.saved_gossip_key().or_else(|| secret.map(|secret| secret.gossip_key.clone()));
    if config.identity.server && store.has_joined(Role::Server) {
        let root = store.root_key()?;
        key = key.or(Some(root.gossip_key()));
    }
    if config.gossip.encrypt.is_none() {
        config.gossip.encrypt = key;
    }
    Ok(is_new)
}

fn remove_keyrings(config: &Config) {
    let pools = std::iter::once(&config.gossip.lan).chain(&config.gossip.wan);
    for file in pools.filter_map(|pool| pool.keyring_file.as_ref()) {
        // If a file cannot be removed, the join fails later and reports the wrong key.
        drop(fs::remove_file(file));
    }
}

/// Starts to use the files that the cluster has issued so far. A server that has the CA's key first
/// signs its own certificate and writes the join secrets. Does blocking I/O.
pub(crate) fn load_files(config: &Config) -> Result<(), CredentialsError> {
    let Some(store) = config.security.source.store() else {
        return Ok(());
    };
    if config.identity.server && store.has_joined(Role::Server) {
        let name = config.certificate_name(Role::Server);
        // Sign on every start, because the name changes with the datacenter and the domain.
        let issued = store.issue_own_certificate(config.identity.node.as_str(), &name);
        match issued.and_then(|()| store.write_secrets()) {
            // A full disk must not keep a server from starting with the files of its last run.
            Err(error @ PkiError::Write { .. }) if fs::is_present(store.identity_file()) => {
                tracing::warn!("{error}");
            }
            result => result?,
        }
    }
    if let Some(tls) = &config.rpc_pool.tls {
        tls.read_again()?.apply();
    }
    Ok(())
}

/// Returns whether this agent still has to present its join secret.
pub(crate) fn is_pending(config: &Config) -> bool {
    match &config.security.source {
        CertificateSource::ClosedCluster(store) => !store.has_joined(config.identity.role()),
        _ => false,
    }
}

/// Starts the task that gets the certificate. Makes the agent exit if its join secret is refused.
pub(crate) fn start(config: &Config, peers: &Peers, exit: &ExitSignal, tasks: &Tasks) {
    let Some(store) = config.security.source.store() else {
        return;
    };
    let Some(tls) = &config.rpc_pool.tls else {
        return;
    };
    let applicant = Applicant {
        config: Arc::new(config.clone()),
        peers: peers.clone(),
        store: store.clone(),
        tls: tls.clone(),
    };
    let exit = exit.clone();
    tasks.spawn_named("enrolment", async move {
        if let Err(error) = applicant.run().await {
            exit.trigger(ExitReason::Failed(format!("cannot join the closed cluster: {error}")));
        }
    });
}

/// An agent whose certificate comes from the cluster.
struct Applicant {
    config: Arc<Config>,
    peers: Peers,
    store: Store,
    tls: Tls,
}

/// A server that may issue the certificate.
#[derive(Clone, PartialEq)]
struct Candidate {
    name: String,
    address: SocketAddr,
    datacenter: Datacenter,
}

impl Applicant {
    /// With `auto_encrypt`, renews the certificate forever. In a closed cluster, presents the join
    /// secret if the agent has not joined yet; a server then follows rotations of the secrets.
    async fn run(self) -> Result<(), CredentialsError> {
        let security = &self.config.security;
        if matches!(security.source, CertificateSource::AutoEncrypt(_)) {
            return self.keep_renewing().await;
        }
        if let Some(secret) = security.join_secret()
            && is_pending(&self.config)
        {
            self.obtain(|| Credential::Proof(secret.proof.clone())).await?;
        }
        if self.config.identity.server
            && let Some(membership) = self.peers.gossip()
        {
            rotation::follow(self.store, membership).await;
        }
        Ok(())
    }

    /// Gets a certificate with `auto_encrypt`, and a new one before it expires or once it is
    /// refused.
    async fn keep_renewing(&self) -> Result<(), CredentialsError> {
        // Read the token for each attempt, because it may be set after the agent has started.
        let token = || self.config.api.access.tokens.get(TokenKind::Agent);
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            self.obtain(|| Credential::Token(token().as_deref().map(Into::into))).await?;
            let received = clock::now();
            // An unknown expiry counts as a past one, which gives the shortest delay.
            let delay = renewal_delay(self.tls.expiry().unwrap_or(0));
            // The wait ends early if a server refuses the certificate, or the trusted CAs change.
            let is_outdated = timeout(delay, self.tls.wait_until_outdated()).await.is_ok();
            if is_outdated && clock::now() < received + REPEATED_REFUSAL_AGE {
                // A server that trusts other CAs refuses every new certificate. Back off, so that
                // the other servers are not kept busy with signing.
                sleep_until(received + backoff.next_delay()).await;
            } else {
                backoff.reset();
            }
        }
    }

    /// Asks the servers until one issues a certificate or refuses the join secret.
    async fn obtain(&self, credential: impl Fn() -> Credential) -> Result<(), CredentialsError> {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        // A round asks each server once. A failure is logged only if the previous round did not
        // have it.
        let mut previous_servers = Vec::new();
        let mut previous_failures = Vec::new();
        loop {
            let mut servers = self.servers();
            // Back off only while the same servers keep failing.
            if servers.is_empty() || servers != previous_servers {
                backoff.reset();
            }
            previous_servers.clone_from(&servers);
            servers.shuffle(&mut rand::rng());

            let mut failures = Vec::new();
            for server in servers {
                let name = &server.name;
                match self.enrol_at(&server, credential()).await {
                    Ok(()) => {
                        tracing::info!("received this agent's certificate from {name}");
                        return Ok(());
                    }
                    Err(error @ CredentialsError::Enrol(EnrolError::Refused(_))) => {
                        return Err(error);
                    }
                    Err(error) => failures.push(format!("{name}: {error}")),
                }
            }

            for failure in failures.iter().filter(|failure| !previous_failures.contains(*failure)) {
                tracing::warn!("cannot get a certificate, will retry: {failure}");
            }
            previous_failures = failures;
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Requests a certificate from `server`, and starts to use it.
    async fn enrol_at(
        &self,
        server: &Candidate,
        credential: Credential,
    ) -> Result<(), CredentialsError> {
        let tls = self.tls.for_datacenter(&server.datacenter);
        let node = self.config.identity.node.as_str();
        enrol(server.address, &tls, node, credential, self.store.clone()).await?;
        let config = Arc::clone(&self.config);
        spawn_blocking(move || load_files(&config)).await?
    }

    /// Returns the other alive servers. Those in the WAN pool count too, because the first server
    /// of a new datacenter has no other server in its LAN pool.
    fn servers(&self) -> Vec<Candidate> {
        let Membership { lan, wan } = match &self.peers {
            Peers::Gossip(membership) => membership,
            Peers::Servers(presence) => {
                let candidate = |address: SocketAddr| Candidate {
                    name: address.to_string(),
                    address,
                    datacenter: self.config.identity.datacenter.clone(),
                };
                return presence.all_addresses().into_iter().map(candidate).collect();
            }
        };
        let mut servers = Vec::new();
        for pool in std::iter::once(lan).chain(wan) {
            for server in pool.members().iter().filter_map(tags::Server::from_member) {
                if server.status == MemberStatus::Alive && server.name != pool.name() {
                    let tags::Server { name, address, datacenter, .. } = server;
                    servers.push(Candidate { name, address, datacenter });
                }
            }
        }
        servers
    }
}

/// Returns how long to use a certificate before renewing it: a quarter to half of its remaining
/// lifetime. `expiry` is in seconds since the Unix epoch.
///
/// The delay is random, so that agents do not all renew at once. A certificate expires together
/// with the certificate of the server that has signed it, and thus at the same time for many
/// agents.
pub(super) fn renewal_delay(expiry: i64) -> Duration {
    let expiry = Duration::from_secs(expiry.try_into().unwrap_or(0));
    let remaining = expiry.saturating_sub(clock::since_epoch());
    let delay = remaining.mul_f64(rand::random_range(0.25..0.5));
    delay.clamp(MIN_RENEWAL_DELAY, MAX_RENEWAL_DELAY)
}

/// Returns the handler of enrolment connections, or `None` if this agent issues no certificates.
pub(crate) fn handler(config: &Config, api: &Api) -> Option<Arc<dyn ConnectionHandler>> {
    let store = match &config.security.source {
        CertificateSource::ClosedCluster(store) => Some(store.clone()),
        _ => None,
    };
    // With `auto_encrypt.allow_tls`, this server also signs for client agents that present a token.
    let mut delegation = None;
    if config.tls.signs_certificates
        && let Some(tls) = config.rpc.as_ref().and_then(|rpc| rpc.tls.clone())
    {
        let permit = Box::new(NodeWrite(api.clone()));
        delegation = Some(Delegation { tls, permit });
    }
    let client_name = config.certificate_name(Role::Client);
    if store.is_none() && delegation.is_none() {
        return None;
    }
    Some(Issuer { client_name, store, delegation }.into_handler())
}

/// Permits a certificate for a node if the caller's token may write that node.
struct NodeWrite(Api);

impl Permit for NodeWrite {
    fn check<'a>(
        &'a self,
        token: Option<&'a str>,
        node: &'a NodeName,
    ) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(async move {
            let context = RequestContext::with_token(token.map(Into::into));
            let needed = [Resource::Node.write(node.as_str())];
            let permissions = self.0.authorize_change(&context, &needed).await;
            permissions.map(drop).map_err(Refusal::from)
        })
    }
}
