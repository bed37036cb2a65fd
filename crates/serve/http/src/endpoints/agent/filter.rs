//! `?filter=` for the endpoints that an agent serves from its own memory.

use axum::response::Response;

use herald_api::filter::{Filter, FilterError, RowKind};

use crate::SharedApp;
use crate::error::ApiResult;
use crate::query::Query;

/// Parses `?filter=`. Returns `None` if it is missing or empty.
pub(crate) fn parse_filter(query: &Query, rows: RowKind) -> Result<Option<Filter>, FilterError> {
    let Some(text) = query.get_non_empty("filter") else {
        return Ok(None);
    };
    Ok(Some(Filter::parse(text, rows)?))
}

/// Calls `build_response` with the filter. The call runs on a separate thread if the filter is
/// expensive to evaluate.
pub(crate) async fn respond_filtered(
    app: &SharedApp,
    filter: Option<Filter>,
    build_response: impl FnOnce(Option<&Filter>) -> Response + Send + 'static,
) -> ApiResult<Response> {
    if filter.as_ref().is_some_and(Filter::is_expensive) {
        let respond = move || build_response(filter.as_ref());
        return Ok(app.encode_limiter.run(respond).await?);
    }
    Ok(build_response(filter.as_ref()))
}
