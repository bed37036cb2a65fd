//! Policies, which hold rules, and roles, which bundle policies and identities.

use itertools::Itertools as _;
use strum::VariantArray as _;

use herald_document::{Fields, Problem};
use herald_store::acl::{self as store, Acl, Kind};
use herald_types::DatacenterError;
use herald_wire::record;

use super::grants::{
    self, IdentityError, Link, LinkError, NodeIdentity, ServiceIdentity, TemplatedPolicy,
};
use super::value::ContentHash;
use super::{
    NameError, Object, Slash, VersionFields, is_builtin, require_unique_name, skip_versions,
    validate_name,
};
use crate::permission::{Access, Resource};
use crate::rule::{MAX_RULES_BYTES, Rule, RuleParser};

/// The ID of the built-in policy `global-management`.
pub const MANAGEMENT_POLICY_ID: &str = "00000000-0000-0000-0000-000000000001";
const READ_ONLY_POLICY_ID: &str = "00000000-0000-0000-0000-000000000002";

const MAX_POLICY_NAME_BYTES: usize = 128;
const MAX_ROLE_NAME_BYTES: usize = 256;

record! {
    /// A named set of rules, which apply in the listed datacenters or else in all. Lists omit
    /// `Rules`.
    Policy: Deserialize {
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
    Role: Deserialize {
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

/// Why a policy cannot be written.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// The name is invalid or taken.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The name is one that only a built-in policy may have.
    #[error("invalid Name. Names that start with builtin/ are reserved")]
    ReservedName,
    /// The name of a datacenter is invalid.
    #[error(transparent)]
    Datacenter(#[from] DatacenterError),
    /// The write would change what a built-in policy grants.
    #[error("Changing the Rules or Datacenters of a built-in policy is not permitted")]
    BuiltinChanged,
    /// The rules have this many bytes, which is too many.
    #[error("Rules has {0} bytes, at most {MAX_RULES_BYTES} are allowed")]
    RulesTooLarge(usize),
    /// The rules cannot be parsed, or name an unknown resource.
    #[error("Failed to parse ACL rules: {0}")]
    Rules(Problem),
}

/// Why a role cannot be written.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RoleError {
    /// The name is invalid or taken.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A linked policy does not exist.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// An identity or a templated policy is invalid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl Policy {
    /// Returns the two policies that always exist.
    pub(super) fn builtins() -> [Self; 2] {
        let management = Self {
            id: MANAGEMENT_POLICY_ID.to_owned(),
            name: "global-management".to_owned(),
            description: "Grants unlimited access".to_owned(),
            rules: Some(rules_for_everything(Access::Write)),
            ..Self::default()
        };
        let read_only = Self {
            id: READ_ONLY_POLICY_ID.to_owned(),
            name: "builtin/global-read-only".to_owned(),
            description: "Grants read access to everything".to_owned(),
            rules: Some(rules_for_everything(Access::Read)),
            ..Self::default()
        };
        [management, read_only]
    }
}

impl Object for Policy {
    const KIND: Kind = Kind::Policy;
    type PrepareError = PolicyError;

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

    fn versions(&mut self) -> VersionFields<'_> {
        VersionFields {
            create_index: &mut self.create_index,
            modify_index: &mut self.modify_index,
            hash: &mut self.hash,
        }
    }

    fn prepare(&mut self, old: Option<&Self>, acl: &Acl) -> Result<(), PolicyError> {
        validate_name(&self.name, MAX_POLICY_NAME_BYTES, Slash::AllowedOnce)?;
        // The built-in read-only policy has the reserved prefix, and may keep its name.
        let has_new_name = old.is_none_or(|old| old.name != self.name);
        if has_new_name && self.name.starts_with("builtin/") {
            return Err(PolicyError::ReservedName);
        }
        require_unique_name(acl, Self::KIND, &self.id, &self.name)?;
        grants::validate_datacenters(&self.datacenters)?;

        let text: &str = self.rules.get_or_insert_default();
        if is_builtin(&self.id)
            && let Some(old) = old
            && (old.rules.as_deref() != Some(text) || !self.datacenters.is_empty())
        {
            return Err(PolicyError::BuiltinChanged);
        }
        Ok(())
    }

    fn validate_rules(&self, parser: RuleParser) -> Result<(), PolicyError> {
        let text = self.rules.as_deref().unwrap_or_default();
        if text.len() > MAX_RULES_BYTES {
            return Err(PolicyError::RulesTooLarge(text.len()));
        }

        let content = parser.parse(text).map_err(PolicyError::Rules)?;
        if let Some(problem) = content.unknown.into_iter().next() {
            return Err(PolicyError::Rules(problem));
        }
        if !content.ignored.is_empty() {
            let ignored = content.ignored.iter().unique().join(", ");
            tracing::warn!(policy = %self.name, "rules for these resources have no effect: {ignored}");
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
    type PrepareError = RoleError;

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

    fn versions(&mut self) -> VersionFields<'_> {
        VersionFields {
            create_index: &mut self.create_index,
            modify_index: &mut self.modify_index,
            hash: &mut self.hash,
        }
    }

    fn prepare(&mut self, _: Option<&Self>, acl: &Acl) -> Result<(), RoleError> {
        validate_name(&self.name, MAX_ROLE_NAME_BYTES, Slash::Forbidden)?;
        require_unique_name(acl, Self::KIND, &self.id, &self.name)?;
        grants::prepare_links(&mut self.policies, Kind::Policy, acl)?;
        grants::prepare_identities(&mut self.services, &mut self.nodes, &mut self.templated)?;
        Ok(())
    }

    fn keys(&self) -> store::Object {
        named(&self.name)
    }

    fn name_links(&mut self, acl: &Acl) {
        grants::name_links(&mut self.policies, Kind::Policy, acl);
    }
}

/// Returns the text of rules that grant `access` to every name of every resource.
fn rules_for_everything(access: Access) -> String {
    Resource::VARIANTS
        .iter()
        .map(|&resource| Rule { resource, is_prefix: true, name: Box::default(), access })
        .join("\n")
}

/// Returns the keys of an object that the store also finds by `name`, ignoring case.
fn named(name: &str) -> store::Object {
    store::Object { name: name.to_ascii_lowercase().into(), ..store::Object::default() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{
        Objects, RULE_PARSER, assert_error, links, parse, policy, read, role, try_read,
    };

    /// Validates a new policy, as a server does.
    fn validate(mut policy: Policy) -> Result<(), PolicyError> {
        policy.prepare(None, &Acl::default())?;
        policy.validate_rules(RULE_PARSER)
    }

    #[test]
    fn policy_that_was_read_can_be_sent_back() {
        let body = json!({
            "ID": "p-id", "Name": "p", "Description": "d", "Rules": "# none",
            "Datacenters": ["dc1"], "Hash": "", "CreateIndex": 0, "ModifyIndex": 0,
        });
        assert_eq!(json!(read::<Policy>(&body)), body);
        assert!(try_read::<Policy>(&json!({"Namespace": "team"})).is_err());
    }

    #[test]
    fn invalid_policy_is_refused() {
        for (invalid, expected) in [
            (policy(&"p".repeat(129), ""), "must not exceed 128"),
            (policy("builtin/mine", ""), "are reserved"),
            (policy("p", "key {"), "Failed to parse ACL rules"),
            (policy("p", r#"keys "a" { policy = "read" }"#), "unknown resource"),
            (Policy { datacenters: vec!["a b".to_owned()], ..policy("p", "") }, "atacenter"),
        ] {
            assert_error(validate(invalid), expected);
        }
        validate(policy("team/p", r#"mesh = "read""#)).unwrap();
    }

    #[test]
    fn rules_have_at_most_256_kib() {
        validate(policy("p", &" ".repeat(262_144))).unwrap();
        assert_error(validate(policy("p", &" ".repeat(262_145))), "has 262145 bytes");
    }

    #[test]
    fn name_is_unique_within_a_kind_in_any_case() {
        let mut objects = Objects::empty();
        let old = policy("web", "");
        objects.put(old.clone());
        objects.put(role("ops", &[]));
        let acl = &objects.acl;
        policy("web", "# changed").prepare(Some(&old), acl).unwrap();
        role("web", &[]).prepare(None, acl).unwrap();
        assert_error(policy("WEB", "").prepare(None, acl), r#"Policy with Name "WEB" already"#);
        assert_error(role("Ops", &[]).prepare(None, acl), r#"Role with Name "Ops" already"#);
    }

    #[test]
    fn builtin_policies_have_the_ids_and_names_of_consul() {
        let [management, read_only] = Policy::builtins();
        assert_eq!(management.id, "00000000-0000-0000-0000-000000000001");
        assert_eq!(management.name, "global-management");
        assert_eq!(read_only.id, "00000000-0000-0000-0000-000000000002");
        assert_eq!(read_only.name, "builtin/global-read-only");
    }

    #[test]
    fn builtin_policies_cover_every_resource() {
        for (builtin, access) in Policy::builtins().into_iter().zip([Access::Write, Access::Read]) {
            assert!(!builtin.description.is_empty());
            let rules = parse(&builtin.rules.unwrap()).unwrap().rules;
            let granted: Vec<_> = rules.iter().map(Rule::permission).collect();
            let all = |resource: &Resource| resource.access(access, "").for_tree();
            assert_eq!(granted, Resource::VARIANTS.iter().map(all).collect::<Vec<_>>());
        }
    }

    #[test]
    fn builtin_policy_may_be_renamed_but_grants_the_same() {
        let [_, old] = Policy::builtins();
        let update = |mut new: Policy| new.prepare(Some(&old), &Acl::default());
        assert_eq!(old.name, "builtin/global-read-only");
        update(old.clone()).unwrap();
        update(Policy { name: "readers".to_owned(), ..old.clone() }).unwrap();
        let reserved = Policy { name: "builtin/x".to_owned(), ..old.clone() };
        assert_eq!(update(reserved), Err(PolicyError::ReservedName));
        let emptied = Policy { rules: None, ..old.clone() };
        assert_eq!(update(emptied), Err(PolicyError::BuiltinChanged));
        let limited = Policy { datacenters: vec!["dc1".to_owned()], ..old.clone() };
        assert_error(update(limited), "not permitted");
    }

    #[test]
    fn list_omits_the_rules() {
        let mut listed = policy("p", "# long");
        listed.summarize();
        assert_eq!(listed.rules, None);
    }

    #[test]
    fn role_needs_a_name_without_slashes_and_existing_policies() {
        let mut objects = Objects::empty();
        objects.put(policy("p", ""));
        let body =
            json!({"ID": "r-id", "Name": "r", "Description": "d", "Policies": [{"Name": "p"}]});
        let mut written: Role = read(&body);
        written.prepare(None, &objects.acl).unwrap();
        assert_eq!(written, Role { description: "d".to_owned(), ..role("r", &["p-id"]) });
        assert_error(role("a/b", &[]).prepare(None, &objects.acl), "invalid Name");
        assert_error(role("r", &["gone"]).prepare(None, &objects.acl), "No such ACL policy");
    }

    #[test]
    fn stored_role_loses_links_to_deleted_policies() {
        let mut objects = Objects::empty();
        objects.put(role("r", &["gone"]));
        let found = Role::find(&objects.acl, "r-id").unwrap();
        assert_eq!(found.policies, links(&[]));
        assert_eq!(found.create_index, 1);
    }
}
