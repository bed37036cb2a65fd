//! Who belongs to a closed cluster, and the keys that its machines share.
//!
//! 1. The first server creates the [`Keys`]: a CA and a gossip key. Its datacenter is the cluster's
//!    *home*, whose servers replicate the keys, the join secrets and the list of machines.
//! 2. A new machine creates a [`Secret`] of its own, and sends it to a server with a [`JoinSecret`].
//!    The server's [`Registrar`] records its [`Identity`], stores its ACL tokens, and returns a
//!    [`Grant`] of certificates and keys. Servers of other datacenters relay to those of the home.
//! 3. With its own secret alone, the machine gets a new grant every day, and whenever the keys change.
//!    That works without a valid certificate or gossip key, so a machine can have been off for long.
//! 4. The operator's commands use the same protocol, with the secret of a server.
//!
//! `registry` makes all decisions, without I/O. [`Member`] is what a machine saves, and its
//! [`Installer`] puts that to use. `duties` has the background tasks of servers.
//!
//! # Invariants
//!
//! - A secret is sent only to a peer with a server's certificate. No server stores that of another
//!   machine, and no error or `Debug` output contains one.
//! - Only a server gets the CA's key, and only an agent that has joined with gossip gets gossip keys.
//! - A lock-out and the next gossip key are one row, so no server has the key without the lock-out.
//! - A request is refused for good only from a state that is as new as the leader's.

mod duties;
mod grant;
mod identity;
mod installer;
mod keys;
mod member;
mod protocol;
mod registrar;
mod registry;
mod secret;
mod tables;

pub use self::duties::start_duties;
pub use self::grant::{Application, Founding, Grant, ServerAddress};
pub use self::identity::Identity;
pub use self::installer::{Endpoints, Installer};
pub use self::keys::{Keys, ServerKeys, SharedKeys};
pub use self::member::{Files, Member, MemberError};
pub use self::protocol::{Command, Failure, Reply};
pub use self::registrar::{Registrar, announced_servers, raft_servers};
pub use self::secret::{DEFAULT_TTL, JoinSecret, Secret, SecretError, Terms, TermsError};
pub use self::tables::{keys_scope, stored_keys};
