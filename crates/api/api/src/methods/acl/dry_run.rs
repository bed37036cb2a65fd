//! Stores and lists the findings of the dry run: the rules that tokens would need under
//! `default_policy = "deny"`.

use itertools::Itertools as _;

use herald_acl::object::{Object as _, Token};
use herald_acl::rule::{self, Rule};
use herald_acl::{
    Access, DRY_RUN_REPORT_INTERVAL, DefaultPolicy, Permission, Resource, suggest_rules,
};
use herald_store::State;
use herald_store::acl::{Kind, Mode, Object, Operation};
use herald_types::{Consistency, RequestContext};

use crate::method::Write;
use crate::server::Server;
use crate::wire::{encode, record};
use crate::{Api, MethodError};

/// Maximum number of findings for one token, and for all tokens together.
const MAX_FINDINGS_PER_TOKEN: usize = 1_000;
const MAX_FINDINGS: usize = 20_000;
/// The comment that ends the rules of a token whose further findings have been dropped.
const INCOMPLETE_NOTE: &str = "# The limit of findings was reached, so this token may lack more. Grant these rules, \
                               run `herald acl suggest -reset`, and look again.";
/// Maximum length of a name in a finding, in bytes.
const MAX_NAME_BYTES: usize = 512;

record! {
    /// Rules in HCL that the caller's token has lacked.
    ReportRequest {
        "Rules" rules: String,
    }

    /// The rules that a token has used without having them.
    Suggestion {
        "AccessorID" accessor: String,
        "Description" description: String,
        "Rules" rules: String,
    }
}

/// Reports rules that a token has lacked. The call is made with that token, so nobody can report
/// for a token that they could not use anyway. Only herald has this method.
#[derive(Debug)]
pub(super) struct Report(Vec<Rule>);

impl Write for Report {
    const METHOD: &'static str = "ACL.DryRunReport";
    const CHANGES_STATE: bool = false;
    type Request<'a> = ReportRequest;
    type Reply = ();

    fn new(request: ReportRequest) -> Result<Self, MethodError> {
        let text = Some(&*request.rules).filter(|it| it.len() <= rule::MAX_RULES_BYTES);
        Ok(Self(rule::parse(text.unwrap_or_default()).map_err(MethodError::invalid)?.rules))
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&ReportRequest { rules: self.0.iter().join("\n") })
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        Vec::new()
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<(), MethodError> {
        let is_dry_run = server.config.access.config.default_policy == DefaultPolicy::Allow;
        let Some(accessor) = context.author.as_deref().filter(|_| is_dry_run) else {
            return Ok(());
        };
        let (state, prefix) = (server.reader.state(), format!("{accessor}/"));
        // The default policy never grants `acl`, so no honest report has such a rule.
        let is_possible = |it: &&Rule| {
            it.resource != Resource::Acl
                && it.access != Access::Deny
                && it.name.len() <= MAX_NAME_BYTES
        };
        let ids = self.0.iter().filter(is_possible).map(|rule| format!("{prefix}{rule}"));
        let mut new: Vec<_> =
            ids.filter(|id| state.acl.find(Kind::Finding, id).is_none()).collect();
        if !new.is_empty() {
            let findings = || state.acl.all(Kind::Finding);
            let own = findings().filter(|it| it.value.0.id.starts_with(&prefix)).count();
            new.truncate(
                MAX_FINDINGS_PER_TOKEN
                    .saturating_sub(own)
                    .min(MAX_FINDINGS.saturating_sub(findings().count())),
            );
        }
        let put = |id: &String| {
            Operation::Put(
                Kind::Finding,
                Object { id: id.as_str().into(), ..Object::default() },
                Mode::IfMissing,
            )
        };
        for batch in new.chunks(128) {
            server.commit(context, batch.iter().map(put).collect()).await?;
            for rule in batch.iter().map(|id| &id[prefix.len()..]) {
                tracing::info!(%accessor, "dry run: default_policy = \"deny\" would refuse this token, which lacks {rule}");
            }
        }
        Ok(())
    }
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
        let (access, state) = (&server.config.access, server.reader.state());
        // Findings are ordered by ID, so those of one token are adjacent.
        let findings = state.acl.all(Kind::Finding).filter_map(|it| it.value.0.id.split_once('/'));
        let is_full = state.acl.all(Kind::Finding).count() >= MAX_FINDINGS;
        let by_token = findings.chunk_by(|(accessor, _)| *accessor);
        let suggestions = by_token.into_iter().filter_map(|(accessor, findings)| {
            let token = Token::find(&state.acl, accessor)?;
            let permissions = access.compile_stored(&state.acl, &token).ok()?;
            let mut lacking = rule::parse(&findings.map(|(_, rule)| rule).join("\n")).ok()?.rules;
            let is_incomplete = is_full || lacking.len() >= MAX_FINDINGS_PER_TOKEN;
            // Once a rule decides, the default policy no longer matters.
            lacking.retain(|it| permissions.deciding_rule(it.permission()).is_none());
            let mut lines: Vec<_> = suggest_rules(&lacking).iter().map(Rule::to_string).collect();
            if is_incomplete {
                lines.push(INCOMPLETE_NOTE.to_owned());
            }
            (!lines.is_empty()).then(|| Suggestion {
                accessor: token.accessor,
                description: token.description,
                rules: lines.join("\n") + "\n",
            })
        });
        Ok(suggestions.collect())
    }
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

/// Reports what this agent records. Never returns.
pub(super) async fn report_findings(api: Api) {
    loop {
        tokio::time::sleep(DRY_RUN_REPORT_INTERVAL).await;
        for (token, rules) in api.access().dry_run.take() {
            let (context, report) =
                (RequestContext::with_token(token), Report(Vec::from_iter(rules)));
            // A failed report is not repeated: the next use of the permission records it again.
            if !api.may_reach_consul(&context)
                && let Err(error) = api.write(&context, report).await
            {
                tracing::debug!("failed to report findings of the dry run: {error}");
            }
        }
    }
}
