//! The five kinds of object: their paths in the API, and the types that the server sends for them.

use anyhow::{Context as _, Result};
use serde::de::DeserializeOwned;
use serde_json::Value;

use herald_acl::object::{AuthMethod, BindingRule, Policy, Role, Token};

use super::layout::Layout;

/// One kind of object.
pub(super) struct Kind {
    /// The name in messages.
    pub(super) noun: &'static str,
    /// The path of one object below `/v1/acl/`, without its ID.
    pub(super) path: &'static str,
    /// The path of the list.
    pub(super) list_path: &'static str,
    to_layout: fn(&Value) -> Result<Layout>,
}

pub(super) const TOKEN: Kind = Kind {
    noun: "token",
    path: "token",
    list_path: "tokens",
    to_layout: |json| Ok(Layout::from(&decode::<Token>(json)?)),
};

pub(super) const POLICY: Kind = Kind {
    noun: "policy",
    path: "policy",
    list_path: "policies",
    to_layout: |json| Ok(Layout::from(&decode::<Policy>(json)?)),
};

pub(super) const ROLE: Kind = Kind {
    noun: "role",
    path: "role",
    list_path: "roles",
    to_layout: |json| Ok(Layout::from(&decode::<Role>(json)?)),
};

pub(super) const AUTH_METHOD: Kind = Kind {
    noun: "auth method",
    path: "auth-method",
    list_path: "auth-methods",
    to_layout: |json| Ok(Layout::from(&decode::<AuthMethod>(json)?)),
};

pub(super) const BINDING_RULE: Kind = Kind {
    noun: "binding rule",
    path: "binding-rule",
    list_path: "binding-rules",
    to_layout: |json| Ok(Layout::from(&decode::<BindingRule>(json)?)),
};

impl Kind {
    /// Decodes an object of this kind, and returns its layout.
    pub(super) fn layout(&self, json: &Value) -> Result<Layout> {
        (self.to_layout)(json)
    }
}

/// Decodes a response as the type that the server has serialized.
pub(super) fn decode<T: DeserializeOwned>(json: &Value) -> Result<T> {
    T::deserialize(json).context("cannot decode the response")
}
