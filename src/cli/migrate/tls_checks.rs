//! Runs each of the agent's health checks that uses TLS once. Consul accepts old cipher suites and
//! keys that herald does not, so a check that passes now could turn critical once herald runs it.

use std::convert::Infallible;

use futures_util::{StreamExt as _, stream};

use herald_config::Config;
use herald_health::{
    AliasResolver, AliasTarget, CheckKind, CheckOrigin, CheckRunner, RunnerConfig,
};
use herald_import::AgentFiles;
use herald_operator::doctor::{Finding, Status};

const CHECK: &str = "health checks";
/// Maximum number of runs in flight.
const MAX_RUNS: usize = 64;
/// A finding quotes none of the peer's output, such as the body of an HTTP response.
const MAX_OUTPUT_BYTES: usize = 0;

/// A health check of the agent.
struct Candidate {
    /// How a finding refers to the check: by its place in a configuration file, or else by its ID.
    name: String,
    kind: CheckKind,
    origin: CheckOrigin<'static>,
}

/// Runs the checks in `config`, and those that programs have registered in Consul's `files`.
pub(super) async fn run(config: Option<&Config>, files: Option<&AgentFiles>) -> Vec<Finding> {
    let runner = CheckRunner::new(RunnerConfig::default());
    let mut candidates = Vec::new();
    if let Some(config) = config {
        config.local.limits.apply_to(&runner);
        candidates = configured(config);
    }
    if let Some(files) = files {
        candidates.extend(registered(files));
    }
    candidates.retain(|candidate| candidate.kind.uses_tls());

    // There is one item for each candidate, which is `None` if the check works.
    let warnings: Vec<Option<Finding>> = stream::iter(&candidates)
        .map(|candidate| try_once(&runner, candidate))
        .buffered(MAX_RUNS)
        .collect()
        .await;

    let mut findings = Vec::new();
    let passed = warnings.iter().filter(|warning| warning.is_none()).count();
    if passed > 0 {
        let text = format!("{passed} of {} checks with TLS work in herald", warnings.len());
        findings.push(Status::Ok.finding(CHECK, text, ""));
    }
    findings.extend(warnings.into_iter().flatten());
    findings
}

/// Returns the checks that the configuration files define, on their own or in a service.
fn configured(config: &Config) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    let mut add = |location: String, kind: &CheckKind| {
        candidates.push(Candidate {
            name: format!("a check at {location}"),
            kind: kind.clone(),
            origin: CheckOrigin::File,
        });
    };
    for service in &config.definitions.services {
        for check in &service.definition.checks {
            add(service.location.to_string(), &check.kind);
        }
    }
    for check in &config.definitions.checks {
        add(check.location.to_string(), &check.definition.kind);
    }
    candidates
}

/// Returns the checks that programs have registered over HTTP. They are read from Consul's data
/// directory, because Consul's API omits their definitions.
fn registered(files: &AgentFiles) -> Vec<Candidate> {
    files
        .registrations
        .checks
        .iter()
        .map(|(id, check)| Candidate {
            name: format!("the check {id}"),
            kind: check.kind.clone(),
            origin: CheckOrigin::Api { service_address: None },
        })
        .collect()
}

/// Returns a warning if the check is critical.
async fn try_once(runner: &CheckRunner, candidate: &Candidate) -> Option<Finding> {
    let Candidate { name, kind, origin } = candidate;
    let result = runner.run(kind, *origin, MAX_OUTPUT_BYTES, &NoAliases).await;
    if result.status != herald_types::Status::Critical {
        return None;
    }
    Some(Status::Warning.finding(
        CHECK,
        format!("{name} would be critical: {}", result.output),
        "if it passes in Consul, change the service's TLS settings or the check first",
    ))
}

/// The resolver that `CheckRunner::run` requires. It is never called: alias checks do not use TLS,
/// so none is run here.
struct NoAliases;

impl AliasResolver for NoAliases {
    type Error = Infallible;

    async fn resolve(&self, _node: &str, _service: &str) -> Result<AliasTarget, Infallible> {
        Ok(AliasTarget::Known(Vec::new()))
    }
}
