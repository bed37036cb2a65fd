//! `/v1/dns/explain`: why a DNS question gets the answer that it gets.

use axum::extract::State;
use axum::response::{IntoResponse, Response};

use crate::dns::explain::Question;
use crate::types::RequestContext;

use super::Shared;
use super::error::ApiError;
use super::json::Json;
use super::query::Query;
use super::routes::Routes;

/// Adds the paths of this group.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes.read("/v1/dns/explain", explain)
}

/// `GET /v1/dns/explain`: Explains the answer of this agent's DNS to a question.
///
/// - `name` (required): Name of the question.
/// - `type`: Record type of the question; `A` by default.
///
/// Answer: object.
///
/// # Errors
/// 400: the name or the type is invalid. 404: this agent's DNS is off.
async fn explain(
    State(app): State<Shared>,
    context: RequestContext,
    query: Query,
) -> Result<Response, ApiError> {
    app.api.require_local(&context)?;
    let name = query.get("name").unwrap_or_default();
    let record_type = query.get_filled("type").unwrap_or("A");
    let question = Question::parse(name, record_type)
        .map_err(|error| ApiError::bad_request(format!("query parameter {error}")))?;
    let explainer = app.explainer.clone().ok_or_else(|| {
        ApiError::not_found(
            "this agent does not answer DNS (ports.dns), so there is nothing to explain",
        )
    })?;
    // A service may have any number of instances, all of which are looked at.
    let turn = app.turns.run(move || {
        let runtime = tokio::runtime::Handle::current();
        runtime.block_on(explainer.explain(&question))
    });
    let explanation = turn.await?;
    Ok(Json(explanation).into_response())
}
