//! `PreparedQuery.*` methods: stored service queries that clients execute by name or ID.
//!
//! `lookup` finds a query, `execute` selects the instances, and `failover` tries other datacenters.
//! `messages` has the requests and the result of an execution. Definitions and templates are in
//! `wire::stored::query`.

mod execute;
mod failover;
mod lookup;
mod messages;

pub(super) use self::execute::{EXECUTE, serve_execute, serve_execute_remote};
pub(super) use self::failover::EXECUTE_REMOTE;
use self::lookup::read_permission;
pub use self::messages::ExecuteRequest;
use crate::error::QueryLookupError;
use crate::method::{Read, Row, Write};
use crate::server::Server;
pub use crate::wire::stored::query::PreparedQuery;
use crate::wire::stored::query::template::PatternCache;
use crate::wire::stored::query::{HIDDEN_TOKEN, validate};
use crate::wire::{DatacenterRequest, QueryOptions, Text, encode, record, text_or_empty};
use crate::{MethodError, Permission, Resource, Viewer};
use herald_store::query::{MAX_QUERIES, Operation, PreparedQueryError, Queries, Query};
use herald_store::{self as store, Scope, State};
use herald_types::{Datacenter, RequestContext};

// In `record!`, each field starts with its name on the wire. `flatten` embeds the fields of another
// record, as a Go struct does.
record! {
    /// Creates, updates or deletes a query.
    ApplyRequest<'a> {
        "Op" verb: Text<'a>,
        "Query" query: PreparedQuery<'a>,
    }

    /// A read of one query by ID.
    QueryIdRequest<'a> {
        "QueryID" id: Text<'a>,
        flatten { options: QueryOptions<'a> }
    }
}

/// Creates, updates or deletes a query, and returns its ID.
#[derive(Debug)]
pub struct Apply(Operation);

impl Apply {
    /// Validates a new query, which must not have an ID.
    ///
    /// # Errors
    /// The query has an ID or is invalid.
    pub fn create(query: PreparedQuery<'_>) -> Result<Self, MethodError> {
        if !query.id.is_empty() {
            let reason = "ID must be empty when creating a new prepared query";
            return Err(MethodError::invalid(reason));
        }
        Ok(Self(Operation::Create(validate(query)?, MAX_QUERIES)))
    }

    /// Validates a query that replaces the one with the same ID.
    ///
    /// # Errors
    /// The query is invalid.
    pub fn update(query: PreparedQuery<'_>) -> Result<Self, MethodError> {
        Ok(Self(Operation::Update(validate(query)?)))
    }

    /// Deletes a query.
    pub fn delete(id: &str) -> Self {
        Self(Operation::Delete(id.to_ascii_lowercase().into()))
    }

    fn id(&self) -> &str {
        match &self.0 {
            Operation::Create(query, _) | Operation::Update(query) => &query.id,
            Operation::Delete(id) => id,
        }
    }

    /// Returns the query that is created or updated, or `None` for a delete.
    fn new_query(&self) -> Option<&Query> {
        match &self.0 {
            Operation::Create(query, _) | Operation::Update(query) => Some(query),
            Operation::Delete(_) => None,
        }
    }
}

impl Write for Apply {
    const METHOD: &'static str = "PreparedQuery.Apply";
    type Request<'a> = ApplyRequest<'a>;
    type Reply = String;

    fn new(request: ApplyRequest<'_>) -> Result<Self, MethodError> {
        match &*request.verb {
            "create" => Self::create(request.query),
            "update" => Self::update(request.query),
            "delete" => Ok(Self::delete(&request.query.id)),
            verb => Err(MethodError::Invalid(format!("Unknown prepared query operation: {verb}"))),
        }
    }

    fn encode_request(&self) -> Vec<u8> {
        let verb = match self.0 {
            Operation::Create(..) => "create",
            Operation::Update(_) => "update",
            Operation::Delete(_) => "delete",
        };
        let mut query = self.new_query().map(PreparedQuery::from_query).unwrap_or_default();
        query.id = self.id().into();
        encode(&ApplyRequest { verb: verb.into(), query })
    }

    /// Requires write permission on both the old and the new name. For an unnamed query with a
    /// session, requires `session` write permission on that session's node instead.
    fn required_permissions<'a>(&'a self, state: &'a State) -> Vec<Permission<'a>> {
        let old_query = state.queries.find(self.id()).map(|row| &row.value.content);
        let mut required = Vec::new();
        if let Some(query) = old_query {
            required.push(write_permission(query, state).stored());
        }
        if let Some(query) = self.new_query() {
            required.push(write_permission(query, state));
        }
        if old_query.is_none() && !matches!(self.0, Operation::Create(..)) {
            // The leader may already have the query, under a name that this server does not know
            // yet. So require write permission on all queries.
            required.push(Resource::Query.write_all());
        }
        required
    }

    async fn run(
        mut self,
        server: &Server,
        context: &RequestContext,
    ) -> Result<String, MethodError> {
        if let Operation::Create(query, _) = &mut self.0 {
            // Generate the ID before the command, because applying a command must be deterministic.
            query.id = uuid::Uuid::new_v4().to_string().into();
            query.creator = text_or_empty(context.source).into();
            check_creator_limit(query, server)?;
        }

        let id = self.id().to_owned();
        match server.commit(context, vec![self.0]).await {
            Ok(_) => Ok(id),
            Err(MethodError::Rejected(store::StoreError::Query(
                full @ PreparedQueryError::Full(_),
            ))) => Err(MethodError::TooMany(full.to_string())),
            Err(error) => Err(error),
        }
    }
}

/// Returns the permission to create, change or delete `query`.
fn write_permission<'a>(query: &'a Query, state: &'a State) -> Permission<'a> {
    if !query.is_named()
        && let Some(session_id) = query.session
        && let Some(session) = state.sessions.find(session_id)
    {
        return Resource::Session.write(session.value.node.as_str()).stored();
    }
    Resource::Query.write(&query.name)
}

/// Limits the queries of each client IP address, so that a single client cannot reach the
/// datacenter's maximum by itself.
fn check_creator_limit(query: &Query, server: &Server) -> Result<(), MethodError> {
    let limit = server.config.limits.max_prepared_queries_per_client;
    let state = server.reader.state();
    let count =
        state.queries.all().filter(|row| row.value.content.creator == query.creator).count();
    if count >= limit {
        return Err(MethodError::TooMany(format!(
            "failed inserting query: {} has created {limit} prepared queries, which is the limit \
             (limits.max_prepared_queries_per_client)",
            query.creator
        )));
    }
    Ok(())
}

/// Lists the queries, ordered by ID. Listing unnamed queries requires `acl:write`,
/// because their IDs are secrets.
#[derive(Debug)]
pub struct List;

impl Read for List {
    const METHOD: &'static str = "PreparedQuery.List";
    const FIELD: &'static str = "Queries";
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = PreparedQuery<'a>;

    fn new(_: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Query.read_all(), Resource::Acl.write("")]
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Queries::scope()]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        state.queries.all().count()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let rows = state.queries.all().filter(|row| {
            let query = &row.value.content;
            if query.is_named() {
                viewer.allows(Resource::Query.read(&query.name))
            } else {
                viewer.allows(Resource::Acl.write(""))
            }
        });
        rows.map(PreparedQuery::from_row)
    }
}

/// Reads the query with a given ID. The response is a list of one row.
#[derive(Debug)]
pub struct Get(String);

impl Read for Get {
    const METHOD: &'static str = "PreparedQuery.Get";
    const FIELD: &'static str = "Queries";
    type Request<'a> = QueryIdRequest<'a>;
    type Row<'a> = PreparedQuery<'a>;

    fn new(request: &QueryIdRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self(request.id.to_string()))
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Queries::scope()]
    }

    fn check_state(&mut self, state: &State, permissions: &Viewer) -> Result<(), MethodError> {
        let row = state.queries.find(&self.0).ok_or(QueryLookupError::NotFound)?;
        let needed = read_permission(row);
        Ok(permissions.require(needed.as_slice())?)
    }

    fn estimated_rows(&self, _: &State) -> usize {
        1
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let row = state.queries.find(&self.0);
        row.map(PreparedQuery::from_row).into_iter()
    }
}

/// Returns the query that a name or ID would execute, with its template rendered.
#[derive(Debug)]
pub struct Explain(String);

impl Read for Explain {
    const METHOD: &'static str = "PreparedQuery.Explain";
    const FIELD: &'static str = "Query";
    const LIST: bool = false;
    type Request<'a> = ExecuteRequest<'a>;
    type Row<'a> = PreparedQuery<'a>;

    fn new(request: &ExecuteRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self(request.name.to_string()))
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Queries::scope()]
    }

    fn check_state(&mut self, state: &State, permissions: &Viewer) -> Result<(), MethodError> {
        let needed = read_permission(lookup::find(state, &self.0)?);
        // Answer "not found" rather than refuse. Unlike an ID, a name can be guessed, and a refusal
        // would confirm the guess.
        if needed.is_some_and(|needed| !permissions.allows(needed)) {
            return Err(QueryLookupError::NotFound.into());
        }
        Ok(())
    }

    fn estimated_rows(&self, _: &State) -> usize {
        1
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        // If the query cannot be resolved, there is no row.
        lookup::resolve(state, &self.0, &PatternCache::default()).into_iter()
    }
}

/// Hides the query's token from a caller that may not manage tokens. The query itself is never
/// hidden here: each method decides whether the caller may read it, because the methods require
/// different permissions.
impl Row for PreparedQuery<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        if !self.token.is_empty() && !permissions.would_allow(Resource::Acl.write("")) {
            self.token = HIDDEN_TOKEN.into();
        }
        true
    }
}
