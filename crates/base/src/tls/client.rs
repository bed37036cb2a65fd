//! TLS as a client: which authorities are trusted, which certificate is shown, and which name the
//! other side must prove.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::credentials::{self, Identity};
use super::error::{TlsError, in_plain_words};
use super::trust::{Trust, system_authorities};

/// TLS settings of a command. The default trusts the system's authorities, checks everything and
/// presents no certificate.
#[derive(Clone, Debug, Default)]
pub struct TlsSettings {
    /// PEM file of the authorities to trust, instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// Directory of such files, all of which are read; not together with `ca_file`.
    pub ca_path: Option<PathBuf>,
    /// PEM file of the certificate (and its chain) to present.
    pub client_cert: Option<PathBuf>,
    /// PEM file of that certificate's key.
    pub client_key: Option<PathBuf>,
    /// Name that the other side must prove. Default: the host that is connected to.
    pub server_name: Option<String>,
    /// Accept any certificate. The connection is encrypted, but the server is not authenticated.
    pub skip_verify: bool,
}

/// Opens TLS on connections that stand already. Clones share their configuration.
#[derive(Clone, derive_more::Debug)]
pub struct TlsClient {
    #[debug(skip)]
    connector: TlsConnector,
    server_name: Option<ServerName<'static>>,
}

impl TlsClient {
    /// Reads the files that `settings` names. Blocks on them.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn new(settings: &TlsSettings) -> Result<Self, TlsError> {
        let trust = if settings.skip_verify {
            Trust::AnyCertificate
        } else {
            Trust::Named(Arc::new(authorities(settings)?))
        };
        let config = trust.client(identity(settings)?)?;
        Ok(Self {
            connector: TlsConnector::from(Arc::new(config)),
            server_name: settings.server_name.as_deref().map(name).transpose()?,
        })
    }

    /// Opens TLS on `stream`, which leads to `host`.
    ///
    /// # Errors
    /// The other side does not prove its name, refuses this side, or does not speak TLS.
    pub async fn connect<S>(&self, host: &str, stream: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => name(host).map_err(|it| io::Error::new(io::ErrorKind::InvalidInput, it))?,
        };
        let connected = self.connector.connect(name, stream).await;
        connected.map_err(|error| in_plain_words(&error))
    }
}

fn name(text: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(text.to_owned()).map_err(|_| TlsError::ServerName(text.to_owned()))
}

/// Reads the authorities that the settings name, else the system's.
fn authorities(settings: &TlsSettings) -> Result<RootCertStore, TlsError> {
    let both = "either a file or a directory of authorities, not both";
    match (settings.ca_file.as_deref(), settings.ca_path.as_deref()) {
        (Some(_), Some(_)) => Err(TlsError::Combination(both)),
        (None, None) => system_authorities(),
        (file, directory) => Ok(credentials::authorities(file, directory)?),
    }
}

/// Reads the client certificate and its key, if there are any.
fn identity(settings: &TlsSettings) -> Result<Option<Identity<'_>>, TlsError> {
    match (&settings.client_cert, &settings.client_key) {
        (None, None) => Ok(None),
        (Some(certificate), Some(key)) => Ok(Some(Identity::read(certificate, key)?)),
        _ => Err(TlsError::Combination(
            "a client certificate and its key are given together or not at all",
        )),
    }
}
