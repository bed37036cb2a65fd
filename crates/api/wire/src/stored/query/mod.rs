//! Prepared queries. `definition` has a query's fields, and `template` renders a template for a name.

mod definition;
pub mod template;

use herald_store::query::Query;

pub use self::definition::{
    FailoverTarget, HIDDEN_TOKEN, PreparedQuery, QueryDns, QueryFailover, QueryTemplate,
    ServiceQuery,
};
use self::template::PatternCache;
use super::InvalidRecord;

/// Validates a definition. A template must render successfully for its own name.
///
/// # Errors
/// The definition is invalid.
pub fn validate(mut definition: PreparedQuery<'_>) -> Result<Query, InvalidRecord> {
    let query = definition.clone().into_query()?;
    if query.is_template {
        template::render(&mut definition, &query.name, &PatternCache::default())
            .map_err(InvalidRecord::new)?;
    }
    Ok(query)
}
