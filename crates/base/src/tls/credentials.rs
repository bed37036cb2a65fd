//! Loads and validates certificates, keys and CAs from PEM files, for all TLS clients and servers.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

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
        reason: String,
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
    /// Certificate or key cannot be used.
    #[error("certificate {}: {source}", path.display())]
    Certificate {
        /// Path to the certificate file.
        path: PathBuf,
        /// What is wrong.
        #[source]
        source: rustls::Error,
    },
}

/// The certificate and key that one side presents.
#[derive(Clone, Debug)]
pub struct Identity<'a> {
    certificate: &'a Path,
    key: &'a Path,
    /// The certificate and its intermediates.
    chain: Vec<CertificateDer<'static>>,
    /// The certificate's private key.
    private_key: Arc<PrivateKeyDer<'static>>,
}

impl<'a> Identity<'a> {
    /// Reads a certificate with its chain, and its key.
    ///
    /// # Errors
    /// [`CredentialsError`].
    pub(crate) fn read(certificate: &'a Path, key: &'a Path) -> Result<Self, CredentialsError> {
        let chain = read_certificates("certificate", certificate)?;
        let private_key = PrivateKeyDer::from_pem_file(key);
        let private_key = private_key.map_err(|error| read_error("key", key, error))?;
        Ok(Self {
            certificate,
            key,
            chain,
            private_key: Arc::new(private_key),
        })
    }

    /// Returns when the first certificate of the chain expires, in seconds since the Unix epoch.
    pub(super) fn expiry(&self) -> Option<i64> {
        let parsed = self.chain.iter();
        let parsed = parsed.filter_map(|it| x509_parser::parse_x509_certificate(it).ok());
        parsed
            .map(|(_, it)| it.validity().not_after.timestamp())
            .min()
    }

    /// Passes the chain and key to rustls through `install`, and names the files in any error.
    pub(super) fn install_with<T>(
        self,
        install: impl FnOnce(
            Vec<CertificateDer<'static>>,
            PrivateKeyDer<'static>,
        ) -> Result<T, rustls::Error>,
    ) -> Result<T, CredentialsError> {
        let path = self.certificate.to_owned();
        install(self.chain, self.private_key.clone_key()).map_err(|source| match source {
            // A mismatch involves both files, so its error names both.
            rustls::Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch) => {
                CredentialsError::Mismatch {
                    certificate: path,
                    key: self.key.to_owned(),
                }
            }
            source => CredentialsError::Certificate { path, source },
        })
    }
}

/// Loads the CAs from `file`, or else from all files in `directory`.
///
/// # Errors
/// [`CredentialsError`].
pub(crate) fn load_roots(
    file: Option<&Path>,
    directory: Option<&Path>,
) -> Result<RootCertStore, CredentialsError> {
    let files = match (file, directory) {
        (None, Some(directory)) => list_ca_files(directory)?,
        _ => Vec::from_iter(file.map(Path::to_owned)),
    };
    let mut store = RootCertStore::empty();
    for file in &files {
        for certificate in read_certificates("CA certificates", file)? {
            let added = store.add(certificate);
            added.map_err(|error| read_error("CA certificates", file, error))?;
        }
    }
    Ok(store)
}

/// Lists the files of a CA directory in name order. An empty directory is an error.
pub(super) fn list_ca_files(directory: &Path) -> Result<Vec<PathBuf>, CredentialsError> {
    let kind = "CA directory";
    let to_error = |error: io::Error| read_error(kind, directory, error);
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
        let (kind, path) = ("files", directory.to_owned());
        return Err(CredentialsError::Empty { kind, path });
    }
    Ok(files)
}

fn read_certificates(
    kind: &'static str,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let to_error = |error| read_error(kind, path, error);
    let sections = CertificateDer::pem_file_iter(path).map_err(to_error)?;
    let certificates = sections.collect::<Result<Vec<_>, _>>().map_err(to_error)?;
    // A file without PEM sections parses without an error, so check for that here.
    if certificates.is_empty() {
        let path = path.to_owned();
        return Err(CredentialsError::Empty { kind, path });
    }
    Ok(certificates)
}

fn read_error(kind: &'static str, path: &Path, error: impl Display) -> CredentialsError {
    CredentialsError::File {
        kind,
        path: path.to_owned(),
        reason: error.to_string(),
    }
}
