//! `herald acl explain` and `herald acl suggest`: why a token is refused, and what it would need.
//!
//! `suggest` reads the results of the dry run: while the default policy is `allow`, agents record
//! what `deny` would refuse.

use anyhow::{Context, Result, bail};
use itertools::Itertools as _;
use serde_json::Value;

use herald_acl::Resource;
use herald_acl::response::Decision;
use herald_api::methods::acl::Suggestion;
use herald_http_client::{HttpClient, Method, encode};

use super::client::AclFlags;
use super::format::print_as;
use super::kind::{TOKEN, decode};
use crate::cli::exit::Exit;
use crate::cli::output::FormatFlag;
use crate::cli::table::{row, table};
use crate::cli::text::{escape, items};
use crate::cli::{block_on, print};

/// Exit code if the token does not have the permission.
const EXIT_DENIED: u8 = 2;

/// Shows whether the token that this command uses has a permission, and which rule decides that.
/// The exit code is 0 if the token has the permission, and 2 if it does not.
#[derive(clap::Parser)]
pub(super) struct ExplainOptions {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Check the permission on every name that starts with the given name.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    prefix: bool,
    /// The permission, such as `service:read`, then the name of the resource. The resources `acl`,
    /// `keyring` and `operator` have no name.
    permission_and_name: Vec<String>,
}

pub(super) fn explain(options: &ExplainOptions) -> Result<(), Exit> {
    let parameters = options.parameters()?;
    let client = options.acl.client()?.with_parameters(parameters);
    let response = client.get("explain").context("Error explaining")?;
    let decision: Decision = decode(&response).context("Error explaining")?;

    print_as(options.format, &response, || Ok(describe_decision(&decision)))?;
    if decision.is_allowed { Ok(()) } else { Err(Exit::Code(EXIT_DENIED)) }
}

impl ExplainOptions {
    /// Validates the permission and the name, and converts them to query parameters.
    fn parameters(&self) -> Result<Vec<String>> {
        let (permission, name) = match self.permission_and_name.as_slice() {
            [permission] => (permission, None),
            [permission, name] => (permission, Some(name)),
            _ => bail!(
                "Expected a permission and a name, for example: herald acl explain service:read web"
            ),
        };
        // Without a name, the server would check the permission on the empty name, which is
        // unlikely to be what the user meant.
        let resource = permission.split(':').next().unwrap_or_default();
        let needs_name = resource.parse().is_ok_and(Resource::is_named);
        if needs_name && name.is_none() && !self.prefix {
            bail!("{permission} needs a name, or -prefix for all names");
        }

        let mut parameters = Vec::new();
        if let Some(name) = name {
            parameters.push(format!("name={}", encode(name)));
        }
        parameters.push(format!("permission={}", encode(permission)));
        if self.prefix {
            parameters.push("prefix".to_owned());
        }
        Ok(parameters)
    }
}

/// Formats a decision as a table, with the rule or the default policy that made it.
fn describe_decision(decision: &Decision) -> String {
    let verdict = if decision.is_allowed { "allowed" } else { "denied" };
    let accessor = decision.accessor.as_deref().unwrap_or_default();
    let mut rows = vec![row!["Decision:", verdict], row!["AccessorID:", accessor]];

    if decision.rule.is_empty() {
        let default_policy = &decision.default_policy;
        // Without the remark, `allow` next to `denied` would look like a contradiction.
        let is_denied_despite_allow = default_policy == "allow" && !decision.is_allowed;
        let remark = if is_denied_despite_allow { ", which never grants this" } else { "" };
        rows.push(row!["Rule:", "none applies"]);
        rows.push(row!["Source:", format!("default policy {default_policy:?}{remark}")]);
    } else {
        rows.push(row!["Rule:", decision.rule]);
        rows.push(row!["Source:", decision.source]);
    }
    table(&rows).trim_end().to_owned()
}

/// Explains an empty result: says on standard error which of `permissions` the client's token lacks
/// on at least one name. Prints nothing without ACLs, or if the agent cannot tell.
pub(in crate::cli) fn report_missing_permission(client: &HttpClient, permissions: &[&str]) {
    let missing = permissions
        .iter()
        .filter(|permission| is_denied_on_some_names(client, permission))
        .join(" and ");
    if !missing.is_empty() {
        eprintln!(
            "ACLs may be hiding results: the token lacks {missing} on some or all names. Pass \
             another with -token-file."
        );
    }
}

/// Returns whether the client's token lacks `permission` on at least one name. Returns `false` if the
/// request fails.
fn is_denied_on_some_names(client: &HttpClient, permission: &str) -> bool {
    let path = format!("/v1/acl/explain?permission={permission}&prefix");
    let Ok(Ok(decision)) = block_on(client.get::<Decision>(&path)) else {
        return false;
    };
    !decision.is_allowed
}

/// Prints, for each token, the rules that it has used without having them. Agents record these while
/// `acl.default_policy` is `allow`, and report them within 2 seconds. If nothing is printed, `deny`
/// would have refused none of the requests so far.
#[derive(clap::Parser)]
pub(super) struct SuggestOptions {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Print only the rules of this token, as input for `herald acl policy create -rules -`. Takes
    /// an accessor ID, a unique prefix of one, or `anonymous`.
    #[arg(long, value_name = "id")]
    accessor_id: Option<String>,
    /// Forget what has been recorded for all tokens, and print no rules.
    #[arg(long, num_args = 0..=1, default_value_t = false, conflicts_with = "accessor_id")]
    reset: bool,
}

pub(super) fn suggest(options: &SuggestOptions) -> Result<()> {
    let client = options.acl.client()?;
    if options.reset {
        client
            .send(Method::DELETE, "dry-run", &Value::Null)
            .context("Error resetting the dry run")?;
        print("The dry run has been reset\n");
        return Ok(());
    }

    let selected_id = match &options.accessor_id {
        Some(prefix) => Some(client.complete_id(&TOKEN, prefix)?),
        None => None,
    };
    let response = client.get("dry-run").context("Error reading the dry run")?;
    let mut findings = Vec::new();
    let mut json_findings = Vec::new();
    for json in items(&response) {
        let finding: Suggestion = decode(json).context("Error reading the dry run")?;
        if selected_id.as_ref().is_none_or(|id| finding.accessor == *id) {
            findings.push(finding);
            json_findings.push(json.clone());
        }
    }
    if findings.is_empty() {
        eprintln!("No missing permission has been recorded.");
    }

    let describe = if selected_id.is_some() { rules } else { rules_with_heading };
    let pretty = findings.iter().map(describe).join("\n\n");
    print_as(options.format, &Value::Array(json_findings), || Ok(pretty))
}

/// Returns the rules that one token has used without having them.
fn rules(finding: &Suggestion) -> String {
    finding.rules.trim_end().to_owned()
}

/// Like [`rules`], after a comment that names the token.
fn rules_with_heading(finding: &Suggestion) -> String {
    let heading = format!("# {} {}", escape(&finding.accessor), escape(&finding.description));
    format!("{}\n{}", heading.trim_end(), rules(finding))
}
