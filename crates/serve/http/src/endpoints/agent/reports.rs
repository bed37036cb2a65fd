//! `/v1/agent/check/pass`, `warn`, `fail` and `update`: status updates for TTL checks.

use herald_local::{CheckResult, ReportError, UnknownCheck};
use herald_types::Status;

use super::body::UpdateBody;
use crate::error::{ApiError, ApiResult};
use crate::extract::{ApiJson, Call, LocalCall};
use crate::query::escape_truncated;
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
async fn pass(LocalCall(call): LocalCall) -> ApiResult<()> {
    report_with_note(&call, Status::Passing).await
}

/// `PUT /v1/agent/check/warn/:id`: Sets a TTL check to warning.
///
/// - `note`: New output of the check.
///
/// # Errors
/// 404: the agent has no such check. 500: the check is not a TTL check.
async fn warn(LocalCall(call): LocalCall) -> ApiResult<()> {
    report_with_note(&call, Status::Warning).await
}

/// `PUT /v1/agent/check/fail/:id`: Sets a TTL check to critical.
///
/// - `note`: New output of the check.
///
/// # Errors
/// 404: the agent has no such check. 500: the check is not a TTL check.
async fn fail(LocalCall(call): LocalCall) -> ApiResult<()> {
    report_with_note(&call, Status::Critical).await
}

async fn report_with_note(call: &Call, status: Status) -> ApiResult<()> {
    let output = call.query.get("note").unwrap_or_default().into();
    report(call, CheckResult { status, output }).await
}

/// `PUT /v1/agent/check/update/:id`: Sets the status and output of a TTL check.
///
/// Body: `UpdateBody`.
///
/// # Errors
/// 400: the status is invalid. 404: the agent has no such check. 500: the check is not a TTL check.
async fn update(LocalCall(call): LocalCall, ApiJson(body): ApiJson<UpdateBody>) -> ApiResult<()> {
    let Ok(status) = body.status.parse() else {
        let text = format!("Invalid check status: '{}'", escape_truncated(&body.status));
        return Err(ApiError::bad_request(text));
    };
    let output = body.output.into();
    report(&call, CheckResult { status, output }).await
}

/// Updates the TTL check that the path names, and logs the update if it is rejected.
async fn report(call: &Call, report: CheckResult) -> ApiResult<()> {
    let id = &call.tail;
    if id.is_empty() {
        return Err(ApiError::bad_request("CheckID missing"));
    }
    // Catching up fails without a leader. A passing report skips that step, because a TTL must not
    // run out merely because there is no leader.
    if report.status != Status::Passing {
        call.catch_up_for_change().await?;
    }

    let result = apply_report(call, report).await;
    call.app.rejection_log.log_if_rejected("update of check", id, call.caller, result)
}

async fn apply_report(call: &Call, report: CheckResult) -> ApiResult<()> {
    let unknown = || UnknownCheck { id: call.tail.clone() };
    // An invalid ID cannot be registered, so it is reported as unknown.
    let check_id = call.tail.parse().map_err(|_| unknown())?;
    if !call.authorize_check(&check_id).await? {
        return Err(unknown().into());
    }

    let local = call.local_as_caller();
    Ok(local.update_ttl(&check_id, report).await?)
}

impl From<ReportError> for ApiError {
    fn from(error: ReportError) -> Self {
        match error {
            ReportError::Unknown(unknown) => unknown.into(),
            // Clients register the check again when they see exactly this HTTP status, 500.
            ReportError::NotTtl { .. } => Self::internal(error.to_string()),
        }
    }
}
