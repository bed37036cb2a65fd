//! Certificates, and TLS for clients and servers.
//!
//! The submodule `credentials` reads PEM files, and `trust` decides which servers a client accepts.
//! `endpoint` is TLS on one of an agent's ports, and `settings` reads its configuration. `client`
//! is TLS for the command line, and `delegation` verifies the certificates of `auto_encrypt`.

mod client;
mod credentials;
mod delegation;
mod endpoint;
mod error;
mod provider;
mod settings;
mod trust;
mod version;

pub use tokio_rustls::server::TlsStream as ServerStream;

pub use self::client::{TlsClient, TlsSettings};
pub use self::credentials::CredentialsError;
pub use self::endpoint::{FileVersions, Renewal, Tls, TlsConfig};
pub use self::error::{TlsError, explain_handshake_error};
pub use self::provider::crypto_provider;
pub use self::settings::{AgentTlsConfig, PerProtocol, Protocol};
pub use self::trust::{Trust, system_roots};
pub use self::version::TlsVersion;
