//! How agents get their certificates: from `herald tls`, from a closed cluster, or with
//! `auto_encrypt`.
//!
//! - `cluster_ca` signs the certificates of a closed cluster. The trust crate decides who gets one.
//! - `enrolment` serves agents that have no certificate yet. With `auto_encrypt`, a client agent sends
//!   its ACL token, and the server signs with the key of its own certificate.
//! - `agent_ca` is for Consul's agents, which need certificates that any program can verify, as does
//!   HTTPS on an agent with `auto_encrypt`.
//!
//! # Invariants
//!
//! - A token is sent only to a peer with a server's certificate.
//! - No client agent gets a server's name.
//! - Only the owner of a file in the `Store` can read that file, and no error or `Debug` output
//!   contains a secret.

pub mod agent_ca;
mod authority;
mod cluster_ca;
pub mod enrolment;
mod error;
#[cfg(test)]
mod fixtures;
mod store;

pub use self::authority::{
    Authority, ca_params, certificate_pem, common_params, generate_key, key_pem, lifetime,
};
pub use self::cluster_ca::{CERTIFICATE_LIFETIME, Certificates, ClusterCa, Holder, Role, Subject};
pub use self::error::PkiError;
pub use self::store::Store;
