//! Serves the requests of a closed cluster's machines, on a server.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use herald_api::{Api, MethodError};
use herald_gossip::membership::Membership;
use herald_gossip::tags;
use herald_pki::{Role, enrolment};
use herald_raft::Raft;
use herald_rpc::BoxFuture;
use herald_runtime::clock;
use herald_runtime::log::OncePerAddress;
use herald_runtime::task::spawn_blocking;
use herald_store::cluster::ClusterError;
use herald_store::{Operation, Phase, Reader, State, StoreError};
use herald_types::{self as types, MemberStatus};

use crate::grant::{Founding, Grant, ServerAddress};
use crate::identity::Identity;
use crate::installer::Installer;
use crate::keys::{Keys, machine_name};
use crate::protocol::{
    Action, Admission, Applicant, Command, Failure, NodeStatus, Origin, Relay, Reply, Request,
    Response,
};
use crate::registry::{Registry, new_identity, node_status};
use crate::tables::{Machine, Row as _};

/// How long a request waits for the leader, so that the reason reaches the caller before its timeout.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest pause after a conflict, as when many machines count down the uses of one secret.
const MAX_CONFLICT_DELAY: Duration = Duration::from_millis(100);
const NO_LEADER: &str = "the cluster has no leader";

/// A server's part in a closed cluster.
pub struct Registrar {
    pub(crate) api: Api,
    pub(crate) reader: Reader,
    pub(crate) installer: Installer,
    pub(crate) membership: Membership,
    raft: Raft,
    bootstrap_expect: u32,
    /// Held while certificates are signed, so that signing takes at most one thread.
    signing_lock: Mutex<()>,
    refusal_log: OncePerAddress,
}

/// A machine that gets a grant.
struct Approval {
    identity: Identity,
    keys: Keys,
    origin: Origin,
}

impl Registrar {
    /// Creates the registrar of a server with this `bootstrap_expect`.
    pub fn new(
        api: Api,
        reader: Reader,
        raft: Raft,
        installer: Installer,
        membership: Membership,
        bootstrap_expect: u32,
    ) -> Self {
        Self {
            api,
            reader,
            raft,
            installer,
            membership,
            bootstrap_expect,
            signing_lock: Mutex::default(),
            refusal_log: OncePerAddress::default(),
        }
    }

    /// Makes a decision on the leader's state, and commits it.
    pub(crate) async fn transact<T>(
        &self,
        decide: impl Fn(&mut Registry<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        loop {
            // These keys are read first. Otherwise they could seem newer than the state.
            let own = self.own_keys()?;
            self.catch_up().await?;
            let state = self.reader.state();
            let mut registry = self.registry(&state, own);
            let result = decide(&mut registry)?;
            let operations = registry.into_operations();
            if operations.is_empty() {
                return Ok(result);
            }
            match self.api.commit(operations).await {
                Ok(()) => return Ok(result),
                Err(MethodError::Rejected(StoreError::Cluster(ClusterError::Conflict))) => {
                    sleep(MAX_CONFLICT_DELAY.mul_f64(rand::random())).await;
                }
                Err(error) => return Err(Failure::unavailable(error)),
            }
        }
    }

    async fn serve(&self, request: Request, peer: IpAddr) -> Result<Response, Failure> {
        let member = self.installer.member();
        if !member.is_home_server() {
            return self.relay(request, peer).await;
        }
        if let Some(founding) = &member.founding {
            return self.join_before_quorum(&request, founding, peer).await;
        }

        let approve = |registry: &Registry<'_>, identity| {
            let origin = self.origin(registry, &request, peer)?;
            Ok(Approval { identity, keys: registry.keys.clone(), origin })
        };
        match &request.action {
            Action::Join { join_key, secret, applicant } => {
                let joining = self.transact(|registry| {
                    let origin = self.origin(registry, &request, peer)?;
                    let identity =
                        registry.join(join_key, secret, &applicant.application, &origin)?;
                    approve(registry, identity)
                });
                let approval = joining.await?;
                log_admission(&approval);
                self.admit(approval, applicant, None).await
            }
            Action::Renew { credential, version, applicant } => {
                let renew = |registry: &mut Registry<'_>| {
                    let identity = registry.renew(credential)?;
                    approve(registry, identity)
                };
                let approval = match self.approve_without_leader(renew) {
                    // Only the leader's state may take a machine back to an older version.
                    Some(approval) if approval.keys.shared.version >= *version => approval,
                    _ => self.transact(renew).await?,
                };
                self.admit(approval, applicant, None).await
            }
            Action::Command { credential, command } => {
                // A machine that is about to be locked out is not one of these.
                let strangers = self.strangers();
                let executing = self.transact(|registry| {
                    registry.authenticate_server(credential)?;
                    registry.execute(command, &self.origin(registry, &request, peer)?)
                });
                let reply = executing.await?;
                log_command(command, &credential.identity.node);
                Ok(Response::Reply(Reply { strangers, ..reply }))
            }
        }
    }

    /// Returns the result of a decision that succeeds on this server's own state, and changes nothing.
    fn approve_without_leader(
        &self,
        decide: impl Fn(&mut Registry<'_>) -> Result<Approval, Failure>,
    ) -> Option<Approval> {
        let state = self.reader.state();
        let mut registry = self.registry(&state, self.own_keys().ok()?);
        let approval = decide(&mut registry).ok()?;
        let operations = registry.into_operations();
        // Without a leader, the machine may need its keys, while the date in its record can wait.
        let lacks_tokens =
            operations.iter().any(|operation| matches!(operation, Operation::Acl(_)));
        let can_wait = !lacks_tokens && !self.api.freshness().has_leader();
        (operations.is_empty() || can_wait).then_some(approval)
    }

    /// Admits a server with one of the first join secrets. It stores its own record later.
    async fn join_before_quorum(
        &self,
        request: &Request,
        founding: &Founding,
        peer: IpAddr,
    ) -> Result<Response, Failure> {
        let now = clock::timestamp().0;
        if let Action::Join { join_key, secret, applicant } = &request.action
            && let Some(terms) =
                founding.secrets.iter().find(|terms| terms.digest == join_key.digest())
            && terms.role == Role::Server
            && applicant.application.datacenter == self.api.datacenter().as_str()
            // Once there is a cluster, the secret may have been revoked.
            && !self.raft.status().is_initialized()
        {
            if terms.end(now).is_some() {
                let reason = "the join secret has expired before the cluster had a quorum: empty the \
                              data directories of its servers, and start over";
                return Err(Failure::Refused(reason.to_owned()));
            }
            let approval = Approval {
                identity: new_identity(&applicant.application, secret, Some(terms), now)?,
                keys: self.own_keys()?,
                origin: self.local_origin(&request.action, peer),
            };
            log_admission(&approval);
            return self.admit(approval, applicant, Some(founding.clone())).await;
        }

        let known = announced_servers(&self.membership.lan.members()).len();
        let expected = self.bootstrap_expect as usize;
        if known < expected {
            return Err(Failure::unavailable(format!("{known} of {expected} servers have joined")));
        }
        Err(Failure::unavailable(NO_LEADER))
    }

    /// Passes a request on to the home datacenter.
    async fn relay(&self, mut request: Request, peer: IpAddr) -> Result<Response, Failure> {
        let member = self.installer.member();
        if let Action::Join { applicant, .. } = &request.action
            && applicant.application.role == Role::Client
        {
            // Whether the name is free depends on this datacenter's catalog.
            self.catch_up().await?;
        }
        let origin = self.local_origin(&request.action, peer);
        request.relay = Some(Relay { credential: member.credential(), origin });

        let in_wan = self.membership.wan.iter().flat_map(|wan| announced_servers(&wan.members()));
        let mut servers: Vec<_> =
            in_wan.map(|(server, _)| server).chain(member.servers.clone()).collect();
        servers.retain(|server| server.datacenter == member.grant.keys.home);
        let mut response = member.caller().call(&servers, &request).await?;
        if let Response::Admission(admission) = &mut response {
            admission.bootstrap_expect = self.bootstrap_expect;
            admission.servers = self.local_servers();
            if admission.grant.identity.role == Role::Server {
                admission.servers.extend(servers);
            }
        }
        Ok(response)
    }

    async fn admit(
        &self,
        approval: Approval,
        applicant: &Applicant,
        founding: Option<Founding>,
    ) -> Result<Response, Failure> {
        let Approval { identity, keys, origin } = approval;
        let Applicant { mut application, public_key } = applicant.clone();
        // With another domain or address, a client agent could pose as any host.
        application.domain.clone_from(&self.installer.member().application.domain);
        if identity.role == Role::Client && application.address.ip().to_canonical() != origin.peer {
            application.address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let is_local = identity.datacenter == self.api.datacenter().as_str();

        let _signing = self.signing_lock.lock().await;
        let issuing =
            spawn_blocking(move || Grant::issue(identity, &application, &public_key, keys));
        Ok(Response::Admission(Box::new(Admission {
            grant: issuing.await.map_err(Failure::unavailable)??,
            servers: self.local_servers(),
            bootstrap_expect: if is_local { self.bootstrap_expect } else { 0 },
            founding,
        })))
    }

    fn origin(
        &self,
        registry: &Registry<'_>,
        request: &Request,
        peer: IpAddr,
    ) -> Result<Origin, Failure> {
        let Some(relay) = &request.relay else {
            return Ok(self.local_origin(&request.action, peer));
        };
        // This is not the fault of the machine behind the relay, which should try another server.
        let authenticated = registry.authenticate_server(&relay.credential);
        authenticated
            .map_err(|error| Failure::unavailable(format!("that server is refused: {error}")))?;
        Ok(relay.origin.clone())
    }

    fn local_origin(&self, action: &Action, peer: IpAddr) -> Origin {
        let status = |node| node_status(&self.reader.state(), node);
        let node = match action {
            Action::Join { applicant, .. } => status(&applicant.application.node),
            Action::Command { command: Command::LockOut { node, .. }, .. } => status(node),
            _ => NodeStatus::Absent,
        };
        Origin { peer, datacenter: self.api.datacenter().to_string(), node }
    }

    fn strangers(&self) -> Vec<String> {
        let state = self.reader.state();
        let local = self.api.datacenter().as_str();
        let mut names = Vec::new();
        for member in self.membership.lan.members().iter() {
            if member.status == MemberStatus::Alive {
                names.push(machine_name(local, &member.name));
            }
        }
        for member in self.membership.wan.iter().flat_map(|wan| wan.members().to_vec()) {
            if member.status == MemberStatus::Alive
                && let Some((node, datacenter)) = member.name.rsplit_once('.')
                && datacenter != local
            {
                names.push(machine_name(datacenter, node));
            }
        }
        names.retain(|name| Machine::find(&state, name).is_none());
        names
    }

    fn local_servers(&self) -> Vec<ServerAddress> {
        let peers = raft_servers(&self.raft, self.api.datacenter().as_str());
        if !peers.is_empty() {
            return peers;
        }
        // Before the first quorum, only servers have the gossip key.
        let servers = announced_servers(&self.membership.lan.members());
        servers.into_iter().map(|(server, _)| server).collect()
    }

    fn registry<'a>(&self, state: &'a State, own: Keys) -> Registry<'a> {
        let mut registry = Registry::new(state, own, clock::timestamp().0);
        registry.stores_tokens = self.api.access().remote_primary().is_none();
        registry
    }

    fn own_keys(&self) -> Result<Keys, Failure> {
        let keys = self.installer.member().grant.all_keys();
        keys.ok_or_else(|| Failure::unavailable("that server lacks the cluster's keys"))
    }

    async fn catch_up(&self) -> Result<(), Failure> {
        let has_caught_up = matches!(self.api.leader(), Ok(Some(_)))
            && matches!(timeout(LEADER_TIMEOUT, self.api.catch_up()).await, Ok(Ok(())));
        if !has_caught_up || self.reader.phase() == Phase::Importing {
            return Err(Failure::unavailable(NO_LEADER));
        }
        Ok(())
    }
}

impl enrolment::Registrar for Registrar {
    fn respond(&self, request: Value, peer: SocketAddr) -> BoxFuture<'_, Value> {
        Box::pin(async move {
            let peer = peer.ip().to_canonical();
            let result = match serde_json::from_value(request) {
                Ok(request) => self.serve(request, peer).await,
                // The parser's error is left out, because it can quote a secret.
                Err(_) => Err(Failure::unavailable("that server does not understand the request")),
            };
            if let Err(Failure::Refused(reason)) = &result
                && self.refusal_log.should_log(peer)
            {
                tracing::warn!("refused {peer}: {reason}");
            }
            json!(result)
        })
    }
}

/// Returns the servers in Raft, whose addresses no client agent can forge.
pub fn raft_servers(raft: &Raft, datacenter: &str) -> Vec<ServerAddress> {
    let address = |address| ServerAddress { datacenter: datacenter.to_owned(), address };
    raft.status().servers.iter().map(|server| address(server.peer.address)).collect()
}

/// Returns the alive servers among `members`, each with the version of the keys that it announces.
pub fn announced_servers(members: &[types::Member]) -> Vec<(ServerAddress, u64)> {
    let mut servers = Vec::new();
    for member in members {
        if member.status == MemberStatus::Alive
            && let Some(tags::Server { datacenter, address, .. }) =
                tags::Server::from_member(member)
        {
            let version = member.tags.get(tags::KEYS_VERSION).and_then(|tag| tag.parse().ok());
            let server = ServerAddress { datacenter: datacenter.to_string(), address };
            servers.push((server, version.unwrap_or(0)));
        }
    }
    servers
}

fn log_admission(approval: &Approval) {
    let Identity { role, node, secret_id, .. } = &approval.identity;
    let peer = approval.origin.peer;
    tracing::info!("admitted the {role} {node} at {peer}, with the join secret {secret_id}");
}

fn log_command(command: &Command, server: &str) {
    let change = match command {
        Command::List => return,
        Command::CreateSecret(terms) => format!("created the join secret {}", terms.id()),
        Command::RevokeSecret(id) => format!("revoked the join secret {id}"),
        Command::LockOut { node, .. } => format!("locked out {node:?}"),
        Command::ReplaceGossipKey => "replaced the gossip key".to_owned(),
        Command::ReplaceCa(_) => "replaced the CA".to_owned(),
    };
    tracing::info!("an operator on {server} has {change}");
}
