//! `/v1/dns/explain`: explains how this agent answers a DNS question.

use std::collections::HashMap;
use std::time::Duration;

use axum::response::{IntoResponse, Response};

use herald_api::Resource;
use herald_api::methods::health::ServiceNodes;
use herald_api::wire::ServiceRequest;
use herald_api::wire::json::time;
use herald_dns::explain::{Explanation, Question};
use herald_types::source::SKIPPED_SERVICE;
use herald_types::{Consistency, RequestContext};

use crate::App;
use crate::error::{ApiError, ApiResult};
use crate::extract::Call;
use crate::json::Json;
use crate::routes::Routes;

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
    // An explanation may name any instance, node or similar name.
    call.authorize(&[Resource::Service.read_all(), Resource::Node.read_all()]).await?;
    let (app, context, query) = (call.app, call.context, call.query);
    // The explanation is about this agent's own DNS server, so it cannot be forwarded.
    app.api.require_local(&context)?;
    let name = query.get("name").unwrap_or_default();
    let record_type = query.get_non_empty("type").unwrap_or("A");
    let mut question = Question::parse(name, record_type)
        .map_err(|error| ApiError::bad_request(format!("query parameter {error}")))?;
    if let Some(client) = query.get_non_empty("client") {
        let invalid = |_| ApiError::bad_request("query parameter client is not an IP address");
        question.client.set_ip(client.parse().map_err(invalid)?);
    }
    let no_dns = "this agent does not answer DNS (ports.dns), so there is nothing to explain";
    let explainer = app.explainer.clone();
    let explainer = explainer.ok_or_else(|| ApiError::not_found(no_dns))?;
    // Explaining examines every instance of the service, which can be expensive. So it runs on
    // another thread, under the limit on how many large responses are encoded at once.
    let job = app.encode_limiter.run(move || {
        let runtime = tokio::runtime::Handle::current();
        runtime.block_on(explainer.explain(&question))
    });
    let mut explanation = job.await?;
    let skipped = add_skipped(&app, context.clone(), &mut explanation);
    drop(tokio::time::timeout(OPTIONAL_READ_TIMEOUT, skipped).await);
    // `known_servers` is `Some` only on a client agent. On a server, the explanation already has
    // the timestamps from the catalog.
    if app.api.known_servers().is_some() {
        // The timestamps are optional: explaining must also work while no server responds.
        let annotate = add_check_times(&app, context, &mut explanation);
        drop(tokio::time::timeout(OPTIONAL_READ_TIMEOUT, annotate).await);
    }
    Ok(Json(explanation).into_response())
}

/// Adds a note for each container or Kubernetes Service that should have had a label of the name as its
/// service, but was skipped.
async fn add_skipped(
    app: &App,
    context: RequestContext,
    explanation: &mut Explanation,
) -> Option<()> {
    let request =
        ServiceRequest { service_name: SKIPPED_SERVICE.into(), ..ServiceRequest::default() };
    let context = RequestContext { consistency: Consistency::Stale, index: None, ..context };
    let name = explanation.name.clone();
    let result = app.api.read::<ServiceNodes>(&context, &request).await;
    let notes = result.ok()?.encode(&app.encode_limiter, move |rows| {
        let is_label = |tag: &str| {
            name.split('.').any(|it| it.trim_start_matches('_').eq_ignore_ascii_case(tag))
        };
        let checks = rows.flat_map(|row| row.checks.into_iter().flatten());
        let checks = checks.filter(|it| it.service_tags.iter().flatten().any(|it| is_label(it)));
        checks
            .take(MAX_SKIPPED_NOTES)
            .map(|it| format!("skipped on {}: {}", it.node, it.output))
            .collect::<Vec<_>>()
    });
    explanation.notes.extend(notes.await.ok()?);
    Some(())
}

/// Adds to each failing check the time at which it started to fail. The times are fetched from a
/// server, because the DNS cache of a client agent does not have them. The return value has no
/// meaning; it only allows early exits with `?`.
async fn add_check_times(
    app: &App,
    context: RequestContext,
    explanation: &mut Explanation,
) -> Option<()> {
    let instances = &mut explanation.instances.as_mut()?.shown;
    // Skip the call if no instance has a check to annotate.
    instances.iter().find(|instance| instance.check.is_some())?;
    let request = ServiceRequest {
        service_name: explanation.service.as_deref()?.into(),
        include_unreachable: true,
        ..ServiceRequest::default()
    };
    // Ignore the caller's `?index` and consistency: this read must neither block nor need a leader.
    let context = RequestContext { consistency: Consistency::Stale, index: None, ..context };
    let result = app.api.read::<ServiceNodes>(&context, &request).await;
    let times = result.ok()?.encode(&app.encode_limiter, |rows| {
        let checks = rows.flat_map(|row| row.checks.into_iter().flatten());
        // Check IDs are only unique within a node.
        let times = checks.map(|it| ((it.node.into(), it.id.into()), time(&it.since)));
        times.filter(|(_, time)| time.is_some()).collect()
    });
    let times: HashMap<(String, String), _> = times.await.ok()?;
    for instance in instances {
        if let Some(check) = &mut instance.check {
            let key = (instance.node.clone(), check.id.clone());
            check.since = times.get(&key).cloned().flatten();
        }
    }
    Some(())
}
