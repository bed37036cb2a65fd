//! Alias checks, which mirror the health of another service or node.

use std::error::Error;
use std::time::Duration;

use herald_types::Status;
use herald_types::excerpt::truncate_lossy;

use super::deadline::Deadline;
use super::{passing, report};
use crate::CheckResult;

/// Timeout of one lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Looks up the target of an alias.
pub trait AliasResolver: Sync {
    /// Why a lookup failed. Its message becomes the output of the alias.
    type Error: Error + Send + Sync + 'static;

    /// Returns the checks that determine the health of `service` on `node`, or of the node alone if
    /// `service` is empty. An empty `node` is the local one. The alias itself is excluded.
    ///
    /// # Errors
    /// The lookup failed.
    fn resolve(
        &self,
        node: &str,
        service: &str,
    ) -> impl Future<Output = Result<AliasTarget, Self::Error>> + Send;
}

/// The current state of the node or service that an alias mirrors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AliasTarget {
    /// The node or service does not exist.
    Unknown(UnknownTarget),
    /// The node or service exists and has these checks.
    Known(Vec<AliasedCheck>),
}

/// The node or service that an alias mirrors does not exist.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownTarget {
    /// No node can have this name.
    #[error("{0:?} is not a valid node name")]
    InvalidNodeName(String),
    /// No node has this name.
    #[error("Node {0} is not in the catalog")]
    Node(String),
    /// The node exists, but does not have the service.
    #[error("Service {service} is not registered on node {node}")]
    Service {
        /// The name of the node.
        node: String,
        /// The ID of the service.
        service: String,
    },
}

/// A check of an alias's target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AliasedCheck {
    /// Its name.
    pub name: Box<str>,
    /// Its status.
    pub status: Status,
    /// Its output.
    pub output: Box<str>,
}

/// Why an alias has no checks to mirror.
#[derive(Debug, thiserror::Error)]
pub(super) enum AliasError {
    #[error(transparent)]
    Unknown(UnknownTarget),
    /// The error of the [`AliasResolver`].
    #[error("{0}")]
    Lookup(Box<dyn Error + Send + Sync>),
    #[error("the alias target could not be looked up within {LOOKUP_TIMEOUT:?}")]
    Timeout,
}

pub(super) async fn run(
    resolver: &impl AliasResolver,
    node: &str,
    service: &str,
    max_bytes: usize,
) -> Result<CheckResult, AliasError> {
    let deadline = Deadline::after(LOOKUP_TIMEOUT);
    match deadline.within(resolver.resolve(node, service)).await {
        Some(Ok(AliasTarget::Known(checks))) => Ok(worst_result(&checks, max_bytes)),
        Some(Ok(AliasTarget::Unknown(target))) => Err(AliasError::Unknown(target)),
        Some(Err(error)) => Err(AliasError::Lookup(Box::new(error))),
        None => Err(AliasError::Timeout),
    }
}

/// Returns the result of the worst check, or of the first one if several are equally bad. The
/// output is truncated to `max_bytes`, because aliases that form a cycle quote each other's output,
/// which would otherwise grow forever.
fn worst_result(checks: &[AliasedCheck], max_bytes: usize) -> CheckResult {
    let worst_failing = checks
        .iter()
        // `max_by_key` returns the last maximum, so reverse to get the first.
        .rev()
        // Statuses are ordered from passing to critical.
        .filter(|check| check.status > Status::Passing)
        .max_by_key(|check| check.status);
    match worst_failing {
        Some(check) => {
            let message = format!("Aliased check {:?} failing: {}", check.name, check.output);
            report(check.status, truncate_lossy(message.as_bytes(), max_bytes))
        }
        None if checks.is_empty() => passing("No checks found."),
        None => passing("All checks passing."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, status: Status) -> AliasedCheck {
        AliasedCheck { name: name.into(), status, output: "out".into() }
    }

    #[test]
    fn worst_check_determines_status() {
        let checks = [
            check("a", Status::Passing),
            check("b", Status::Warning),
            check("c", Status::Critical),
            check("d", Status::Critical),
        ];
        let message = |checks: &[AliasedCheck]| {
            let report = worst_result(checks, 4_096);
            format!("{} {}", report.status, report.output)
        };

        assert_eq!(message(&checks), "critical Aliased check \"c\" failing: out");
        assert_eq!(message(&checks[..2]), "warning Aliased check \"b\" failing: out");
        assert_eq!(message(&checks[..1]), "passing All checks passing.");
        assert_eq!(message(&[]), "passing No checks found.");
    }

    #[test]
    fn alias_cycle_output_is_bounded() {
        let mut output = Box::<str>::default();
        // Feed the output back in, as a cycle of aliases would, often enough that it stops
        // changing.
        for _ in 0..1_000 {
            let quoted = AliasedCheck { output: output.clone(), ..check("a", Status::Critical) };
            output = worst_result(&[quoted], 4_096).output;
        }
        let quoted = AliasedCheck { output: output.clone(), ..check("a", Status::Critical) };
        assert_eq!(worst_result(&[quoted], 4_096).output, output);
        assert_eq!(output.len(), 4_096);
    }
}
