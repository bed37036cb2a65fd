//! `/v1/agent/members`, `join`, `leave` and `force-leave`: gossip pool membership.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use herald_api::filter::{MemberRow, RowKind};
use herald_api::several;
use herald_gossip::pool::{JoinFailure, JoinOutcome, Pool, PoolError, Target};
use herald_gossip::serf::SerfError;

use super::filter::{filter_of, in_turn_if_costly};
use super::shape::AgentMember;
use crate::error::ApiError;
use crate::extract::Tail;
use crate::json::Json;
use crate::query::{Query, cut};
use crate::routes::Routes;
use crate::{App, Shared};

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read("/v1/agent/members", members)
        .write_below("/v1/agent/join/", join)
        .write("/v1/agent/leave", leave)
        .write_below("/v1/agent/force-leave/", force_leave)
}

/// `GET /v1/agent/members?wan&filter`: Lists the members of a gossip pool.
///
/// An agent that is not in the WAN pool returns `null` for it.
///
/// - `segment`: Network segment; only `_all` is accepted.
///
/// Answer: optional list of object.
///
/// # Errors
/// 400: the request names a segment, or the filter is invalid.
async fn members(State(app): State<Shared>, query: Query) -> Result<Response, ApiError> {
    if let Some(segment) = query.get_filled("segment")
        && segment != "_all"
    {
        let text = format!(
            "Network segments are not supported: there is none with the name {}",
            cut(segment)
        );
        return Err(ApiError::bad_request(text));
    }
    let filter = filter_of(&query, RowKind::Member)?;
    let members = app.control.members(is_wan(&query));
    in_turn_if_costly(&app, filter, move |filter| {
        let taken = members
            .iter()
            .filter(|it| filter.is_none_or(|filter| filter.takes(&MemberRow(it))));
        let shown: Vec<_> = taken.map(AgentMember::new).collect();
        Json((!members.is_empty()).then_some(shown)).into_response()
    })
    .await
}

/// `PUT /v1/agent/join/:address?wan`: Joins the gossip pool of the agent at an address.
///
/// # Errors
/// 400: the address is missing. 500: the other agent is unreachable, or either side rejected the
/// join; nothing changed.
async fn join(
    State(app): State<Shared>,
    query: Query,
    Tail(address): Tail,
) -> Result<StatusCode, ApiError> {
    if address.is_empty() {
        return Err(ApiError::bad_request("Missing address to join"));
    }
    let pool = if is_wan(&query) {
        let wan = app.membership()?.wan.as_ref();
        wan.ok_or_else(|| ApiError::internal("Must be a server to join WAN cluster"))?
    } else {
        &app.membership()?.lan
    };
    // Ignore events that were broadcast before this agent joined.
    match pool.join(&[address], true).await {
        JoinOutcome { reached: 0, failed } => Err(not_joined(&failed)),
        JoinOutcome { .. } => Ok(StatusCode::OK),
    }
}

/// Builds the error for a join that reached no agent, with one line per address.
fn not_joined(failed: &[(Target, JoinFailure)]) -> ApiError {
    let line = |(target, failure): &(Target, JoinFailure)| match failure {
        JoinFailure::Lookup(reason) => format!("Failed to resolve {target}: {reason}"),
        JoinFailure::Join(reason) | JoinFailure::Closed(reason) => {
            format!("Failed to join {target}: {reason}")
        }
    };
    let lines: Vec<String> = failed.iter().map(line).collect();
    ApiError::internal(several(&lines))
}

/// `PUT /v1/agent/leave`: Makes the agent leave its gossip pools gracefully and stop.
///
/// # Errors
/// 500: the agent could not leave and keeps running.
async fn leave(State(app): State<Shared>) -> Result<StatusCode, ApiError> {
    match app.control.leave().await {
        Ok(()) => Ok(StatusCode::OK),
        Err(error) => Err(ApiError::internal(error.to_string())),
    }
}

/// `PUT /v1/agent/force-leave/:node?wan`: Marks a failed member as left.
///
/// A server also marks the member in the WAN pool. With `wan` it marks it only there, under a name
/// such as `s1.dc2`. A datacenter is forgotten once all its servers have left.
///
/// - `prune`: Also removes the member from the member list.
///
/// # Errors
/// 500: there is no such member, or the agent is stopping; nothing changed.
async fn force_leave(
    State(app): State<Shared>,
    query: Query,
    Tail(node): Tail,
) -> Result<StatusCode, ApiError> {
    let prune = query.has("prune");
    let membership = app.membership()?;
    if is_wan(&query) {
        let wan = membership.wan.as_ref();
        let wan =
            wan.ok_or_else(|| ApiError::internal("Must be a server to change the WAN pool"))?;
        return expel(wan, &node, prune).await.map(|()| StatusCode::OK);
    }
    expel(&membership.lan, &node, prune).await?;
    if let Some(wan) = &membership.wan {
        let name = format!("{node}.{}", app.control.description().datacenter);
        match wan.force_leave(&name, prune).await {
            // Only servers are in the WAN pool, so an unknown name is expected.
            Ok(()) | Err(PoolError::Serf(SerfError::Unknown(_))) => {}
            Err(error) => return Err(ApiError::internal(error.to_string())),
        }
    }
    Ok(StatusCode::OK)
}

async fn expel(pool: &Pool, node: &str, prune: bool) -> Result<(), ApiError> {
    let left = pool.force_leave(node, prune).await;
    left.map_err(|error| refused(node, &error))
}

fn refused(node: &str, error: &PoolError) -> ApiError {
    match error {
        PoolError::Serf(SerfError::Unknown(_)) => ApiError::internal(format!(
            "agent: No node found with name '{}'",
            crate::query::shown(node)
        )),
        error => ApiError::internal(error.to_string()),
    }
}

fn is_wan(query: &Query) -> bool {
    query.get_filled("wan").is_some()
}

impl App {
    /// Returns this agent's gossip pools.
    ///
    /// # Errors
    /// 500: the API runs without gossip.
    pub(crate) fn membership(&self) -> Result<&herald_gossip::membership::Membership, ApiError> {
        let none = || ApiError::internal("this agent is in no pool");
        self.membership.as_ref().ok_or_else(none)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_not_reached_is_listed_as_go_lists_errors() {
        let join = |reason: &str| JoinFailure::Join(reason.to_owned());
        let lookup = |reason: &str| JoinFailure::Lookup(reason.to_owned());
        let one = [(
            "127.0.0.1".to_owned(),
            join("dial tcp 127.0.0.1:1: connect: connection refused"),
        )];
        assert_eq!(
            not_joined(&one).text(),
            "1 error occurred:\n\t* Failed to join 127.0.0.1: dial tcp 127.0.0.1:1: connect: \
             connection refused\n\n"
        );
        let two = [
            (
                "nope.invalid".to_owned(),
                lookup("lookup nope.invalid: no such host"),
            ),
            (
                "n2".to_owned(),
                join("Member 'n2' part of wrong datacenter 'dc2'"),
            ),
        ];
        assert_eq!(
            not_joined(&two).text(),
            "2 errors occurred:\n\t* Failed to resolve nope.invalid: lookup nope.invalid: no such \
             host\n\t* Failed to join n2: Member 'n2' part of wrong datacenter 'dc2'\n\n"
        );
        assert_eq!(not_joined(&two).status(), StatusCode::INTERNAL_SERVER_ERROR);
    }

    #[test]
    fn a_member_that_is_not_there_is_named() {
        let unknown = PoolError::Serf(SerfError::Unknown("x".to_owned()));
        let error = refused("x", &unknown);
        assert_eq!(error.text(), "agent: No node found with name 'x'");
        assert_eq!(error.status(), StatusCode::INTERNAL_SERVER_ERROR);
        let stopped = refused("x", &PoolError::Stopped);
        assert_eq!(stopped.text(), "the agent is stopping");
    }
}
