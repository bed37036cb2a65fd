//! The procedures of `docs/closed-cluster.md`.

use bytes::Bytes;
use tokio::time::sleep;

use herald_http_client::Method;
use herald_pki::{ClusterCa, Role};
use herald_trust::{Command, DEFAULT_TTL, Failure, Member, Reply};

use super::{Operator, StepError};
use crate::datacenter::Datacenter;
use crate::report::Property;

impl Operator {
    pub(super) async fn rotate_keys(self) -> Result<(), StepError> {
        let command = if self.fault.seed.is_multiple_of(2) {
            Command::ReplaceGossipKey
        } else {
            Command::ReplaceCa(ClusterCa::create().map_err(Failure::from)?)
        };
        let reply = self.execute(&self.member(self.agent).await?, &command).await?;
        self.wait_for_keys(reply.version).await
    }

    /// Replaces a machine. A thief gets the disk of the old one, unless it is one of the servers that
    /// are merely replaced.
    pub(super) async fn replace_machine(self) -> Result<(), StepError> {
        let agent = self.agent;
        let old = self.member(agent).await?;
        let other_server = self.world.cluster.servers_of(agent).find(|server| *server != agent);
        let server = self.member(other_server.expect("an only server is not replaced")).await?;
        let take_away = move |datacenter: &mut Datacenter| {
            datacenter.replace_machine(agent);
            datacenter.hosts[agent].holds += 1;
        };
        self.shell.run(take_away).await;
        sleep(self.fault.duration).await;

        let role = old.grant.identity.role;
        if role == Role::Client || self.fault.seed.is_multiple_of(2) {
            self.lock_out(&server, &old).await?;
        }

        let secret = server.new_join_secret(role);
        let reply =
            self.execute(&server, &Command::CreateSecret(secret.terms(DEFAULT_TTL))).await?;
        let bring_new = move |datacenter: &mut Datacenter| {
            let secrets = datacenter.secrets.as_mut().expect("the cluster is closed");
            match role {
                Role::Server => secrets.server = secret.reveal(),
                Role::Client => secrets.client = secret.reveal(),
            }
            datacenter.hosts[agent].holds -= 1;
        };
        self.shell.run(bring_new).await;
        self.wait_for_keys(reply.version).await
    }

    /// Saves a snapshot, loses the machines of all servers, and sets up new ones from that.
    pub(super) async fn init_from_snapshot(self) -> Result<(), StepError> {
        let archive = self.call(Method::GET, "/v1/snapshot", Bytes::new()).await?;
        self.world.note("all servers lose their disks");
        self.world.count("servers start from a snapshot");
        let count = self.world.cluster.servers;
        let replace_servers = move |datacenter: &mut Datacenter| {
            datacenter.set_recovering(true);
            for server in 0..count {
                datacenter.replace_machine(server);
                datacenter.hosts[server].holds += 1;
                datacenter.secrets = Some(datacenter.hosts[server].init(Some(&archive)));
            }
        };
        self.shell.run(replace_servers).await;

        sleep(self.fault.duration).await;
        for server in 0..count {
            self.shell.run(move |datacenter| datacenter.hosts[server].holds -= 1).await;
        }
        // No server answers before the snapshot is in place.
        self.execute(&self.member(0).await?, &Command::List).await?;
        self.finish_recovery().await
    }

    /// Locks `stolen` out, and asks each server for keys in its name until all refuse.
    async fn lock_out(&self, server: &Member, stolen: &Member) -> Result<(), StepError> {
        let node = &stolen.grant.identity.node;
        let command = Command::LockOut { node: node.clone(), datacenter: None, is_forced: true };
        let version = self.execute(server, &command).await?.version;
        self.world.count("a machine is locked out");
        self.world.note(&format!("{node} is locked out"));

        for target in
            stolen.servers.iter().filter(|other| other.address != stolen.application.address)
        {
            let is_refused = || async {
                let granted =
                    match stolen.renew(&stolen.application, std::slice::from_ref(target)).await {
                        Err(Failure::Refused(_)) => return Ok(()),
                        result => result?,
                    };
                if granted.grant.keys.version >= version {
                    let details = format!("{} gives {node} the new keys", target.address);
                    self.world.check(Err(Property::LockOutsHold.violated(details)));
                }
                Err(StepError::Keys(target.address.to_string()))
            };
            self.repeat(is_refused).await?;
        }
        Ok(())
    }

    /// Waits until all machines have saved the same keys, of at least `version` and fully replaced.
    async fn wait_for_keys(&self, version: u64) -> Result<(), StepError> {
        let compare = move |datacenter: &mut Datacenter| {
            let mut expected = None;
            for host in &datacenter.hosts {
                let outdated = || StepError::Keys(host.name.clone());
                let grant = host.member().ok_or_else(outdated)?.grant;
                let own = grant.keys.version;
                let is_settled = grant.all_keys().is_none_or(|keys| keys.server.is_settled());
                if own < version || own != *expected.get_or_insert(own) || !is_settled {
                    return Err(outdated());
                }
            }
            Ok(())
        };
        self.repeat(|| self.shell.run(compare)).await
    }

    async fn execute(&self, server: &Member, command: &Command) -> Result<Reply, StepError> {
        self.repeat(|| async { Ok(server.execute(command.clone()).await?) }).await
    }

    async fn member(&self, agent: usize) -> Result<Member, StepError> {
        let member = self.shell.run(move |datacenter| datacenter.hosts[agent].member()).await;
        member.ok_or_else(|| StepError::Keys(self.world.cluster.name(agent)))
    }
}
