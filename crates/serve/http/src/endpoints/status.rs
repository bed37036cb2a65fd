//! `/v1/status`: the Raft leader and peers. A server responds even without a leader.

use herald_api::Lookup;
use herald_api::methods::status::{Leader, Peers};

use crate::error::ApiResult;
use crate::extract::Call;
use crate::json::Json;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        // `GET /v1/status/leader?dc`: Returns the leader's address, or an empty string if there is
        // none.
        // Answer: string.
        .read("/v1/status/leader", lookup_in_datacenter::<Leader>)
        // `GET /v1/status/peers?dc`: Lists the addresses of the servers.
        // Answer: list of string.
        .read("/v1/status/peers", lookup_in_datacenter::<Peers>)
}

/// Serves a lookup (an API method without arguments, which any server answers by itself) on a
/// server of the requested datacenter.
async fn lookup_in_datacenter<M: Lookup>(call: Call) -> ApiResult<Json<M::Reply>> {
    Ok(Json(call.app.api.lookup::<M>(&call.context).await?))
}
