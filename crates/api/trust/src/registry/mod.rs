//! Decides on requests, and collects the operations that carry them out. Each operation has the
//! condition that its row is unchanged, so the caller decides again after a conflict.

mod commands;

use herald_acl::object::{Object as _, Token, missing_builtins};
use herald_acl::template;
use herald_pki::{CERTIFICATE_LIFETIME, Role};
use herald_store::acl::{self, Mode};
use herald_store::{Operation, State};
use herald_types::{Datacenter, NodeName};

use crate::grant::{Application, Founding};
use crate::identity::{Credential, Identity};
use crate::keys::Keys;
use crate::protocol::{Failure, NodeStatus, Origin};
use crate::secret::{Secret, Terms, short_id};
use crate::tables::{Machine, Row, stored_keys};

const WEEK_MILLIS: u64 = 7 * 86_400_000;
/// A machine is forgotten once its certificates have expired. It can return with its voucher.
const FORGET_AFTER_MILLIS: u64 = CERTIFICATE_LIFETIME.as_secs() * 1_000 + WEEK_MILLIS;
/// Maximum number of machines and join secrets together.
const MAX_ROWS: usize = 200_000;
/// Maximum number of machines, and of join secrets, that one command forgets.
const MAX_FORGOTTEN: usize = 1_024;

/// One decision about one state.
pub(crate) struct Registry<'a> {
    state: &'a State,
    /// In milliseconds since the Unix epoch.
    now: u64,
    /// False where the ACL objects are copies of another datacenter's.
    pub(crate) stores_tokens: bool,
    /// The keys as they are after the operations.
    pub(crate) keys: Keys,
    operations: Vec<Operation>,
    /// Whether `keys` must be stored even without other operations.
    has_new_keys: bool,
}

impl<'a> Registry<'a> {
    /// `own` are this server's keys. They replace the stored ones if they are newer, as after a
    /// recovery that has lost entries.
    pub(crate) fn new(state: &'a State, own: Keys, now: u64) -> Self {
        let stored = stored_keys(state).filter(|keys| keys.shared.version >= own.shared.version);
        Self {
            state,
            now,
            stores_tokens: true,
            has_new_keys: stored.is_none(),
            keys: stored.unwrap_or(own),
            operations: Vec::new(),
        }
    }

    /// Returns the command, which is empty if nothing changes.
    pub(crate) fn into_operations(mut self) -> Vec<Operation> {
        // Unchanged keys are the condition that no machine has been locked out meanwhile.
        if self.has_new_keys || !self.operations.is_empty() {
            self.operations.insert(0, self.keys.put(self.state));
        }
        self.operations
    }

    /// Stores what the servers have brought to a cluster that is new or rebuilt. `own_version` is
    /// that of this server's keys.
    pub(crate) fn initialize(&mut self, founding: Option<&Founding>, own_version: u64) {
        let has_keys = stored_keys(self.state).is_some();
        // A new version makes all agents renew, and so restores the records that the state lacks.
        if founding.is_some() && self.keys.shared.version == own_version {
            self.keys.raise_version(self.now);
            self.has_new_keys = true;
        } else if self.has_new_keys {
            // The least step, so that another server's newer keys still win.
            self.keys.shared.version += 1;
        }

        let Some(founding) = founding else {
            return;
        };
        for terms in &founding.secrets {
            if terms.end(self.now).is_none() && Terms::find(self.state, terms.id()).is_none() {
                self.operations.push(terms.put(self.state));
            }
        }
        let is_first = !has_keys || self.state.acl.bootstrap_index().is_none();
        if is_first && let Some(secret) = founding.management_token.clone() {
            let mut token = Token { secret, ..Token::management("Created by herald init") };
            self.push_acl(missing_builtins(&self.state.acl));
            self.push_acl([acl::Operation::Bootstrap(None), token.seal(Mode::IfMissing)]);
        }
    }

    /// Admits a new machine.
    pub(crate) fn join(
        &mut self,
        join_key: &Secret,
        secret: &Secret,
        application: &Application,
        origin: &Origin,
    ) -> Result<Identity, Failure> {
        let digest = join_key.digest();
        let stored = Terms::find(self.state, short_id(&digest));
        let Some(mut terms) = stored.filter(|terms| terms.digest == digest) else {
            return refuse("the join secret is not valid");
        };
        let mut identity = new_identity(application, secret, Some(&terms), self.now)?;
        let name = identity.name();
        let holder = Machine::find(self.state, &name).map(|machine| machine.identity);
        if let Some(holder) = &holder
            && holder.digest == identity.digest
        {
            // The machine has not received the first response.
            self.require_not_locked_out(holder)?;
            return Ok(holder.clone());
        }

        if let Some(end) = terms.end(self.now) {
            return refuse(format!(
                "the join secret is {end}: run `herald join-secret create` on a server"
            ));
        }
        self.require_free_name(&identity, holder.as_ref(), &terms, origin)?;
        self.require_space()?;
        let locked_until = self.keys.server.lock_outs.get(&name).copied();
        if let Some(earlier) = locked_until.max(holder.map(|holder| holder.joined)) {
            identity.joined = identity.joined.max(earlier + 1);
        }

        if let Some(uses_left) = &mut terms.uses_left {
            *uses_left -= 1;
        }
        self.operations.push(terms.put(self.state));
        self.record(&identity, secret);
        Ok(identity)
    }

    /// Returns the identity that `credential` proves.
    pub(crate) fn authenticate(&self, credential: &Credential) -> Result<Identity, Failure> {
        let claimed = &credential.identity;
        if claimed.digest != credential.secret.digest() {
            return refuse("this machine's secret is not valid");
        }
        self.require_not_locked_out(claimed)?;
        let holder = Machine::find(self.state, &claimed.name()).map(|machine| machine.identity);
        if holder.as_ref() == Some(claimed) {
            return Ok(claimed.clone());
        }

        // Digests are compared, so that the time taken reveals nothing about the voucher.
        if credential.voucher.digest() != claimed.voucher(&self.keys.server.ca).digest() {
            return refuse("the cluster does not know this machine");
        }
        // A server can sign vouchers, and must not escape its lock-out by posing as a client agent.
        let prevails = |holder: Identity| {
            holder.joined >= claimed.joined
                || (holder.role == Role::Server && claimed.role == Role::Client)
        };
        if holder.is_some_and(prevails) {
            return refuse(format!("another machine has since joined as {}", claimed.node));
        }
        Ok(claimed.clone())
    }

    /// Like [`Registry::authenticate`], and requires a server.
    pub(crate) fn authenticate_server(&self, credential: &Credential) -> Result<Identity, Failure> {
        let identity = self.authenticate(credential)?;
        if identity.role != Role::Server {
            return refuse("only a server may do this");
        }
        Ok(identity)
    }

    /// Authenticates a machine, and stores whatever the state lacks about it.
    pub(crate) fn renew(&mut self, credential: &Credential) -> Result<Identity, Failure> {
        let identity = self.authenticate(credential)?;
        self.record(&identity, &credential.secret);
        Ok(identity)
    }

    /// Goes on to the next stage of a replacement, if the keys still have `version`.
    pub(crate) fn advance(&mut self, version: u64) {
        if self.keys.shared.version == version {
            self.keys.advance(self.now);
            self.has_new_keys = true;
        }
    }

    /// Deletes the join secrets and the machines that have long expired.
    pub(crate) fn forget_expired(&mut self) {
        let Self { state, now, .. } = *self;
        let secrets =
            Terms::all(state).filter(|terms| now.saturating_sub(terms.expires) > WEEK_MILLIS);
        for terms in secrets.take(MAX_FORGOTTEN) {
            self.operations.push(Terms::write(state, terms.id(), None));
        }

        let is_gone = |machine: &Machine| {
            // The catalog guards against a clock that is far ahead.
            now.saturating_sub(machine.seen) > FORGET_AFTER_MILLIS
                && node_status(state, &machine.identity.node) == NodeStatus::Absent
        };
        for machine in Machine::all(state).filter(is_gone).take(MAX_FORGOTTEN) {
            self.operations.push(Machine::write(state, &machine.key(), None));
            self.push_acl(machine.identity.token_deletions());
        }
    }

    /// Makes `identity` the holder of its name.
    fn record(&mut self, identity: &Identity, secret: &Secret) {
        let mut is_current = false;
        if let Some(old) = Machine::find(self.state, &identity.name()) {
            if old.identity == *identity {
                is_current = self.now.saturating_sub(old.seen) < WEEK_MILLIS;
            } else {
                self.push_acl(old.identity.token_deletions());
            }
        }
        let count = self.operations.len();
        self.push_acl(identity.missing_tokens(secret, &self.state.acl));
        // New tokens also need the condition that the name still has this holder.
        if !is_current || self.operations.len() > count {
            let machine = Machine { identity: identity.clone(), seen: self.now };
            self.operations.push(machine.put(self.state));
        }
    }

    fn push_acl(&mut self, operations: impl IntoIterator<Item = acl::Operation>) {
        if self.stores_tokens {
            self.operations.extend(operations.into_iter().map(Operation::from));
        }
    }

    fn require_not_locked_out(&self, identity: &Identity) -> Result<(), Failure> {
        if self.keys.server.is_locked_out(&identity.holder()) {
            return refuse("this machine has been locked out");
        }
        Ok(())
    }

    fn require_space(&self) -> Result<(), Failure> {
        if self.state.trust.count() >= MAX_ROWS {
            return refuse(format!(
                "the cluster has {MAX_ROWS} machines and join secrets, which is the limit"
            ));
        }
        Ok(())
    }

    /// A client agent gets the name of a node that has left only if its secret says so. A server may
    /// also replace a node that has failed.
    fn require_free_name(
        &self,
        identity: &Identity,
        holder: Option<&Identity>,
        terms: &Terms,
        origin: &Origin,
    ) -> Result<(), Failure> {
        let Identity { node, datacenter, role, .. } = identity;
        if self.keys.server.evicted.contains(&identity.name()) {
            return Err(Failure::unavailable(format!(
                "the lock-out of the last {node} has not finished"
            )));
        }
        let is_local = *datacenter == origin.datacenter;
        if *role == Role::Server {
            if is_local && origin.node == NodeStatus::Alive {
                return Err(Failure::unavailable(format!("another node {node} is still alive")));
            }
            return Ok(());
        }

        if !is_local {
            return refuse(format!(
                "a client agent in {datacenter} must join a server of that datacenter"
            ));
        }
        if holder.is_some_and(|holder| holder.role == Role::Server) {
            return refuse(format!("the name {node} belongs to a server"));
        }
        // The catalog proves nothing, because whoever has the gossip key can make a node leave it.
        if holder.is_some() && !terms.may_replace(node) {
            return refuse(format!(
                "the name {node} is taken: choose another, or use a secret from \
                 `herald join-secret create -replace {node}`"
            ));
        }
        if origin.node != NodeStatus::Absent {
            return refuse(format!(
                "the name {node} is taken: choose another or, if that machine is gone, run \
                 `herald force-leave {node}`"
            ));
        }
        Ok(())
    }
}

/// Validates an application. `terms` is `None` for a server that has the CA's key.
pub(crate) fn new_identity(
    application: &Application,
    secret: &Secret,
    terms: Option<&Terms>,
    now: u64,
) -> Result<Identity, Failure> {
    let Application { node, datacenter, role, has_gossip, .. } = application.clone();
    if terms.is_some_and(|terms| terms.role != role) {
        return refuse(format!("the join secret is not valid for a {role}"));
    }
    if node.parse::<NodeName>().is_err() || template::NODE.render(&node).is_err() {
        return refuse(
            "in a closed cluster, a node name may have only letters, digits, '.', '-' and '_'",
        );
    }
    if !datacenter.parse::<Datacenter>().is_ok_and(|parsed| parsed.as_str() == datacenter) {
        return refuse("the name of the datacenter is not valid");
    }
    Ok(Identity {
        digest: secret.digest(),
        node,
        datacenter,
        role,
        has_gossip,
        joined: now,
        secret_id: terms.map_or("", Terms::id).to_owned(),
        services: terms.map_or_else(|| vec!["*".to_owned()], |terms| terms.services.clone()),
    })
}

pub(crate) fn node_status(state: &State, node: &str) -> NodeStatus {
    match node.parse().ok().and_then(|name| state.catalog.node(&name)) {
        None => NodeStatus::Absent,
        Some(entry) if entry.has_failed() => NodeStatus::Failed,
        Some(_) => NodeStatus::Alive,
    }
}

fn refuse<T>(reason: impl Into<String>) -> Result<T, Failure> {
    Err(Failure::Refused(reason.into()))
}

#[cfg(test)]
mod tests;
