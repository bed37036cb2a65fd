//! What a machine saves, and the requests that it makes with that.
//!
//! **Invariant**: `member.json` alone says what the machine has. The PEM files are copies for TLS and
//! for other programs, and each start writes them again if they differ.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use itertools::Itertools as _;
use rcgen::PublicKeyData as _;
use serde::{Deserialize, Serialize};

use herald_acl::MachineTokens;
use herald_pki::{PkiError, Role, Store, generate_key, key_pem};
use herald_runtime::{clock, fs};

use crate::grant::{Application, Founding, Grant, ServerAddress};
use crate::identity::{Credential, machine_tokens};
use crate::keys::Keys;
use crate::protocol::{
    Action, Admission, Applicant, Caller, Command, Failure, Reply, Request, Response,
};
use crate::registry::new_identity;
use crate::secret::{JoinSecret, Secret};

/// Maximum number of servers that a machine remembers.
const MAX_SERVERS: usize = 12;

/// A machine's membership in a closed cluster.
#[derive(Clone, derive_more::Debug, Serialize, Deserialize)]
pub struct Member {
    secret: Secret,
    /// The private key of its certificates, in PEM.
    #[debug(skip)]
    key: String,
    /// Its certificates and keys.
    pub grant: Grant,
    /// What it has asked for.
    pub application: Application,
    /// When it got the grant, in milliseconds since the Unix epoch.
    granted: u64,
    /// The servers that it has known, the most recent first.
    pub servers: Vec<ServerAddress>,
    /// That setting of the server that has admitted it.
    pub bootstrap_expect: u32,
    /// Set on a server until its cluster has had a quorum.
    pub founding: Option<Founding>,
}

/// The files of a closed cluster in an agent's data directory. All their I/O is blocking.
#[derive(Clone, Debug)]
pub struct Files(pub Store);

/// An agent's configuration contradicts its membership.
#[derive(Debug, thiserror::Error)]
#[error(
    "this machine has joined with {setting} = {joined}: keep that, or join again with an empty data \
     directory"
)]
pub struct MemberError {
    setting: &'static str,
    joined: String,
}

/// A new private key, and the request for its certificates.
struct KeyRequest {
    key: String,
    applicant: Applicant,
}

impl Member {
    /// Creates the membership of a server that has the `keys` of a cluster without having joined it.
    ///
    /// # Errors
    /// The node name is unsuitable, or the CA cannot sign.
    pub fn found(application: Application, keys: Keys) -> Result<Self, Failure> {
        let secret = Secret::random();
        let identity = new_identity(&application, &secret, None, clock::timestamp().0)?;
        let request = KeyRequest::new(application)?;
        let Applicant { application, public_key } = &request.applicant;
        let admission = Admission {
            grant: Grant::issue(identity, application, public_key, keys)?,
            servers: Vec::new(),
            bootstrap_expect: 0,
            founding: Some(Founding::default()),
        };
        Ok(Self::new(secret, request, admission))
    }

    /// Joins a cluster at one of `servers`. `secret` comes from [`Files::pending_secret`].
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn join(
        application: &Application,
        join_secret: &JoinSecret,
        secret: &Secret,
        servers: &[ServerAddress],
    ) -> Result<Self, Failure> {
        let request = KeyRequest::new(application.clone())?;
        let action = Action::Join {
            join_key: join_secret.key.clone(),
            secret: secret.clone(),
            applicant: request.applicant.clone(),
        };
        let caller = Caller { root: join_secret.authority.clone(), application };
        let admission = apply(&caller, servers, action).await?;
        Ok(Self::new(secret.clone(), request, admission))
    }

    fn new(secret: Secret, request: KeyRequest, admission: Admission) -> Self {
        let Admission { grant, servers, bootstrap_expect, founding } = admission;
        Self {
            secret,
            key: request.key,
            grant,
            application: request.applicant.application,
            granted: clock::timestamp().0,
            servers,
            bootstrap_expect,
            founding,
        }
    }

    /// Returns this membership with a new grant from one of `servers`.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn renew(
        &self,
        application: &Application,
        servers: &[ServerAddress],
    ) -> Result<Self, Failure> {
        let KeyRequest { key, applicant } = KeyRequest::new(application.clone())?;
        let version = self.grant.keys.version;
        let action = Action::Renew { credential: self.credential(), version, applicant };
        let admission = apply(&Caller { application, ..self.caller() }, servers, action).await?;
        let mut renewed = self.with_grant(key, admission.grant, application);
        renewed.remember(admission.servers);
        Ok(renewed)
    }

    /// Returns the membership of a server with a grant that it has issued itself.
    ///
    /// # Errors
    /// The CA cannot sign.
    pub fn reissue(&self, application: &Application, keys: Keys) -> Result<Self, PkiError> {
        let KeyRequest { key, applicant } = KeyRequest::new(application.clone())?;
        let identity = self.grant.identity.clone();
        let grant = Grant::issue(identity, application, &applicant.public_key, keys)?;
        Ok(self.with_grant(key, grant, application))
    }

    /// Runs an operator's command at this server, or else at another of its datacenter.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn execute(&self, command: Command) -> Result<Reply, Failure> {
        let Application { datacenter, address, .. } = self.application.clone();
        let mut servers = self.servers.clone();
        servers.retain(|server| server.datacenter == datacenter);
        servers.insert(0, ServerAddress { datacenter, address });

        let action = Action::Command { credential: self.credential(), command };
        match self.caller().call(&servers, &Request { action, relay: None }).await? {
            Response::Reply(reply) => Ok(reply),
            Response::Admission(_) => Err(unexpected_response()),
        }
    }

    /// Returns a new join secret, which admits no machine until the servers have its terms.
    pub fn new_join_secret(&self, role: Role) -> JoinSecret {
        let keys = &self.grant.keys;
        JoinSecret {
            role,
            home: keys.home.clone(),
            cluster: keys.cluster.clone(),
            key: Secret::random(),
            authority: keys.roots.first().cloned().unwrap_or_default(),
        }
    }

    /// Checks that this machine can run as `application` says.
    ///
    /// # Errors
    /// [`MemberError`].
    pub fn require_match(&self, application: &Application) -> Result<(), MemberError> {
        let identity = &self.grant.identity;
        let mismatch = |setting, joined| Err(MemberError { setting, joined });
        if identity.node != application.node {
            mismatch("node_name", format!("{:?}", identity.node))
        } else if identity.datacenter != application.datacenter {
            mismatch("datacenter", format!("{:?}", identity.datacenter))
        } else if identity.role != application.role {
            mismatch("server", (identity.role == Role::Server).to_string())
        } else if application.has_gossip && !identity.has_gossip {
            mismatch("gossip", "false".to_owned())
        } else {
            Ok(())
        }
    }

    /// Returns the machine's ACL tokens.
    pub fn tokens(&self) -> MachineTokens {
        machine_tokens(&self.secret)
    }

    /// Returns whether this is a server that replicates the keys.
    pub fn is_home_server(&self) -> bool {
        let Grant { identity, keys, .. } = &self.grant;
        identity.role == Role::Server && identity.datacenter == keys.home
    }

    /// Returns the age of the grant. One from the future counts as old too.
    pub fn age(&self) -> Duration {
        Duration::from_millis(clock::timestamp().0.abs_diff(self.granted))
    }

    /// Puts `servers` before those that the machine has known.
    pub fn remember(&mut self, servers: Vec<ServerAddress>) {
        let all = servers.into_iter().chain(self.servers.drain(..));
        self.servers = all.unique().take(MAX_SERVERS).collect();
    }

    pub(crate) fn credential(&self) -> Credential {
        Credential {
            secret: self.secret.clone(),
            identity: self.grant.identity.clone(),
            voucher: self.grant.voucher.clone(),
        }
    }

    pub(crate) fn caller(&self) -> Caller<'_> {
        // The CA that is being replaced may be stolen, and its thief must not get this machine's secret.
        let root = self.grant.keys.roots.first().cloned().unwrap_or_default();
        Caller { root, application: &self.application }
    }

    fn with_grant(&self, key: String, grant: Grant, application: &Application) -> Self {
        let granted = clock::timestamp().0;
        Self { key, grant, application: application.clone(), granted, ..self.clone() }
    }
}

impl Files {
    /// Returns whether the machine has joined.
    pub fn has_member(&self) -> bool {
        fs::is_present(self.member_file())
    }

    /// Reads the membership, if the machine has joined.
    ///
    /// # Errors
    /// [`PkiError`].
    pub fn load(&self) -> Result<Option<Member>, PkiError> {
        let path = self.member_file();
        match fs::read(&path) {
            // The parser's error is left out, because it can quote a secret.
            Ok(content) => serde_json::from_slice(&content)
                .map(Some)
                .map_err(|_| PkiError::content(&path, "is damaged")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(PkiError::Read { path, source }),
        }
    }

    /// Saves the membership, and the PEM files that follow from it.
    ///
    /// # Errors
    /// [`PkiError::Write`].
    pub fn save(&self, member: &Member) -> Result<(), PkiError> {
        let Self(store) = self;
        let Member { key, grant, .. } = member;
        store.write(&self.member_file(), serde_json::json!(member).to_string())?;
        // A machine that is locked out must not join again with the secret that its thief has.
        drop(fs::remove_file(self.pending_file()));

        store.write(&store.ca_file(), grant.keys.roots.concat())?;
        store.write(&store.identity_file(), format!("{}{key}", grant.certificates.rpc))?;
        store.write(&store.https_file(), format!("{}{key}", grant.certificates.https))?;
        match &grant.server_keys {
            Some(keys) => store.write(&store.ca_key_file(), &keys.ca.key),
            None => Ok(()),
        }
    }

    /// Returns the secret of a machine that is about to join. It is saved first, so that a join that
    /// is interrupted neither takes the name nor uses up the join secret.
    ///
    /// # Errors
    /// [`PkiError::Write`].
    pub fn pending_secret(&self) -> Result<Secret, PkiError> {
        let secret =
            fs::read_to_string(self.pending_file()).map_or_else(|_| Secret::random(), Secret);
        self.0.write(&self.pending_file(), &secret.0)?;
        Ok(secret)
    }

    /// Returns where the first server puts a join secret, for operators to copy.
    pub fn secret_file(&self, role: Role) -> PathBuf {
        self.0.directory().join(format!("{role}.secret"))
    }

    /// Returns where the first server puts the management token.
    pub fn token_file(&self) -> PathBuf {
        self.0.directory().join("management.token")
    }

    /// Returns where a snapshot waits until the servers of a rebuilt cluster have a quorum.
    pub fn snapshot_file(&self) -> PathBuf {
        self.0.directory().join("restore.snap")
    }

    fn member_file(&self) -> PathBuf {
        self.0.directory().join("member.json")
    }

    fn pending_file(&self) -> PathBuf {
        self.0.directory().join("joining.key")
    }
}

impl KeyRequest {
    fn new(application: Application) -> Result<Self, PkiError> {
        let key = generate_key()?;
        let applicant = Applicant { application, public_key: key.subject_public_key_info() };
        Ok(Self { key: key_pem(&key)?, applicant })
    }
}

async fn apply(
    caller: &Caller<'_>,
    servers: &[ServerAddress],
    action: Action,
) -> Result<Admission, Failure> {
    match caller.call(servers, &Request { action, relay: None }).await? {
        Response::Admission(admission) => Ok(*admission),
        Response::Reply(_) => Err(unexpected_response()),
    }
}

fn unexpected_response() -> Failure {
    Failure::unavailable("the response does not belong to the request")
}
