//! `/v1/agent/check/pass`, `warn`, `fail` and `update`: status updates for TTL checks.

use axum::extract::State;
use axum::http::StatusCode;

use herald_local::{Report, ReportError, UnknownCheck};
use herald_types::Status;

use super::body::UpdateBody;
use super::refusals::Caller;
use crate::Shared;
use crate::error::ApiError;
use crate::extract::{ApiJson, Tail};
use crate::query::Query;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .write_below("/v1/agent/check/pass/", pass)
        .write_below("/v1/agent/check/warn/", warn)
        .write_below("/v1/agent/check/fail/", fail)
        .write_below("/v1/agent/check/update/", update)
}

/// `PUT /v1/agent/check/pass/:id`: Sets a TTL check to passing.
///
/// - `note`: New output of the check.
///
/// # Errors
/// 404: the agent has no such check. 500: the check is not a TTL check.
async fn pass(
    app: State<Shared>,
    caller: Caller,
    query: Query,
    id: Tail,
) -> Result<StatusCode, ApiError> {
    note(&app, caller, &query, id, Status::Passing).await
}

/// `PUT /v1/agent/check/warn/:id`: Sets a TTL check to warning.
///
/// - `note`: New output of the check.
///
/// # Errors
/// 404: the agent has no such check. 500: the check is not a TTL check.
async fn warn(
    app: State<Shared>,
    caller: Caller,
    query: Query,
    id: Tail,
) -> Result<StatusCode, ApiError> {
    note(&app, caller, &query, id, Status::Warning).await
}

/// `PUT /v1/agent/check/fail/:id`: Sets a TTL check to critical.
///
/// - `note`: New output of the check.
///
/// # Errors
/// 404: the agent has no such check. 500: the check is not a TTL check.
async fn fail(
    app: State<Shared>,
    caller: Caller,
    query: Query,
    id: Tail,
) -> Result<StatusCode, ApiError> {
    note(&app, caller, &query, id, Status::Critical).await
}

async fn note(
    app: &Shared,
    caller: Caller,
    query: &Query,
    id: Tail,
    status: Status,
) -> Result<StatusCode, ApiError> {
    let output = query.get("note").unwrap_or_default().into();
    report(app, caller, id, Report { status, output }).await
}

/// `PUT /v1/agent/check/update/:id`: Sets the status and output of a TTL check.
///
/// Body: `UpdateBody`.
///
/// # Errors
/// 400: the status is invalid. 404: the agent has no such check. 500: the check is not a TTL check.
async fn update(
    State(app): State<Shared>,
    caller: Caller,
    id: Tail,
    ApiJson(body): ApiJson<UpdateBody>,
) -> Result<StatusCode, ApiError> {
    let Ok(status) = body.status.parse() else {
        let text = format!(
            "Invalid check status: '{}'",
            crate::query::shown(&body.status)
        );
        return Err(ApiError::bad_request(text));
    };
    let output = body.output.into();
    report(&app, caller, id, Report { status, output }).await
}

async fn report(
    app: &Shared,
    caller: Caller,
    Tail(id): Tail,
    report: Report,
) -> Result<StatusCode, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("CheckID missing"));
    }
    let result = match id.parse() {
        Ok(parsed) => app.local.report(&parsed, report).await.map_err(Into::into),
        Err(_) => Err(UnknownCheck { id: id.clone() }.into()),
    };
    let result = result.map(|()| StatusCode::OK);
    app.refusals.watch("report on check", &id, caller, result)
}

impl From<ReportError> for ApiError {
    fn from(error: ReportError) -> Self {
        match error {
            ReportError::Unknown(unknown) => unknown.into(),
            // Clients re-register when they see exactly this status.
            ReportError::NotTtl { .. } => Self::internal(error.to_string()),
        }
    }
}
