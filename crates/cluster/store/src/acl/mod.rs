//! The objects of access control: tokens, policies, roles, auth methods and binding rules.
//!
//! The table knows only what identifies an object and what ties its lifetime to another one. The
//! rest is opaque here, and the acl crate decodes it.
//!
//! **Invariant**: names are unique within a kind, and the auth method of an object exists.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use herald_types::{Index, Timestamp};

use super::change::{ApplyContext, NameScope};
use super::stored::{Decoder, Encoder, Stored, StoredError, numbered, record};
use super::table::{AnyTable, Created, Row, Table, Value};

/// The accessor ID of the token of callers that send none.
pub const ANONYMOUS_ID: &str = "00000000-0000-0000-0000-000000000002";
/// The number that identifies the operation in the Raft log, and the table of objects.
pub(super) const KIND: u16 = 30;
/// The number of the table of IDs by name.
const NAMES: u16 = 31;

/// The row that is rewritten whenever a policy or a role changes, so that one lookup shows whether
/// any token's rules may have changed.
const RULES_MARKER: &str = "rules";
/// The row that exists once a management token has been created. Its modify index is the reset
/// index: the number that an operator must supply to bootstrap again.
const BOOTSTRAP_MARKER: &str = "bootstrap";

type Objects = Table<KIND, Created<Object>>;

/// An object with the Raft index at which it was created.
pub type ObjectRow = Row<Created<Object>>;

/// All objects of access control.
#[derive(Clone, Debug, Default)]
pub struct Acl {
    /// Objects by kind and ID, and the markers.
    objects: Objects,
    /// IDs by kind and name.
    ids: Table<NAMES, Arc<str>>,
}

/// The types of object. Sent between servers, so only append variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum Kind {
    /// A token. Its name is the digest of its secret.
    Token,
    /// A policy.
    Policy,
    /// A role.
    Role,
    /// An auth method. Its ID is its name in lower case.
    AuthMethod,
    /// A binding rule.
    BindingRule,
    /// A permission that a token lacked but used during a dry run, in which missing permissions are
    /// only recorded. A finding's ID starts with the token's ID and a slash. The finding is deleted
    /// with the token.
    Finding,
}

/// An object of any kind.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
pub struct Object {
    /// The ID, in lower case.
    pub id: Arc<str>,
    /// A second unique key, or empty.
    pub name: Arc<str>,
    /// The ID of the auth method whose deletion deletes the object, or empty.
    pub auth_method: Arc<str>,
    /// When a token expires; zero for never.
    pub expires: Timestamp,
    /// Whether a token belongs to this datacenter alone.
    pub is_local: bool,
    /// The whole object, in the agent RPC encoding. It may contain a secret.
    #[debug(skip)]
    pub body: Arc<[u8]>,
}

/// What a write expects of the object that has the same ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// It must not exist.
    Create,
    /// It must exist, so that an update cannot bring back a deleted token.
    Update,
    /// If it exists, or another object has the name, the write does nothing.
    IfMissing,
    /// The write always applies, and takes the name from any other object.
    Overwrite,
}

/// A change to the objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Writes an object.
    Put(Kind, Object, Mode),
    /// Deletes the object with this ID, if it exists, and the objects that depend on it.
    Delete(Kind, Arc<str>),
    /// Deletes all findings.
    ClearFindings,
    /// Records that a management token exists. The first such operation always succeeds. A later
    /// one does nothing if it has `None`, and is rejected if it has an index other than the reset
    /// index.
    Bootstrap(Option<Index>),
}

/// Why an operation was rejected. Sent between servers, so only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AclError {
    /// Another write took the ID or the name first.
    #[error("Invalid {0:?}: its ID or name is already in use")]
    Taken(Kind),
    /// Another write deleted the object or its auth method first.
    #[error("Invalid {0:?}: it does not exist")]
    Missing(Kind),
    /// A management token was already created, at this index.
    #[error("ACL bootstrap no longer allowed (reset index: {0})")]
    Bootstrapped(u64),
}

impl Kind {
    /// Returns the row name for an ID or a name of this kind, such as `Policy/ID`.
    fn key(self, id: &str) -> String {
        [self.into(), "/", id].concat()
    }
}

impl Acl {
    /// Returns what a blocking query must watch to see a change of one object.
    pub fn scope(kind: Kind, id: &str) -> NameScope {
        Objects::name_scope(&kind.key(id))
    }

    /// Returns what a blocking query must watch to see a change of any object of a kind.
    pub fn kind_scope(kind: Kind) -> NameScope {
        Objects::prefix_scope(&kind.key(""))
    }

    /// Returns what a blocking query must watch to see a change of any policy or role.
    pub fn rules_scope() -> NameScope {
        Objects::name_scope(RULES_MARKER)
    }

    /// Returns the index of the last change of any object.
    pub fn last_change(&self) -> Index {
        self.objects.last_change
    }

    /// Returns the index of the last change of any policy or role.
    pub fn last_rules_change(&self) -> Index {
        let marker = self.objects.get(RULES_MARKER);
        marker.map_or(Index::ZERO, |row| row.modify_index)
    }

    /// Returns the index at which the first management token was created, if it was.
    pub fn bootstrap_index(&self) -> Option<Index> {
        Some(self.objects.get(BOOTSTRAP_MARKER)?.modify_index)
    }

    /// Estimates the memory of all objects, in bytes.
    pub fn bytes(&self) -> u64 {
        self.objects.bytes() + self.ids.bytes()
    }

    /// Finds an object by its ID.
    pub fn find(&self, kind: Kind, id: &str) -> Option<&ObjectRow> {
        self.objects.get(&kind.key(id))
    }

    /// Finds an object by its name.
    pub fn find_by_name(&self, kind: Kind, name: &str) -> Option<&ObjectRow> {
        self.find(kind, &self.ids.get(&kind.key(name))?.value)
    }

    /// Counts the objects of a kind whose IDs start with `prefix`.
    pub fn count_with_prefix(&self, kind: Kind, prefix: &str) -> usize {
        self.objects.list(&kind.key(prefix)).count()
    }

    /// Iterates over the objects of a kind, in ID order.
    pub fn all(&self, kind: Kind) -> impl Iterator<Item = &ObjectRow> {
        // The prefix needs no slash, because no kind's name is a prefix of another kind or a
        // marker.
        self.objects.list(kind.into()).map(|(_, row)| row)
    }

    /// Invalidates the cached permissions of tokens after a restore. The cache detects changes by
    /// index, and the snapshot's cluster may have used the same indexes for other rules.
    pub(super) fn mark_restored(&mut self, ctx: &mut ApplyContext<'_>) {
        if self.last_change() != Index::ZERO {
            self.mark(RULES_MARKER, ctx);
        }
    }

    /// Gives an object the index at which another cluster created it.
    pub(super) fn backdate(&mut self, kind: Kind, id: &str, created: Index) {
        self.objects.amend(&kind.key(id), |value| value.create_index = created);
    }

    pub(super) fn tables(&self) -> [&dyn AnyTable; 2] {
        [&self.objects, &self.ids]
    }

    pub(super) fn tables_mut(&mut self) -> [&mut dyn AnyTable; 2] {
        [&mut self.objects, &mut self.ids]
    }

    pub(super) fn apply(
        &mut self,
        operation: Operation,
        ctx: &mut ApplyContext<'_>,
    ) -> Result<(), AclError> {
        match operation {
            Operation::Put(kind, object, mode) => return self.put(kind, object, mode, ctx),
            Operation::Delete(kind, id) => self.delete(kind, &id, ctx),
            Operation::ClearFindings => self.delete_findings("", ctx),
            Operation::Bootstrap(reset) => match (self.bootstrap_index(), reset) {
                (Some(_), None) => {}
                (Some(index), Some(reset)) if index != reset => {
                    return Err(AclError::Bootstrapped(index.0));
                }
                _ => self.mark(BOOTSTRAP_MARKER, ctx),
            },
        }
        Ok(())
    }

    fn put(
        &mut self,
        kind: Kind,
        object: Object,
        mode: Mode,
        ctx: &mut ApplyContext<'_>,
    ) -> Result<(), AclError> {
        let old = self.find(kind, &object.id).map(|row| row.value.clone());
        // The ID of the object that has this name now, if any.
        let holder = self.ids.get(&kind.key(&object.name));
        let is_name_taken = holder.is_some_and(|holder| holder.value != object.id);
        match (mode, &old) {
            (Mode::IfMissing, _) if old.is_some() || is_name_taken => return Ok(()),
            (Mode::Create, Some(_)) => return Err(AclError::Taken(kind)),
            (Mode::Update, None) => return Err(AclError::Missing(kind)),
            (Mode::Create | Mode::Update, _) if is_name_taken => return Err(AclError::Taken(kind)),
            // An identical write must not wake blocking queries.
            (_, Some(old)) if old.content == object => return Ok(()),
            _ => {}
        }

        let method = &object.auth_method;
        if !method.is_empty() && self.find(Kind::AuthMethod, method).is_none() {
            return Err(AclError::Missing(Kind::AuthMethod));
        }

        let mut create_index = ctx.index;
        if let Some(old) = old {
            self.release_name(kind, &old.content, ctx);
            create_index = old.create_index;
        }
        if !object.name.is_empty() {
            let id = Arc::clone(&object.id);
            self.ids.put(&kind.key(&object.name), id, ctx);
        }
        let key = kind.key(&object.id);
        self.objects.put(&key, Created { content: object, create_index }, ctx);
        if matches!(kind, Kind::Policy | Kind::Role) {
            self.mark(RULES_MARKER, ctx);
        }
        Ok(())
    }

    fn delete(&mut self, kind: Kind, id: &str, ctx: &mut ApplyContext<'_>) {
        let Some(object) = self.find(kind, id).map(|row| row.value.content.clone()) else {
            return;
        };
        self.release_name(kind, &object, ctx);
        self.objects.remove(&kind.key(id), ctx);
        match kind {
            Kind::Policy | Kind::Role => self.mark(RULES_MARKER, ctx),
            Kind::Token => self.delete_findings(&format!("{id}/"), ctx),
            Kind::AuthMethod => {
                self.delete_by_auth_method(Kind::BindingRule, id, ctx);
                self.delete_by_auth_method(Kind::Token, id, ctx);
            }
            Kind::BindingRule | Kind::Finding => {}
        }
    }

    /// Deletes the objects of a kind that belong to the auth method with the ID `method`.
    fn delete_by_auth_method(&mut self, kind: Kind, method: &str, ctx: &mut ApplyContext<'_>) {
        let ids: Vec<_> = self
            .all(kind)
            .map(|row| &row.value.content)
            .filter(|object| *object.auth_method == *method)
            .map(|object| Arc::clone(&object.id))
            .collect();
        for id in ids {
            self.delete(kind, &id, ctx);
        }
    }

    /// Deletes the findings whose IDs start with `id_prefix`.
    fn delete_findings(&mut self, id_prefix: &str, ctx: &mut ApplyContext<'_>) {
        let prefix = Kind::Finding.key(id_prefix);
        let keys: Vec<_> = self.objects.list(&prefix).map(|(key, _)| key.to_owned()).collect();
        for key in keys {
            self.objects.remove(&key, ctx);
        }
    }

    /// Frees the name of `object`, unless an overwrite has given it to another object.
    fn release_name(&mut self, kind: Kind, object: &Object, ctx: &mut ApplyContext<'_>) {
        let key = kind.key(&object.name);
        if self.ids.get(&key).is_some_and(|holder| holder.value == object.id) {
            self.ids.remove(&key, ctx);
        }
    }

    /// Writes a marker: a row without content, whose modify index records when something happened.
    fn mark(&mut self, marker: &str, ctx: &mut ApplyContext<'_>) {
        self.objects.put(marker, Created::default(), ctx);
    }
}

impl Value for Object {
    fn heap_bytes(&self) -> usize {
        self.id.len() + self.name.len() + self.body.len()
    }
}

numbered!(Kind, "kind of an ACL object":
    0 = Token, 1 = Policy, 2 = Role, 3 = AuthMethod, 4 = BindingRule, 5 = Finding);
numbered!(Mode, "mode of an ACL write": 0 = Create, 1 = Update, 2 = IfMissing, 3 = Overwrite);
numbered!(Operation, "ACL operation":
    0 = Put(kind, object, mode), 1 = Delete(kind, id), 2 = ClearFindings, 3 = Bootstrap(reset));
record!(Object, "bytes after the last field of an ACL object" {
    id: field,
    body: field,
    name: field,
    auth_method: field,
    expires: field,
    is_local: field,
});

#[cfg(test)]
mod tests;
