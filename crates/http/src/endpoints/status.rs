//! `/v1/status`: the leader and its peers. A server answers even without a leader.

use axum::extract::State;

use herald_api::Lookup;
use herald_api::methods::status::{Leader, Peers};

use crate::Shared;
use crate::error::ApiError;
use crate::extract::Context;
use crate::json::Json;
use crate::routes::Routes;

/// Adds the paths of this group.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        // `GET /v1/status/leader?dc`: Gives the address of the leader, or an empty string.
        // Answer: string.
        .read("/v1/status/leader", at_server::<Leader>)
        // `GET /v1/status/peers?dc`: Lists the addresses of the servers.
        // Answer: list of string.
        .read("/v1/status/peers", at_server::<Peers>)
}

/// Serves a lookup at a server of the datacenter that the request names.
async fn at_server<M: Lookup>(
    State(app): State<Shared>,
    Context(context): Context,
) -> Result<Json<M::Reply>, ApiError> {
    Ok(Json(app.api.look_up::<M>(&context).await?))
}
