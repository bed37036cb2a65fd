//! The TLS settings of one port, and the versions of the files that they name.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;

use herald_runtime::fs;

use super::algorithms::{CipherSuites, Curves};
use super::credentials;
use super::provider::crypto_provider;
use super::version::TlsVersion;

/// The TLS settings of one port. [`AgentTlsConfig`](super::AgentTlsConfig) documents them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
pub struct TlsConfig {
    /// PEM file of the certificate and its chain.
    pub cert_file: Option<PathBuf>,
    /// PEM file of the certificate's private key.
    pub key_file: Option<PathBuf>,
    /// PEM file of the trusted CAs.
    pub ca_file: Option<PathBuf>,
    /// Directory of PEM files of the trusted CAs. Ignored if `ca_file` is set.
    pub ca_path: Option<PathBuf>,
    /// The oldest protocol version to use.
    pub min_version: TlsVersion,
    /// The cipher suites to use with TLS 1.2. `None` means all.
    pub cipher_suites: Option<CipherSuites>,
    /// The key exchanges to use. `None` means all.
    pub curves: Option<Curves>,
    /// Whether clients must present a certificate from a trusted CA.
    pub verify_incoming: bool,
    /// Whether servers must present a certificate from a trusted CA.
    pub verify_outgoing: bool,
    /// Whether a server's certificate must also be valid for `server.<datacenter>.<domain>`.
    pub verify_server_hostname: bool,
    /// Whether the cluster issues the agent's certificate, in which case `cert_file` may not exist
    /// yet. Until the file exists, the agent accepts no connections, and opens only those on which
    /// it asks for its certificate (see [`super::Tls::for_enrolment`]).
    pub is_issued: bool,
    /// Whether the agent also gets `ca_file` from the cluster, in which case that file may not
    /// exist yet.
    pub is_ca_issued: bool,
    /// Whether a client's certificate may also be signed by a server's own key, or by the CA of
    /// client agents (`auto_encrypt`).
    pub accepts_delegated: bool,
    /// To whom the certificate is presented.
    pub audience: Audience,
    /// The application protocols that a server offers, preferred first (RFC 7301). A client that
    /// asks for none is served too.
    pub alpn: &'static [&'static str],
}

/// To whom a certificate is presented.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Audience {
    /// A server presents it for RPC, to the agents that call it and to the servers that it calls.
    #[default]
    Agents,
    /// A client agent presents it for RPC, to the servers that it calls.
    Servers {
        /// Whether the servers are assumed to verify the certificate. Their settings are unknown,
        /// so this is the client agent's own `verify_incoming`.
        are_verifying: bool,
    },
    /// It is presented to the clients of HTTPS or DNS over TLS, which may trust other CAs.
    Programs,
}

/// Identifies the content of a set of files without reading them. A missing file has the version
/// `None`. Two values differ if a file has been written, replaced, added or removed in between.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileVersions(Vec<Option<FileVersion>>);

/// The metadata of one file that changes with its content.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    ctime_seconds: i64,
    ctime_nanos: i64,
}

impl FileVersion {
    /// Returns `None` if the file is missing or inaccessible.
    fn read(path: &Path) -> Option<Self> {
        // `metadata` follows symlinks, which is how Kubernetes replaces the files of a secret. The
        // change time is used because tools that copy files can preserve the modification time.
        let metadata = path.metadata().ok()?;
        Some(Self {
            inode: metadata.ino(),
            bytes: metadata.len(),
            ctime_seconds: metadata.ctime(),
            ctime_nanos: metadata.ctime_nsec(),
        })
    }
}

/// A setting requires another one, which is missing.
pub(super) struct MissingRequirement {
    /// The setting that has the requirement.
    pub(super) setting: &'static str,
    /// What is missing, and why it is needed.
    pub(super) lacking: &'static str,
}

impl TlsConfig {
    /// Returns whether a server with these settings accepts TLS connections.
    pub fn accepts_tls(&self) -> bool {
        self.cert_file.is_some()
    }

    /// Returns whether the server advertises TLS in gossip (`use_tls`), so that agents with a CA
    /// use it automatically. As in Consul, a server without a CA does not advertise it.
    pub fn advertises_tls(&self) -> bool {
        self.accepts_tls() && self.has_ca()
    }

    /// Returns whether connections to servers use TLS and verify the certificate.
    pub fn verifies_servers(&self) -> bool {
        self.verify_outgoing || self.verify_server_hostname
    }

    /// Returns whether CAs are configured.
    pub fn has_ca(&self) -> bool {
        self.ca_file.is_some() || self.ca_path.is_some()
    }

    /// Returns the cryptography that these settings allow.
    pub(super) fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = Arc::unwrap_or_clone(crypto_provider());
        if let Some(suites) = &self.cipher_suites {
            suites.restrict(&mut provider);
        }
        if let Some(curves) = &self.curves {
            curves.restrict(&mut provider);
        }
        Arc::new(provider)
    }

    /// Returns `cert_file`, unless the cluster has yet to issue it.
    pub(super) fn available_cert_file(&self) -> Option<&Path> {
        let path = self.cert_file.as_deref();
        path.filter(|path| !self.is_issued || fs::is_present(path))
    }

    /// Returns `ca_file`, unless the cluster has yet to issue it.
    pub(super) fn available_ca_file(&self) -> Option<&Path> {
        let path = self.ca_file.as_deref();
        path.filter(|path| !self.is_ca_issued || fs::is_present(path))
    }

    /// Returns the current versions of the files, with blocking I/O.
    pub(super) fn file_versions(&self) -> FileVersions {
        let in_directory = match &self.ca_path {
            Some(directory) => credentials::list_ca_files(directory).unwrap_or_default(),
            None => Vec::new(),
        };
        let named = [&self.cert_file, &self.key_file, &self.ca_file].into_iter().flatten();
        let paths = named.chain(&in_directory);
        FileVersions(paths.map(|path| FileVersion::read(path)).collect())
    }

    /// Finds the first setting that requires another setting which is missing.
    pub(super) fn missing_requirement(&self) -> Option<MissingRequirement> {
        const IDENTITY: &str = "cert_file and key_file: a server needs them to accept TLS";
        const CA: &str = "ca_file or ca_path: peers are verified against these CAs";
        let missing = |setting, lacking| Some(MissingRequirement { setting, lacking });

        match (&self.cert_file, &self.key_file) {
            (Some(_), None) => {
                return missing("cert_file", "key_file: a certificate requires its key");
            }
            (None, Some(_)) => {
                return missing("key_file", "cert_file: a key requires its certificate");
            }
            (None, None) if self.verify_incoming => return missing("verify_incoming", IDENTITY),
            _ => {}
        }

        if self.has_ca() {
            None
        } else if self.verify_incoming {
            missing("verify_incoming", CA)
        } else if self.verify_outgoing {
            missing("verify_outgoing", CA)
        } else if self.verify_server_hostname {
            missing("verify_server_hostname", CA)
        } else {
            None
        }
    }
}
