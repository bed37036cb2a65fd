//! Finds a prepared query by its ID or name, and determines who may read it.

use herald_store::State;
use herald_store::query::QueryRow;

use crate::error::QueryLookupError;
use crate::wire::stored::query::PreparedQuery;
use crate::wire::stored::query::template::{self, PatternCache};
use crate::{MethodError, Permission, Resource};

/// Finds a query by ID, or else by name.
pub(super) fn find<'a>(state: &'a State, name: &str) -> Result<&'a QueryRow, QueryLookupError> {
    match state.queries.find(name) {
        // A template is rendered from the name that it is called by, so its ID is not enough.
        Some(row) if row.value.content.is_template => Err(QueryLookupError::TemplateById),
        Some(row) => Ok(row),
        // The empty name would match the catch-all template, the one whose own name is empty.
        None if name.is_empty() => Err(QueryLookupError::NotFound),
        None => state.queries.find_by_name(name).ok_or(QueryLookupError::NotFound),
    }
}

/// Returns the definition that a name or ID resolves to, with its template rendered.
pub(super) fn resolve<'a>(
    state: &'a State,
    name: &str,
    patterns: &PatternCache,
) -> Result<PreparedQuery<'a>, MethodError> {
    let mut query = PreparedQuery::from_row(find(state, name)?);
    if query.is_template() {
        template::render(&mut query, name, patterns).map_err(MethodError::invalid)?;
    }
    Ok(query)
}

/// Returns the permission to read a query, or `None` for an unnamed query, which anyone who knows
/// its ID may read.
pub(super) fn read_permission(row: &QueryRow) -> Option<Permission<'_>> {
    let query = &row.value.content;
    query.is_named().then(|| Resource::Query.read(&query.name).stored())
}
