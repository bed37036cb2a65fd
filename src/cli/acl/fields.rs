//! The flags of policies, roles, auth methods and binding rules.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::grants::{self, GrantFlags};
use super::kind::{self, Kind};
use super::objects::{Fields, Selector};
use crate::cli::data::load_data;

#[derive(clap::Args)]
pub(super) struct ById {
    /// ID, or a unique prefix of it.
    #[arg(long, value_name = "id")]
    id: Option<String>,
}

impl Selector for ById {
    const FLAG: Option<&'static str> = Some("-id");

    fn value(&self) -> Option<&str> {
        self.id.as_deref()
    }
}

#[derive(clap::Args)]
pub(super) struct ByName {
    /// Name.
    #[arg(long, value_name = "name")]
    name: Option<String>,
}

impl Selector for ByName {
    const FLAG: Option<&'static str> = Some("-name");

    fn value(&self) -> Option<&str> {
        self.name.as_deref()
    }
}

/// Takes the place of `ById` or `ByName` for a kind of object that has no ID, or no name.
#[derive(clap::Args)]
pub(super) struct NoFlag;

impl Selector for NoFlag {
    const FLAG: Option<&'static str> = None;

    fn value(&self) -> Option<&str> {
        None
    }
}

#[derive(clap::Args)]
pub(super) struct Policy {
    /// Name of the policy. An update with -id renames the policy.
    #[arg(long, value_name = "name")]
    name: Option<String>,
    /// Description of the policy.
    #[arg(long, value_name = "text")]
    description: Option<String>,
    /// Rules in HCL or JSON: the text, @file, or - for standard input.
    #[arg(long, value_name = "rules")]
    rules: Option<String>,
    /// Datacenter in which the policy applies; may be repeated. Default: all.
    #[arg(long, value_name = "name")]
    valid_datacenter: Vec<String>,
}

impl Fields for Policy {
    const KIND: Kind = kind::POLICY;
    type Id = ById;
    type Name = ByName;

    fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    fn apply(&self, object: &mut Value) -> Result<()> {
        set(object, &[("Name", &self.name), ("Description", &self.description)]);
        if let Some(argument) = &self.rules {
            object["Rules"] = load_text(argument)?.into();
        }
        if !self.valid_datacenter.is_empty() {
            object["Datacenters"] = self.valid_datacenter.clone().into();
        }
        Ok(())
    }

    fn check_new(object: &Value) -> Result<()> {
        require(object, "Name", "-name")
    }
}

#[derive(clap::Args)]
pub(super) struct Role {
    /// Name of the role. An update with -id renames the role. Policies and identities in an update
    /// are added to those of the role.
    #[arg(long, value_name = "name")]
    name: Option<String>,
    /// Description of the role.
    #[arg(long, value_name = "text")]
    description: Option<String>,
    #[command(flatten)]
    grants: GrantFlags,
}

impl Fields for Role {
    const KIND: Kind = kind::ROLE;
    type Id = ById;
    type Name = ByName;

    fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    fn apply(&self, object: &mut Value) -> Result<()> {
        set(object, &[("Name", &self.name), ("Description", &self.description)]);
        for list in self.grants.lists()? {
            list.append_to(object);
        }
        Ok(())
    }

    fn check_new(object: &Value) -> Result<()> {
        require(object, "Name", "-name")?;
        ensure!(
            grants::has_any(object),
            "Cannot create a role without specifying -policy-name, -policy-id, -service-identity, \
             -node-identity, or -templated-policy at least once"
        );
        Ok(())
    }
}

#[derive(clap::Args)]
pub(super) struct AuthMethod {
    /// Name of the auth method.
    #[arg(long, value_name = "name")]
    name: Option<String>,
    /// Type of the auth method: `jwt`. It cannot be changed.
    #[arg(long = "type", value_name = "type")]
    method_type: Option<String>,
    /// Name to show in user interfaces.
    #[arg(long, value_name = "text")]
    display_name: Option<String>,
    /// Description of the auth method.
    #[arg(long, value_name = "text")]
    description: Option<String>,
    /// Lifetime of the tokens that logins create, at least `1m`. Default: unlimited.
    #[arg(long, value_name = "duration")]
    max_token_ttl: Option<String>,
    /// Where those tokens are valid: `local` (this datacenter, the default) or `global`.
    #[arg(long, value_name = "locality")]
    token_locality: Option<String>,
    /// Configuration in JSON: the text, @file, or - for standard input.
    #[arg(long, value_name = "json")]
    config: Option<String>,
}

impl Fields for AuthMethod {
    const KIND: Kind = kind::AUTH_METHOD;
    type Id = NoFlag;
    type Name = ByName;

    fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    fn apply(&self, object: &mut Value) -> Result<()> {
        let fields = [
            ("Name", &self.name),
            ("Type", &self.method_type),
            ("DisplayName", &self.display_name),
            ("Description", &self.description),
            ("MaxTokenTTL", &self.max_token_ttl),
            ("TokenLocality", &self.token_locality),
        ];
        set(object, &fields);
        if let Some(argument) = &self.config {
            let config = load_text(argument)?;
            object["Config"] =
                serde_json::from_str(&config).context("-config is not valid JSON")?;
        }
        Ok(())
    }

    fn check_new(object: &Value) -> Result<()> {
        require(object, "Name", "-name")?;
        require(object, "Type", "-type")
    }
}

#[derive(clap::Args)]
pub(super) struct BindingRule {
    /// Auth method whose logins the rule applies to. It cannot be changed.
    #[arg(long, value_name = "name")]
    method: Option<String>,
    /// Description of the rule.
    #[arg(long, value_name = "text")]
    description: Option<String>,
    /// Filter expression that the claims must match, such as `value.team == web`. Default: all
    /// logins match.
    #[arg(long, value_name = "expression")]
    selector: Option<String>,
    /// What a login is granted: a `service` identity (the default), a `node` identity, a `role`, a
    /// `policy` or a `templated-policy`.
    #[arg(long, value_name = "type")]
    bind_type: Option<String>,
    /// Name of what is granted. It may contain mapped claims, such as `${value.team}`.
    #[arg(long, value_name = "name")]
    bind_name: Option<String>,
    /// Variable of a templated policy, as `name=web`. It may contain mapped claims.
    #[arg(long, value_name = "name=value")]
    bind_vars: Option<String>,
}

impl Fields for BindingRule {
    const KIND: Kind = kind::BINDING_RULE;
    type Id = ById;
    type Name = NoFlag;

    fn apply(&self, object: &mut Value) -> Result<()> {
        let fields = [
            ("AuthMethod", &self.method),
            ("Description", &self.description),
            ("Selector", &self.selector),
            ("BindType", &self.bind_type),
            ("BindName", &self.bind_name),
        ];
        set(object, &fields);

        if let Some(variable) = &self.bind_vars {
            let (name, value) = variable.split_once('=').unwrap_or_default();
            ensure!(
                name.eq_ignore_ascii_case("name"),
                "Malformed -bind-vars {variable:?}: expected name=value, such as name=web"
            );
            object["BindVars"] = json!({"Name": value});
        }
        if object["BindType"].is_null() {
            object["BindType"] = "service".into();
        }
        Ok(())
    }

    fn check_new(object: &Value) -> Result<()> {
        require(object, "AuthMethod", "-method")?;
        require(object, "BindName", "-bind-name")
    }
}

/// Sets each of the named fields that has a value.
pub(super) fn set(object: &mut Value, fields: &[(&str, &Option<String>)]) {
    for (name, value) in fields {
        if let Some(value) = value {
            object[name] = value.as_str().into();
        }
    }
}

/// Returns the text of an argument that may be `@file` or `-`.
fn load_text(argument: &str) -> Result<String> {
    String::from_utf8(load_data(argument)?).with_context(|| format!("{argument} is not UTF-8"))
}

/// Returns the secret in an argument that may be `@file` or `-`. Only an empty argument gives an
/// empty secret. An empty file or pipe is an error: the program that should have written the secret
/// there has failed.
pub(super) fn load_secret(argument: &str) -> Result<String> {
    // A path without `@` would itself be taken for the secret. The error message omits the
    // argument, in case it is a secret after all.
    ensure!(
        !std::path::Path::new(argument).is_file(),
        "The secret is the name of a file: put @ before it"
    );
    let secret = load_text(argument)?.trim().to_owned();
    ensure!(!secret.is_empty() || argument.is_empty(), "No secret found in {argument}");
    Ok(secret)
}

/// Fails if `object` lacks `field`, and names the `flag` that sets it.
fn require(object: &Value, field: &str, flag: &str) -> Result<()> {
    ensure!(!object[field].is_null(), "Missing required '{flag}' flag");
    Ok(())
}
