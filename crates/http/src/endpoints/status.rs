//! `/v1/status`: the Raft leader and peers. A server responds even without a leader.

use axum::extract::State;

use herald_api::Lookup;
use herald_api::methods::status::{Leader, Peers};

use crate::Shared;
use crate::error::ApiError;
use crate::extract::Context;
use crate::json::Json;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        // `GET /v1/status/leader?dc`: Returns the leader's address, or an empty string if there is
        // none.
        // Answer: string.
        .read("/v1/status/leader", at_server::<Leader>)
        // `GET /v1/status/peers?dc`: Lists the addresses of the servers.
        // Answer: list of string.
        .read("/v1/status/peers", at_server::<Peers>)
}

/// Serves a lookup on a server of the requested datacenter.
async fn at_server<M: Lookup>(
    State(app): State<Shared>,
    Context(context): Context,
) -> Result<Json<M::Reply>, ApiError> {
    Ok(Json(app.api.look_up::<M>(&context).await?))
}
