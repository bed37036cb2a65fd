//! Chooses where the certificate for RPC comes from, and derives the settings of a closed cluster:
//! a cluster with its own CA, which agents can join only with a secret.

use herald_document::{Node, Problem};
use herald_pki::{Role, Store};
use herald_runtime::fs;
use herald_trust::Files;

use crate::Config;
use crate::security::{CertificateSource, SecretSetting, Security, closed_cluster_store};

/// Chooses the source of the certificate, and adapts the TLS settings of RPC to it.
pub(crate) fn resolve(config: &mut Config, tree: &Node) -> Result<(), Problem> {
    if let Some(store) = closed_cluster(config, tree)? {
        config.tls.use_issued(store.identity_file(), Some(store.ca_file()));
        config.security.source = CertificateSource::ClosedCluster(store);
    } else if config.tls.requests_certificate {
        use_auto_encrypt(config, tree)?;
    }
    if let Some(store) = config.security.source.store()
        && !config.http.listen_tls.is_empty()
    {
        config.tls.use_issued_for_https(store.https_file());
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

    let store = Store::new(data_dir.join("auto-encrypt"));
    // The CA stays the configured one (`None`), since only the certificate is issued.
    config.tls.use_issued(store.identity_file(), None);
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

    let Security { secure, secret, ca_file, .. } = &config.security;
    let is_requested = *secure || secret.is_some();
    let store = config.identity.data_dir.as_deref().map(closed_cluster_store);
    // An agent that has been in a closed cluster stays in it even without `secure` or a secret, so
    // that a missing flag cannot open the cluster. Only a configured CA overrides that.
    let is_member = store.as_ref().is_some_and(has_joined);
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

    if is_member {
        return Ok(Some(store));
    }

    let role = config.identity.role();
    match secret {
        Some(SecretSetting::MissingFile(path)) => {
            let message = format!("{path} does not exist, and this agent has not joined yet");
            Err(tree.problem("join_secret", &message))
        }
        Some(SecretSetting::Outdated) => {
            reject("is from herald 0.2.0: run `herald join-secret create` on a server")
        }
        Some(SecretSetting::Present(secret)) if secret.role == role => Ok(Some(store)),
        Some(_) if role == Role::Server => {
            reject("the secret is for client agents: a server needs the file server.secret")
        }
        Some(_) => reject("the secret is for servers: a client agent needs the file client.secret"),
        None if role == Role::Server && ca_file.is_some() => Ok(Some(store)),
        None => reject(
            "this agent is in no closed cluster: to join one, pass -secret @FILE; to create one, \
             run `herald init -server`",
        ),
    }
}

/// An agent that has joined with herald 0.2.0 has only its certificate.
fn has_joined(store: &Store) -> bool {
    Files(store.clone()).has_member() || fs::is_present(store.identity_file())
}
