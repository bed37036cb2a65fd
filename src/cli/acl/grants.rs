//! The flags that grant policies, roles and identities to a token or a role. Such an object has one
//! list for each type of grant.

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};

use crate::cli::text::items;

/// New entries for one list of a token or a role.
pub(super) struct GrantList {
    /// The name of the list in JSON, such as `Policies`.
    pub(super) field: &'static str,
    entries: Vec<Value>,
}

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

impl GrantList {
    /// Replaces the list in `object`. Does nothing if there are no new entries.
    pub(super) fn replace_in(self, object: &mut Value) {
        if !self.entries.is_empty() {
            object[self.field] = Value::Array(self.entries);
        }
    }

    /// Adds the new entries to the list in `object`.
    pub(super) fn append_to(self, object: &mut Value) {
        if self.entries.is_empty() {
            return;
        }
        let mut merged = items(&object[self.field]).to_vec();
        // A new service identity replaces the old identity of the same service. Otherwise the
        // server would merge the two, and the datacenters of an identity could never be narrowed.
        // The server itself removes all other duplicates.
        merged.retain(|old| !self.has_same_service(old));
        merged.extend(self.entries);
        object[self.field] = Value::Array(merged);
    }

    /// Returns whether `grant` is a service identity, and a new entry is for the same service.
    fn has_same_service(&self, grant: &Value) -> bool {
        let Some(service) = grant.get("ServiceName") else {
            return false;
        };
        self.entries.iter().any(|entry| entry.get("ServiceName") == Some(service))
    }
}

/// Returns whether a token or a role that was built from flags is granted anything.
pub(super) fn has_any(object: &Value) -> bool {
    // The grants are the only lists in such an object, and `GrantList` never adds an empty list.
    object.as_object().is_some_and(|fields| fields.values().any(Value::is_array))
}

/// Builds the links to policies or roles for the list named `field`.
pub(super) fn links(field: &'static str, ids: &[String], names: &[String]) -> GrantList {
    let by_id = ids.iter().map(|id| json!({"ID": id}));
    let by_name = names.iter().map(|name| json!({"Name": name}));
    GrantList { field, entries: by_id.chain(by_name).collect() }
}

/// Parses service identities of the form `web` or `web:dc1,dc2`.
pub(super) fn services(identities: &[String]) -> GrantList {
    let mut entries = Vec::new();
    for identity in identities {
        if let Some((name, list)) = identity.split_once(':') {
            let datacenters: Vec<&str> = list.split(',').collect();
            entries.push(json!({"ServiceName": name, "Datacenters": datacenters}));
        } else {
            entries.push(json!({"ServiceName": identity}));
        }
    }
    GrantList { field: "ServiceIdentities", entries }
}

/// Parses node identities of the form `node:datacenter`.
pub(super) fn nodes(identities: &[String]) -> Result<GrantList> {
    let mut entries = Vec::new();
    for identity in identities {
        let Some((name, datacenter)) = identity.split_once(':') else {
            bail!("Malformed node identity {identity:?}: expected node:datacenter");
        };
        entries.push(json!({"NodeName": name, "Datacenter": datacenter}));
    }
    Ok(GrantList { field: "NodeIdentities", entries })
}

/// Builds the templated policies with these `names`. `var` is the value of `-var`, which they share.
pub(super) fn templated(names: &[String], var: Option<&str>) -> Result<GrantList> {
    let variables = variables(var)?;
    let entries = names
        .iter()
        .map(|name| json!({"TemplateName": name, "TemplateVariables": variables}))
        .collect();
    Ok(GrantList { field: "TemplatedPolicies", entries })
}

/// Converts the value of `-var` to the variables of a template. Returns null without `-var`.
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
