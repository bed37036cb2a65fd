//! `/v1/agent/members`, `join`, `leave` and `force-leave`: gossip pool membership.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use tokio::time::timeout;

use herald_acl::{Access, Resource, TokenKind};
use herald_api::filter::{MemberRow, RowKind};
use herald_api::methods::members::{ForceLeave, ForceLeaveReply, List, MemberRecord};
use herald_api::multi_error;
use herald_gossip::pool::{JoinFailure, JoinOutcome, JoinTarget, Pool, PoolError};
use herald_gossip::tags;
use herald_types::{Consistency, Member, MemberStatus, RequestContext};

use super::filter::{parse_filter, respond_filtered};
use super::shape::AgentMember;
use crate::App;
use crate::error::{ApiError, ApiResult};
use crate::extract::{Call, LocalCall};
use crate::query::{Query, quote_truncated};
use crate::read::visible_rows;
use crate::routes::Routes;

/// How long an endpoint waits for what only the catalog knows about members.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(2);

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read("/v1/agent/members", members)
        .write_prefix("/v1/agent/join/", join)
        .write("/v1/agent/leave", leave)
        .write_prefix("/v1/agent/force-leave/", force_leave)
}

/// `GET /v1/agent/members?wan&filter`: Lists the members of a gossip pool.
///
/// With `wan`, an agent that is not in the WAN pool returns `null`. Agents without gossip have
/// the port 0, and are left out while no server responds.
///
/// - `segment`: Network segment; only `_all` is accepted.
///
/// Answer: optional list of object.
///
/// # Errors
/// 400: the request names a segment, or the filter is invalid.
async fn members(LocalCall(call): LocalCall) -> ApiResult<Response> {
    let viewer = call.viewer().await?;
    let Call { app, query, context, .. } = call;
    if let Some(segment) = query.get_non_empty("segment")
        && segment != "_all"
    {
        let segment = quote_truncated(segment);
        let text = format!("Network segments are not supported: no segment is named {segment}");
        return Err(ApiError::bad_request(text));
    }

    let filter = parse_filter(&query, RowKind::Member)?;
    let mut members = app.control.members(is_wan(&query));
    if !is_wan(&query) && has_agents_without_gossip(&app, &members) {
        // A later entry replaces an earlier one, such as that of an agent before it gave up gossip.
        let all =
            members.into_iter().chain(fetch_members(&app, &context).await.unwrap_or_default());
        let by_name: BTreeMap<_, _> = all.map(|member| (member.name.clone(), member)).collect();
        members = by_name.into_values().collect();
    }
    respond_filtered(&app, filter, move |filter| {
        let matching = members
            .iter()
            .filter(|member| viewer.allows(Resource::Node.read(&member.name)))
            .filter(|member| filter.is_none_or(|filter| filter.matches(&MemberRow(member))));
        let rows: Vec<_> = matching.map(AgentMember::new).collect();
        // A pool always contains this agent, so an empty list means that the agent is not in the
        // requested pool. The response is then `null`.
        let body = if members.is_empty() { None } else { Some(rows) };
        visible_rows(body, &viewer, &[Resource::Node.read_all()])
    })
    .await
}

fn has_agents_without_gossip(app: &App, members: &[Member]) -> bool {
    app.lacks_gossip() || members.iter().any(|member| member.tags.contains_key(tags::NO_GOSSIP))
}

/// Asks a server for the members that this agent does not know from gossip. A failure is not an
/// error, because operators need the rest of the list most during an outage.
async fn fetch_members(app: &App, context: &RequestContext) -> Option<Vec<Member>> {
    let context = RequestContext::with_token(context.token.clone());
    let request = List { is_all: app.lacks_gossip() };
    let reply = timeout(CATALOG_TIMEOUT, app.api.write(&context, request)).await.ok()?.ok()?;
    let records: Vec<MemberRecord> = reply.decode().ok()?;
    Some(records.into_iter().filter_map(MemberRecord::parse).collect())
}

/// `PUT /v1/agent/join/:address?wan`: Joins the gossip pool of the agent at an address.
///
/// # Errors
/// 400: the address is missing. 500: the other agent is unreachable, or either side rejected the
/// join; nothing changed.
async fn join(LocalCall(call): LocalCall) -> ApiResult<()> {
    call.authorize_agent(Access::Write).await?;
    let address = call.required_tail("address to join")?.to_owned();
    let membership = call.app.membership()?;
    let pool = if is_wan(&call.query) {
        let wan = membership.wan.as_ref();
        wan.ok_or_else(|| ApiError::internal("Must be a server to join WAN cluster"))?
    } else {
        &membership.lan
    };
    // The pool must ignore the user events that were broadcast before this agent joined.
    let ignore_old_events = true;
    match pool.join(&[address], ignore_old_events).await {
        JoinOutcome { reached: 0, failed } => Err(join_error(&failed)),
        // A name may resolve to several addresses. Reaching one of them is enough.
        JoinOutcome { .. } => Ok(()),
    }
}

/// Builds the error for a join that reached no agent, with one line per address.
fn join_error(failed: &[(JoinTarget, JoinFailure)]) -> ApiError {
    let line = |(target, failure): &(JoinTarget, JoinFailure)| match failure {
        JoinFailure::Lookup(reason) => format!("Failed to resolve {target}: {reason}"),
        _ => format!("Failed to join {target}: {failure}"),
    };
    let lines: Vec<String> = failed.iter().map(line).collect();
    ApiError::internal(multi_error(&lines))
}

/// `PUT /v1/agent/leave`: Makes the agent leave its gossip pools gracefully and stop.
///
/// - `force`: Makes a server leave even if too few of the other voters are alive for a quorum.
///
/// # Errors
/// 409: the other servers would have no quorum. 500: the agent could not leave and keeps running.
async fn leave(LocalCall(call): LocalCall) -> ApiResult<()> {
    call.authorize_agent(Access::Write).await?;
    if !call.query.flag("force")?
        && let Some(objection) = call.app.api.objection_to_leave().await
    {
        return Err(ApiError::new(StatusCode::CONFLICT, objection));
    }
    Ok(call.app.control.leave().await?)
}

/// `PUT /v1/agent/force-leave/:node?wan`: Marks a failed member as left.
///
/// If the agent is a server, it also marks the member in the WAN pool. With `wan`, the agent marks
/// the member only in the WAN pool, and the name must include the datacenter, as in `s1.dc2`. A
/// datacenter is forgotten once all its servers have left. A member that responds is left alone,
/// and the response says so. An agent without gossip is removed at once, which needs a leader.
///
/// - `prune`: Also removes the member from the member list.
///
/// # Errors
/// 500: there is no such member, or the agent is stopping; nothing changed.
async fn force_leave(LocalCall(call): LocalCall) -> ApiResult<Response> {
    call.authorize(&[Resource::Operator.write("")]).await?;
    let app = &call.app;
    let node = &call.tail;
    let prune = call.query.has("prune");
    let targets_wan = is_wan(&call.query);
    if !targets_wan {
        match remove_agent_without_gossip(&call).await? {
            ForceLeaveReply { is_alive: true, .. } => return Ok(still_alive(node)),
            ForceLeaveReply { is_found: true, .. } => return Ok(().into_response()),
            ForceLeaveReply { .. } => {}
        }
    }
    let membership = app.membership()?;
    let pool = if targets_wan {
        let not_a_server = || ApiError::internal("Must be a server to change the WAN pool");
        membership.wan.as_ref().ok_or_else(not_a_server)?
    } else {
        &membership.lan
    };

    if is_responding(pool, node).await {
        return Ok(still_alive(node));
    }
    // The catalog may still have a member that failed before this agent joined the LAN pool.
    let is_known = knows_member(pool, node) || (!targets_wan && has_agent_in_catalog(&call).await);
    if !is_known {
        return Err(unknown_member(node));
    }

    let to_api_error = |error: PoolError| ApiError::internal(error.to_string());
    pool.force_leave(node, prune).await.map_err(to_api_error)?;

    // A server also marks the member in the WAN pool, whose members are named `node.datacenter`.
    let wan_name = format!("{node}.{}", app.control.description().datacenter);
    if let Some(wan) = &membership.wan
        && !targets_wan
        && knows_member(wan, &wan_name)
    {
        wan.force_leave(&wan_name, prune).await.map_err(to_api_error)?;
    }
    Ok(().into_response())
}

/// Has the servers remove the node in the request's path, if its agent runs without gossip.
async fn remove_agent_without_gossip(call: &Call) -> ApiResult<ForceLeaveReply> {
    let members = call.app.control.members(false);
    if !has_agents_without_gossip(&call.app, &members) {
        return Ok(ForceLeaveReply::default());
    }
    let context = RequestContext::with_token(call.context.token.clone());
    let removal = call.app.api.write(&context, ForceLeave { node: call.tail.clone() });
    if members.iter().all(|member| member.name != call.tail) {
        return Ok(removal.await?);
    }
    // A member of the pool must remain removable without a leader.
    let reply = timeout(CATALOG_TIMEOUT, removal).await;
    Ok(reply.ok().and_then(Result::ok).unwrap_or_default())
}

/// This is not an error. In Consul the request succeeds too, but the member then refutes that it
/// has left, and stays in the pool.
fn still_alive(node: &str) -> Response {
    format!("{node} is alive, so nothing was changed: run `herald leave` there, or stop it first")
        .into_response()
}

/// Returns whether the member `name` is listed as alive and responds to a ping.
async fn is_responding(pool: &Pool, name: &str) -> bool {
    let members = pool.members();
    let listed =
        members.iter().find(|member| member.name == name && member.status == MemberStatus::Alive);
    let Some(member) = listed else {
        return false;
    };
    // A member that has just died is still listed as alive, so ping the member itself.
    pool.responds_to_ping(member).await
}

/// Returns whether `name` is a member of `pool`, or was one. The pool may not know a member that
/// failed before this agent joined.
fn knows_member(pool: &Pool, name: &str) -> bool {
    pool.members().iter().any(|member| member.name == name) || pool.was_member(name)
}

/// Returns whether the catalog has a node with the name in the request's path, and that node runs
/// an agent (unlike an external node).
async fn has_agent_in_catalog(call: &Call) -> bool {
    let Ok(name) = call.tail.parse() else {
        return false;
    };
    let api = &call.app.api;
    // Try the caller's token and then the agent's, since either may be allowed to read the node.
    for token in [call.context.token.clone(), api.access().tokens.get(TokenKind::Agent)] {
        // Members are often removed during an outage. So the read is stale, in case there is no
        // leader, and has a timeout, in case this agent reaches no server.
        let context =
            RequestContext { consistency: Consistency::Stale, ..RequestContext::with_token(token) };
        if let Ok(Ok(state)) = timeout(CATALOG_TIMEOUT, api.fetch_own_node(&context, &name)).await
            && let Some(entry) = state.catalog.node(&name)
        {
            // Only the node of an agent has a `serfHealth` check.
            let has_agent = entry.node_checks().any(|stored| stored.check.is_serf_health());
            // Names are case-sensitive in gossip, unlike in the catalog.
            return has_agent && entry.node.name.as_str() == call.tail;
        }
    }
    false
}

fn unknown_member(node: &str) -> ApiError {
    let node = crate::query::escape_truncated(node);
    ApiError::internal(format!("agent: No node found with name '{node}'"))
}

fn is_wan(query: &Query) -> bool {
    query.get_non_empty("wan").is_some()
}

impl App {
    /// Returns whether this agent runs with `gossip = false`.
    pub(crate) fn lacks_gossip(&self) -> bool {
        self.local.node().lacks_gossip()
    }

    /// Returns this agent's gossip pools.
    ///
    /// # Errors
    /// 500: the API runs without gossip.
    pub(crate) fn membership(&self) -> ApiResult<&herald_gossip::membership::Membership> {
        let no_pool = || ApiError::internal("this agent is not in a gossip pool");
        self.membership.as_ref().ok_or_else(no_pool)
    }
}

#[cfg(test)]
mod tests {
    use herald_gossip::admission::{AdmissionError, Violation};
    use herald_gossip::transport::{DialError, ResolveError};

    use super::*;

    #[test]
    fn join_failures_use_go_multierror_format() {
        let refused = DialError {
            address: ([127, 0, 0, 1], 1).into(),
            cause: std::io::ErrorKind::ConnectionRefused.into(),
        };
        let one = [("127.0.0.1".to_owned(), JoinFailure::Dial(refused))];
        assert_eq!(
            join_error(&one).text(),
            "1 error occurred:\n\t* Failed to join 127.0.0.1: dial tcp 127.0.0.1:1: connect: \
             connection refused\n\n"
        );

        let unknown = ResolveError::NoAddresses("nope.invalid".to_owned());
        let rejected = AdmissionError::member("n2", Violation::WrongDatacenter("dc2".into()));
        let two = [
            ("nope.invalid".to_owned(), JoinFailure::Lookup(unknown)),
            ("n2".to_owned(), JoinFailure::NotAdmitted(rejected)),
        ];
        assert_eq!(
            join_error(&two).text(),
            "2 errors occurred:\n\t* Failed to resolve nope.invalid: lookup nope.invalid: no such \
             host\n\t* Failed to join n2: Member 'n2' part of wrong datacenter 'dc2'\n\n"
        );
        assert_eq!(join_error(&two).status().as_u16(), 500);
    }

    #[test]
    fn force_leave_error_includes_the_name_of_the_unknown_member() {
        let error = unknown_member("x");
        assert_eq!(error.text(), "agent: No node found with name 'x'");
        assert_eq!(error.status().as_u16(), 500);
    }
}
