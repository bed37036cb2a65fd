//! Prepared queries, which can be looked up by ID and by name or template prefix.
//!
//! The table knows just the fields that identify a query and tie it to a session. The rest of the
//! definition is opaque here, and the API crate decodes it.
//!
//! **Invariant**: names are unique regardless of case, and a query's session exists.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use herald_types::Index;

use super::change::{ApplyContext, NameScope};
use super::session::{SessionId, Sessions};
use super::stored::{Decoder, Encoder, Record, Stored, StoredError, record};
use super::table::{AnyTable, Created, Row, Table, Value};

/// The number that identifies, in the Raft log, the operations that write a query. Such a number is
/// called a kind. This one also identifies the table of queries by ID.
pub(super) const PUT: u16 = 20;
/// The kind of the operation that deletes a query. It also identifies the table of IDs by name.
pub(super) const DELETE: u16 = 21;

/// Maximum number of queries in a datacenter.
pub const MAX_QUERIES: u64 = 10_000;
/// Maximum length of a query name, in bytes. Templates do not match longer names either.
pub const MAX_NAME_BYTES: usize = 512;

/// All prepared queries.
#[derive(Clone, Debug, Default)]
pub struct Queries {
    /// Queries by lowercase ID, each with its create index.
    by_id: Table<PUT, Created<Query>>,
    /// IDs by lowercase name.
    ids: Table<DELETE, Arc<str>>,
}

/// A prepared query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// A UUID in lower case.
    pub id: Arc<str>,
    /// The name, or the prefix of a template. Optional for a query with a session.
    pub name: Arc<str>,
    /// Whether the query is a template, which matches every name that starts with `name`.
    pub is_template: bool,
    /// The session whose invalidation deletes the query.
    pub session: Option<SessionId>,
    /// The full definition, in the agent RPC encoding.
    pub definition: Arc<[u8]>,
    /// The address of the client that created the query. The query counts against that client's
    /// quota, even after an update.
    pub creator: Arc<str>,
}

/// A query with the Raft index at which it was created.
pub type QueryRow = Row<Created<Query>>;

/// A change to the prepared queries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Adds a query, unless the number of queries has reached the limit in the second field. The
    /// limit is part of the operation, so that servers agree even if their releases have different
    /// limits.
    Create(Query, u64),
    /// Replaces the query that has the same id.
    Update(Query),
    /// Deletes the query with this id.
    Delete(Arc<str>),
}

/// Why a query operation was rejected. Sent between servers, so only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PreparedQueryError {
    /// No query has the id.
    #[error("Cannot modify non-existent prepared query: '{0}'")]
    Missing(Arc<str>),
    /// Another query has the name.
    #[error("name '{0}' aliases an existing query name")]
    NameTaken(Arc<str>),
    /// The name is the id of a query.
    #[error("name '{0}' aliases an existing query ID")]
    NameIsId(Arc<str>),
    /// Another template already has an empty name, which matches all names.
    #[error("a query template with an empty name already exists")]
    SecondCatchAll,
    /// The session does not exist.
    #[error("invalid session \"{0}\"")]
    Session(String),
    /// The maximum number of queries has been reached.
    #[error("there are {0} prepared queries, and no more are allowed")]
    Full(u64),
}

impl Query {
    /// Returns whether the query can be looked up by name. A template always can, because an empty
    /// name is a prefix of every name.
    pub fn is_named(&self) -> bool {
        self.is_template || !self.name.is_empty()
    }

    fn name_key(&self) -> Option<String> {
        self.is_named().then(|| self.name.to_ascii_lowercase())
    }
}

impl Queries {
    /// Returns what a blocking query must watch to see a change of any prepared query.
    pub fn scope() -> NameScope {
        // A scope depends only on the table's number, which is that of `by_id`.
        Table::<PUT, ()>::prefix_scope("")
    }

    /// Returns the number of queries.
    pub fn count(&self) -> usize {
        self.by_id.count()
    }

    /// Iterates over the queries in ID order.
    pub fn all(&self) -> impl Iterator<Item = &QueryRow> {
        self.by_id.list("").map(|(_, row)| row)
    }

    /// Finds a query by ID, ignoring case.
    pub fn find(&self, id: &str) -> Option<&QueryRow> {
        self.by_id.get(&id.to_ascii_lowercase())
    }

    /// Finds the query with this name, ignoring case, or else the template with the longest
    /// matching prefix.
    pub fn find_by_name(&self, name: &str) -> Option<&QueryRow> {
        // This limit also bounds the number of lookups below.
        if name.len() > MAX_NAME_BYTES {
            return None;
        }
        let name = name.to_ascii_lowercase();
        // Try the longest prefix first, and skip the lengths that would split a character.
        let prefixes = (0..=name.len()).rev().filter_map(|length| name.get(..length));
        for prefix in prefixes {
            if let Some(id) = self.ids.get(prefix)
                && let Some(row) = self.by_id.get(&id.value)
            {
                let query = &row.value.content;
                if query.is_template || prefix.len() == name.len() {
                    return Some(row);
                }
            }
        }
        None
    }

    /// Gives a query the index at which another cluster created it.
    pub(super) fn backdate(&mut self, id: &str, created: Index) {
        self.by_id.amend(id, |value| value.create_index = created);
    }

    pub(super) fn tables(&self) -> [&dyn AnyTable; 2] {
        [&self.by_id, &self.ids]
    }

    pub(super) fn tables_mut(&mut self) -> [&mut dyn AnyTable; 2] {
        [&mut self.by_id, &mut self.ids]
    }

    pub(super) fn apply(
        &mut self,
        operation: Operation,
        sessions: &Sessions,
        ctx: &mut ApplyContext<'_>,
    ) -> Result<(), PreparedQueryError> {
        let (query, create_index) = match operation {
            Operation::Create(_, limit) if self.count() as u64 >= limit => {
                return Err(PreparedQueryError::Full(limit));
            }
            Operation::Create(query, _) => (query, ctx.index),
            Operation::Update(mut query) => {
                let Created { content: old, create_index } = &self.existing(&query.id)?.value;
                query.creator = Arc::clone(&old.creator);
                // An identical update must not wake blocking queries.
                if *old == query {
                    return Ok(());
                }
                (query, *create_index)
            }
            Operation::Delete(id) => {
                // Deleting a missing query is an error.
                self.existing(&id)?;
                self.remove(&id, ctx);
                return Ok(());
            }
        };
        self.validate(&query, sessions)?;

        let id = Arc::clone(&query.id);
        // Remove the old version first, because an update may give the query another name.
        self.remove(&id, ctx);
        if let Some(name) = query.name_key() {
            self.ids.put(&name, Arc::clone(&id), ctx);
        }
        self.by_id.put(&id, Created { content: query, create_index }, ctx);
        Ok(())
    }

    /// Deletes the queries of an invalidated session. There are few queries, so this scans all of
    /// them.
    pub(super) fn remove_for_session(&mut self, session: SessionId, ctx: &mut ApplyContext<'_>) {
        let queries = self.all().map(|row| &row.value.content);
        let session_queries = queries.filter(|query| query.session == Some(session));
        let ids: Vec<_> = session_queries.map(|query| Arc::clone(&query.id)).collect();
        for id in ids {
            self.remove(&id, ctx);
        }
    }

    /// Returns the query that an update or a deletion refers to.
    fn existing(&self, id: &Arc<str>) -> Result<&QueryRow, PreparedQueryError> {
        self.by_id.get(id).ok_or_else(|| PreparedQueryError::Missing(Arc::clone(id)))
    }

    fn validate(&self, query: &Query, sessions: &Sessions) -> Result<(), PreparedQueryError> {
        let name = || Arc::clone(&query.name);
        let holder = query.name_key().and_then(|key| self.ids.get(&key));
        if holder.is_some_and(|holder| holder.value != query.id) {
            return Err(match &*query.name {
                "" => PreparedQueryError::SecondCatchAll,
                _ => PreparedQueryError::NameTaken(name()),
            });
        }
        // A query is executed by ID or by name, so a name that equals a query's ID would be
        // ambiguous.
        if self.find(&query.name).is_some() {
            return Err(PreparedQueryError::NameIsId(name()));
        }
        match query.session {
            Some(id) if sessions.find(id).is_none() => {
                Err(PreparedQueryError::Session(id.to_string()))
            }
            _ => Ok(()),
        }
    }

    fn remove(&mut self, id: &str, ctx: &mut ApplyContext<'_>) {
        if let Some(name) = self.by_id.get(id).and_then(|row| row.value.content.name_key()) {
            self.ids.remove(&name, ctx);
        }
        self.by_id.remove(id, ctx);
    }
}

impl Operation {
    pub(super) fn kind(&self) -> u16 {
        match self {
            Self::Create(..) | Self::Update(_) => PUT,
            Self::Delete(_) => DELETE,
        }
    }

    pub(super) fn encode_fields(&self, fields: &mut Record<'_>) {
        match self {
            Self::Create(query, limit) => {
                fields.required(query);
                // Create and update share a kind; the presence of the limit distinguishes them.
                fields.field(&Some(*limit));
            }
            Self::Update(query) => fields.required(query),
            Self::Delete(id) => fields.required(id),
        }
    }

    pub(super) fn decode_fields(kind: u16, fields: &mut Decoder<'_>) -> Result<Self, StoredError> {
        if kind == DELETE {
            return fields.required().map(Self::Delete);
        }
        let query = fields.required()?;
        let limit: Option<u64> = fields.field()?;
        match limit {
            Some(limit) => Ok(Self::Create(query, limit)),
            None => Ok(Self::Update(query)),
        }
    }
}

impl Value for Query {
    fn heap_bytes(&self) -> usize {
        self.name.len() + self.definition.len()
    }
}

impl Value for Arc<str> {
    fn heap_bytes(&self) -> usize {
        self.len()
    }
}

// This list defines the stored encoding. A `required` field is always written, and a `field` may be
// omitted if it has its default value. The string is the error text for data from a later release.
record!(Query, "bytes after the last field of a prepared query" {
    id: required,
    definition: required,
    name: field,
    is_template: field,
    session: field,
    creator: field,
});

#[cfg(test)]
mod tests;
