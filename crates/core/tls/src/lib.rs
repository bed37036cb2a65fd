//! Certificates, and TLS for clients and servers.
//!
//! - `endpoint` is TLS on one of an agent's ports. `settings` reads the `config` of each port, and
//!   `flaw` checks the port's own certificate as its peers will.
//! - `client` is TLS for the command line.
//! - `credentials` reads PEM files.
//! - `trust` decides which servers a client accepts. `delegation` and `agent_roots` decide which
//!   clients a server accepts.
//! - `authorities` and `leaf` verify certificates, with the algorithms of `provider`.

mod agent_roots;
mod algorithms;
mod authorities;
mod client;
mod config;
mod credentials;
mod delegation;
mod ecdsa;
mod endpoint;
mod error;
mod expiry;
mod flaw;
mod hybrid;
mod leaf;
mod provider;
mod rejection;
mod settings;
mod trust;
mod version;

pub use tokio_rustls::server::TlsStream as ServerStream;

pub use self::agent_roots::node_of_spiffe_id;
pub use self::algorithms::{CipherSuites, Curves};
pub use self::authorities::Authorities;
pub use self::client::{TlsClient, TlsSettings};
pub use self::config::{Audience, FileVersions, TlsConfig};
pub use self::credentials::CredentialsError;
pub use self::endpoint::{ClientStream, Renewal, RevocationCheck, Tls};
pub use self::error::{TlsError, explain_handshake_error, tls_cause};
pub use self::flaw::{Flaw, Severity};
pub use self::provider::{SUPPORTED_KEYS, crypto_provider, load_key};
pub use self::settings::{AgentTlsConfig, PerProtocol, Protocol};
pub use self::trust::{Trust, system_roots};
pub use self::version::TlsVersion;
