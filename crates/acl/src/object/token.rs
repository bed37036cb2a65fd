//! Tokens. Callers send a token's secret; lists, logs and people use its accessor ID.

use std::time::Duration;

use itertools::{Itertools as _, chain};

use herald_base::clock;
use herald_base::document::Fields;
use herald_store::acl::{self as store, Acl, Kind};
use herald_types::{Timestamp, duration};
use herald_wire::record;

use super::grants::{self, Link, NodeIdentity, ServiceIdentity, TemplatedPolicy};
use super::policy::{MANAGEMENT_POLICY_ID, Policy, Role};
use super::value::{ContentHash, Digest, Time};
use super::{Object, is_builtin, is_uuid, new_id, skip_versions};

pub use herald_store::acl::ANONYMOUS_ID;

/// The secret of the anonymous token.
pub const ANONYMOUS_SECRET: &str = "anonymous";
/// What a caller sees instead of a secret that it may not read.
pub const HIDDEN_SECRET: &str = "<hidden>";

/// The shortest lifetime of a token that expires.
pub(super) const MIN_TTL: Duration = Duration::from_secs(60);

/// What a read with `?expanded` adds to a token. A client may send it back.
const EXPANDED_FIELDS: [&str; 7] = [
    "ExpandedPolicies",
    "ExpandedRoles",
    "NamespaceDefaultPolicyIDs",
    "NamespaceDefaultRoleIDs",
    "AgentACLDefaultPolicy",
    "AgentACLDownPolicy",
    "ResolvedByAgent",
];

record! {
    /// A token. `ExpirationTTL`, in nanoseconds, occurs only in requests, and `Rules` only in those
    /// for Consul's old ACL system, which are rejected.
    Token {
        "AccessorID" accessor: String,
        "SecretID" secret: String,
        "Name" name: String [rpc_omit_zero] => omit_zero,
        "Description" description: String,
        "Policies" policies: Vec<Link> => omit_zero,
        "Roles" roles: Vec<Link> => omit_zero,
        "ServiceIdentities" services: Vec<ServiceIdentity> => omit_zero,
        "NodeIdentities" nodes: Vec<NodeIdentity> => omit_zero,
        "TemplatedPolicies" templated: Vec<TemplatedPolicy> [rpc_omit_zero] => omit_zero,
        "Local" is_local: bool,
        "AuthMethod" auth_method: String => omit_zero,
        "ExpirationTime" expires: Option<Time> => omit_zero,
        "ExpirationTTL" ttl: i64 [rpc_omit_zero] => hidden,
        "Rules" legacy_rules: String [rpc_omit_zero] => hidden,
        "CreateTime" created: Time,
        "Hash" hash: ContentHash,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }
}

impl Token {
    /// Returns the anonymous token as it is at first.
    pub fn anonymous() -> Self {
        Self {
            accessor: ANONYMOUS_ID.to_owned(),
            secret: ANONYMOUS_SECRET.to_owned(),
            ..Self::new("Anonymous Token")
        }
    }

    /// Creates a token that has the policy `global-management`.
    pub fn management(description: &str) -> Self {
        Self { policies: vec![Link::to(MANAGEMENT_POLICY_ID.to_owned())], ..Self::new(description) }
    }

    /// Creates a token without permissions, with a random accessor ID and secret.
    pub fn new(description: &str) -> Self {
        Self {
            accessor: new_id(),
            secret: new_id(),
            description: description.to_owned(),
            created: Time::from(clock::timestamp()),
            ..Self::default()
        }
    }

    /// Returns whether a stored token has expired. It then counts as deleted.
    pub fn has_expired(object: &store::Object) -> bool {
        (object.expires.known()).is_some_and(|expiry| expiry <= clock::timestamp())
    }

    /// Returns the IDs of the token's policies, including those of its `roles`.
    pub fn policy_ids(&self, roles: &[Role]) -> Vec<String> {
        let links = chain(&self.policies, roles.iter().flat_map(|it| &it.policies));
        links.map(|link| link.id.clone()).sorted().dedup().collect()
    }

    /// Returns those of the linked `policies` that apply in `datacenter`, and a policy without an ID
    /// for each identity and templated policy of the token and its `roles`.
    ///
    /// # Errors
    /// An identity has an invalid name, or this is one of Consul's legacy tokens.
    pub fn effective_policies(
        &self,
        roles: &[Role],
        policies: &[Policy],
        datacenter: &str,
    ) -> Result<Vec<Policy>, String> {
        // Ignoring the rules could drop a `deny`.
        if !self.legacy_rules.is_empty() {
            return Err(
                "it has legacy Rules: link it to a policy in the primary datacenter".to_owned()
            );
        }
        let of_roles =
            roles.iter().flat_map(|it| grants::instances(&it.services, &it.nodes, &it.templated));
        let instances =
            chain(grants::instances(&self.services, &self.nodes, &self.templated), of_roles);
        let instances = instances.filter(|it| grants::applies_in(it.datacenters, datacenter));
        let rendered = instances.map(|grants::Instance { template, name, .. }| {
            Ok(Policy {
                name: template.name.to_owned(),
                description: format!("template {} {name}", template.name).trim_end().to_owned(),
                rules: Some(template.render(name)?),
                ..Policy::default()
            })
        });
        let linked = policies.iter().filter(|it| grants::applies_in(&it.datacenters, datacenter));
        chain(linked.cloned().map(Ok), rendered).collect()
    }

    /// Returns whether the token has the identity of the service `name`.
    pub fn has_service_identity(&self, name: &str) -> bool {
        let mut instances = grants::instances(&self.services, &[], &self.templated);
        instances.any(|it| it.template.name == crate::template::SERVICE.name && it.name == name)
    }

    /// Validates the token's links and identities.
    pub(crate) fn prepare_grants(&mut self, acl: &Acl) -> Result<(), String> {
        grants::prepare_links(&mut self.policies, Kind::Policy, acl)?;
        grants::prepare_links(&mut self.roles, Kind::Role, acl)?;
        if self.is_local && self.services.iter().any(|it| !it.datacenters.is_empty()) {
            return Err("a service identity of a local token cannot list Datacenters".to_owned());
        }
        grants::prepare_identities(&mut self.services, &mut self.nodes, &mut self.templated)
    }

    /// Makes the token expire `ttl` nanoseconds after its creation, unless that is zero.
    pub(crate) fn expire_after(&mut self, ttl: i64) {
        let expiry = self.created.timestamp().0.saturating_add_signed(ttl / 1_000_000);
        self.expires = self.expires.or((ttl != 0).then_some(Time::from(Timestamp(expiry.max(1)))));
    }

    fn prepare_new(&mut self, acl: &Acl) -> Result<(), String> {
        if self.secret.is_empty() {
            self.secret = new_id();
        }
        for (field, id) in [("AccessorID", &self.accessor), ("SecretID", &self.secret)] {
            // An accessor ID is public, so it must never work as a secret.
            let as_accessor = acl.find(Kind::Token, &id.to_ascii_lowercase());
            let as_secret = acl.find_by_name(Kind::Token, &Digest::of(id).to_string());
            if !is_uuid(id) || is_builtin(id) {
                return Err(format!("{field} is not a valid UUID, or is reserved"));
            } else if as_accessor.or(as_secret).is_some() {
                return Err(format!("{field} is already in use"));
            }
        }
        if self.secret.eq_ignore_ascii_case(&self.accessor) {
            return Err("SecretID must differ from AccessorID".to_owned());
        } else if !self.auth_method.is_empty() {
            return Err("AuthMethod field is disallowed outside of login".to_owned());
        } else if self.ttl != 0 && self.expires.is_some() {
            return Err("Token Expiration TTL and Expiration Time cannot both be set".to_owned());
        }
        self.created = Time::from(clock::timestamp());
        self.expire_after(self.ttl);
        let lifetime =
            self.expires.map(|it| it.timestamp().0.saturating_sub(self.created.timestamp().0));
        match lifetime.map(Duration::from_millis) {
            Some(lifetime) if lifetime < MIN_TTL => {
                let [min, lifetime] = [MIN_TTL, lifetime].map(duration::format);
                Err(format!(
                    "ExpirationTime cannot be less than {min} in the future (was {lifetime})"
                ))
            }
            _ => Ok(()),
        }
    }

    /// Copies what an update cannot change from `old`.
    fn prepare_update(&mut self, old: &Self) -> Result<(), String> {
        let id = &self.accessor;
        let old_expiry = old.expires.unwrap_or_default();
        let moves_expiry = self.expires.is_some_and(|expiry| !expiry.is_same_instant(old_expiry));
        if !self.secret.is_empty() && self.secret != old.secret {
            return Err("Changing a token's SecretID is not permitted".to_owned());
        } else if self.is_local != old.is_local {
            return Err(format!("cannot toggle local mode of {id}"));
        } else if self.ttl != 0 || moves_expiry {
            return Err(format!("Cannot change expiration time of {id}"));
        } else if !self.auth_method.is_empty() && self.auth_method != old.auth_method {
            return Err(format!("Cannot change AuthMethod of {id}"));
        }
        self.secret.clone_from(&old.secret);
        self.auth_method.clone_from(&old.auth_method);
        self.expires = self.expires.or(old.expires);
        self.created = old.created;
        Ok(())
    }
}

impl Object for Token {
    const KIND: Kind = Kind::Token;

    fn from_fields(fields: &mut Fields<'_>) -> Self {
        skip_versions(fields);
        fields.skip(&["CreateTime", "Legacy"]);
        fields.skip(&EXPANDED_FIELDS);
        fields.reject_unsupported(&["AuthMethodNamespace"]);
        let ttl: Duration = fields.get("ExpirationTTL");
        Self {
            accessor: fields.get("AccessorID"),
            secret: fields.get("SecretID"),
            name: fields.get("Name"),
            description: fields.get("Description"),
            policies: fields.get("Policies"),
            roles: fields.get("Roles"),
            services: fields.get("ServiceIdentities"),
            nodes: fields.get("NodeIdentities"),
            templated: fields.get("TemplatedPolicies"),
            is_local: fields.get("Local"),
            auth_method: fields.get("AuthMethod"),
            expires: fields.get("ExpirationTime"),
            ttl: ttl.as_nanos().try_into().unwrap_or(i64::MAX),
            legacy_rules: fields.get("Rules"),
            ..Self::default()
        }
    }

    fn id(&self) -> &str {
        &self.accessor
    }

    fn set_id(&mut self, id: String) {
        self.accessor = id;
    }

    fn versions(&mut self) -> (&mut u64, &mut u64, &mut ContentHash) {
        (&mut self.create_index, &mut self.modify_index, &mut self.hash)
    }

    fn prepare(&mut self, old: Option<&Self>, acl: &Acl) -> Result<(), String> {
        if !self.legacy_rules.is_empty() {
            return Err("Rules cannot be specified for this token: link it to a policy".to_owned());
        }
        self.expires.take_if(|it| *it == Time::default());
        match old {
            Some(old) => self.prepare_update(old)?,
            None => self.prepare_new(acl)?,
        }
        self.ttl = 0;
        self.prepare_grants(acl)
    }

    fn keys(&self) -> store::Object {
        store::Object {
            name: Digest::of(&self.secret).to_string().into(),
            auth_method: self.auth_method.to_ascii_lowercase().into(),
            expires: self.expires.unwrap_or_default().timestamp(),
            is_local: self.is_local,
            ..store::Object::default()
        }
    }

    fn has_broken_link(&self, acl: &Acl) -> bool {
        let is_broken =
            |links: &[Link], kind| links.iter().any(|it| it.resolve(kind, acl).is_err());
        is_broken(&self.policies, Kind::Policy) || is_broken(&self.roles, Kind::Role)
    }

    fn name_links(&mut self, acl: &Acl) {
        grants::name_links(&mut self.policies, Kind::Policy, acl);
        grants::name_links(&mut self.roles, Kind::Role, acl);
    }
}
