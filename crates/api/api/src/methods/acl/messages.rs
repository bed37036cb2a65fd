//! The requests, rows and method names that the five types of object share.

use herald_acl::object::{AuthMethod, BindingRule, HIDDEN_SECRET, Object, Policy, Role, Token};
use herald_acl::{Resource, Viewer};
use herald_store::acl::Kind;

use crate::method::Row;
use crate::wire::record;

record! {
    /// The fields of all of Consul's requests that read or delete objects. Each method uses a few.
    ObjectRequest {
        "TokenID" token_id: String [rpc_omit_zero],
        // `secret` or `accessor`: what `TokenID` is.
        "TokenIDType" token_id_type: String [rpc_omit_zero],
        "PolicyID" policy_id: String [rpc_omit_zero],
        "PolicyName" policy_name: String [rpc_omit_zero],
        "RoleID" role_id: String [rpc_omit_zero],
        "RoleName" role_name: String [rpc_omit_zero],
        "AuthMethodName" auth_method_name: String [rpc_omit_zero],
        "BindingRuleID" binding_rule_id: String [rpc_omit_zero],
        "AccessorIDs" token_ids: Vec<String> [rpc_omit_zero],
        "PolicyIDs" policy_ids: Vec<String> [rpc_omit_zero],
        "RoleIDs" role_ids: Vec<String> [rpc_omit_zero],
        // The remaining fields filter lists.
        "Policy" linked_policy: String [rpc_omit_zero],
        "Role" linked_role: String [rpc_omit_zero],
        "AuthMethod" auth_method: String [rpc_omit_zero],
        "ServiceName" service: String [rpc_omit_zero],
        "IncludeLocal" includes_local: bool [rpc_omit_zero],
        "IncludeGlobal" includes_global: bool [rpc_omit_zero],
    }

    /// The fields of all of Consul's requests that write an object.
    SetRequest {
        "ACLToken" token: Option<Token> [rpc_omit_zero],
        // Whether a token is new although it has an accessor ID.
        "Create" is_new: bool [rpc_omit_zero],
        "Policy" policy: Option<Policy> [rpc_omit_zero],
        "Role" role: Option<Role> [rpc_omit_zero],
        "AuthMethod" auth_method: Option<AuthMethod> [rpc_omit_zero],
        "BindingRule" binding_rule: Option<BindingRule> [rpc_omit_zero],
    }

    /// The response to `ACL.TokenRead`.
    TokenReply {
        "Token" token: Option<Token>,
        "SourceDatacenter" source_datacenter: String,
        "Index" index: u64,
    }
}

/// The names of the RPC methods and response fields of one type of object.
pub trait Methods: Object + Row {
    /// Reads one object.
    const READ: &'static str;
    /// Lists the objects.
    const LIST: &'static str;
    /// Reads several objects by ID.
    const BATCH_READ: &'static str;
    /// Reads several objects that the caller's own token links to.
    const RESOLVE: &'static str;
    /// Creates or replaces an object.
    const SET: &'static str;
    /// Deletes an object.
    const DELETE: &'static str;
    /// The response field with one object.
    const FIELD: &'static str;
    /// The response field with a list of objects.
    const LIST_FIELD: &'static str;

    /// Returns the field of `request` that holds an object of this type.
    fn slot(request: &mut SetRequest) -> &mut Option<Self>;

    /// Returns whether the object passes the filters of a list request that concern its type.
    fn matches(&self, _: &ObjectRequest) -> bool {
        true
    }
}

/// Implements [`Methods`]. An entry has the type, its response field for lists, its field in
/// [`SetRequest`], and the methods that it overrides.
macro_rules! methods {
    ($($object:ident, $plural:literal, $slot:ident { $($overrides:item)* })*) => {$(
        impl Methods for $object {
            const READ: &'static str = concat!("ACL.", stringify!($object), "Read");
            const LIST: &'static str = concat!("ACL.", stringify!($object), "List");
            const BATCH_READ: &'static str = concat!("ACL.", stringify!($object), "BatchRead");
            const RESOLVE: &'static str = concat!("ACL.", stringify!($object), "Resolve");
            const SET: &'static str = concat!("ACL.", stringify!($object), "Set");
            const DELETE: &'static str = concat!("ACL.", stringify!($object), "Delete");
            const FIELD: &'static str = stringify!($object);
            const LIST_FIELD: &'static str = $plural;

            fn slot(request: &mut SetRequest) -> &mut Option<Self> {
                &mut request.$slot
            }

            $($overrides)*
        }
    )*};
}

methods! {
    Token, "Tokens", token {
        fn matches(&self, request: &ObjectRequest) -> bool {
            // A request for neither local nor global tokens lists both.
            let is_in_scope = match (request.includes_local, request.includes_global) {
                (true, false) => self.is_local,
                (false, true) => !self.is_local,
                _ => true,
            };
            is_in_scope
                && links_to(&self.policies, &request.linked_policy)
                && links_to(&self.roles, &request.linked_role)
                && (request.service.is_empty() || self.has_service_identity(&request.service))
        }
    }
    Policy, "Policies", policy {}
    Role, "Roles", role {
        fn matches(&self, request: &ObjectRequest) -> bool {
            links_to(&self.policies, &request.linked_policy)
        }
    }
    AuthMethod, "AuthMethods", auth_method {}
    BindingRule, "BindingRules", binding_rule {}
}

/// Hides the token's secret, unless it is the caller's own token or the caller has `acl:write`.
/// With that permission, the caller could create an equal token anyway.
impl Row for Token {
    fn redact(&mut self, viewer: &Viewer) -> bool {
        let is_own = viewer.accessor.as_deref() == Some(&self.accessor);
        if !is_own && !viewer.would_allow(Resource::Acl.write("")) {
            HIDDEN_SECRET.clone_into(&mut self.secret);
        }
        true
    }
}

impl Row for Policy {}
impl Row for Role {}
impl Row for AuthMethod {}
impl Row for BindingRule {}

impl ObjectRequest {
    /// Creates a request for the object of `kind` with this ID.
    pub fn for_id(kind: Kind, id: &str) -> Self {
        let mut request = Self::default();
        id.clone_into(request.id(kind));
        if kind == Kind::Token {
            "accessor".clone_into(&mut request.token_id_type);
        }
        request
    }

    /// Creates a request for the token with this secret.
    pub fn for_secret(secret: &str) -> Self {
        Self { token_id: secret.to_owned(), token_id_type: "secret".to_owned(), ..Self::default() }
    }

    /// Creates a request for the tokens, policies or roles with these IDs.
    pub fn for_ids(kind: Kind, ids: Vec<String>) -> Self {
        let mut request = Self::default();
        *request.ids(kind) = ids;
        request
    }

    /// Returns the field that holds the ID of an object of `kind`.
    pub(super) fn id(&mut self, kind: Kind) -> &mut String {
        match kind {
            Kind::Token | Kind::Finding => &mut self.token_id,
            Kind::Policy => &mut self.policy_id,
            Kind::Role => &mut self.role_id,
            Kind::AuthMethod => &mut self.auth_method_name,
            Kind::BindingRule => &mut self.binding_rule_id,
        }
    }

    /// Returns the field that holds the IDs of several objects of `kind`.
    pub(super) fn ids(&mut self, kind: Kind) -> &mut Vec<String> {
        match kind {
            Kind::Policy => &mut self.policy_ids,
            Kind::Role => &mut self.role_ids,
            _ => &mut self.token_ids,
        }
    }
}

/// Returns whether objects of `kind` are replicated from the primary datacenter, local tokens aside.
pub(super) fn is_replicated(kind: Kind) -> bool {
    matches!(kind, Kind::Token | Kind::Policy | Kind::Role)
}

/// Returns whether `id` is among `links`. An empty `id` means no filter, and always matches.
fn links_to(links: &[herald_acl::object::Link], id: &str) -> bool {
    id.is_empty() || links.iter().any(|link| link.id.eq_ignore_ascii_case(id))
}
