//! Sends a request about access control to the servers.

use herald_api::Write;

use crate::error::ApiResult;
use crate::extract::Call;

/// Executes a write, or another method that is sent like a write although it changes nothing.
/// Invalid input gets 400 even if a client agent has forwarded the request.
pub(super) async fn write<M: Write>(call: &Call, method: M) -> ApiResult<M::Reply> {
    let result = call.app.api.write(&call.context, method).await;
    Ok(result.map_err(herald_api::MethodError::restore_invalid)?)
}
