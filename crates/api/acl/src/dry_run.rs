//! The dry run: under `default_policy = "allow"`, records what `deny` would refuse.
//!
//! Each agent collects the rules that its callers lack, and reports them to the servers, which store
//! them as findings. `herald acl suggest` prints those as policies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use itertools::Itertools as _;
use parking_lot::Mutex;

use herald_types::TokenSecret;

use crate::permission::{Access, Permission, Resource};
use crate::rule::Rule;

/// How often an agent reports what it has recorded.
pub const DRY_RUN_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of rules that an agent collects for one token between two reports.
pub const MAX_RULES_PER_REPORT: usize = 256;
/// Maximum number of tokens with unreported rules.
const MAX_PENDING_TOKENS: usize = 1_024;
/// A token that reads more names of one type than this is presumably listing them, so one rule for
/// all names is suggested.
const MAX_NAMES_READ: usize = 16;

/// The rules that tokens have lacked since the last report. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct DryRun {
    /// The recorders that have unreported rules.
    recorders: Arc<Mutex<Vec<Recorder>>>,
    /// How often [`DryRun::take`] has been called.
    reports: Arc<AtomicU64>,
}

/// Collects the rules that one token lacks.
#[derive(Clone, derive_more::Debug)]
pub(crate) struct Recorder {
    token: Option<TokenSecret>,
    lacking: Arc<Mutex<BTreeSet<Rule>>>,
    #[debug(skip)]
    dry_run: DryRun,
}

/// The names that a rule applies to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Scope<'a> {
    resource: Resource,
    name: &'a str,
    is_prefix: bool,
}

impl DryRun {
    /// Returns a recorder for `token`.
    pub(crate) fn recorder(&self, token: Option<TokenSecret>) -> Recorder {
        Recorder { token, lacking: Arc::default(), dry_run: self.clone() }
    }

    /// Removes and returns the recorded rules, by token.
    pub fn take(&self) -> Vec<(Option<TokenSecret>, BTreeSet<Rule>)> {
        self.reports.fetch_add(1, Ordering::Relaxed);
        // Release the list before locking a recorder: `record` takes the locks in the other order.
        let recorders = std::mem::take(&mut *self.recorders.lock());
        let mut report = Vec::new();
        for recorder in recorders {
            let lacking = std::mem::take(&mut *recorder.lacking.lock());
            report.push((recorder.token, lacking));
        }
        report
    }
}

impl Recorder {
    /// Returns how often the recorded rules have been taken.
    pub(crate) fn report_count(&self) -> u64 {
        self.dry_run.reports.load(Ordering::Relaxed)
    }

    /// Records the rule that would grant `permission`. If the next report is full, the rule is
    /// dropped. It is recorded when the token needs it again after that report.
    pub(crate) fn record(&self, permission: Permission<'_>) {
        let scope = Scope::suggested_for(permission);
        let mut lacking = self.lacking.lock();
        // If this is the token's first rule since the last report, list the recorder for the next
        // report.
        if lacking.is_empty() {
            let mut recorders = self.dry_run.recorders.lock();
            if recorders.len() >= MAX_PENDING_TOKENS {
                return;
            }
            recorders.push(self.clone());
        }
        if lacking.len() < MAX_RULES_PER_REPORT {
            lacking.insert(scope.to_rule(permission.access));
        }
    }
}

impl<'a> Scope<'a> {
    /// Returns the scope of the rule to suggest for `permission`. The scope may cover more names
    /// than the permission does.
    fn suggested_for(permission: Permission<'a>) -> Self {
        let Permission { resource, name, access, is_tree, .. } = permission;
        if is_tree || !resource.is_named() {
            return Self::prefix(resource, name);
        }
        match (resource, access) {
            // Nodes come and go, so a policy that lists them would soon hide instances.
            (Resource::Node | Resource::Session, Access::Read) => Self::prefix(resource, ""),
            // Applications keep their keys below one top-level folder.
            (Resource::Key, _) => match name.find('/') {
                Some(slash) => Self::prefix(resource, &name[..=slash]),
                None => Self { resource, name, is_prefix: access == Access::List },
            },
            _ => Self { resource, name, is_prefix: false },
        }
    }

    fn prefix(resource: Resource, name: &'a str) -> Self {
        Self { resource, name, is_prefix: true }
    }

    fn to_rule(self, access: Access) -> Rule {
        Rule { resource: self.resource, is_prefix: self.is_prefix, name: self.name.into(), access }
    }
}

/// Returns a short list of rules that grants everything in `lacking`.
pub fn suggest_rules(lacking: &[Rule]) -> Vec<Rule> {
    let reads = lacking.iter().filter(|rule| rule.access == Access::Read);
    let read_counts = reads.counts_by(|rule| rule.resource as usize);

    // Each scope gets one rule, with the highest level that was needed.
    let mut levels: BTreeMap<Scope<'_>, Access> = BTreeMap::new();
    for rule in lacking {
        let reads_many_names =
            rule.access == Access::Read && read_counts[&(rule.resource as usize)] > MAX_NAMES_READ;
        let scope = if reads_many_names {
            Scope::prefix(rule.resource, "")
        } else {
            Scope { resource: rule.resource, name: &rule.name, is_prefix: rule.is_prefix }
        };
        let level = levels.entry(scope).or_insert(rule.access);
        *level = rule.access.max(*level);
    }
    let rules: Vec<Rule> =
        levels.into_iter().map(|(scope, access)| scope.to_rule(access)).collect();

    // Drop the rules that a prefix rule covers. This does more than shorten the list: a more
    // specific rule takes precedence, so a weaker one would take away what the prefix grants.
    let is_covered = |rule: &Rule| rules.iter().any(|other| covers(other, rule));
    rules.iter().filter(|rule| !is_covered(rule)).cloned().collect()
}

/// Returns whether `wider` is another rule, for a prefix, that grants everything that `rule` does.
fn covers(wider: &Rule, rule: &Rule) -> bool {
    wider != rule
        && wider.is_prefix
        && wider.resource == rule.resource
        && rule.name.starts_with(&*wider.name)
        && wider.access >= rule.access
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::parse;

    #[test]
    fn suggestion_is_short_and_grants_what_was_used() {
        let dry_run = DryRun::default();
        let recorder = dry_run.recorder(None);
        let services: Vec<_> = (0..=MAX_NAMES_READ).map(|n| format!("s{n}")).collect();
        let mut used = vec![
            Resource::Key.read("app/a/b"),
            Resource::Key.write("app/c"),
            Resource::Key.read("flag"),
            Resource::Node.read("n1"),
            Resource::Operator.read(""),
            Resource::Service.write("s1"),
        ];
        used.extend(services.iter().map(|name| Resource::Service.read(name)));

        for permission in used {
            recorder.record(permission);
        }

        let (_, lacking) = dry_run.take().remove(0);
        assert_eq!(
            suggest_rules(&Vec::from_iter(lacking)).iter().join("\n"),
            r#"key_prefix "app/" { policy = "write" }
key "flag" { policy = "read" }
node_prefix "" { policy = "read" }
operator = "read"
service_prefix "" { policy = "read" }
service "s1" { policy = "write" }"#
        );
        assert!(dry_run.take().is_empty());
    }

    fn suggested(text: &str) -> Vec<Rule> {
        suggest_rules(&parse(text).unwrap().rules)
    }

    #[test]
    fn recorded_rule_is_as_wide_as_the_use_suggests() {
        for (permission, expected) in [
            (Resource::Service.read("a").for_tree(), r#"service_prefix "a" { policy = "read" }"#),
            (Resource::Session.read("n1"), r#"session_prefix "" { policy = "read" }"#),
            (Resource::Node.write("n1"), r#"node "n1" { policy = "write" }"#),
            (Resource::Key.access(Access::List, "a"), r#"key_prefix "a" { policy = "list" }"#),
            (Resource::Query.read("a/b"), r#"query "a/b" { policy = "read" }"#),
            (Resource::Keyring.write(""), r#"keyring = "write""#),
        ] {
            let dry_run = DryRun::default();
            dry_run.recorder(Some("secret".into())).record(permission);
            let rules = BTreeSet::from_iter(parse(expected).unwrap().rules);
            assert_eq!(dry_run.take(), [(Some(TokenSecret::from("secret")), rules)]);
        }
    }

    #[test]
    fn rule_beyond_the_limit_is_recorded_after_the_next_report() {
        let dry_run = DryRun::default();
        let recorder = dry_run.recorder(None);
        for number in 0..=MAX_RULES_PER_REPORT {
            recorder.record(Resource::Service.write(&number.to_string()));
        }
        assert_eq!(dry_run.take()[0].1.len(), MAX_RULES_PER_REPORT);
        recorder.record(Resource::Service.write("late"));
        assert_eq!(dry_run.take()[0].1.len(), 1);
    }

    #[test]
    fn number_of_tokens_in_a_report_is_limited() {
        let dry_run = DryRun::default();
        for _ in 0..=MAX_PENDING_TOKENS {
            dry_run.recorder(None).record(Resource::Service.write("web"));
        }
        assert_eq!(dry_run.take().len(), MAX_PENDING_TOKENS);
    }

    #[test]
    fn names_up_to_the_limit_are_suggested_one_by_one() {
        let rule = |number| format!(r#"service "s{number}" {{ policy = "read" }}"#);
        assert_eq!(suggested(&(0..MAX_NAMES_READ).map(rule).join("\n")).len(), MAX_NAMES_READ);
    }

    #[test]
    fn rule_is_dropped_only_below_a_prefix_that_grants_as_much() {
        let prefix = r#"key_prefix "a" { policy = "list" }"#;
        // Columns: a second rule, and the number of rules that remain.
        for (other, count) in [
            (r#"key "ab" { policy = "read" }"#, 1),
            (r#"key "ab" { policy = "list" }"#, 1),
            (r#"key_prefix "a" { policy = "read" }"#, 1),
            (r#"key "ab" { policy = "write" }"#, 2),
            (r#"key "a" { policy = "write" }"#, 2),
            (r#"key "b" { policy = "read" }"#, 2),
            (r#"service "ab" { policy = "read" }"#, 2),
        ] {
            let rules = suggested(&format!("{prefix} {other}"));
            assert_eq!(rules.len(), count, "{other}");
            assert!(rules.iter().any(|rule| rule.to_string() == prefix), "{other}");
        }
    }
}
