//! Stores and lists the findings of the dry run.
//!
//! The dry run is active while ACLs are enabled with `default_policy = "allow"`. A finding is a
//! rule that a token would need under `default_policy = "deny"`, and does not have.

use itertools::Itertools as _;

use herald_acl::object::{Object as _, Token};
use herald_acl::rule::{MAX_RULES_BYTES, Rule};
use herald_acl::{
    Access, AccessControl, DRY_RUN_REPORT_INTERVAL, DefaultPolicy, Permission, Resource,
    suggest_rules,
};
use herald_store::State;
use herald_store::acl::{Acl, Kind, Mode, Object, Operation};
use herald_types::{Consistency, RequestContext};

use crate::method::Write;
use crate::server::Server;
use crate::wire::{encode, record};
use crate::{Api, MethodError};

/// Maximum number of findings for one token.
const MAX_FINDINGS_PER_TOKEN: usize = 1_000;
/// Maximum number of findings for all tokens together.
const MAX_FINDINGS: usize = 20_000;
/// The comment that ends the rules of a token whose further findings have been dropped.
const INCOMPLETE_NOTE: &str = "# The limit of findings was reached, so this token may lack more. Grant these rules, \
                               run `herald acl suggest -reset`, and look again.";
/// Maximum length of a name in a finding, in bytes.
const MAX_NAME_BYTES: usize = 512;
/// Maximum number of findings that one command stores.
const MAX_FINDINGS_PER_COMMAND: usize = 128;

record! {
    /// Rules in HCL that the caller's token has lacked.
    ReportRequest {
        "Rules" rules: String,
    }

    /// The rules that a token has used without having them.
    Suggestion: Deserialize {
        "AccessorID" accessor: String,
        "Description" description: String,
        "Rules" rules: String,
    }
}

/// Reports rules that a token has lacked. The call is made with that token, so nobody can report
/// for a token that they could not use anyway. Only herald has this method.
#[derive(Debug)]
pub(super) struct Report(ReportRequest);

/// A report exceeds the size limit. None of its findings were stored.
#[derive(Debug, thiserror::Error)]
#[error("the report has {bytes} bytes, at most {MAX_RULES_BYTES} are allowed")]
struct ReportTooLarge {
    bytes: usize,
}

impl Report {
    fn of(rules: impl IntoIterator<Item = Rule>) -> Self {
        // Send only possible findings. The server would discard the other rules, and their names
        // could make the report too large.
        let mut findings = rules.into_iter().filter(is_possible_finding);
        Self(ReportRequest { rules: findings.join("\n") })
    }
}

impl Write for Report {
    const METHOD: &'static str = "ACL.DryRunReport";
    const CHANGES_STATE: bool = false;
    type Request<'a> = ReportRequest;
    type Reply = ();

    fn new(request: ReportRequest) -> Result<Self, MethodError> {
        let bytes = request.rules.len();
        if bytes > MAX_RULES_BYTES {
            return Err(MethodError::invalid(ReportTooLarge { bytes }));
        }
        Ok(Self(request))
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&self.0)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        Vec::new()
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<(), MethodError> {
        let access = &server.config.access;
        let parsed = access.rule_parser.parse(&self.0.rules).map_err(MethodError::invalid)?;
        let is_dry_run = access.config.default_policy == DefaultPolicy::Allow;
        if !is_dry_run {
            return Ok(());
        }
        let Some(accessor) = context.author.as_deref() else {
            return Ok(());
        };

        // The ID of a finding is the token's accessor ID, a slash and the rule.
        let prefix = format!("{accessor}/");
        let state = server.reader.state();
        let mut new_ids: Vec<_> = parsed
            .rules
            .iter()
            .filter(|rule| is_possible_finding(rule))
            .map(|rule| format!("{prefix}{rule}"))
            .filter(|id| state.acl.find(Kind::Finding, id).is_none())
            .collect();
        if new_ids.is_empty() {
            return Ok(());
        }
        new_ids.truncate(remaining_capacity(&state.acl, &prefix));

        for batch in new_ids.chunks(MAX_FINDINGS_PER_COMMAND) {
            let operations: Vec<_> = batch.iter().map(|id| put_finding(id)).collect();
            server.commit(context, operations).await?;
            for id in batch {
                let rule = &id[prefix.len()..];
                tracing::info!(%accessor, "dry run: default_policy = \"deny\" would refuse this token, which lacks {rule}");
            }
        }
        Ok(())
    }
}

/// Returns whether `rule` can be stored as a finding. A finding is something that the default
/// policy has granted, so it is never a rule for `acl` and never a denial.
fn is_possible_finding(rule: &Rule) -> bool {
    rule.resource != Resource::Acl
        && rule.access != Access::Deny
        && rule.name.len() <= MAX_NAME_BYTES
}

/// Returns how many more findings may be stored for the token whose findings start with `prefix`.
fn remaining_capacity(acl: &Acl, prefix: &str) -> usize {
    let own_count =
        acl.all(Kind::Finding).filter(|row| row.value.content.id.starts_with(prefix)).count();
    let total_count = acl.all(Kind::Finding).count();
    let left_for_token = MAX_FINDINGS_PER_TOKEN.saturating_sub(own_count);
    left_for_token.min(MAX_FINDINGS.saturating_sub(total_count))
}

fn put_finding(id: &str) -> Operation {
    let finding = Object { id: id.into(), ..Object::default() };
    Operation::Put(Kind::Finding, finding, Mode::IfMissing)
}

/// Lists, for each token, the rules that it has used and still lacks. Only herald has this method.
#[derive(Debug)]
pub struct Suggest;

impl Write for Suggest {
    const METHOD: &'static str = "ACL.DryRunList";
    const CHANGES_STATE: bool = false;
    type Request<'a> = ();
    type Reply = Vec<Suggestion>;

    fn new((): ()) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&())
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Acl.read("")]
    }

    async fn run(
        self,
        server: &Server,
        _: &RequestContext,
    ) -> Result<Vec<Suggestion>, MethodError> {
        server.ensure_consistency(Consistency::Default).await?;
        let state = server.reader.state();
        Ok(suggestions(&server.config.access, &state.acl))
    }
}

/// Returns a suggestion for each token that has findings which its rules do not cover yet.
fn suggestions(access: &AccessControl, acl: &Acl) -> Vec<Suggestion> {
    let is_full = acl.all(Kind::Finding).count() >= MAX_FINDINGS;
    // Findings are ordered by ID, so those of one token are adjacent.
    let by_token = acl
        .all(Kind::Finding)
        .filter_map(|row| row.value.content.id.split_once('/'))
        .chunk_by(|(accessor, _)| *accessor);

    let mut suggestions = Vec::new();
    for (accessor, findings) in &by_token {
        let Some(token) = Token::find(acl, accessor) else {
            continue;
        };
        let Ok(permissions) = access.compile_stored(acl, &token) else {
            continue;
        };
        let text = findings.map(|(_, rule)| rule).join("\n");
        let Ok(parsed) = access.rule_parser.parse(&text) else {
            continue;
        };

        let mut lacking = parsed.rules;
        let is_incomplete = is_full || lacking.len() >= MAX_FINDINGS_PER_TOKEN;
        // Omit what one of the token's rules decides by now: the default policy no longer matters
        // there.
        lacking.retain(|rule| permissions.deciding_rule(rule.permission()).is_none());
        let mut lines: Vec<_> = suggest_rules(&lacking).iter().map(Rule::to_string).collect();
        if is_incomplete {
            lines.push(INCOMPLETE_NOTE.to_owned());
        }

        if !lines.is_empty() {
            suggestions.push(Suggestion {
                accessor: token.accessor,
                description: token.description,
                rules: lines.join("\n") + "\n",
            });
        }
    }
    suggestions
}

/// Deletes all findings. Only herald has this method.
#[derive(Debug)]
pub struct ResetFindings;

impl Write for ResetFindings {
    const METHOD: &'static str = "ACL.DryRunReset";
    type Request<'a> = ();
    type Reply = ();

    fn new((): ()) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&())
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Acl.write("")]
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<(), MethodError> {
        server.commit(context, vec![Operation::ClearFindings]).await.map(drop)
    }
}

/// Periodically sends the findings that this agent has recorded to the servers. Never returns.
pub(super) async fn report_findings(api: Api) {
    loop {
        tokio::time::sleep(DRY_RUN_REPORT_INTERVAL).await;
        for (token, rules) in api.access().dry_run.take() {
            let context = RequestContext::with_token(token);
            // Consul's servers do not have this method.
            if api.may_reach_consul(&context) {
                continue;
            }
            // A failed report is not repeated: the next use of the permission records it again.
            if let Err(error) = api.write(&context, Report::of(rules)).await {
                tracing::debug!("failed to report findings of the dry run: {error}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::decode;

    fn service_write(name: &str) -> Rule {
        Rule {
            resource: Resource::Service,
            is_prefix: false,
            name: name.into(),
            access: Access::Write,
        }
    }

    #[test]
    fn overlong_name_does_not_cost_a_forwarded_report_its_findings() {
        let overlong = service_write(&"a".repeat(MAX_RULES_BYTES));
        let request = Report::of([overlong, service_write("web")]).encode_request();

        let received = Report::new(decode(&request).unwrap()).unwrap();

        assert_eq!(received.0.rules, service_write("web").to_string());
    }

    #[test]
    fn oversized_report_is_rejected() {
        let report = |bytes| Report::new(ReportRequest { rules: " ".repeat(bytes) });
        assert!(report(MAX_RULES_BYTES).is_ok());
        let message = report(MAX_RULES_BYTES + 1).unwrap_err().to_string();
        assert_eq!(message, "the report has 262145 bytes, at most 262144 are allowed");
    }
}
