//! How agents get their certificates: from `herald tls`, with a join secret, or with
//! `auto_encrypt`.
//!
//! # A closed cluster
//!
//! A closed cluster is one that an agent can join only with a join secret.
//!
//! 1. The first server creates a certificate authority (CA) in its `Store`, and derives the gossip
//!    key and two join secrets, one for servers and one for client agents, from the CA's key.
//! 2. A `JoinSecret` holds the CA's certificate, the gossip key and a `Proof` for one role. A new
//!    agent uses the gossip key to join gossip and find a server, and the CA's certificate to
//!    verify that server.
//! 3. The agent sends the proof to that server (`enrolment`). A client agent gets a certificate for
//!    a key that the agent itself has created. A server gets the CA's key, and signs its own
//!    certificate.
//! 4. From then on, agents use the same mutual TLS as with configured certificates.
//!
//! Each proof has a generation number. A rotation of the join secrets raises the lowest generation
//! that servers accept. A rotation changes neither the CA nor the gossip key, so agents that have
//! joined are not affected.
//!
//! With `auto_encrypt`, a client agent sends its ACL token instead of a proof, and the server signs
//! with the key of its own certificate. Consul's agents need certificates that any program can
//! verify, and so does HTTPS on herald's agents. Those certificates come from `agent_ca`.
//!
//! # Invariants
//!
//! - A proof or token is sent only to a peer with a server's certificate.
//! - No client agent gets a server's name. A closed cluster's CA key goes only to the holder of a
//!   current proof for the server role.
//! - Only the owner of a file in the `Store` can read that file, and no error or `Debug` output
//!   contains a secret.

pub mod agent_ca;
mod authority;
pub mod enrolment;
mod error;
#[cfg(test)]
mod fixtures;
mod secret;
mod store;

pub use self::authority::{Authority, ca_params, common_params, generate_key, key_pem, lifetime};
pub use self::error::PkiError;
pub use self::secret::{JoinSecret, Proof, Role, RootKey, SecretError};
pub use self::store::Store;
