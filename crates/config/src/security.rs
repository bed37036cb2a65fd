//! The settings of a closed cluster, and the choice of where the certificate for RPC comes from.

use std::path::{Path, PathBuf};

use herald_base::document::{Field, Node, Problem, keys};
use herald_pki::{JoinSecret, Role, Store};

use super::Config;
use super::membership::{pool_file, resolve_key_argument};

keys! {
    /// How an agent gets into a closed cluster.
    #[derive(Clone, Debug)]
    pub struct Security {
        /// Makes a server without `join_secret` create a closed cluster, which agents can join only
        /// with a secret. Once an agent is in a closed cluster, it needs neither setting any more.
        secure: bool => key("secure"),
        /// `@path` of a file with the join secret of a closed cluster, as named by
        /// `herald join-secret`, or the secret itself. Default: none.
        secret: Option<JoinSecret> => key_with("join_secret", |it| Some(join_secret(it))),
        /// With `secure`, the certificate of a CA for the new cluster, instead of one that the server creates.
        /// Servers that are given the same CA belong to one cluster, so none of them needs a join secret.
        /// Default: none.
        ca_file: Option<PathBuf> => key("secure_ca.cert_file"),
        /// The key of that CA. Default: none.
        ca_key_file: Option<PathBuf> => key("secure_ca.key_file"),
        /// Where the certificate for RPC comes from.
        source: CertificateSource,
    }
}

/// Where an agent's certificate for RPC comes from.
#[derive(Clone, Debug, Default)]
pub enum CertificateSource {
    /// From `cert_file`, if the agent has a certificate at all.
    #[default]
    Configured,
    /// From the CA of a closed cluster.
    ClosedCluster(Store),
    /// From a server, because of `auto_encrypt.tls`.
    AutoEncrypt(Store),
}

impl CertificateSource {
    /// Returns where the issued files are, or `None` if the certificate is configured.
    pub fn store(&self) -> Option<&Store> {
        match self {
            Self::Configured => None,
            Self::ClosedCluster(store) | Self::AutoEncrypt(store) => Some(store),
        }
    }
}

/// Returns the files of a closed cluster within `data_dir`.
pub fn closed_cluster_store(data_dir: &Path) -> Store {
    store(data_dir, "secure")
}

fn store(data_dir: &Path, name: &str) -> Store {
    Store::new(data_dir.join(name), pool_file(data_dir, "local", "keyring"))
}

fn join_secret(field: &mut Field<'_>) -> Option<JoinSecret> {
    field.non_empty()?.parse("a join secret as a string", |text| {
        let secret = resolve_key_argument(text)?.parse::<JoinSecret>();
        secret.map_err(|error| error.to_string())
    })
}

/// Chooses the source of the certificate, and adapts the TLS settings of RPC to it.
pub(super) fn resolve(config: &mut Config, tree: &Node) -> Result<(), Problem> {
    if let Some(store) = closed_cluster(config, tree)? {
        config.tls.use_issued(store.identity_file(), Some(store.ca_file()));
        config.security.source = CertificateSource::ClosedCluster(store);
    } else if config.tls.requests_certificate {
        let reject = |message| tree.problem("auto_encrypt.tls", message);
        if config.identity.server {
            return Err(reject("is for client agents: a server sets auto_encrypt.allow_tls"));
        }
        if !config.tls.rpc().has_ca() {
            return Err(reject("needs ca_file or ca_path, to verify the server that it asks"));
        }
        let data_dir = config.identity.data_dir.as_deref();
        let store = store(data_dir.ok_or_else(|| reject("needs data_dir"))?, "auto-encrypt");
        config.tls.use_issued(store.identity_file(), None);
        if !config.http.listen_tls.is_empty() {
            config.tls.use_issued_for_https(store.https_file());
        }
        config.security.source = CertificateSource::AutoEncrypt(store);
    }
    if config.tls.signs_certificates
        && !(config.identity.server && config.tls.rpc().advertises_tls())
    {
        let message =
            "is for servers that have ca_file, cert_file and key_file, or are in a closed cluster";
        return Err(tree.problem("auto_encrypt.allow_tls", message));
    }
    Ok(())
}

/// Returns the store, if the agent is in a closed cluster or about to create or join one.
fn closed_cluster(config: &Config, tree: &Node) -> Result<Option<Store>, Problem> {
    let Security { secure, secret, .. } = &config.security;
    let is_requested = *secure || secret.is_some();
    let key = if *secure { "secure" } else { "join_secret" };
    let reject = |message| Err(tree.problem(key, message));
    let has_files = [&config.security.ca_file, &config.security.ca_key_file].map(Option::is_some);
    if has_files != [false; 2] && (has_files != [true; 2] || !secure || secret.is_some()) {
        return Err(
            tree.problem("secure_ca", "needs cert_file, key_file and secure, and no join_secret")
        );
    }
    let store = config.identity.data_dir.as_deref().map(closed_cluster_store);
    // An agent that has been in a closed cluster must not open up because a flag is missing.
    let is_member = store.as_ref().is_some_and(|it| it.ca_file().exists());
    let has_own_ca = config.tls.rpc().has_ca();
    if !is_requested && (has_own_ca || !is_member) {
        return Ok(None);
    }
    if has_own_ca {
        // Ignoring the setting could leave a cluster open that its operator believes to be closed.
        return reject(
            "conflicts with ca_file and ca_path, because configured certificates replace the join \
             secret; a CA that is only for HTTPS belongs in tls.https",
        );
    }
    let Some(store) = store else {
        return reject("needs data_dir, where the agent keeps its keys");
    };
    let role = config.identity.role();
    match (secret.as_ref().map(|it| it.proof.role), role) {
        (Some(Role::Client), Role::Server) => {
            reject("the secret is for client agents: a server needs the file server.secret")
        }
        (Some(Role::Server), Role::Client) => {
            reject("the secret is for servers: a client agent needs the file client.secret")
        }
        (Some(_), _) => Ok(Some(store)),
        (None, Role::Server) if !is_member => Ok(Some(store)),
        (None, _) if store.has_joined(role) => Ok(Some(store)),
        (None, _) => reject("this agent has not joined the closed cluster yet: pass -secret @FILE"),
    }
}
