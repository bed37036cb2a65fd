//! Certificates, and TLS for clients and servers.
//!
//! `credentials` reads PEM files, and `trust` decides which servers a client accepts. `cluster` is
//! TLS on port 8300; `client` is TLS for the command line.

mod client;
mod cluster;
mod credentials;
mod error;
mod spellings;
mod trust;

pub use self::client::{TlsClient, TlsSettings};
pub use self::cluster::{Tls, TlsConfig};
pub use self::credentials::CredentialsError;
pub use self::error::TlsError;
pub use self::error::in_plain_words;
pub use self::spellings::spelling;
pub use self::trust::{Trust, system_authorities};
