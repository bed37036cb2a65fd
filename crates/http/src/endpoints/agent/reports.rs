//! `/v1/agent/check/pass`, `warn`, `fail` and `update`: status updates for TTL checks.

use axum::extract::State;
use axum::http::StatusCode;

use herald_local::{CheckResult, ReportError, UnknownCheck};
use herald_types::Status;

use super::body::UpdateBody;
use super::rejection_log::Caller;
use crate::SharedApp;
use crate::error::ApiError;
use crate::extract::{ApiJson, PathTail};
use crate::query::Query;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .write_prefix("/v1/agent/check/pass/", pass)
        .write_prefix("/v1/agent/check/warn/", warn)
        .write_prefix("/v1/agent/check/fail/", fail)
        .write_prefix("/v1/agent/check/update/", update)
}

/// `PUT /v1/agent/check/pass/:id`: Sets a TTL check to passing.
///
/// - `note`: New output of the check.
///
/// # Errors
/// 404: the agent has no such check. 500: the check is not a TTL check.
async fn pass(
    app: State<SharedApp>,
    caller: Caller,
    query: Query,
    id: PathTail,
) -> Result<StatusCode, ApiError> {
    report_with_note(&app, caller, &query, id, Status::Passing).await
}

/// `PUT /v1/agent/check/warn/:id`: Sets a TTL check to warning.
///
/// - `note`: New output of the check.
///
/// # Errors
/// 404: the agent has no such check. 500: the check is not a TTL check.
async fn warn(
    app: State<SharedApp>,
    caller: Caller,
    query: Query,
    id: PathTail,
) -> Result<StatusCode, ApiError> {
    report_with_note(&app, caller, &query, id, Status::Warning).await
}

/// `PUT /v1/agent/check/fail/:id`: Sets a TTL check to critical.
///
/// - `note`: New output of the check.
///
/// # Errors
/// 404: the agent has no such check. 500: the check is not a TTL check.
async fn fail(
    app: State<SharedApp>,
    caller: Caller,
    query: Query,
    id: PathTail,
) -> Result<StatusCode, ApiError> {
    report_with_note(&app, caller, &query, id, Status::Critical).await
}

async fn report_with_note(
    app: &SharedApp,
    caller: Caller,
    query: &Query,
    id: PathTail,
    status: Status,
) -> Result<StatusCode, ApiError> {
    let output = query.get("note").unwrap_or_default().into();
    report(app, caller, id, CheckResult { status, output }).await
}

/// `PUT /v1/agent/check/update/:id`: Sets the status and output of a TTL check.
///
/// Body: `UpdateBody`.
///
/// # Errors
/// 400: the status is invalid. 404: the agent has no such check. 500: the check is not a TTL check.
async fn update(
    State(app): State<SharedApp>,
    caller: Caller,
    id: PathTail,
    ApiJson(body): ApiJson<UpdateBody>,
) -> Result<StatusCode, ApiError> {
    let Ok(status) = body.status.parse() else {
        let text = format!(
            "Invalid check status: '{}'",
            crate::query::escape_truncated(&body.status)
        );
        return Err(ApiError::bad_request(text));
    };
    let output = body.output.into();
    report(&app, caller, id, CheckResult { status, output }).await
}

async fn report(
    app: &SharedApp,
    caller: Caller,
    PathTail(id): PathTail,
    report: CheckResult,
) -> Result<StatusCode, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("CheckID missing"));
    }
    let result = match id.parse() {
        Ok(parsed) => app
            .local
            .update_ttl(&parsed, report)
            .await
            .map_err(Into::into),
        // An invalid ID cannot be registered, so it is reported as unknown.
        Err(_) => Err(UnknownCheck { id: id.clone() }.into()),
    };
    let result = result.map(|()| StatusCode::OK);
    app.rejection_log
        .log_if_rejected("update of check", &id, caller, result)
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
