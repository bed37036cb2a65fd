//! Decides on the operator's commands.

use herald_pki::{ClusterCa, Role};
use herald_store::catalog::{Deregistration, Operation};
use herald_types::NodeName;

use super::{Registry, node_status, refuse};
use crate::identity::Identity;
use crate::keys::machine_name;
use crate::protocol::{Command, Failure, NodeStatus, Origin, Reply};
use crate::secret::Terms;
use crate::tables::{Machine, Row as _};

/// Maximum number of names that are locked out. They are kept for good.
const MAX_LOCK_OUTS: usize = 4_096;
/// Maximum number of CAs that are trusted at once. More replacements would leave agents behind.
const MAX_ROOTS: usize = 3;

impl Registry<'_> {
    /// The caller must have authenticated a server.
    pub(crate) fn execute(&mut self, command: &Command, origin: &Origin) -> Result<Reply, Failure> {
        let mut reply = Reply::default();
        match command {
            Command::CreateSecret(terms) => {
                terms.validate().or_else(|error| refuse(error.to_string()))?;
                self.require_space()?;
                if Terms::find(self.state, terms.id()).is_none() {
                    self.operations.push(terms.put(self.state));
                }
            }
            Command::List => {
                reply.secrets = Terms::all(self.state).collect();
                reply.machines = Machine::all(self.state).map(|machine| machine.identity).collect();
            }
            Command::RevokeSecret(id) => {
                let Some(terms) = Terms::find(self.state, id) else {
                    return refuse("no join secret has that ID: see `herald join-secret list`");
                };
                reply.secrets.push(self.revoke(terms));
            }
            Command::LockOut { node, datacenter, is_forced } => {
                let mut origin = origin.clone();
                if let Some(other) = datacenter
                    .as_ref()
                    .filter(|name| !name.eq_ignore_ascii_case(&origin.datacenter))
                {
                    origin.datacenter = other.to_ascii_lowercase();
                    let is_home = origin.datacenter == self.keys.shared.home;
                    // Only the servers of the home datacenter get keys without asking.
                    origin.node =
                        if is_home { node_status(self.state, node) } else { NodeStatus::Absent };
                }
                reply = self.lock_out(node, *is_forced, &origin)?;
            }
            Command::ReplaceGossipKey => self.replace_gossip_key(),
            Command::ReplaceCa(ca) if ca.certificate == self.keys.server.ca.certificate => {}
            Command::ReplaceCa(ca) => self.replace_ca(ca.clone())?,
        }
        Ok(Reply { version: self.keys.shared.version, ..reply })
    }

    fn lock_out(&mut self, node: &str, is_forced: bool, origin: &Origin) -> Result<Reply, Failure> {
        let node_name = node.parse::<NodeName>().or_else(|error| refuse(error.to_string()))?;
        let name = machine_name(&origin.datacenter, node);
        let holder = Machine::find(self.state, &name).map(|machine| machine.identity);
        let earlier = self.keys.server.lock_outs.get(&name).copied();
        if holder.is_none() && earlier.is_none() && !is_forced {
            let datacenter = &origin.datacenter;
            return refuse(format!(
                "no machine has joined {datacenter} as {node}: see `herald join-secret list -nodes`, or pass -force"
            ));
        }
        if earlier.is_none() && self.keys.server.lock_outs.len() >= MAX_LOCK_OUTS {
            return refuse(format!("{MAX_LOCK_OUTS} names are locked out, which is the limit"));
        }
        let is_server = holder.as_ref().is_some_and(|holder| holder.role == Role::Server);
        if is_server && origin.node == NodeStatus::Alive {
            return refuse(format!(
                "{node} is a live server, which would receive the new keys: stop or disconnect it first"
            ));
        }

        let joined = holder.as_ref().map(|holder| holder.joined);
        let until = earlier.max(joined).unwrap_or(0).max(self.now);
        self.keys.server.lock_outs.insert(name.clone(), until);
        self.operations.push(Machine::write(self.state, &name, None));
        if !self.keys.server.evicted.contains(&name) {
            self.keys.server.evicted.push(name);
        }
        if is_server {
            self.replace_ca(ClusterCa::create()?)?;
        } else {
            self.replace_gossip_key();
        }
        if origin.datacenter == self.keys.shared.home {
            self.operations.push(Operation::Deregister(Deregistration::Node(node_name)).into());
        }

        let mut reply = Reply::default();
        if let Some(holder) = holder {
            self.push_acl(holder.token_deletions());
            // The machine may still have its join secret, and a server may have created any.
            for terms in Terms::all(self.state) {
                if terms.end(self.now).is_none() && (is_server || terms.id() == holder.secret_id) {
                    reply.secrets.push(self.revoke(terms));
                }
            }
            reply.siblings = self.siblings(&holder);
            reply.machines.push(holder);
        }
        Ok(reply)
    }

    /// A thief may have used the machine's secret to join under further names.
    fn siblings(&self, machine: &Identity) -> Vec<String> {
        let mut others: Vec<_> = Machine::all(self.state).map(|row| row.identity).collect();
        others.retain(|other| other.secret_id == machine.secret_id && other != machine);
        others.sort_by_key(|other| other.joined);
        others.into_iter().rev().map(|other| other.node).collect()
    }

    fn revoke(&mut self, mut terms: Terms) -> Terms {
        terms.is_revoked = true;
        self.operations.push(terms.put(self.state));
        terms
    }

    fn replace_gossip_key(&mut self) {
        self.keys.replace_gossip_key(self.now);
        self.has_new_keys = true;
    }

    fn replace_ca(&mut self, ca: ClusterCa) -> Result<(), Failure> {
        if self.keys.shared.roots.len() >= MAX_ROOTS {
            return Err(Failure::unavailable("earlier replacements of the CA have not finished"));
        }
        self.keys.replace_ca(ca, self.now).or_else(|error| refuse(error.to_string()))?;
        self.has_new_keys = true;
        Ok(())
    }
}
