//! `/v1/coordinate`: network coordinates, from which round-trip times between nodes are estimated.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use herald_api::RowIter;
use herald_api::methods::coordinate::{
    CoordinateUpdate, CoordinateUpdateError, DatacenterRecord, GetNode, ListDatacenters, ListNodes,
    Update,
};
use herald_document::{Dialect, Fields};

use crate::error::{ApiError, ApiResult};
use crate::extract::{ApiJson, Call, LocalCall};
use crate::json::{self, EMPTY_LIST, Json};
use crate::query::{Query, quote_truncated};
use crate::read::{Get, lookup_local};
use crate::request_body::ApiBody;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read("/v1/coordinate/datacenters", datacenters)
        .read("/v1/coordinate/nodes", nodes)
        .read_prefix("/v1/coordinate/node/", node)
        .write("/v1/coordinate/update", update)
}

/// `GET /v1/coordinate/datacenters`: Lists the datacenters with the coordinates of their servers.
///
/// herald servers return them in the same order as `/v1/catalog/datacenters`.
///
/// Answer: list of `DatacenterRecord`.
async fn datacenters(call: LocalCall) -> ApiResult<Json<Vec<DatacenterRecord>>> {
    lookup_local::<ListDatacenters>(call).await
}

/// `GET /v1/coordinate/nodes`: Lists the network coordinates of all nodes.
///
/// - `segment`: Name of a network segment. herald has no segments, so the result is empty if this
///   is set.
///
/// Answer: list of `LocationRecord`.
async fn nodes(get: Get) -> ApiResult<Response> {
    let get = get.without_consistency_header();
    if has_segment(&get.query)? {
        // Run the read anyway, so that the response has an index and blocking queries work.
        get.serve_with::<ListNodes>(&get.datacenter_request()?, |_| Ok(EMPTY_LIST.into())).await
    } else {
        get.serve::<ListNodes>(&get.datacenter_request()?).await
    }
}

/// `GET /v1/coordinate/node/:node`: Returns the network coordinate of a node.
///
/// - `segment`: Name of a network segment. herald has no segments, so the response is 404 if this
///   is set.
///
/// Answer: list of `LocationRecord`.
///
/// # Errors
/// 404: the node has no known coordinate.
async fn node(get: Get) -> ApiResult<Response> {
    let get = get.without_consistency_header();
    let request = get.node_request()?;
    let names_segment = has_segment(&get.query)?;

    let result = get.read::<GetNode>(&request).await?;
    let encode = |rows: RowIter<'_, GetNode>| {
        let mut rows = rows.peekable();
        if rows.peek().is_none() {
            return Ok(StatusCode::NOT_FOUND.into_response());
        }
        json::list(rows).map(json::body_response)
    };
    let response = get.respond(result, encode).await?;

    // As in Consul, this 404 has no index. Building a new response drops the read headers.
    if names_segment || response.status() == StatusCode::NOT_FOUND {
        return Ok(StatusCode::NOT_FOUND.into_response());
    }
    Ok(response)
}

/// Returns whether the query names a network segment. herald has no segments, so such a query
/// matches no node.
///
/// # Errors
/// 400: the query has a filter, which these endpoints do not support.
fn has_segment(query: &Query) -> ApiResult<bool> {
    if let Some(filter) = query.get_non_empty("filter").map(quote_truncated) {
        let text = format!("query parameter filter={filter} is not supported by this read");
        return Err(ApiError::bad_request(text));
    }
    Ok(query.get_non_empty("segment").is_some())
}

impl From<CoordinateUpdateError> for ApiError {
    fn from(error: CoordinateUpdateError) -> Self {
        let text = error.to_string();
        match error {
            // Clients expect status 500 here, as Consul returns it.
            CoordinateUpdateError::Coordinate(_) => Self::internal(text),
            CoordinateUpdateError::NoNode
            | CoordinateUpdateError::Name(_)
            | CoordinateUpdateError::Segment { .. }
            | CoordinateUpdateError::NoCoordinate
            | CoordinateUpdateError::NoPathToDatacenter => Self::bad_request(text),
        }
    }
}

impl ApiBody for CoordinateUpdate<'_> {
    const DIALECT: Dialect = Dialect::LenientBody;
    const READER: fn(&mut Fields<'_>) -> Self = Self::from_fields;
}

/// `PUT /v1/coordinate/update?dc`: Sets the network coordinate of a node.
///
/// The change takes up to five seconds to become visible. It is ignored for an unknown node.
///
/// Body: `CoordinateUpdate`.
///
/// # Errors
/// 400: a field is missing or invalid. 429: too many updates are queued. 500: the coordinate is
/// incompatible with the others, or a client agent cannot reach a server.
async fn update(
    mut call: Call,
    ApiJson(body): ApiJson<CoordinateUpdate<'static>>,
) -> ApiResult<()> {
    let (datacenter, location) = body.validate()?;
    // `?dc` takes precedence over the datacenter in the body.
    call.context.datacenter = call.context.datacenter.or(datacenter);
    call.write(Update(location)).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extract::decode_body;
    use herald_store::coordinate::NodeCoordinate;
    use herald_types::Coordinate;

    /// Decodes and validates an update body.
    fn parse_update(text: &str) -> ApiResult<NodeCoordinate> {
        let body: CoordinateUpdate<'static> = decode_body(text.as_bytes())?;
        let (_, location) = body.validate()?;
        Ok(location)
    }

    #[test]
    fn accepts_integers_and_requires_only_the_vector() {
        let body = r#"{"node":"N1","Coord":{"Vec":[1,0.5,0,0,0,0,0,-2e-3]}}"#;

        let location = parse_update(body).unwrap();

        assert_eq!(location.node.as_str(), "N1");
        let vector = [1.0, 0.5, 0.0, 0.0, 0.0, 0.0, 0.0, -0.002];
        // The error, adjustment and height default to zero.
        let expected = Coordinate::new(&vector, 0.0, 0.0, 0.0);
        assert_eq!(Ok(location.coordinate), expected);
    }

    #[test]
    fn invalid_coordinate_is_rejected() {
        // Each case: the body, the expected status, and a part of the expected message.
        for (text, status, part) in [
            ("{}", 400, "Must provide node"),
            (r#"{"Node":"a"}"#, 400, "Coord"),
            (r#"{"Node":"a","Coord":null}"#, 400, "Coord"),
            (r#"{"Node":"a","Coord":{}}"#, 500, "incompatible coordinate"),
            (r#"{"Node":"a","Coord":{"Vec":[0,0]}}"#, 500, "incompatible coordinate"),
            (r#"{"Node":"a","Coord":{"Vec":["0"]}}"#, 400, "field Coord.Vec[0]: "),
            (r#"{"Node":"a","Coord":{"Error":true}}"#, 400, "field Coord.Error: "),
            (r#"{"Node":"a","Segment":"x","Coord":{}}"#, 400, "Segment"),
            (r#"{"Node":"a","Datacenter":"a.b"}"#, 400, "No path to datacenter"),
        ] {
            let error = parse_update(text).unwrap_err();
            let message = error.text();
            assert_eq!(error.status().as_u16(), status, "{text}: {message}");
            assert!(message.contains(part), "{text}: {message}");
        }
    }
}
