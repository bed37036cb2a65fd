//! Consul's `auto_encrypt` protocol, which a server with `auto_encrypt.allow_tls` serves.
//!
//! An agent gets its first certificate from `AutoEncrypt.Sign`. It then watches `ConnectCA.Roots`,
//! and calls `ConnectCA.Sign` when the certificate is old, or was not signed with the active root's
//! key. Any server can sign. The first request creates the CA, unless the cluster has taken over
//! Consul's CA.
//!
//! **Invariant**: a certificate needs `node:write` on the node that it names.
//! **Invariant**: no response and no error of these methods contains a private key.
//!
//! Source: `tests/vectors/rpc/agent_connectca.json`, and the agents of Consul 1.8.7.

mod records;

use tokio::time::sleep_until;

use herald_pki::PkiError;
use herald_pki::agent_ca::{
    Issued, NewRoot, Realm, Signer, SigningRequest, Summary, configured_roots, join_pem,
};
use herald_pki::enrolment::AUTO_ENCRYPT_LIFETIME;
use herald_rpc::{AUTO_ENCRYPT_SIGN, Call, CallResult, ServiceError};
use herald_runtime::clock;
use herald_runtime::task::spawn_blocking;
use herald_store::cluster::{AgentCa, AgentRoot, Cluster, Operation};
use herald_store::{Scope, State};
use herald_types::{Consistency, RequestContext, Timestamp};

use self::records::{Enrolment, IssuedCertificate, Root, Roots, SignRequest};
use crate::rpc::{MethodEntry, RpcService, decode};
use crate::server::Server;
use crate::wire::{self, encode};
use crate::{Api, MethodError, Resource, TokenKind};

const ROOTS: &str = "ConnectCA.Roots";
const SIGN: &str = "ConnectCA.Sign";

/// How long a root is trusted after it has been replaced, in milliseconds. Agents renew within
/// minutes of seeing the new root. But an agent that is cut off meanwhile can renew only with its
/// old certificate, so this is the whole lifetime of a certificate.
const REPLACED_ROOT_GRACE_MS: u64 = AUTO_ENCRYPT_LIFETIME.as_secs() * 1_000;

/// The methods of a server that signs for client agents.
pub(super) const METHODS: &[MethodEntry] = &[
    (ROOTS, |service, call| Box::pin(serve_roots(service, call))),
    (SIGN, |service, call| Box::pin(serve_sign(service, call))),
    (AUTO_ENCRYPT_SIGN, |service, call| Box::pin(serve_enrolment(service, call))),
];

/// A certificate that a client agent has received.
#[derive(Clone, Debug)]
pub struct AgentCertificate {
    /// The certificate and its intermediates, in PEM.
    pub chain: String,
    /// The roots of the CA, in PEM.
    pub roots: String,
}

/// No certificate was issued. A retry is safe.
#[derive(Debug, thiserror::Error)]
enum SignError {
    /// Consul's agents recognise this text.
    #[error("Rate limit reached, try again later")]
    RateLimited,
    #[error("this server has no CA that can sign for client agents")]
    NoSigner,
    #[error(transparent)]
    Create(#[from] PkiError),
}

impl From<SignError> for ServiceError {
    fn from(error: SignError) -> Self {
        Self::Method(error.to_string())
    }
}

impl Api {
    /// Has a server sign `csr`, a request in PEM, for this client agent.
    ///
    /// # Errors
    /// The agent token may not write the node, or no server has signed. Safe to retry.
    pub async fn request_certificate(&self, csr: String) -> Result<AgentCertificate, MethodError> {
        let servers = self.local_forwarder().ok_or(MethodError::NoServers)?;
        let context = self.own_context(TokenKind::Agent);
        let request = encode(&SignRequest { csr });
        let response = servers.write(&context, AUTO_ENCRYPT_SIGN, &request).await?;
        let enrolment: Enrolment = wire::decode_response(&response)?;
        let roots = enrolment.roots.list.iter();
        Ok(AgentCertificate {
            chain: enrolment.certificate.chain,
            roots: join_pem(roots.map(|root| root.certificate.as_str())),
        })
    }
}

async fn serve_roots(service: &RpcService, call: Call<'_>) -> CallResult {
    let context = service.context(call)?;
    service.api.require_local(&context)?;
    // The roots are public, and agents ask for them without a token, so no permission is required.
    service.api.authorize(&context, &[]).await?;
    let scopes = [Scope::from(Cluster::agent_ca_scope())];
    let query = service.api.server()?.blocking_query(&context, &scopes);
    let (state, meta) = query.await.map_err(MethodError::from)?;
    let roots = Roots { known_leader: meta.known_leader, ..describe_roots(&state) };
    Ok(encode(&roots).into())
}

async fn serve_sign(service: &RpcService, call: Call<'_>) -> CallResult {
    Ok(encode(&sign(service, call).await?.certificate).into())
}

async fn serve_enrolment(service: &RpcService, call: Call<'_>) -> CallResult {
    Ok(encode(&sign(service, call).await?).into())
}

/// Authorizes a signing request, and returns the new certificate together with the roots.
async fn sign(service: &RpcService, call: Call<'_>) -> Result<Enrolment, ServiceError> {
    let settings = service.auto_encrypt.as_ref().ok_or(SignError::NoSigner)?;
    let api = &service.api;
    let context = service.context(call)?;
    api.require_local(&context)?;
    let csr = decode::<SignRequest>(call)?.csr;
    let request = SigningRequest::parse(&csr).map_err(MethodError::invalid)?;
    let node = request.node.to_string();
    api.authorize_change(&context, &[Resource::Node.write(node.as_str())]).await?;
    // Only authorized callers count towards the rate limit, so that others cannot exhaust it.
    let turn = settings.reserve_turn(clock::now()).ok_or(SignError::RateLimited)?;
    sleep_until(turn).await;

    let server = api.server()?;
    commit_issuance(server, &context).await?;
    let state = server.reader.state();
    let row = state.cluster.agent_ca().ok_or(SignError::NoSigner)?;

    let authority = row.value.clone();
    let datacenter = api.datacenter().clone();
    let dns_domain = settings.dns_domain.clone();
    // A key that was taken over from Consul can be an RSA key, with which signing takes milliseconds.
    let signing = spawn_blocking(move || -> Result<Issued, SignError> {
        let realm = Realm {
            trust_domain: &authority.trust_domain,
            datacenter: datacenter.as_str(),
            dns_domain: &dns_domain,
        };
        let signer = active_signer(&authority).ok_or(SignError::NoSigner)?;
        Ok(signer.sign(request, realm)?)
    });
    // The outer error is a failure of the thread, and the inner one a failure to sign.
    let issued = signing.await.map_err(|_| SignError::NoSigner)??;
    if !issued.omitted_names.is_empty() && settings.omission_log.should_log(call.peer) {
        tracing::warn!(
            "the certificate of {node:?} lacks {:?}: auto_encrypt.dns_san may have only host names, \
             without wildcards and names of servers",
            issued.omitted_names
        );
    }

    let summary = Summary::of(&issued.chain).unwrap_or_default();
    Ok(Enrolment {
        certificate: IssuedCertificate {
            serial_number: summary.serial_number,
            chain: issued.chain,
            node,
            spiffe_id: issued.spiffe_id,
            not_before: summary.not_before.into(),
            not_after: summary.not_after.into(),
            create_index: state.latest_index().0,
            modify_index: state.latest_index().0,
        },
        roots: describe_roots(&state),
        configured_roots: configured_roots(&settings.tls),
        verify_server_hostname: settings.verify_server_hostname,
    })
}

/// Commits a command so that the next certificate gets a new Raft index. A Consul agent starts to
/// use a certificate only if its index is above that of the previous one.
///
/// If the CA is missing or out of date, the same command stores the result of [`update`].
async fn commit_issuance(server: &Server, context: &RequestContext) -> Result<(), ServiceError> {
    // This also waits for a takeover from Consul's servers, which may bring their CA.
    let fresh = server.ensure_consistency(Consistency::Default).await;
    fresh.map_err(MethodError::from)?;

    let stored = server.reader.state().cluster.agent_ca().cloned().unwrap_or_default();
    let updated = update(&stored.value, clock::timestamp()).map_err(SignError::from)?;
    let operation = if updated == stored.value {
        Operation::IssueCertificate
    } else {
        Operation::SetAgentCa(Box::new(updated), stored.modify_index)
    };
    server.commit(context, vec![operation]).await?;
    Ok(())
}

/// Returns `stored` with an active root that can sign, and without the roots that are no longer trusted.
fn update(stored: &AgentCa, now: Timestamp) -> Result<AgentCa, PkiError> {
    let mut updated = stored.clone();
    if updated.trust_domain.is_empty() {
        updated.trust_domain = format!("{}.consul", herald_acl::object::new_id());
    }
    if active_signer(stored).is_none() {
        let NewRoot { certificate, key } = NewRoot::create()?;
        updated.roots = vec![AgentRoot { certificate, key, ..AgentRoot::default() }];
        updated.keep_trusting(&stored.roots);
    }

    // The first root is the active one, and all others have been replaced.
    for replaced in updated.roots.iter_mut().skip(1) {
        let end = Timestamp(now.0.saturating_add(REPLACED_ROOT_GRACE_MS));
        // End the trust within the grace period. That also shortens a later end, which can come
        // from a snapshot and must not make a root trusted forever.
        if replaced.is_trusted(end) {
            replaced.trusted_until = Some(end);
        }
    }
    updated.roots.retain(|root| root.is_trusted(now));
    Ok(updated)
}

/// Returns the signer of the active root, or `None` if there is no root or it has no usable key.
fn active_signer(authority: &AgentCa) -> Option<Signer> {
    load_signer(authority.roots.first()?)
}

fn load_signer(root: &AgentRoot) -> Option<Signer> {
    Signer::load(&root.certificate, &root.intermediates, &root.key)
}

fn describe_roots(state: &State) -> Roots {
    let mut roots = Roots {
        index: state.index_of(&Cluster::agent_ca_scope().into()).0,
        known_leader: true,
        ..Roots::default()
    };
    let Some(row) = state.cluster.agent_ca() else {
        return roots;
    };

    roots.trust_domain.clone_from(&row.value.trust_domain);
    let now = clock::timestamp();
    let trusted = row.value.roots.iter().filter(|root| root.is_trusted(now));
    roots.list = trusted.filter_map(describe_root).collect();
    if let Some(active) = roots.list.first_mut() {
        active.is_active = true;
        roots.active_id.clone_from(&active.id);
    }
    roots
}

fn describe_root(root: &AgentRoot) -> Option<Root> {
    let summary = Summary::of(&root.certificate)?;
    let signing_key_id = match load_signer(root) {
        Some(signer) => signer.key_id().to_owned(),
        None => summary.key_id,
    };
    Some(Root {
        id: summary.fingerprint,
        name: "Agent CA Root Cert".to_owned(),
        signing_key_id,
        not_before: summary.not_before.into(),
        not_after: summary.not_after.into(),
        certificate: root.certificate.clone(),
        intermediates: root.intermediates.clone(),
        is_active: false,
    })
}

#[cfg(test)]
mod tests;
