//! The TLS client: which CAs it trusts, which certificate it presents, and which server name it
//! verifies.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::authorities::Authorities;
use super::credentials;
use super::error::{TlsError, explain_handshake_error};
use super::trust::{Trust, system_roots};

/// TLS settings of a CLI command. The default trusts the system CAs, verifies the server and
/// presents no certificate.
#[derive(Clone, Debug, Default)]
pub struct TlsSettings {
    /// PEM file of the CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// Directory of CA files, all of which are read. Cannot be combined with `ca_file`.
    pub ca_path: Option<PathBuf>,
    /// CAs in PEM that are trusted beside the system's. They are ignored with `ca_file` or `ca_path`.
    pub additional_cas: Option<String>,
    /// PEM file of the certificate (and its chain) to present.
    pub client_cert: Option<PathBuf>,
    /// PEM file of the private key for `client_cert`.
    pub client_key: Option<PathBuf>,
    /// Server name to verify. Default: the host that is connected to.
    pub server_name: Option<String>,
    /// Accept any certificate. The connection is encrypted, but the server is not authenticated.
    pub skip_verify: bool,
}

/// Starts TLS on established connections. Clones share their configuration.
#[derive(Clone, derive_more::Debug)]
pub struct TlsClient {
    #[debug(skip)]
    connector: TlsConnector,
    server_name: Option<ServerName<'static>>,
}

impl TlsClient {
    /// Reads the files that `settings` names, with blocking I/O.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn new(settings: &TlsSettings) -> Result<Self, TlsError> {
        // Unless verification is skipped, the certificate must come from a trusted CA and must
        // match the server name.
        let trust = if settings.skip_verify {
            Trust::AnyCertificate
        } else {
            Trust::MatchingName(Arc::new(load_roots(settings)?))
        };
        let config = trust.client_config(load_identity(settings)?)?;
        let server_name = match &settings.server_name {
            Some(name) => Some(parse_server_name(name)?),
            None => None,
        };
        Ok(Self { connector: TlsConnector::from(Arc::new(config)), server_name })
    }

    /// Creates a client that trusts only the CAs in `pem`, and presents no certificate.
    ///
    /// # Errors
    /// [`TlsError`] if `pem` has no usable certificate.
    pub fn trusting(pem: &str) -> Result<Self, TlsError> {
        let certificates = CertificateDer::pem_slice_iter(pem.as_bytes());
        let roots = Authorities::from_parsable(certificates.filter_map(Result::ok));
        if roots.is_empty() {
            return Err(TlsError::InvalidAuthority);
        }
        let config = Trust::MatchingName(Arc::new(roots)).client_config(None)?;
        Ok(Self { connector: TlsConnector::from(Arc::new(config)), server_name: None })
    }

    /// Performs the TLS handshake on `stream`, which is connected to `host`.
    ///
    /// # Errors
    /// The server fails verification, rejects this client, or does not speak TLS.
    pub async fn connect<S>(&self, host: &str, stream: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => parse_server_name(host)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?,
        };
        let connected = self.connector.connect(name, stream).await;
        connected.map_err(|error| explain_handshake_error(&error))
    }
}

fn parse_server_name(text: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(text.to_owned()).map_err(|_| TlsError::ServerName(text.to_owned()))
}

/// Loads the configured CAs, or else the system's.
fn load_roots(settings: &TlsSettings) -> Result<Authorities, TlsError> {
    match (settings.ca_file.as_deref(), settings.ca_path.as_deref()) {
        (Some(_), Some(_)) => Err(TlsError::CaFileAndDirectory),
        (None, None) => {
            let Some(pem) = &settings.additional_cas else {
                return system_roots();
            };
            let mut roots = system_roots().unwrap_or_default();
            for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok)
            {
                roots.add(certificate).map_err(|_| TlsError::InvalidAuthority)?;
            }
            Ok(roots)
        }
        (file, directory) => Ok(credentials::load_roots(file, directory)?),
    }
}

/// Loads the client certificate and its key, if configured.
fn load_identity(settings: &TlsSettings) -> Result<Option<Arc<CertifiedKey>>, TlsError> {
    match (&settings.client_cert, &settings.client_key) {
        (None, None) => Ok(None),
        (Some(certificate), Some(key)) => Ok(Some(credentials::read_identity(certificate, key)?)),
        _ => Err(TlsError::IncompleteIdentity),
    }
}
