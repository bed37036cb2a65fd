//! Tokens. Callers send a token's secret; lists, logs and people use its accessor ID.

use std::time::Duration;

use itertools::{Itertools as _, chain};

use herald_document::Fields;
use herald_runtime::clock;
use herald_store::acl::{self as store, Acl, Kind};
use herald_types::{Timestamp, duration};
use herald_wire::record;

use super::grants::{
    self, IdentityError, Link, LinkError, NodeIdentity, ServiceIdentity, TemplatedPolicy,
};
use super::policy::{MANAGEMENT_POLICY_ID, Policy, Role};
use super::value::{ContentHash, Digest, Time};
use super::{Object, VersionFields, is_builtin, is_uuid, new_id, skip_versions};
use crate::template::InvalidVariable;

pub use herald_store::acl::ANONYMOUS_ID;

/// The secret of the anonymous token.
pub const ANONYMOUS_SECRET: &str = "anonymous";
/// What a caller sees instead of a secret that it may not read.
pub const HIDDEN_SECRET: &str = "<hidden>";

/// The shortest lifetime of a token that expires.
pub(super) const MIN_TTL: Duration = Duration::from_secs(60);
const NANOS_PER_MILLISECOND: i64 = 1_000_000;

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
    Token: Deserialize {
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

/// Why a token cannot be written. No message quotes a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token has rules of its own, as in Consul's old ACL system.
    #[error("Rules cannot be specified for this token: link it to a policy")]
    LegacyRules,
    /// This field of a new token is not a UUID, or is that of a built-in object.
    #[error("{0} is not a valid UUID, or is reserved")]
    InvalidId(&'static str),
    /// This field of a new token is the accessor ID or the secret of another.
    #[error("{0} is already in use")]
    IdInUse(&'static str),
    /// The secret of a new token is its accessor ID, which is public.
    #[error("SecretID must differ from AccessorID")]
    SecretIsAccessor,
    /// A new token claims to come from a login.
    #[error("AuthMethod field is disallowed outside of login")]
    AuthMethodSet,
    /// A new token has both a TTL and an expiry.
    #[error("Token Expiration TTL and Expiration Time cannot both be set")]
    TtlAndExpiry,
    /// A new token would have this lifetime, which is too short.
    #[error(
        "ExpirationTime cannot be less than {} in the future (was {})",
        duration::format(MIN_TTL),
        duration::format(*.0)
    )]
    ShortLifetime(Duration),
    /// An update has another secret.
    #[error("Changing a token's SecretID is not permitted")]
    SecretChanged,
    /// An update would make the token with this accessor ID local or global.
    #[error("cannot toggle local mode of {0}")]
    LocalityChanged(String),
    /// An update would move the expiry of the token with this accessor ID.
    #[error("Cannot change expiration time of {0}")]
    ExpiryChanged(String),
    /// An update would give the token with this accessor ID another auth method.
    #[error("Cannot change AuthMethod of {0}")]
    AuthMethodChanged(String),
    /// A local token has a service identity that is limited to some datacenters.
    #[error("a service identity of a local token cannot list Datacenters")]
    LocalWithDatacenters,
    /// A linked policy or role does not exist.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// An identity or a templated policy is invalid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Why the policies that apply to a stored token cannot be determined.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EffectivePoliciesError {
    /// The token is one of Consul's legacy tokens.
    #[error("it has legacy Rules: link it to a policy in the primary datacenter")]
    LegacyRules,
    /// An identity has an invalid name.
    #[error(transparent)]
    Identity(#[from] InvalidVariable),
}

impl Token {
    /// Returns the anonymous token in its initial form, without permissions.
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
        object.expires.known().is_some_and(|expiry| expiry <= clock::timestamp())
    }

    /// Returns the IDs of the token's policies, including those of its `roles`.
    pub fn policy_ids(&self, roles: &[Role]) -> Vec<String> {
        let role_links = roles.iter().flat_map(|role| &role.policies);
        let links = chain(&self.policies, role_links);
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
    ) -> Result<Vec<Policy>, EffectivePoliciesError> {
        // Ignoring the rules could drop a `deny`.
        if !self.legacy_rules.is_empty() {
            return Err(EffectivePoliciesError::LegacyRules);
        }

        let mut effective = Vec::new();
        for policy in policies {
            if grants::applies_in(&policy.datacenters, datacenter) {
                effective.push(policy.clone());
            }
        }

        let of_token = grants::instances(&self.services, &self.nodes, &self.templated);
        let of_roles = roles
            .iter()
            .flat_map(|role| grants::instances(&role.services, &role.nodes, &role.templated));
        for grants::Instance { template, name, datacenters } in chain(of_token, of_roles) {
            if grants::applies_in(datacenters, datacenter) {
                effective.push(Policy {
                    name: template.name.to_owned(),
                    description: format!("template {} {name}", template.name).trim_end().to_owned(),
                    rules: Some(template.render(name)?),
                    ..Policy::default()
                });
            }
        }
        Ok(effective)
    }

    /// Returns whether the token has the identity of the service `name`.
    pub fn has_service_identity(&self, name: &str) -> bool {
        let mut instances = grants::instances(&self.services, &[], &self.templated);
        instances.any(|instance| {
            instance.template.name == crate::template::SERVICE.name && instance.name == name
        })
    }

    /// Validates the token's links and identities.
    pub(crate) fn prepare_grants(&mut self, acl: &Acl) -> Result<(), TokenError> {
        grants::prepare_links(&mut self.policies, Kind::Policy, acl)?;
        grants::prepare_links(&mut self.roles, Kind::Role, acl)?;
        if self.is_local && self.services.iter().any(|service| !service.datacenters.is_empty()) {
            return Err(TokenError::LocalWithDatacenters);
        }
        grants::prepare_identities(&mut self.services, &mut self.nodes, &mut self.templated)?;
        Ok(())
    }

    /// Makes the token expire `ttl` nanoseconds after its creation. Does nothing if `ttl` is zero
    /// or the token already has an expiry.
    pub(crate) fn expire_after(&mut self, ttl: i64) {
        if ttl == 0 || self.expires.is_some() {
            return;
        }
        let created_millis = self.created.timestamp().0;
        let expiry_millis = created_millis.saturating_add_signed(ttl / NANOS_PER_MILLISECOND);
        // A negative TTL can bring the expiry down to zero, which would mean that the token never
        // expires. So use at least 1.
        self.expires = Some(Time::from(Timestamp(expiry_millis.max(1))));
    }

    /// Validates a token that does not exist yet, and fills in its secret and its times.
    fn prepare_new(&mut self, acl: &Acl) -> Result<(), TokenError> {
        if self.secret.is_empty() {
            self.secret = new_id();
        }
        validate_new_id(acl, "AccessorID", &self.accessor)?;
        validate_new_id(acl, "SecretID", &self.secret)?;
        if self.secret.eq_ignore_ascii_case(&self.accessor) {
            return Err(TokenError::SecretIsAccessor);
        }
        if !self.auth_method.is_empty() {
            return Err(TokenError::AuthMethodSet);
        }
        if self.ttl != 0 && self.expires.is_some() {
            return Err(TokenError::TtlAndExpiry);
        }

        self.created = Time::from(clock::timestamp());
        self.expire_after(self.ttl);
        self.validate_lifetime()
    }

    /// Rejects an expiry that is less than [`MIN_TTL`] after the token's creation.
    fn validate_lifetime(&self) -> Result<(), TokenError> {
        let Some(expiry) = self.expires else {
            return Ok(());
        };
        let lifetime_millis = expiry.timestamp().0.saturating_sub(self.created.timestamp().0);
        let lifetime = Duration::from_millis(lifetime_millis);
        if lifetime < MIN_TTL {
            return Err(TokenError::ShortLifetime(lifetime));
        }
        Ok(())
    }

    /// Rejects a change to an immutable field. An update may omit the secret, the auth method and
    /// the expiry, so these are copied from `old`, as is the creation time.
    fn prepare_update(&mut self, old: &Self) -> Result<(), TokenError> {
        let id = &self.accessor;
        let old_expiry = old.expires.unwrap_or_default();
        let moves_expiry = self.expires.is_some_and(|expiry| !expiry.is_same_instant(old_expiry));
        if !self.secret.is_empty() && self.secret != old.secret {
            return Err(TokenError::SecretChanged);
        }
        if self.is_local != old.is_local {
            return Err(TokenError::LocalityChanged(id.clone()));
        }
        if self.ttl != 0 || moves_expiry {
            return Err(TokenError::ExpiryChanged(id.clone()));
        }
        if !self.auth_method.is_empty() && self.auth_method != old.auth_method {
            return Err(TokenError::AuthMethodChanged(id.clone()));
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
    type PrepareError = TokenError;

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

    fn versions(&mut self) -> VersionFields<'_> {
        VersionFields {
            create_index: &mut self.create_index,
            modify_index: &mut self.modify_index,
            hash: &mut self.hash,
        }
    }

    fn prepare(&mut self, old: Option<&Self>, acl: &Acl) -> Result<(), TokenError> {
        if !self.legacy_rules.is_empty() {
            return Err(TokenError::LegacyRules);
        }
        // Go's zero time counts as absent.
        if self.expires == Some(Time::default()) {
            self.expires = None;
        }
        match old {
            Some(old) => self.prepare_update(old)?,
            None => self.prepare_new(acl)?,
        }
        // The TTL occurs only in requests. A stored token has the expiry instead.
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
            |links: &[Link], kind| links.iter().any(|link| link.resolve(kind, acl).is_err());
        is_broken(&self.policies, Kind::Policy) || is_broken(&self.roles, Kind::Role)
    }

    fn name_links(&mut self, acl: &Acl) {
        grants::name_links(&mut self.policies, Kind::Policy, acl);
        grants::name_links(&mut self.roles, Kind::Role, acl);
    }
}

/// Validates `id`, which a new token has in `field`: its accessor ID or its secret.
fn validate_new_id(acl: &Acl, field: &'static str, id: &str) -> Result<(), TokenError> {
    if !is_uuid(id) || is_builtin(id) {
        return Err(TokenError::InvalidId(field));
    }
    // Check `id` against both fields of the other tokens. An accessor ID is public, so it must
    // never be another token's secret.
    let is_accessor = acl.find(Kind::Token, &id.to_ascii_lowercase()).is_some();
    let is_secret = acl.find_by_name(Kind::Token, &Digest::of(id).to_string()).is_some();
    if is_accessor || is_secret {
        return Err(TokenError::IdInUse(field));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{Objects, assert_error, links, policy, read, role};

    /// One second in nanoseconds, the unit of a TTL.
    const SECOND: i64 = 1_000_000_000;

    fn blank() -> Token {
        Token::new("")
    }

    #[test]
    fn request_sets_every_field_that_a_client_determines() {
        let body = json!({
            "AccessorID": "a", "SecretID": "s", "Name": "n", "Description": "d",
            "Policies": [{"ID": "p", "Name": ""}], "Roles": [{"ID": "", "Name": "r"}],
            "ServiceIdentities": [{"ServiceName": "web"}],
            "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}],
            "TemplatedPolicies": [{"TemplateID": "", "TemplateName": "builtin/dns"}],
            "Local": true, "AuthMethod": "m", "ExpirationTime": "2040-01-01T00:00:00Z",
            "CreateTime": "0001-01-01T00:00:00Z", "Hash": "", "CreateIndex": 0, "ModifyIndex": 0,
        });
        assert_eq!(json!(read::<Token>(&body)), body);

        let hidden: Token = read(&json!({
            "ExpirationTTL": "2s", "Rules": "r", "ExpirationTime": "0001-01-01T00:00:00Z",
            "ExpandedRoles": [], "CreateIndex": 7,
        }));
        let legacy_rules = "r".to_owned();
        assert_eq!(hidden, Token { ttl: 2 * SECOND, legacy_rules, ..Token::default() });
    }

    #[test]
    fn management_token_links_to_the_builtin_policy() {
        let token = Token::management("root");
        assert_eq!(token.description, "root");
        assert_eq!(token.policy_ids(&[]), [MANAGEMENT_POLICY_ID]);
        assert!(token.created.timestamp().known().is_some());
    }

    #[test]
    fn new_token_gets_a_secret_and_turns_its_ttl_into_an_expiry() {
        let mut token = Token { accessor: new_id(), ttl: 60 * SECOND, ..Token::default() };
        token.prepare(None, &Acl::default()).unwrap();
        assert!(is_uuid(&token.secret));
        assert_eq!(token.ttl, 0);
        assert_eq!(token.expires.unwrap().timestamp().0, token.created.timestamp().0 + 60_000);
    }

    #[test]
    fn new_token_has_the_requested_expiry_and_the_zero_time_means_none() {
        let future = Time::from(Timestamp(clock::timestamp().0 + 3_600_000));
        for (requested, expected) in [(future, Some(future)), (Time::default(), None)] {
            let mut token = Token { expires: Some(requested), ..blank() };
            token.prepare(None, &Acl::default()).unwrap();
            assert_eq!(token.expires, expected);
        }
    }

    #[test]
    fn invalid_new_token_is_refused() {
        let id = new_id();
        let past = Some(Time::from(Timestamp(1_000)));
        for (mut token, expected) in [
            (Token { accessor: "a".to_owned(), ..blank() }, "AccessorID is not a valid UUID"),
            (Token { secret: ANONYMOUS_ID.to_owned(), ..blank() }, "SecretID is not a valid UUID"),
            (Token { secret: id.to_uppercase(), accessor: id, ..blank() }, "must differ"),
            (Token { auth_method: "m".to_owned(), ..blank() }, "disallowed outside of login"),
            (Token { legacy_rules: "r".to_owned(), ..blank() }, "Rules cannot be specified"),
            (Token { ttl: 60 * SECOND, expires: past, ..blank() }, "cannot both be set"),
            (Token { ttl: 59 * SECOND, ..blank() }, "less than 1m0s in the future (was 59s)"),
            (Token { ttl: i64::MIN, ..blank() }, "less than 1m0s"),
            (Token { expires: past, ..blank() }, "less than 1m0s"),
            (Token { policies: links(&["gone"]), ..blank() }, "No such ACL policy"),
            (Token { roles: links(&["gone"]), ..blank() }, "No such ACL role"),
        ] {
            assert_error(token.prepare(None, &Acl::default()), expected);
        }
    }

    #[test]
    fn accessor_or_secret_of_another_token_cannot_be_used_as_either() {
        let mut objects = Objects::empty();
        let other = blank();
        objects.put(other.clone());
        for id in [other.accessor, other.secret] {
            let mut as_accessor = Token { accessor: id.clone(), ..blank() };
            let result = as_accessor.prepare(None, &objects.acl);
            assert_eq!(result, Err(TokenError::IdInUse("AccessorID")));
            let mut as_secret = Token { secret: id, ..blank() };
            assert_error(as_secret.prepare(None, &objects.acl), "SecretID is already in use");
        }
    }

    #[test]
    fn service_identity_of_a_local_token_has_no_datacenters() {
        let prepare = |is_local, datacenters: &[&str]| {
            let identity = json!({"ServiceName": "web", "Datacenters": datacenters});
            let token: Token = read(&json!({"ServiceIdentities": [identity]}));
            Token { is_local, ..token }.prepare_grants(&Acl::default())
        };
        prepare(true, &[]).unwrap();
        prepare(false, &["dc1"]).unwrap();
        assert_error(prepare(true, &["dc1"]), "cannot list Datacenters");
    }

    fn from_login() -> Token {
        Token { auth_method: "m".to_owned(), expires: Some(Timestamp(1_000).into()), ..blank() }
    }

    #[test]
    fn update_may_repeat_or_omit_what_it_cannot_change() {
        let old = from_login();
        let sparse = Token { accessor: old.accessor.clone(), ..Token::default() };
        for mut update in [old.clone(), sparse] {
            update.prepare(Some(&old), &Acl::default()).unwrap();
            assert_eq!(update, old);
        }
    }

    #[test]
    fn update_cannot_change_secret_locality_expiry_or_auth_method() {
        let old = from_login();
        for (mut update, expected) in [
            (Token { secret: new_id(), ..old.clone() }, "Changing a token's SecretID"),
            (Token { is_local: true, ..old.clone() }, "cannot toggle local mode"),
            (Token { ttl: 60 * SECOND, ..old.clone() }, "Cannot change expiration time"),
            (Token { expires: Some(Timestamp(1_001).into()), ..old.clone() }, "expiration time"),
            (Token { auth_method: "n".to_owned(), ..old.clone() }, "Cannot change AuthMethod"),
        ] {
            assert_error(update.prepare(Some(&old), &Acl::default()), expected);
        }
    }

    #[test]
    fn store_knows_a_token_by_the_digest_of_its_secret() {
        let token = Token { auth_method: "M".to_owned(), is_local: true, ..from_login() };
        let keys = token.keys();
        assert_eq!(&*keys.name, Digest::of(&token.secret).to_string());
        assert_eq!(&*keys.auth_method, "m");
        assert!(keys.is_local);
        assert!(Token::has_expired(&keys));
        assert!(!Token::has_expired(&blank().keys()));
        assert!(!Token::has_expired(&store::Object { expires: Timestamp(u64::MAX), ..keys }));
    }

    #[test]
    fn policies_of_roles_count_once() {
        let token = Token { policies: links(&["c", "a"]), ..blank() };
        assert_eq!(token.policy_ids(&[role("r", &["b", "c"])]), ["a", "b", "c"]);
    }

    #[test]
    fn effective_policies_are_those_of_the_datacenter() {
        let token: Token = read(&json!({
            "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}],
            "TemplatedPolicies": [{"TemplateName": "builtin/of-a-later-consul"}],
        }));
        let roles: [Role; 1] =
            [read(&json!({"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}))];
        let policies = [Policy { datacenters: vec!["dc2".to_owned()], ..policy("p", "") }];
        for (datacenter, expected) in
            [("dc1", ["builtin/node", "builtin/dns"]), ("dc2", ["p", "builtin/dns"])]
        {
            let effective = token.effective_policies(&roles, &policies, datacenter).unwrap();
            let names: Vec<_> = effective.into_iter().map(|granted| granted.name).collect();
            assert_eq!(names, expected);
        }
    }

    #[test]
    fn service_identity_may_also_be_a_templated_policy() {
        let token: Token = read(&json!({
            "ServiceIdentities": [{"ServiceName": "a"}],
            "TemplatedPolicies": [
                {"TemplateName": "builtin/service", "TemplateVariables": {"Name": "b"}},
                {"TemplateName": "builtin/node", "TemplateVariables": {"Name": "c"}},
            ],
        }));
        let found = ["a", "b", "c", "d"].map(|name| token.has_service_identity(name));
        assert_eq!(found, [true, true, false, false]);
    }

    #[test]
    fn broken_links_are_detected_and_not_shown() {
        let mut objects = Objects::empty();
        objects.put(policy("p", ""));
        objects.put(role("r", &[]));
        for (policy_id, role_id, is_broken) in
            [("p-id", "r-id", false), ("gone", "r-id", true), ("p-id", "gone", true)]
        {
            let token =
                Token { policies: links(&[policy_id]), roles: links(&[role_id]), ..blank() };
            assert_eq!(token.has_broken_link(&objects.acl), is_broken);
            objects.put(token.clone());
            let shown = Token::find(&objects.acl, &token.accessor).unwrap();
            assert!(!shown.has_broken_link(&objects.acl));
            assert_ne!(shown.create_index, 0);
        }
    }
}
