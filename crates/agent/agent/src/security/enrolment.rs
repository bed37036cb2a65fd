//! Obtains this agent's certificate with `auto_encrypt`. On a server, also issues the certificates of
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
use herald_gossip::tags;
use herald_pki::enrolment::{
    Credential, Delegation, EnrolError, Issuer, Permit, Refusal, Registrar, enrol,
};
use herald_pki::{PkiError, Role, Store};
use herald_rpc::{BoxFuture, ConnectionHandler};
use herald_runtime::clock;
use herald_runtime::retry::Backoff;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_tls::{Tls, TlsError};
use herald_types::{MemberStatus, NodeName, RequestContext};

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
pub(super) enum CredentialsError {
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

/// Starts the task that gets and renews the certificate of an agent with `auto_encrypt.tls`.
pub(crate) fn start(config: &Config, peers: &Peers, tasks: &Tasks) {
    let CertificateSource::AutoEncrypt(store) = &config.security.source else {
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
    tasks.spawn_named("enrolment", async move { applicant.keep_renewing().await });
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
}

impl Applicant {
    /// Gets a certificate with `auto_encrypt`, and a new one before it expires or once it is
    /// refused.
    async fn keep_renewing(&self) {
        // Read the token for each attempt, because it may be set after the agent has started.
        let token = || self.config.api.access.tokens.get(TokenKind::Agent);
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            self.obtain(|| Credential::Token(token().as_deref().map(Into::into))).await;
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

    /// Asks the servers until one issues a certificate.
    async fn obtain(&self, credential: impl Fn() -> Credential) {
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
                        return;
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
        let tls = self.tls.clone();
        let node = self.config.identity.node.as_str();
        enrol(server.address, &tls, node, credential, self.store.clone()).await?;
        spawn_blocking(move || tls.read_again()).await??.apply();
        Ok(())
    }

    /// Returns the alive servers.
    fn servers(&self) -> Vec<Candidate> {
        if let Peers::Servers(presence) = &self.peers {
            let candidate = |address: SocketAddr| Candidate { name: address.to_string(), address };
            return presence.all_addresses().into_iter().map(candidate).collect();
        }
        let mut servers = Vec::new();
        for server in self.peers.members().iter().filter_map(tags::Server::from_member) {
            if server.status == MemberStatus::Alive {
                servers.push(Candidate { name: server.name, address: server.address });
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
pub(crate) fn handler(
    config: &Config,
    api: &Api,
    registrar: Option<Arc<dyn Registrar>>,
) -> Option<Arc<dyn ConnectionHandler>> {
    // With `auto_encrypt.allow_tls`, this server also signs for client agents that present a token.
    let mut delegation = None;
    if config.tls.signs_certificates
        && let Some(tls) = config.rpc.as_ref().and_then(|rpc| rpc.tls.clone())
    {
        let permit = Box::new(NodeWrite(api.clone()));
        delegation = Some(Delegation { tls, permit });
    }
    let client_name = config.certificate_name(Role::Client);
    if registrar.is_none() && delegation.is_none() {
        return None;
    }
    Some(Issuer { client_name, registrar, delegation }.into_handler())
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
