//! The flags of tokens, and the commands in which tokens differ from other objects.

use anyhow::{Context, Result, ensure};
use itertools::{Itertools as _, chain};
use serde_json::{Value, json};

use herald_http_client::Method;

use super::client::AclFlags;
use super::fields::{NoFlag, load_secret, set};
use super::format::{OutputFlags, items, text};
use super::grants::{self, GrantFlags};
use super::kind::{Kind, POLICY, ROLE, TOKEN};
use super::objects::{Fields, Selector, key};

#[derive(clap::Args)]
pub(super) struct ByAccessor {
    /// Accessor ID of the token, a unique prefix of it, or `anonymous`.
    #[arg(long, value_name = "id")]
    accessor_id: Option<String>,
    /// Deprecated name of -accessor-id.
    #[arg(long, value_name = "id")]
    id: Option<String>,
}

impl Selector for ByAccessor {
    const FLAG: Option<&'static str> = Some("-accessor-id");

    fn value(&self) -> Option<&str> {
        if self.id.is_some() {
            eprintln!("The -id parameter is deprecated. Use -accessor-id instead.");
        }
        self.accessor_id.as_deref().or(self.id.as_deref())
    }
}

/// The flags that `create` and `update` share.
#[derive(clap::Args)]
struct CommonFlags {
    /// Description of the token.
    #[arg(long, value_name = "text")]
    description: Option<String>,
    #[command(flatten)]
    grants: GrantFlags,
    /// Role to grant, by ID or a unique prefix of it; may be repeated.
    #[arg(long, value_name = "id")]
    role_id: Vec<String>,
    /// Role to grant, by name; may be repeated.
    #[arg(long, value_name = "name")]
    role_name: Vec<String>,
}

impl CommonFlags {
    fn apply(&self, token: &mut Value, appends: impl Fn(&str) -> bool) -> Result<()> {
        set(token, &[("Description", &self.description)]);
        let mut lists = self.grants.lists()?;
        lists.push(grants::links("Roles", &self.role_id, &self.role_name));
        grants::apply(token, lists, appends);
        Ok(())
    }
}

/// Creates a new token, and prints it with its secret.
#[derive(clap::Parser)]
pub(super) struct NewToken {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    output: OutputFlags,
    #[command(flatten)]
    common: CommonFlags,
    /// Accessor ID of the token, a UUID. Default: a random one.
    #[arg(long, value_name = "id")]
    accessor: Option<String>,
    /// Secret of the token, a UUID: the text, @file, or - for standard input. Default: a random
    /// one.
    #[arg(long, value_name = "secret")]
    secret: Option<String>,
    /// Make the token valid only in this datacenter.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    local: bool,
    /// Lifetime of the token, at least `1m`. Default: unlimited.
    #[arg(long, value_name = "duration")]
    expires_ttl: Option<String>,
}

pub(super) fn create(options: &NewToken) -> Result<()> {
    let mut token = json!({"Local": options.local});
    options.common.apply(&mut token, |_| false)?;
    ensure!(
        // During a dry run, a token is useful without grants, but only if it can be told apart.
        grants::has_any(&token) || token["Description"].as_str().is_some_and(|it| !it.is_empty()),
        "Cannot create a token without specifying -policy-name, -policy-id, -role-name, -role-id, \
         -service-identity, -node-identity, or -templated-policy at least once; a token \
         without permissions needs a -description"
    );
    let secret = options.secret.as_deref().map(load_secret).transpose()?;
    let fields = [
        ("AccessorID", &options.accessor),
        ("SecretID", &secret),
        ("ExpirationTTL", &options.expires_ttl),
    ];
    set(&mut token, &fields);
    let created = options.acl.client()?.put(TOKEN.path, token);
    let created = created.context("Failed to create new token")?;
    options.output.print(&TOKEN, &created)
}

/// The flags of an update. A flag such as `-policy-name` replaces the token's list of that type.
#[derive(clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct Token {
    #[command(flatten)]
    common: CommonFlags,
    /// Like -policy-id, which replaces the token's policies, but adds to them.
    #[arg(long, value_name = "id")]
    append_policy_id: Vec<String>,
    /// Like -policy-name, which replaces the token's policies, but adds to them.
    #[arg(long, value_name = "name")]
    append_policy_name: Vec<String>,
    /// Like -role-id, which replaces the token's roles, but adds to them.
    #[arg(long, value_name = "id")]
    append_role_id: Vec<String>,
    /// Like -role-name, which replaces the token's roles, but adds to them.
    #[arg(long, value_name = "name")]
    append_role_name: Vec<String>,
    /// Like -service-identity, which replaces the token's service identities, but adds to them.
    #[arg(long, value_name = "service")]
    append_service_identity: Vec<String>,
    /// Like -node-identity, which replaces the token's node identities, but adds to them.
    #[arg(long, value_name = "node:datacenter")]
    append_node_identity: Vec<String>,
    /// Like -templated-policy, which replaces the token's templated policies, but adds to them.
    #[arg(long, value_name = "name")]
    append_templated_policy: Vec<String>,
    /// Deprecated: makes -policy-id and -policy-name add to the token's policies.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    merge_policies: bool,
    /// Deprecated: makes -role-id and -role-name add to the token's roles.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    merge_roles: bool,
    /// Deprecated: makes -service-identity add to the token's service identities.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    merge_service_identities: bool,
    /// Deprecated: makes -node-identity add to the token's node identities.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    merge_node_identities: bool,
}

impl Fields for Token {
    const KIND: Kind = TOKEN;
    type Id = ByAccessor;
    type Name = NoFlag;

    fn apply(&self, token: &mut Value) -> Result<()> {
        self.common.apply(token, |list| match list {
            "Policies" => self.merge_policies,
            "Roles" => self.merge_roles,
            "ServiceIdentities" => self.merge_service_identities,
            "NodeIdentities" => self.merge_node_identities,
            _ => false,
        })?;
        let var = self.common.grants.var.as_deref();
        let appended = vec![
            grants::links("Policies", &self.append_policy_id, &self.append_policy_name),
            grants::links("Roles", &self.append_role_id, &self.append_role_name),
            grants::services(&self.append_service_identity),
            grants::nodes(&self.append_node_identity)?,
            grants::templated(&self.append_templated_policy, var)?,
        ];
        grants::apply(token, appended, |_| true);
        Ok(())
    }
}

/// Prints a token. Its secret is hidden from other tokens unless they have `acl:write`.
#[derive(clap::Parser)]
pub(super) struct ReadOptions {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    output: OutputFlags,
    #[command(flatten)]
    id: ByAccessor,
    /// Print the token that this command uses. This needs no permission.
    #[arg(long = "self", num_args = 0..=1, default_value_t = false)]
    #[arg(conflicts_with_all = ["accessor_id", "id"])]
    own: bool,
    /// Also print the token's roles, and the rules of all its policies and identities. This needs
    /// `acl:read`.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    expanded: bool,
}

pub(super) fn read(options: &ReadOptions) -> Result<()> {
    let (client, output) = (options.acl.client()?, &options.output);
    let token = if options.own {
        let token = client.get("token/self");
        token.context("Error reading the token")?
    } else {
        let key = key::<Token>(&options.id, None)?;
        let token = client.find(&TOKEN, key)?;
        token.with_context(|| format!("No such token with {key}"))?
    };
    if !options.expanded {
        return output.print(&TOKEN, &token);
    }
    // `token/self` cannot be expanded, so this is always a second read.
    let client = client.with_parameters(vec!["expanded=true".to_owned()]);
    let token = client.get(&format!("token/{}", text(&token[TOKEN.id])));
    let token = token.context("Error reading the token")?;
    output.format.print(&token, || {
        let sections = |title: &'static str, kind: Kind, list: &str| {
            let describe = |it| format!("=== {title} ===\n{}\n", output.describe(&kind, it).trim());
            items(&token[list]).iter().map(describe).collect_vec()
        };
        let roles = sections("Role", ROLE, "ExpandedRoles");
        let policies = sections("Policy", POLICY, "ExpandedPolicies");
        let default = format!("Default Policy: {}", text(&token["AgentACLDefaultPolicy"]));
        chain!([output.describe(&TOKEN, &token)], roles, policies, [default]).join("\n")
    })
}

/// Creates a token with the policies, roles, identities and expiration time of another, and prints
/// it with its secret.
#[derive(clap::Parser)]
pub(super) struct CloneOptions {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    output: OutputFlags,
    #[command(flatten)]
    id: ByAccessor,
    /// Description of the new token. Default: that of the original.
    #[arg(long, value_name = "text", default_value = "")]
    description: String,
}

pub(super) fn clone(options: &CloneOptions) -> Result<()> {
    let client = options.acl.client()?;
    let prefix = options.id.value();
    let prefix = prefix.context("Must specify the -accessor-id parameter")?;
    let path = format!("token/{}/clone", client.complete_id(&TOKEN, prefix)?);
    let body = json!({"Description": options.description});
    let token = client.send(Method::PUT, &path, &body);
    let token = token.context("Error cloning token")?;
    options.output.print(&TOKEN, &token)
}
