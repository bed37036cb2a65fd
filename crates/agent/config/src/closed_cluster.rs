//! Chooses where the certificate for RPC comes from, and derives the settings of a closed cluster:
//! a cluster with its own CA, which agents can join only with a secret.

use herald_document::{Node, Problem};
use herald_pki::{Role, Store};
use herald_runtime::fs;

use crate::Config;
use crate::security::{CertificateSource, SecretSetting, Security, closed_cluster_store, store};

/// Chooses the source of the certificate, and adapts the TLS settings of RPC to it.
pub(crate) fn resolve(config: &mut Config, tree: &Node) -> Result<(), Problem> {
    if let Some(store) = closed_cluster(config, tree)? {
        config.tls.use_issued(store.identity_file(), Some(store.ca_file()));
        config.security.source = CertificateSource::ClosedCluster(store);
    } else if config.tls.requests_certificate {
        use_auto_encrypt(config, tree)?;
    }

    let can_sign = config.identity.server && config.tls.rpc().advertises_tls();
    if config.tls.signs_certificates && !can_sign {
        let message =
            "is for servers that have ca_file, cert_file and key_file, or are in a closed cluster";
        return Err(tree.problem("auto_encrypt.allow_tls", message));
    }
    Ok(())
}

/// Makes a client agent use the certificates that it requests from a server.
fn use_auto_encrypt(config: &mut Config, tree: &Node) -> Result<(), Problem> {
    let reject = |message| Err(tree.problem("auto_encrypt.tls", message));
    if config.identity.server {
        return reject("is for client agents: a server sets auto_encrypt.allow_tls");
    }
    if !config.tls.rpc().has_ca() {
        return reject("needs ca_file or ca_path, to verify the server that it asks");
    }
    let Some(data_dir) = &config.identity.data_dir else {
        return reject("needs data_dir");
    };

    let store = store(data_dir, "auto-encrypt");
    // The CA stays the configured one (`None`), since only the certificate is issued.
    config.tls.use_issued(store.identity_file(), None);
    if !config.http.listen_tls.is_empty() {
        config.tls.use_issued_for_https(store.https_file());
    }
    config.security.source = CertificateSource::AutoEncrypt(store);
    Ok(())
}

/// Rejects a `secure_ca` that is incomplete, or is set on an agent that creates no closed cluster.
fn validate_secure_ca(security: &Security, tree: &Node) -> Result<(), Problem> {
    if security.ca_file.is_none() && security.ca_key_file.is_none() {
        return Ok(());
    }
    let has_both_files = security.ca_file.is_some() && security.ca_key_file.is_some();
    let creates_cluster = security.secure && security.secret.is_none();
    if has_both_files && creates_cluster {
        return Ok(());
    }
    Err(tree.problem("secure_ca", "needs cert_file, key_file and secure, and no join_secret"))
}

/// Returns the store of the files that a closed cluster issues, if the agent is in such a cluster
/// or about to create or join one. Otherwise returns `None`.
fn closed_cluster(config: &Config, tree: &Node) -> Result<Option<Store>, Problem> {
    validate_secure_ca(&config.security, tree)?;

    let Security { secure, secret, .. } = &config.security;
    let is_requested = *secure || secret.is_some();
    let store = config.identity.data_dir.as_deref().map(closed_cluster_store);
    // An agent that has been in a closed cluster stays in it even without `secure` or a secret, so
    // that a missing flag cannot open the cluster. Only a configured CA overrides that.
    let is_member = store.as_ref().is_some_and(|store| fs::is_present(store.ca_file()));
    let has_configured_ca = config.tls.rpc().has_ca();
    if !is_requested && (has_configured_ca || !is_member) {
        return Ok(None);
    }

    let key = if *secure { "secure" } else { "join_secret" };
    let reject = |message| Err(tree.problem(key, message));
    if has_configured_ca {
        // Reject the conflict. Ignoring `secure` or `join_secret` could leave a cluster open that
        // its operator believes to be closed.
        return reject(
            "conflicts with ca_file and ca_path, because configured certificates replace the join \
             secret; a CA that is only for HTTPS belongs in tls.https",
        );
    }
    let Some(store) = store else {
        return reject("needs data_dir, where the agent keeps its keys");
    };

    let role = config.identity.role();
    // This also keeps a server from creating a cluster of its own, for want of the secret.
    if let Some(SecretSetting::MissingFile(path)) = secret
        && !store.has_joined(role)
    {
        let message = format!("{path} does not exist, and this agent has not joined yet");
        return Err(tree.problem("join_secret", &message));
    }
    let secret_role = config.security.join_secret().map(|secret| secret.proof.role);
    match (secret_role, role) {
        (Some(Role::Client), Role::Server) => {
            reject("the secret is for client agents: a server needs the file server.secret")
        }
        (Some(Role::Server), Role::Client) => {
            reject("the secret is for servers: a client agent needs the file client.secret")
        }
        (Some(_), _) => Ok(Some(store)),
        // This server is about to create the cluster.
        (None, Role::Server) if !is_member => Ok(Some(store)),
        (None, _) if store.has_joined(role) => Ok(Some(store)),
        (None, _) => reject("this agent has not joined the closed cluster yet: pass -secret @FILE"),
    }
}
