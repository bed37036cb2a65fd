//! Loads and validates certificates, keys and CAs from PEM files, for all TLS clients and servers.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};

use herald_runtime::fs;

use super::authorities::Authorities;
use super::leaf;
use super::provider::{SUPPORTED_KEYS, load_key};

/// A certificate, key or CA file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A file or directory cannot be read, or is not PEM.
    #[error("cannot read {kind} {}: {reason}", path.display())]
    File {
        /// What the file should contain, for example `"key"`.
        kind: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// What is wrong.
        reason: Box<dyn Error + Send + Sync>,
    },
    /// The key file has no key that can be read. The parser's error is left out, because it can
    /// quote a line of the key.
    #[error("cannot read key {}: it has no unencrypted key in PEM format", path.display())]
    NoKey {
        /// Path to the key file.
        path: PathBuf,
    },
    /// The file or directory has none of the expected content.
    #[error("no {kind} in {}", path.display())]
    Empty {
        /// What the file or directory should contain, for example `"certificate"`.
        kind: &'static str,
        /// The file or directory.
        path: PathBuf,
    },
    /// The key does not match the certificate.
    #[error("key {} does not belong to certificate {}", key.display(), certificate.display())]
    Mismatch {
        /// Path to the certificate file.
        certificate: PathBuf,
        /// Path to the key file.
        key: PathBuf,
    },
    /// The key is of a type or size that cannot be used.
    #[error("key {} is not {SUPPORTED_KEYS}", path.display())]
    KeyType {
        /// Path to the key file.
        path: PathBuf,
    },
    /// The certificate cannot be parsed.
    #[error("certificate {}: it is not in the format X.509", path.display())]
    Certificate {
        /// Path to the certificate file.
        path: PathBuf,
    },
}

/// Reads a certificate with its chain, and its key.
///
/// # Errors
/// [`CredentialsError`].
pub(super) fn read_identity(
    certificate_file: &Path,
    key_file: &Path,
) -> Result<Arc<CertifiedKey>, CredentialsError> {
    let chain = read_certificates("certificate", certificate_file)?;
    let key = read_key(key_file)?;

    let Some(Ok(certificate)) = chain.first().map(|der| leaf::parse(der)) else {
        let path = certificate_file.to_owned();
        return Err(CredentialsError::Certificate { path });
    };
    // The private key must belong to the certificate. rustls can check that too, but not for a
    // certificate of X.509 version 1.
    if key.public_key().as_deref() != Some(certificate.public_key().raw) {
        return Err(CredentialsError::Mismatch {
            certificate: certificate_file.to_owned(),
            key: key_file.to_owned(),
        });
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

fn read_key(path: &Path) -> Result<Arc<dyn SigningKey>, CredentialsError> {
    let content = fs::read(path).map_err(|error| read_error("key", path, error))?;
    let der = PrivateKeyDer::from_pem_slice(&content)
        .map_err(|_| CredentialsError::NoKey { path: path.to_owned() })?;
    load_key(&der).ok_or_else(|| CredentialsError::KeyType { path: path.to_owned() })
}

/// Loads the CAs from `file`, or else from all files in `directory`.
///
/// # Errors
/// [`CredentialsError`].
pub(crate) fn load_roots(
    file: Option<&Path>,
    directory: Option<&Path>,
) -> Result<Authorities, CredentialsError> {
    let files = match (file, directory) {
        (Some(file), _) => vec![file.to_owned()],
        (None, Some(directory)) => list_ca_files(directory)?,
        (None, None) => Vec::new(),
    };

    let mut authorities = Authorities::default();
    for file in &files {
        for certificate in read_certificates("CA certificates", file)? {
            let added = authorities.add(certificate);
            added.map_err(|error| read_error("CA certificates", file, error))?;
        }
    }
    Ok(authorities)
}

/// Lists the files of a CA directory in name order. An empty directory is an error.
pub(super) fn list_ca_files(directory: &Path) -> Result<Vec<PathBuf>, CredentialsError> {
    let to_error = |error: io::Error| read_error("CA directory", directory, error);
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(to_error)? {
        let path = entry.map_err(to_error)?.path();
        // `is_file` follows symlinks, so linked certificates are included.
        if path.is_file() {
            files.push(path);
        }
    }
    files.sort();
    if files.is_empty() {
        return Err(CredentialsError::Empty { kind: "files", path: directory.to_owned() });
    }
    Ok(files)
}

fn read_certificates(
    kind: &'static str,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let to_error = |error| read_error(kind, path, error);
    let content = fs::read(path).map_err(|error| to_error(pem::Error::Io(error)))?;
    let sections = CertificateDer::pem_slice_iter(&content);
    let certificates = sections.collect::<Result<Vec<_>, _>>().map_err(to_error)?;
    // A file without PEM sections parses without an error, so check for that here.
    if certificates.is_empty() {
        let path = path.to_owned();
        return Err(CredentialsError::Empty { kind, path });
    }
    Ok(certificates)
}

fn read_error(
    kind: &'static str,
    path: &Path,
    error: impl Error + Send + Sync + 'static,
) -> CredentialsError {
    CredentialsError::File { kind, path: path.to_owned(), reason: Box::new(error) }
}
