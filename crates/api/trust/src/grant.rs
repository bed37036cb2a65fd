//! What a machine asks for, and what it gets.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use herald_pki::{Certificates, PkiError, Role, Subject};

use crate::identity::Identity;
use crate::keys::{Keys, ServerKeys, SharedKeys};
use crate::secret::{Secret, Terms};

/// What an agent's configuration says about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Application {
    /// Its node name.
    pub node: String,
    /// Its datacenter.
    pub datacenter: String,
    /// The cluster's DNS domain.
    pub domain: String,
    /// Its role.
    pub role: Role,
    /// Whether it uses gossip.
    pub has_gossip: bool,
    /// Its advertised address, with the server port.
    pub address: SocketAddr,
}

/// The server port of a server.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ServerAddress {
    /// The datacenter that its certificate names.
    pub datacenter: String,
    /// The address.
    pub address: SocketAddr,
}

/// A machine's certificates and keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// The machine.
    pub identity: Identity,
    /// The keys that it may have.
    pub keys: SharedKeys,
    pub(crate) server_keys: Option<ServerKeys>,
    pub(crate) voucher: Secret,
    pub(crate) certificates: Certificates,
}

/// What the servers of a new cluster pass among themselves until they have a quorum, and then store.
#[derive(Clone, derive_more::Debug, Default, Serialize, Deserialize)]
pub struct Founding {
    /// The first join secrets.
    pub secrets: Vec<Terms>,
    /// The secret of the first management token.
    #[debug(skip)]
    pub management_token: Option<String>,
}

impl Grant {
    /// Signs certificates for `public_key`, with the domain and the address of `application`. The
    /// caller must have verified these two.
    pub(crate) fn issue(
        identity: Identity,
        application: &Application,
        public_key: &[u8],
        keys: Keys,
    ) -> Result<Self, PkiError> {
        let Keys { mut shared, server } = keys;
        let subject = Subject {
            holder: identity.holder(),
            role: identity.role,
            domain: application.domain.clone(),
            addresses: vec![application.address.ip()],
        };
        if !identity.has_gossip {
            shared.gossip.clear();
        }
        Ok(Self {
            certificates: server.ca.issue(&subject, public_key)?,
            voucher: identity.voucher(&server.ca),
            keys: shared,
            server_keys: (identity.role == Role::Server).then_some(server),
            identity,
        })
    }

    /// Returns all keys of the cluster, or `None` on a client agent.
    pub fn all_keys(&self) -> Option<Keys> {
        Some(Keys { server: self.server_keys.clone()?, shared: self.keys.clone() })
    }
}
