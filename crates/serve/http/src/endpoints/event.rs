//! `/v1/event`: user events, which are broadcast to all agents of a datacenter.

use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use data_encoding::BASE64;
use serde::Serialize;

use herald_api::methods::internal::EventFire;
use herald_api::{Resource, broadcast_error_message};
use herald_gossip::pool::PoolError;
use herald_gossip::serf::SerfError;
use herald_local::events::{Event, EventError};
use herald_runtime::clock;
use herald_runtime::metrics::GaugeGuard;
use herald_types::Index;

use crate::error::{ApiError, ApiResult};
use crate::extract::Call;
use crate::json::Json;
use crate::read::visible_rows;
use crate::reply;
use crate::request_body::RawBody;
use crate::routes::Routes;

/// The `X-Consul-Index` of an empty event list. Clients treat 0 as "no index" and would never
/// block.
const EMPTY_LIST_INDEX: u64 = 1;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes.write_prefix("/v1/event/fire/", fire).read("/v1/event/list", list)
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct EventResponse<'a> {
    #[serde(rename = "ID")]
    id: String,
    name: &'a str,
    payload: Option<String>,
    node_filter: &'a str,
    service_filter: &'a str,
    tag_filter: &'a str,
    version: u64,
    /// The event's Lamport time.
    #[serde(rename = "LTime")]
    time: u64,
}

impl<'a> EventResponse<'a> {
    fn new(event: &'a Event) -> Self {
        Self {
            id: event.id.to_string(),
            name: &event.name,
            payload: (!event.payload.is_empty()).then(|| BASE64.encode(&event.payload)),
            node_filter: &event.node_filter,
            service_filter: &event.service_filter,
            tag_filter: &event.tag_filter,
            version: event.version,
            time: event.time,
        }
    }
}

/// `PUT /v1/event/fire/:name?dc`: Broadcasts a user event to the agents of a datacenter.
///
/// The body is the payload of the event.
///
/// - `node`: Regular expression; only nodes with a matching name accept the event.
/// - `service`: Regular expression; only nodes with a matching service accept the event.
/// - `tag`: Regular expression; the service selected by `service` must also have a matching tag.
///
/// Body: bytes.
/// Answer: object.
///
/// # Errors
/// 400: the name is missing, a filter is invalid, or the event exceeds 512 bytes. 500: the agent is
/// stopping; nothing was sent.
async fn fire(call: Call, RawBody(payload): RawBody) -> ApiResult<Response> {
    let filter = |name| call.query.get(name).unwrap_or_default();
    let event = Event::new(&call.tail, &payload, filter("node"), filter("service"), filter("tag"))?;

    // If this agent is not in the datacenter's LAN pool, a server broadcasts the event.
    if call.app.api.is_remote(&call.context) || call.app.lacks_gossip() {
        call.write(EventFire { name: call.tail.clone(), payload: event.encode() }).await?;
    } else {
        let needed = [Resource::Event.write(&call.tail)];
        call.app.api.authorize_change(&call.context, &needed).await?;
        let fired = event.fire(&call.app.membership()?.lan).await;
        fired.map_err(|error| fire_error(&error))?;
    }
    Ok(Json(EventResponse::new(&event)).into_response())
}

/// `GET /v1/event/list?index&wait`: Lists the most recent events that this agent has accepted,
/// oldest first.
///
/// - `name`: Returns only events with this name.
/// - `X-Consul-Index`: Derived from the ID of the last event, so it is not monotonic. A blocking
///   query waits as long as this value equals the `index` parameter.
///
/// Answer: list of object.
///
/// # Errors
/// 500: the agent is stopping.
async fn list(call: Call) -> ApiResult<Response> {
    let app = &call.app;
    let context = &call.context;
    let name_filter = call.query.get_non_empty("name");
    // The deadline is computed only once, so that events with other names do not extend the wait.
    let deadline = clock::now() + app.api.wait_time(context);
    let is_blocking = context.index.is_some_and(|index| index > Index::ZERO);
    // The guard counts this request in the gauge of blocking queries until the function returns.
    let _blocked = is_blocking.then(|| GaugeGuard::new(&app.http_metrics.blocking_queries));

    let mut recent = app.events.recent();
    let mut timed_out = false;
    loop {
        // Resolve the token in each round, because its permissions may change during the wait.
        let viewer = call.viewer().await?;
        // Clone the list, so that the channel's lock is not held across the wait.
        let events = recent.borrow_and_update().clone();
        let matching: Vec<&Arc<Event>> = events
            .iter()
            .filter(|event| name_filter.is_none_or(|name| event.name == name))
            .filter(|event| viewer.allows(Resource::Event.read(&event.name)))
            .collect();
        let last_event = matching.last();
        let index = Index(last_event.map_or(EMPTY_LIST_INDEX, |event| event.index()));

        // The index is not monotonic, so only equality means that nothing is new.
        if context.index == Some(index) && !timed_out {
            let change = async {
                if recent.changed().await.is_err() {
                    // The sender is gone, so only the timeout or shutdown can end the wait.
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                () = app.stopping.cancelled() => {
                    return Err(ApiError::stopping().with_connection_close());
                }
                () = Box::pin(app.api.permissions_changed(context, &viewer)) => {}
                next = tokio::time::timeout_at(deadline, change) => timed_out = next.is_err(),
            }
            // Read the events again even after a timeout, so that the response has the current
            // list.
            continue;
        }

        let rows: Vec<_> = matching.into_iter().map(|event| EventResponse::new(event)).collect();
        let needed = match name_filter {
            Some(name) => Resource::Event.read(name),
            None => Resource::Event.read_all(),
        };
        let mut response = visible_rows(rows, &viewer, &[needed]);
        reply::set_index_header(response.headers_mut(), index);
        return Ok(response);
    }
}

impl From<EventError> for ApiError {
    fn from(error: EventError) -> Self {
        match error {
            EventError::Length => Self::bad_request(broadcast_error_message(&error.to_string())),
            EventError::Name | EventError::Tag | EventError::Filter(_) => {
                Self::bad_request(error.to_string())
            }
        }
    }
}

fn fire_error(error: &PoolError) -> ApiError {
    let text = broadcast_error_message(&error.to_string());
    match error {
        PoolError::Serf(SerfError::EventTooLarge(_)) => ApiError::bad_request(text),
        PoolError::Serf(_) | PoolError::Stopped => ApiError::internal(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;

    #[test]
    fn event_json_has_consul_field_order() {
        // The arguments are the name, the payload, and the node, service and tag filters.
        let mut event = Event::new("dep", b"hello", "p.*", "web", "x").unwrap();
        event.id = "8564f27e-7537-960e-8a71-51df980b6240".parse().unwrap();
        // The payload appears in base64: `aGVsbG8=` is "hello".
        let text = json::to_vec(&EventResponse::new(&event)).unwrap();
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "{\"ID\":\"8564f27e-7537-960e-8a71-51df980b6240\",\"Name\":\"dep\",\
             \"Payload\":\"aGVsbG8=\",\"NodeFilter\":\"p.*\",\"ServiceFilter\":\"web\",\
             \"TagFilter\":\"x\",\"Version\":1,\"LTime\":0}"
        );
        let bare = Event::new("dep", b"", "", "", "").unwrap();
        assert!(EventResponse::new(&bare).payload.is_none());
    }

    #[test]
    fn oversized_event_is_400() {
        for (error, text) in [
            (
                ApiError::from(EventError::Length),
                "1 error occurred:\n\t* error broadcasting event to segment \"\": user event \
                 exceeds configured limit of 512 bytes before encoding\n\n",
            ),
            (
                fire_error(&PoolError::Serf(SerfError::EventTooLarge("after"))),
                "1 error occurred:\n\t* error broadcasting event to segment \"\": user event \
                 exceeds configured limit of 512 bytes after encoding\n\n",
            ),
        ] {
            assert_eq!((error.status().as_u16(), error.text()), (400, text));
        }
        assert_eq!(fire_error(&PoolError::Stopped).status().as_u16(), 500);
    }
}
