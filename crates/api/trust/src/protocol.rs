//! The requests of a closed cluster's machines, which `herald_pki::enrolment` carries.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use itertools::Itertools as _;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use herald_pki::enrolment::{TIMEOUT, receive, send};
use herald_pki::{ClusterCa, PkiError};
use herald_rpc::{dial_from, protocol};
use herald_tls::TlsClient;

use crate::grant::{Application, Founding, Grant, ServerAddress};
use crate::identity::{Credential, Identity};
use crate::secret::{Secret, Terms};

/// Timeout for connecting. It is short, so that an agent can try another server within one stage.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum size of a response, in bytes. It may list all machines.
const MAX_RESPONSE_BYTES: u64 = 256 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) action: Action,
    /// Set by a server that passes the request on to the home datacenter.
    pub(crate) relay: Option<Relay>,
}

/// Each action may be sent again after a lost response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Action {
    Join {
        join_key: Secret,
        secret: Secret,
        applicant: Applicant,
    },
    /// `version` is the newest version of the keys that the machine has.
    Renew {
        credential: Credential,
        version: u64,
        applicant: Applicant,
    },
    Command {
        credential: Credential,
        command: Command,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Applicant {
    pub(crate) application: Application,
    /// A `SubjectPublicKeyInfo` in DER.
    pub(crate) public_key: Vec<u8>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Relay {
    pub(crate) credential: Credential,
    pub(crate) origin: Origin,
}

/// What the first server that gets a request knows about it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) peer: IpAddr,
    /// That server's datacenter.
    pub(crate) datacenter: String,
    /// What its catalog has under the name that the request is about.
    pub(crate) node: NodeStatus,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeStatus {
    Absent,
    Failed,
    Alive,
}

/// What an operator can do on a server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Makes a join secret valid.
    CreateSecret(Terms),
    /// Lists the join secrets and the machines.
    List,
    /// Revokes the join secret with this ID.
    RevokeSecret(String),
    /// Locks out a machine.
    LockOut {
        /// Its node name.
        node: String,
        /// Its datacenter, unless that is the server's.
        datacenter: Option<String>,
        /// Whether to lock out the name even if the servers do not know it.
        is_forced: bool,
    },
    /// Replaces the gossip key.
    ReplaceGossipKey,
    /// Replaces the CA with this one, and the gossip key.
    ReplaceCa(ClusterCa),
}

/// The result of a [`Command`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Reply {
    /// The join secrets that it has listed or revoked.
    pub secrets: Vec<Terms>,
    /// The machines that it has listed or locked out.
    pub machines: Vec<Identity>,
    /// The other nodes that have joined with the secret of one that it has locked out, newest first.
    pub siblings: Vec<String>,
    /// The alive gossip members that have not joined as machines, and so cannot follow new keys.
    pub strangers: Vec<String>,
    /// The version of the keys afterwards.
    pub version: u64,
}

/// The result of a join or a renewal.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Admission {
    pub(crate) grant: Grant,
    /// The servers that the machine can ask next time.
    pub(crate) servers: Vec<ServerAddress>,
    /// That setting of the server.
    pub(crate) bootstrap_expect: u32,
    pub(crate) founding: Option<Founding>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Admission(Box<Admission>),
    Reply(Reply),
}

/// A request has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    /// A verified server has refused it. Nothing has changed, and a retry fails in the same way.
    #[error("{0}")]
    Refused(String),
    /// It may or may not have taken effect. A retry is safe, and may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// Calls servers, which it verifies with `root`.
pub(crate) struct Caller<'a> {
    /// A certificate in PEM.
    pub(crate) root: String,
    pub(crate) application: &'a Application,
}

impl Failure {
    pub(crate) fn unavailable(reason: impl std::fmt::Display) -> Self {
        Self::Unavailable(reason.to_string())
    }
}

impl From<PkiError> for Failure {
    fn from(error: PkiError) -> Self {
        Self::unavailable(error)
    }
}

impl Caller<'_> {
    /// Tries `servers` in order, until one answers or refuses.
    pub(crate) async fn call(
        &self,
        servers: &[ServerAddress],
        request: &Request,
    ) -> Result<Response, Failure> {
        let tls = TlsClient::trusting(&self.root).map_err(Failure::unavailable)?;
        let mut reasons = Vec::new();
        for server in servers.iter().unique() {
            let reason = match timeout(TIMEOUT, self.exchange(&tls, server, request)).await {
                Ok(Ok(Err(Failure::Unavailable(reason)))) => reason,
                Ok(Ok(result)) => return result,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no response within {TIMEOUT:?}"),
            };
            reasons.push(format!("{}: {reason}", server.address));
        }
        if reasons.is_empty() {
            return Err(Failure::unavailable(
                "no address of a server is known, or none of their names resolves",
            ));
        }
        // Sorted, so that callers can tell a new failure from one that they have logged.
        Err(Failure::Unavailable(reasons.iter().sorted().join("; ")))
    }

    async fn exchange(
        &self,
        tls: &TlsClient,
        server: &ServerAddress,
        request: &Request,
    ) -> io::Result<Result<Response, Failure>> {
        let dial = |source| {
            timeout(CONNECT_TIMEOUT, dial_from(source, server.address, protocol::ENROLMENT, None))
        };
        // A server puts an address into a certificate only if the request comes from there. But an
        // advertised address need not be one of this machine, nor have a route to other datacenters.
        let is_local = server.datacenter == self.application.datacenter;
        let plain = match dial(is_local.then_some(self.application.address.ip())).await? {
            Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => dial(None).await??,
            connected => connected?,
        };

        let domain = self.application.domain.trim_end_matches('.');
        let name = format!("server.{}.{domain}", server.datacenter);
        let mut connection = tls.connect(&name, plain).await?;
        connection.write_u8(protocol::ENROLMENT).await?;
        send(&mut connection, request).await?;
        receive(&mut connection, MAX_RESPONSE_BYTES).await
    }
}
