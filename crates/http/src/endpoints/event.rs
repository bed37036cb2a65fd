//! `/v1/event`: user events, which are broadcast to all agents of a datacenter.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use data_encoding::BASE64;
use serde::Serialize;

use herald_api::methods::internal::EventFire;
use herald_api::unsent;
use herald_base::clock;
use herald_base::metrics::GaugeGuard;
use herald_gossip::pool::PoolError;
use herald_gossip::serf::SerfError;
use herald_local::events::{Event, EventError};
use herald_types::Index;

use crate::error::ApiError;
use crate::extract::Context;
use crate::extract::{Octets, Tail};
use crate::json::Json;
use crate::query::Query;
use crate::routes::Routes;
use crate::{Shared, reply};

/// The index of an empty event list. Clients treat 0 as "no index" and would never block.
const NO_EVENT: u64 = 1;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .write_below("/v1/event/fire/", fire)
        .read("/v1/event/list", list)
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct EventShape<'a> {
    #[serde(rename = "ID")]
    id: String,
    name: &'a str,
    payload: Option<String>,
    node_filter: &'a str,
    service_filter: &'a str,
    tag_filter: &'a str,
    version: u64,
    #[serde(rename = "LTime")]
    time: u64,
}

impl<'a> EventShape<'a> {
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
/// - `tag`: Regular expression that a tag of that service must match.
///
/// Body: octets.
/// Answer: object.
///
/// # Errors
/// 400: the name is missing, a filter is invalid, or the event exceeds 512 bytes. 500: the agent is
/// stopping; nothing was sent.
async fn fire(
    State(app): State<Shared>,
    Context(context): Context,
    query: Query,
    Tail(name): Tail,
    Octets(payload): Octets,
) -> Result<Response, ApiError> {
    let filter = |name| query.get(name).unwrap_or_default();
    let [node, service, tag] = ["node", "service", "tag"].map(filter);
    let event = Event::new(&name, &payload, node, service, tag)?;
    if app.api.is_foreign(&context) {
        let payload = event.written();
        app.api.write(&context, EventFire { name, payload }).await?;
    } else {
        let fired = event.fire(&app.membership()?.lan).await;
        fired.map_err(|error| not_fired(&error))?;
    }
    Ok(Json(EventShape::new(&event)).into_response())
}

/// `GET /v1/event/list?index&wait`: Lists the most recent events that this agent has accepted,
/// oldest first.
///
/// - `name`: Returns only events with this name.
/// - `X-Consul-Index`: Derived from the ID of the last event, so it is not monotonic. A blocking
///   query waits while it equals `index`.
///
/// Answer: list of object.
///
/// # Errors
/// 500: the agent is stopping.
async fn list(
    State(app): State<Shared>,
    Context(context): Context,
    query: Query,
) -> Result<Response, ApiError> {
    let wanted = query.get_filled("name");
    let deadline = clock::now() + app.api.wait(&context);
    let waits = context.index.is_some_and(|index| index > Index::ZERO);
    let _blocked = waits.then(|| GaugeGuard::new(&app.counts.blocked));
    let mut recent = app.events.recent();
    let mut timed_out = false;
    loop {
        let events = recent.borrow_and_update().clone();
        let shown = events
            .iter()
            .filter(|event| wanted.is_none_or(|name| event.name == name));
        let shown: Vec<&Arc<Event>> = shown.collect();
        let index = Index(shown.last().map_or(NO_EVENT, |event| event.index()));
        // The index is not monotonic, so only equality means that nothing is new.
        if context.index == Some(index) && !timed_out {
            let next = async {
                if recent.changed().await.is_err() {
                    // The sender is gone, so only the timeout or shutdown can end the wait.
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                () = app.stopping.cancelled() => {
                    return Err(ApiError::internal("agent is stopping").retry().close());
                }
                next = tokio::time::timeout_at(deadline, next) => timed_out = next.is_err(),
            }
            continue;
        }
        let shown: Vec<_> = shown
            .into_iter()
            .map(|event| EventShape::new(event))
            .collect();
        let mut response = Json(shown).into_response();
        reply::mark_index(response.headers_mut(), index);
        return Ok(response);
    }
}

impl From<EventError> for ApiError {
    fn from(error: EventError) -> Self {
        match error {
            EventError::Length => Self::bad_request(unsent(&error.to_string())),
            EventError::Name | EventError::Tag | EventError::Filter(_) => {
                Self::bad_request(error.to_string())
            }
        }
    }
}

fn not_fired(error: &PoolError) -> ApiError {
    let text = unsent(&error.to_string());
    match error {
        PoolError::Serf(SerfError::Event(_)) => ApiError::bad_request(text),
        PoolError::Serf(_) | PoolError::Stopped => ApiError::internal(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;

    #[test]
    fn an_event_is_shown_with_every_field_in_the_order_of_the_reference() {
        let mut event = Event::new("dep", b"hello", "p.*", "web", "x").unwrap();
        event.id = "8564f27e-7537-960e-8a71-51df980b6240".parse().unwrap();
        let text = json::to_vec(&EventShape::new(&event)).unwrap();
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "{\"ID\":\"8564f27e-7537-960e-8a71-51df980b6240\",\"Name\":\"dep\",\
             \"Payload\":\"aGVsbG8=\",\"NodeFilter\":\"p.*\",\"ServiceFilter\":\"web\",\
             \"TagFilter\":\"x\",\"Version\":1,\"LTime\":0}"
        );
        let bare = Event::new("dep", b"", "", "", "").unwrap();
        assert!(EventShape::new(&bare).payload.is_none());
    }

    #[test]
    fn an_event_that_is_too_long_is_the_fault_of_who_sends_it() {
        for (error, text) in [
            (
                ApiError::from(EventError::Length),
                "1 error occurred:\n\t* error broadcasting event to segment \"\": user event \
                 exceeds configured limit of 512 bytes before encoding\n\n",
            ),
            (
                not_fired(&PoolError::Serf(SerfError::Event("after"))),
                "1 error occurred:\n\t* error broadcasting event to segment \"\": user event \
                 exceeds configured limit of 512 bytes after encoding\n\n",
            ),
        ] {
            assert_eq!((error.status().as_u16(), error.text()), (400, text));
        }
        assert_eq!(not_fired(&PoolError::Stopped).status().as_u16(), 500);
    }
}
