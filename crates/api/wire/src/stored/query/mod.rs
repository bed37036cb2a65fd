//! Prepared queries. `definition` has a query's fields, and `template` renders a template for a name.

mod definition;
pub mod template;

use herald_store::query::Query;

pub use self::definition::{
    DefinitionError, FailoverTarget, HIDDEN_TOKEN, PreparedQuery, QueryDns, QueryFailover,
    QueryTemplate, ServiceQuery, TtlError,
};
use self::template::{PatternCache, TemplateError};

/// Why a prepared query cannot be stored.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidQuery {
    /// A field is invalid.
    #[error(transparent)]
    Definition(#[from] DefinitionError),
    /// The template does not render.
    #[error(transparent)]
    Template(#[from] TemplateError),
}

/// Validates a definition. A template must render successfully for its own name.
///
/// # Errors
/// The definition is invalid.
pub fn validate(mut definition: PreparedQuery<'_>) -> Result<Query, InvalidQuery> {
    let query = definition.clone().into_query()?;
    if query.is_template {
        template::render(&mut definition, &query.name, &PatternCache::default())?;
    }
    Ok(query)
}
