//! Alias checks, which mirror the health of another service or node.

use std::time::Duration;

use herald_types::Status;

use super::{Deadline, Outcome, passing, report, text};
use crate::Report;

/// Timeout of one lookup.
const LOOK_LIMIT: Duration = Duration::from_secs(10);

/// Looks up the target of an alias.
pub trait Probe: Sync {
    /// Returns the checks that determine the health of `service` on `node`, or of the node alone if
    /// `service` is empty. An empty `node` is the local one. The alias itself is excluded.
    ///
    /// # Errors
    /// The lookup failed; the string says why.
    fn look(
        &self,
        node: &str,
        service: &str,
    ) -> impl Future<Output = Result<AliasTarget, String>> + Send;
}

/// The current state of the node or service that an alias mirrors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AliasTarget {
    /// The node or service does not exist. The message names it.
    Unknown(String),
    /// Its checks.
    Known(Vec<FollowedCheck>),
}

/// A check of an alias's target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FollowedCheck {
    /// Its name.
    pub name: Box<str>,
    /// Its status.
    pub status: Status,
    /// Its output.
    pub output: Box<str>,
}

pub(super) async fn run(
    probe: &impl Probe,
    node: &str,
    service: &str,
    octets_max: usize,
) -> Outcome {
    let late = |limit| format!("the alias target could not be looked up within {limit:?}");
    let deadline = Deadline::after(LOOK_LIMIT);
    match deadline.or_late(probe.look(node, service), late).await? {
        AliasTarget::Known(checks) => Ok(worst(&checks, octets_max)),
        AliasTarget::Unknown(what) => Err(what),
    }
}

/// Returns the result of the worst check, the first on a tie. Aliases in a cycle quote each other,
/// but the output limit bounds that.
fn worst(checks: &[FollowedCheck], octets_max: usize) -> Report {
    let failing = checks
        .iter()
        // `max_by_key` returns the last maximum, so reverse to get the first.
        .rev()
        .filter(|check| check.status > Status::Passing)
        .max_by_key(|check| check.status);
    match failing {
        Some(check) => {
            let (name, output) = (&check.name, &check.output);
            let said = format!("Aliased check {name:?} failing: {output}");
            report(check.status, text(said.as_bytes(), octets_max))
        }
        None if checks.is_empty() => passing("No checks found."),
        None => passing("All checks passing."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, status: Status) -> FollowedCheck {
        FollowedCheck {
            name: name.into(),
            status,
            output: "out".into(),
        }
    }

    #[test]
    fn the_worst_check_decides() {
        let (bad, warning) = (Status::Critical, Status::Warning);
        let checks = [
            check("a", Status::Passing),
            check("b", warning),
            check("c", bad),
            check("d", bad),
        ];
        let said = |checks: &[FollowedCheck]| {
            let report = worst(checks, 4_096);
            format!("{} {}", report.status, report.output)
        };
        assert_eq!(said(&checks), "critical Aliased check \"c\" failing: out");
        assert_eq!(
            said(&checks[..2]),
            "warning Aliased check \"b\" failing: out"
        );
        assert_eq!(said(&checks[..1]), "passing All checks passing.");
        assert_eq!(said(&[]), "passing No checks found.");
    }
    #[test]
    fn aliases_that_follow_each_other_come_to_an_end() {
        let mut output = Box::<str>::default();
        for _ in 0..1_000 {
            let quoted = FollowedCheck {
                output: output.clone(),
                ..check("a", Status::Critical)
            };
            output = worst(&[quoted], 4_096).output;
        }
        let quoted = FollowedCheck {
            output: output.clone(),
            ..check("a", Status::Critical)
        };
        assert_eq!(worst(&[quoted], 4_096).output, output);
        assert_eq!(output.len(), 4_096);
    }
}
