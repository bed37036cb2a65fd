//! Policies, which hold rules, and roles, which bundle policies and identities.

use itertools::Itertools as _;
use strum::VariantArray as _;

use herald_base::document::Fields;
use herald_store::acl::{self as store, Acl, Kind};
use herald_wire::record;

use super::grants::{self, Link, NodeIdentity, ServiceIdentity, TemplatedPolicy};
use super::value::ContentHash;
use super::{Object, is_builtin, require_unique_name, skip_versions, validate_name};
use crate::permission::{Access, Resource};
use crate::rule::{self, MAX_RULES_BYTES, Rule};

/// The ID of the built-in policy `global-management`.
pub const MANAGEMENT_POLICY_ID: &str = "00000000-0000-0000-0000-000000000001";
const READ_ONLY_POLICY_ID: &str = "00000000-0000-0000-0000-000000000002";

record! {
    /// A named set of rules, which apply in the listed datacenters or else in all. Lists omit
    /// `Rules`.
    Policy {
        "ID" id: String,
        "Name" name: String,
        "Description" description: String,
        "Rules" rules: Option<String> => omit_zero,
        "Datacenters" datacenters: Vec<String> => omit_zero,
        "Hash" hash: ContentHash,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }

    /// A named set of policies and identities.
    Role {
        "ID" id: String,
        "Name" name: String,
        "Description" description: String,
        "Policies" policies: Vec<Link> => omit_zero,
        "ServiceIdentities" services: Vec<ServiceIdentity> => omit_zero,
        "NodeIdentities" nodes: Vec<NodeIdentity> => omit_zero,
        "TemplatedPolicies" templated: Vec<TemplatedPolicy> [rpc_omit_zero] => omit_zero,
        "Hash" hash: ContentHash,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }
}

impl Policy {
    /// Returns the two policies that always exist.
    pub(super) fn builtins() -> [Self; 2] {
        let policy = |id: &str, name: &str, description: &str, access| {
            let name_prefix = Box::<str>::default;
            let rule = |&resource| Rule { resource, is_prefix: true, name: name_prefix(), access };
            Self {
                id: id.to_owned(),
                name: name.to_owned(),
                description: description.to_owned(),
                rules: Some(Resource::VARIANTS.iter().map(rule).join("\n")),
                ..Self::default()
            }
        };
        [
            policy(
                MANAGEMENT_POLICY_ID,
                "global-management",
                "Grants unlimited access",
                Access::Write,
            ),
            policy(
                READ_ONLY_POLICY_ID,
                "builtin/global-read-only",
                "Grants read access to everything",
                Access::Read,
            ),
        ]
    }
}

impl Object for Policy {
    const KIND: Kind = Kind::Policy;

    fn from_fields(fields: &mut Fields<'_>) -> Self {
        skip_versions(fields);
        Self {
            id: fields.get("ID"),
            name: fields.get("Name"),
            description: fields.get("Description"),
            rules: Some(fields.get("Rules")),
            datacenters: fields.get("Datacenters"),
            ..Self::default()
        }
    }

    fn id(&self) -> &str {
        &self.id
    }

    fn set_id(&mut self, id: String) {
        self.id = id;
    }

    fn versions(&mut self) -> (&mut u64, &mut u64, &mut ContentHash) {
        (&mut self.create_index, &mut self.modify_index, &mut self.hash)
    }

    fn prepare(&mut self, old: Option<&Self>, acl: &Acl) -> Result<(), String> {
        validate_name(&self.name, 128, 1)?;
        if self.name.starts_with("builtin/") && old.is_none_or(|old| old.name != self.name) {
            return Err("invalid Name. Names that start with builtin/ are reserved".to_owned());
        }
        require_unique_name(acl, Self::KIND, &self.id, &self.name)?;
        grants::validate_datacenters(&self.datacenters)?;
        let text = self.rules.get_or_insert_default();
        let is_changed =
            |old: &Self| old.rules.as_ref() != Some(text) || !self.datacenters.is_empty();
        if is_builtin(&self.id) && old.is_some_and(is_changed) {
            return Err("Changing the Rules or Datacenters of a built-in policy is not permitted"
                .to_owned());
        }
        if text.len() > MAX_RULES_BYTES {
            return Err(format!(
                "Rules has {} bytes, at most {MAX_RULES_BYTES} are allowed",
                text.len()
            ));
        }
        let failed = |problem| format!("Failed to parse ACL rules: {problem}");
        let parsed = rule::parse(text).map_err(failed)?;
        if let Some(problem) = parsed.unknown.into_iter().next() {
            return Err(failed(problem));
        }
        if !parsed.ignored.is_empty() {
            let (policy, ignored) = (&self.name, parsed.ignored.iter().unique().join(", "));
            tracing::warn!(%policy, "rules for these resources have no effect: {ignored}");
        }
        Ok(())
    }

    fn keys(&self) -> store::Object {
        named(&self.name)
    }

    fn summarize(&mut self) {
        self.rules = None;
    }
}

impl Object for Role {
    const KIND: Kind = Kind::Role;

    fn from_fields(fields: &mut Fields<'_>) -> Self {
        skip_versions(fields);
        Self {
            id: fields.get("ID"),
            name: fields.get("Name"),
            description: fields.get("Description"),
            policies: fields.get("Policies"),
            services: fields.get("ServiceIdentities"),
            nodes: fields.get("NodeIdentities"),
            templated: fields.get("TemplatedPolicies"),
            ..Self::default()
        }
    }

    fn id(&self) -> &str {
        &self.id
    }

    fn set_id(&mut self, id: String) {
        self.id = id;
    }

    fn versions(&mut self) -> (&mut u64, &mut u64, &mut ContentHash) {
        (&mut self.create_index, &mut self.modify_index, &mut self.hash)
    }

    fn prepare(&mut self, _: Option<&Self>, acl: &Acl) -> Result<(), String> {
        validate_name(&self.name, 256, 0)?;
        require_unique_name(acl, Self::KIND, &self.id, &self.name)?;
        grants::prepare_links(&mut self.policies, Kind::Policy, acl)?;
        grants::prepare_identities(&mut self.services, &mut self.nodes, &mut self.templated)
    }

    fn keys(&self) -> store::Object {
        named(&self.name)
    }

    fn name_links(&mut self, acl: &Acl) {
        grants::name_links(&mut self.policies, Kind::Policy, acl);
    }
}

fn named(name: &str) -> store::Object {
    store::Object { name: name.to_ascii_lowercase().into(), ..store::Object::default() }
}
