//! Certificates, and TLS for clients and servers.
//!
//! The submodule `credentials` reads PEM files, and `trust` decides which servers a client accepts.
//! `cluster` is TLS on the server RPC port (8300); `client` is TLS for the command line.

mod client;
mod cluster;
mod credentials;
mod error;
mod settings;
mod trust;

pub use self::client::{TlsClient, TlsSettings};
pub use self::cluster::{Tls, TlsConfig};
pub use self::credentials::CredentialsError;
pub use self::error::{TlsError, explain_handshake_error};
pub use self::settings::setting_as_written;
pub use self::trust::{Trust, system_roots};
