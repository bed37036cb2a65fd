//! The settings of a closed cluster, and the sources of the certificate for RPC.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use herald_document::{Field, keys};
use herald_pki::Store;
use herald_trust::{JoinSecret, Member, SecretError};

use super::membership::{KeyFileError, resolve_key_argument};

keys! {
    /// How an agent gets into a closed cluster.
    #[derive(Clone, Debug)]
    pub struct Security {
        /// Keeps the agent from starting unless it is in a closed cluster, or can get into one with
        /// `join_secret` or `secure_ca`. Only `herald init` creates a new CA.
        secure: bool => key("secure"),
        /// `@path` of a file with the join secret of a closed cluster, from
        /// `herald join-secret create`, or the secret itself. The file may be deleted once the agent has
        /// joined. Default: none.
        secret: Option<SecretSetting> => key_with("join_secret", |field| Some(join_secret(field))),
        /// With `secure`, the certificate of a CA with which a server starts a closed cluster.
        /// Servers that are given the same CA belong to one cluster, so none of them needs a join secret.
        /// Default: none.
        ca_file: Option<PathBuf> => key("secure_ca.cert_file"),
        /// The key of that CA. Default: none.
        ca_key_file: Option<PathBuf> => key("secure_ca.key_file"),
        /// Where the certificate for RPC comes from.
        source: CertificateSource,
        /// The membership in a closed cluster, which the agent loads when it starts.
        member: Option<Arc<Member>>,
    }
}

/// The value of `join_secret`.
#[derive(Clone, Debug)]
pub enum SecretSetting {
    /// The secret, from the setting itself or from its file.
    Present(JoinSecret),
    /// The file with this path does not exist, which is an error unless the agent has joined.
    MissingFile(String),
    /// The secret is one of herald 0.2.0, which is also an error unless the agent has joined.
    Outdated,
}

impl Security {
    /// Returns the join secret, if it is set and its file still exists.
    pub fn join_secret(&self) -> Option<&JoinSecret> {
        match &self.secret {
            Some(SecretSetting::Present(secret)) => Some(secret),
            _ => None,
        }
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
    Store::new(data_dir.join("secure"))
}

fn join_secret(field: &mut Field<'_>) -> Option<SecretSetting> {
    field.non_empty()?.parse("a join secret as a string", read_join_secret)
}

/// The setting yields no join secret.
#[derive(Debug, thiserror::Error)]
enum JoinSecretError {
    #[error(transparent)]
    File(#[from] KeyFileError),
    #[error(transparent)]
    Invalid(#[from] SecretError),
}

/// Parses a join secret, or reads it from a file for `@path`.
fn read_join_secret(text: &str) -> Result<SecretSetting, JoinSecretError> {
    match resolve_key_argument(text) {
        Ok(secret) if secret.starts_with("herald1.") => Ok(SecretSetting::Outdated),
        Ok(secret) => Ok(SecretSetting::Present(secret.parse()?)),
        Err(KeyFileError::Read { path, error }) if error.kind() == io::ErrorKind::NotFound => {
            Ok(SecretSetting::MissingFile(path))
        }
        Err(error) => Err(error.into()),
    }
}
