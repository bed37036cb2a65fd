//! `/v1/dns/explain`: explains how this agent answers a DNS question.

use std::collections::HashMap;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use itertools::Itertools as _;

use herald_api::methods::health::ServiceNodes;
use herald_api::methods::problems::has_label;
use herald_api::wire::ServiceRequest;
use herald_api::wire::json::time;
use herald_api::{ProblemKind, Resource};
use herald_dns::explain::{Explanation, Question};
use herald_types::source::SKIPPED_SERVICE;
use herald_types::{Consistency, RequestContext};

use crate::App;
use crate::error::{ApiError, ApiResult};
use crate::extract::Call;
use crate::json::Json;
use crate::query::Query;
use crate::routes::Routes;

/// Maximum number of notes about skipped containers and Kubernetes Services.
const MAX_SKIPPED_NOTES: usize = 10;
/// How long an agent waits for each optional read from a server.
const OPTIONAL_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes.read("/v1/dns/explain", explain)
}

/// `GET /v1/dns/explain`: Explains how this agent answers a DNS question.
///
/// - `name` (required): DNS name to query.
/// - `type`: Record type to query; `A` by default.
/// - `client`: Address of the client that asks, for zone-aware answers; loopback by default.
///
/// Answer: object.
///
/// # Errors
/// 400: the name, the type or the client is invalid. 404: DNS is disabled on this agent.
async fn explain(call: Call) -> ApiResult<Response> {
    // An explanation may mention any instance or node, or suggest a similar name that exists. So
    // the caller must be able to read all of them.
    call.authorize(&[Resource::Service.read_all(), Resource::Node.read_all()]).await?;
    let Call { app, context, query, .. } = call;
    // The explanation is about this agent's own DNS server, so it cannot be forwarded.
    app.api.require_local(&context)?;
    let question = parse_question(&query)?;
    let Some(explainer) = app.explainer.clone() else {
        let text = "this agent does not answer DNS (ports.dns), so there is nothing to explain";
        return Err(ApiError::not_found(text));
    };

    // Explaining examines every instance of the service, which can be expensive. So it runs on
    // another thread, under the limit on how many large responses are encoded at once.
    let job = app.encode_limiter.run(move || {
        let runtime = tokio::runtime::Handle::current();
        runtime.block_on(explainer.explain(&question))
    });
    let mut explanation = job.await?;

    // Ignore the caller's `?index` and consistency: the remaining reads must neither block nor need
    // a leader.
    let context = RequestContext { consistency: Consistency::Stale, index: None, ..context };
    add_problem_notes(&app, &context, &mut explanation).await;
    // These notes are optional, so a timeout is ignored.
    let skipped = add_skipped_notes(&app, &context, &mut explanation);
    drop(tokio::time::timeout(OPTIONAL_READ_TIMEOUT, skipped).await);
    // `known_servers` is `Some` only on a client agent. On a server, the explanation already has
    // the timestamps from the catalog.
    if app.api.known_servers().is_some() {
        // The timestamps are optional: explaining must also work while no server responds.
        let annotate = add_check_times(&app, &context, &mut explanation);
        drop(tokio::time::timeout(OPTIONAL_READ_TIMEOUT, annotate).await);
    }
    Ok(Json(explanation).into_response())
}

/// Parses `?name`, `?type` and `?client`.
fn parse_question(query: &Query) -> ApiResult<Question> {
    let name = query.get("name").unwrap_or_default();
    let record_type = query.get_non_empty("type").unwrap_or("A");
    let mut question = Question::parse(name, record_type)
        .map_err(|error| ApiError::bad_request(format!("query parameter {error}")))?;
    if let Some(client) = query.get_non_empty("client") {
        let invalid = |_| ApiError::bad_request("query parameter client is not an IP address");
        question.client.set_ip(client.parse().map_err(invalid)?);
    }
    Ok(question)
}

/// Adds notes about containers and Kubernetes Services that could not be registered (were skipped),
/// if the intended service name is a label of the explained DNS name. Adds nothing if the read
/// fails.
///
/// Each skipped item is an instance of `SKIPPED_SERVICE`. The instance's tag is the intended
/// service name, and the output of its check is the reason.
async fn add_skipped_notes(app: &App, context: &RequestContext, explanation: &mut Explanation) {
    let request =
        ServiceRequest { service_name: SKIPPED_SERVICE.into(), ..ServiceRequest::default() };
    let Ok(result) = app.api.read::<ServiceNodes>(context, &request).await else {
        return;
    };

    let name = explanation.name.clone();
    let encoding = result.encode(&app.encode_limiter, move |rows| {
        rows.flat_map(|row| row.checks.into_iter().flatten())
            .filter(|check| check.service_tags.iter().flatten().any(|tag| has_label(&name, tag)))
            .take(MAX_SKIPPED_NOTES)
            .map(|check| format!("skipped on {}: {}", check.node, check.output))
            .collect::<Vec<_>>()
    });
    if let Ok(notes) = encoding.await {
        explanation.notes.extend(notes);
    }
}

/// Adds notes about the agents whose instances of the explained service are refused, and about this
/// agent's DNS token.
async fn add_problem_notes(app: &App, context: &RequestContext, explanation: &mut Explanation) {
    let refused = app.api.list_problems(context, Some(&explanation.name)).await;
    let mut own = app.api.problems().list();
    own.retain(|problem| problem.is(ProblemKind::DnsToken));

    if refused.count() > 0 {
        explanation.notes.push("an agent has this service, but cannot register it".to_owned());
    }
    let problems = || refused.listed.iter().chain(&own);
    explanation.notes.extend(problems().map(ToString::to_string));
    explanation.notes.extend(problems().map(|problem| format!("fix: {}", problem.fix)).dedup());
    if refused.omitted > 0 {
        explanation.notes.push(format!("{} more agents are refused too", refused.omitted));
    }
}

/// Adds to each failing check the time at which it started to fail. The times are fetched from a
/// server, because the DNS cache of a client agent does not have them.
async fn add_check_times(app: &App, context: &RequestContext, explanation: &mut Explanation) {
    let Some(instances) = &mut explanation.instances else {
        return;
    };
    // Skip the call if no instance has a check to annotate.
    if instances.shown.iter().all(|instance| instance.check.is_none()) {
        return;
    }
    let Some(service) = explanation.service.as_deref() else {
        return;
    };
    let Some(times) = fetch_check_times(app, context, service).await else {
        return;
    };

    for instance in &mut instances.shown {
        if let Some(check) = &mut instance.check {
            let key = CheckKey { node: instance.node.clone(), id: check.id.clone() };
            check.since = times.get(&key).cloned();
        }
    }
}

/// Identifies a check. A check ID alone is only unique within a node.
#[derive(PartialEq, Eq, Hash)]
struct CheckKey {
    node: String,
    id: String,
}

/// Returns when each check of the instances of `service` entered its status, as far as the servers
/// know. Returns `None` if the read fails.
async fn fetch_check_times(
    app: &App,
    context: &RequestContext,
    service: &str,
) -> Option<HashMap<CheckKey, String>> {
    let request = ServiceRequest {
        service_name: service.into(),
        include_unreachable: true,
        ..ServiceRequest::default()
    };
    let result = app.api.read::<ServiceNodes>(context, &request).await.ok()?;

    let encoding = result.encode(&app.encode_limiter, |rows| {
        let mut times = HashMap::new();
        for check in rows.flat_map(|row| row.checks.into_iter().flatten()) {
            if let Some(since) = time(&check.since) {
                times.insert(CheckKey { node: check.node.into(), id: check.id.into() }, since);
            }
        }
        times
    });
    encoding.await.ok()
}
