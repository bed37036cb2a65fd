//! The flags of tokens, and the commands in which tokens differ from other objects.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use herald_acl::response::ExpandedToken;
use herald_http_client::{Method, encode};

use super::client::AclFlags;
use super::fields::{NoFlag, load_secret, set};
use super::format::{OutputFlags, print_as};
use super::grants::{self, GrantFlags, GrantList};
use super::kind::{Kind, TOKEN, decode};
use super::layout::Layout;
use super::objects::{Fields, Selector, key};
use crate::cli::text::escape;

#[derive(clap::Args)]
pub(super) struct ByAccessor {
    /// Accessor ID of the token, a unique prefix of it, or `anonymous`.
    #[arg(long, value_name = "id")]
    accessor_id: Option<String>,
    /// Deprecated name of -accessor-id.
    #[arg(long, value_name = "id", hide = true)]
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
    fn grant_lists(&self) -> Result<Vec<GrantList>> {
        let mut lists = self.grants.lists()?;
        lists.push(grants::links("Roles", &self.role_id, &self.role_name));
        Ok(lists)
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
    set(&mut token, &[("Description", &options.common.description)]);
    for list in options.common.grant_lists()? {
        list.replace_in(&mut token);
    }

    // A token without grants is useful during a dry run, in which agents record the permissions
    // that it lacks. Such a token needs a description to tell it from the others.
    let has_description =
        options.common.description.as_ref().is_some_and(|description| !description.is_empty());
    ensure!(
        grants::has_any(&token) || has_description,
        "Cannot create a token without specifying -policy-name, -policy-id, -role-name, -role-id, \
         -service-identity, -node-identity, or -templated-policy at least once; a token \
         without permissions needs a -description"
    );

    set(&mut token, &[("AccessorID", &options.accessor), ("ExpirationTTL", &options.expires_ttl)]);
    if let Some(argument) = &options.secret {
        token["SecretID"] = load_secret(argument)?.into();
    }

    let client = options.acl.client()?;
    let created = client.put(TOKEN.path, token).context("Failed to create new token")?;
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
    #[arg(long, num_args = 0..=1, default_value_t = false, hide = true)]
    merge_policies: bool,
    /// Deprecated: makes -role-id and -role-name add to the token's roles.
    #[arg(long, num_args = 0..=1, default_value_t = false, hide = true)]
    merge_roles: bool,
    /// Deprecated: makes -service-identity add to the token's service identities.
    #[arg(long, num_args = 0..=1, default_value_t = false, hide = true)]
    merge_service_identities: bool,
    /// Deprecated: makes -node-identity add to the token's node identities.
    #[arg(long, num_args = 0..=1, default_value_t = false, hide = true)]
    merge_node_identities: bool,
}

impl Token {
    /// Returns whether the deprecated `-merge-*` flag for the list named `field` is set.
    fn merges(&self, field: &str) -> bool {
        match field {
            "Policies" => self.merge_policies,
            "Roles" => self.merge_roles,
            "ServiceIdentities" => self.merge_service_identities,
            "NodeIdentities" => self.merge_node_identities,
            _ => false,
        }
    }
}

impl Fields for Token {
    const KIND: Kind = TOKEN;
    type Id = ByAccessor;
    type Name = NoFlag;

    fn apply(&self, token: &mut Value) -> Result<()> {
        set(token, &[("Description", &self.common.description)]);
        for list in self.common.grant_lists()? {
            if self.merges(list.field) {
                list.append_to(token);
            } else {
                list.replace_in(token);
            }
        }

        let var = self.common.grants.var.as_deref();
        let appended = [
            grants::links("Policies", &self.append_policy_id, &self.append_policy_name),
            grants::links("Roles", &self.append_role_id, &self.append_role_name),
            grants::services(&self.append_service_identity),
            grants::nodes(&self.append_node_identity)?,
            grants::templated(&self.append_templated_policy, var)?,
        ];
        for list in appended {
            list.append_to(token);
        }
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
    let client = options.acl.client()?;
    let token = if options.own {
        client.get("token/self").context("Error reading the token")?
    } else {
        // A token cannot be selected by name.
        let key = key::<Token>(&options.id, None)?;
        client.find(&TOKEN, key)?.with_context(|| format!("No such token with {key}"))?
    };
    if !options.expanded {
        return options.output.print(&TOKEN, &token);
    }

    // Read the token again by its accessor ID, because `token/self` cannot be expanded.
    let path = format!("token/{}", encode(&TOKEN.layout(&token)?.id));
    let response = client
        .with_parameters(vec!["expanded=true".to_owned()])
        .get(&path)
        .context("Error reading the token")?;
    print_as(options.output.format, &response, || {
        let expanded: ExpandedToken = decode(&response)?;
        Ok(describe_expanded(&options.output, &expanded))
    })
}

/// Formats a token, followed by its roles, its policies and the default policy.
fn describe_expanded(output: &OutputFlags, expanded: &ExpandedToken) -> String {
    let mut sections = vec![output.describe(&Layout::from(&expanded.token))];
    for role in &expanded.roles {
        let text = output.describe(&Layout::from(role));
        sections.push(format!("=== Role ===\n{}\n", text.trim()));
    }
    for policy in &expanded.policies {
        let text = output.describe(&Layout::from(policy));
        sections.push(format!("=== Policy ===\n{}\n", text.trim()));
    }
    sections.push(format!("Default Policy: {}", escape(&expanded.default_policy)));
    sections.join("\n")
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
    let prefix = options.id.value().context("Must specify the -accessor-id parameter")?;
    let path = format!("token/{}/clone", client.complete_id(&TOKEN, prefix)?);
    let body = json!({"Description": options.description});
    let token = client.send(Method::PUT, &path, &body).context("Error cloning token")?;
    options.output.print(&TOKEN, &token)
}
