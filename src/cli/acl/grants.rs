//! The flags that grant policies, roles and identities to a token or a role.

use anyhow::{Result, bail, ensure};
use itertools::chain;
use serde_json::{Value, json};

use super::format::items;

/// The name of a list in a token or a role, and entries for it.
pub(super) type GrantList = (&'static str, Vec<Value>);

#[derive(clap::Args)]
pub(super) struct GrantFlags {
    /// Policy to grant, by ID or a unique prefix of it; may be repeated.
    #[arg(long, value_name = "id")]
    policy_id: Vec<String>,
    /// Policy to grant, by name; may be repeated.
    #[arg(long, value_name = "name")]
    policy_name: Vec<String>,
    /// Service identity to grant, as `web` or `web:dc1,dc2`; may be repeated.
    #[arg(long, value_name = "service")]
    service_identity: Vec<String>,
    /// Node identity to grant, as `node:datacenter`; may be repeated.
    #[arg(long, value_name = "node:datacenter")]
    node_identity: Vec<String>,
    /// Templated policy to grant, such as `builtin/dns`; may be repeated.
    #[arg(long, value_name = "name")]
    templated_policy: Vec<String>,
    /// Variable of the templated policies, as `name:web`.
    #[arg(long, value_name = "name:value")]
    pub(super) var: Option<String>,
}

impl GrantFlags {
    pub(super) fn lists(&self) -> Result<Vec<GrantList>> {
        Ok(vec![
            links("Policies", &self.policy_id, &self.policy_name),
            services(&self.service_identity),
            nodes(&self.node_identity)?,
            templated(&self.templated_policy, self.var.as_deref())?,
        ])
    }
}

/// Stores the lists that are not empty in `object`. Each replaces the old list, unless `appends`
/// returns `true` for its name.
pub(super) fn apply(object: &mut Value, lists: Vec<GrantList>, appends: impl Fn(&str) -> bool) {
    for (name, new) in lists.into_iter().filter(|(_, new)| !new.is_empty()) {
        // The server would merge two identities of one service, so the datacenters of an identity
        // could never be narrowed. It removes all other duplicates.
        let is_replaced = |old: &Value| {
            let service = old.get("ServiceName");
            service.is_some() && new.iter().any(|it| it.get("ServiceName") == service)
        };
        let old = items(&object[name]).iter();
        let old = old.filter(|it| appends(name) && !is_replaced(it));
        object[name] = chain(old, &new).cloned().collect();
    }
}

/// Returns whether a token or a role that was built from flags is granted anything.
pub(super) fn has_any(object: &Value) -> bool {
    (object.as_object()).is_some_and(|fields| fields.values().any(Value::is_array))
}

pub(super) fn links(list: &'static str, ids: &[String], names: &[String]) -> GrantList {
    let by_id = ids.iter().map(|id| json!({"ID": id}));
    let by_name = names.iter().map(|name| json!({"Name": name}));
    (list, chain(by_id, by_name).collect())
}

pub(super) fn services(flags: &[String]) -> GrantList {
    let parse = |flag: &String| match flag.split_once(':') {
        Some((name, datacenters)) => {
            json!({"ServiceName": name, "Datacenters": datacenters.split(',').collect::<Vec<_>>()})
        }
        None => json!({"ServiceName": flag}),
    };
    ("ServiceIdentities", flags.iter().map(parse).collect())
}

pub(super) fn nodes(flags: &[String]) -> Result<GrantList> {
    let parse = |flag: &String| match flag.split_once(':') {
        Some((name, datacenter)) => Ok(json!({"NodeName": name, "Datacenter": datacenter})),
        None => bail!("Malformed node identity {flag:?}: expected node:datacenter"),
    };
    let identities = flags.iter().map(parse).collect::<Result<_>>()?;
    Ok(("NodeIdentities", identities))
}

pub(super) fn templated(names: &[String], var: Option<&str>) -> Result<GrantList> {
    let variables = variables(var)?;
    let policy = |name| json!({"TemplateName": name, "TemplateVariables": variables});
    Ok(("TemplatedPolicies", names.iter().map(policy).collect()))
}

/// Converts the value of `-var` to the variables of a template, which are null without it.
pub(super) fn variables(var: Option<&str>) -> Result<Value> {
    let Some(var) = var else {
        return Ok(Value::Null);
    };
    let (name, value) = var.split_once(':').unwrap_or_default();
    ensure!(
        name.eq_ignore_ascii_case("name"),
        "Malformed -var {var:?}: expected name:value, such as name:web"
    );
    Ok(json!({"Name": value}))
}
