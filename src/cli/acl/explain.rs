//! `herald acl explain` and `herald acl suggest`: why a token is refused, and what it would need.

use anyhow::{Context, Result, anyhow};
use itertools::Itertools as _;
use serde_json::Value;

use herald_acl::Resource;
use herald_http_client::{HttpClient, Method, encode};

use super::client::AclFlags;
use super::format::{FormatFlag, items, text};
use super::kind::TOKEN;
use crate::cli::connection::parameter;
use crate::cli::exit::Exit;
use crate::cli::table::{row, table};
use crate::cli::{block_on, print};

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
    let arguments = options.permission_and_name.split_first();
    let (permission, name) = arguments.filter(|(_, name)| name.len() <= 1).context(
        "Expected a permission and a name, for example: herald acl explain service:read web",
    )?;
    // The server would decide about the empty name, which is hardly what was meant.
    let resource = permission.split(':').next().unwrap_or_default();
    if resource.parse().is_ok_and(Resource::is_named) && name.is_empty() && !options.prefix {
        return Err(anyhow!("{permission} needs a name, or -prefix for all names").into());
    }
    let mut parameters = parameter("name", name);
    parameters.push(format!("permission={}", encode(permission)));
    parameters.extend(options.prefix.then(|| "prefix".to_owned()));
    let client = options.acl.client()?.with_parameters(parameters);
    let decision = client.get("explain").context("Error explaining")?;
    let is_allowed = decision["Allowed"] == true;
    options.format.print(&decision, || {
        let field = |name: &str| text(&decision[name]);
        let mut rows = vec![
            row!["Decision:", if is_allowed { "allowed" } else { "denied" }],
            row!["AccessorID:", field("AccessorID")],
        ];
        if field("Rule").is_empty() {
            let default = field("DefaultPolicy");
            // Otherwise `allow` next to `denied` would look like a contradiction.
            let is_exempt = default == "allow" && !is_allowed;
            let remark = if is_exempt { ", which never grants this" } else { "" };
            rows.push(row!["Rule:", "none applies"]);
            rows.push(row!["Source:", format!("default policy {default:?}{remark}")]);
        } else {
            rows.extend([row!["Rule:", field("Rule")], row!["Source:", field("Source")]]);
        }
        table(&rows).trim_end().to_owned()
    })?;
    is_allowed.then_some(()).ok_or(Exit::Code(2))
}

/// Says on standard error which of `permissions` the client's token lacks on some names, to explain
/// an empty result. Prints nothing without ACLs, or if the agent cannot tell.
pub(in crate::cli) fn report_missing_permission(client: &HttpClient, permissions: &[&str]) {
    let is_missing = |permission: &&&str| {
        let path = format!("/v1/acl/explain?permission={permission}&prefix");
        matches!(block_on(client.get::<Value>(&path)), Ok(Ok(it)) if it["Allowed"] == false)
    };
    let missing = permissions.iter().filter(is_missing).join(" and ");
    if !missing.is_empty() {
        eprintln!(
            "ACLs may be hiding results: the token lacks {missing} on some or all names. Pass \
             another with -token-file."
        );
    }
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
        let reset = client.send(Method::DELETE, "dry-run", &Value::Null);
        reset.context("Error resetting the dry run")?;
        print("The dry run has been reset\n");
        return Ok(());
    }
    let prefix = options.accessor_id.as_deref();
    let wanted = prefix.map(|it| client.complete_id(&TOKEN, it)).transpose()?;
    let all = client.get("dry-run").context("Error reading the dry run")?;
    let is_wanted = |it: &&Value| wanted.as_ref().is_none_or(|id| it[TOKEN.id] == *id);
    let findings: Value = items(&all).iter().filter(is_wanted).cloned().collect();
    if items(&findings).is_empty() {
        eprintln!("No missing permission has been recorded.");
    }
    let describe = |finding: &Value| {
        let rules = finding["Rules"].as_str().unwrap_or_default().trim_end();
        if wanted.is_some() {
            return rules.to_owned();
        }
        let [id, description] = [TOKEN.id, "Description"].map(|it| text(&finding[it]));
        format!("{}\n{rules}", format!("# {id} {description}").trim_end())
    };
    let pretty = || items(&findings).iter().map(describe).join("\n\n");
    options.format.print(&findings, pretty)
}
