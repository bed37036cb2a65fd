//! Auth methods, which say whose JWTs to trust, and binding rules, which say what a login gets.

use std::time::Duration;

use herald_base::document::{Fields, quote_truncated};
use herald_filter::{Filter, RowKind};
use herald_store::acl::{self as store, Acl, Kind};
use herald_types::duration;
use herald_wire::record;

use super::grants::TemplateVariables;
use super::token::MIN_TTL;
use super::value::{AnyValue, ContentHash};
use super::{Object, skip_versions, validate_name};
use crate::login::{JwtConfig, bound_name};

record! {
    /// A way to log in. `MaxTokenTTL` is in nanoseconds in the agent RPC. Lists omit `Config`.
    AuthMethod {
        "Name" name: String,
        "Type" method_type: String,
        "DisplayName" display_name: String => omit_zero,
        "Description" description: String => omit_zero,
        "MaxTokenTTL" max_token_ttl: i64 => duration,
        "TokenLocality" locality: String => omit_zero,
        "TokenNameFormat" token_name_format: String [rpc_omit_zero] => omit_zero,
        "Config" config: AnyValue => omit_zero,
        "Hash" hash: ContentHash => hidden,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }

    /// Grants an identity, role, policy or templated policy to the logins whose claims match `Selector`.
    BindingRule {
        "ID" id: String,
        "Description" description: String,
        "AuthMethod" auth_method: String,
        "Selector" selector: String,
        "BindType" bind_type: String,
        "BindName" bind_name: String,
        "BindVars" bind_vars: Option<TemplateVariables> [rpc_omit_zero] => omit_zero,
        "Hash" hash: ContentHash => hidden,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }
}

impl AuthMethod {
    /// Returns whether a login creates a token that is valid in all datacenters.
    pub fn creates_global_tokens(&self) -> bool {
        self.locality == "global"
    }
}

impl Object for AuthMethod {
    const KIND: Kind = Kind::AuthMethod;

    fn from_fields(fields: &mut Fields<'_>) -> Self {
        skip_versions(fields);
        fields.reject_unsupported(&["NamespaceRules"]);
        let ttl: Duration = fields.get_with("MaxTokenTTL", |it| it.non_empty()?.get());
        Self {
            name: fields.get("Name"),
            method_type: fields.get("Type"),
            display_name: fields.get("DisplayName"),
            description: fields.get("Description"),
            max_token_ttl: ttl.as_nanos().try_into().unwrap_or(i64::MAX),
            locality: fields.get("TokenLocality"),
            token_name_format: fields.get("TokenNameFormat"),
            config: fields.get("Config"),
            ..Self::default()
        }
    }

    fn id(&self) -> &str {
        &self.name
    }

    fn set_id(&mut self, id: String) {
        self.name = id;
    }

    fn versions(&mut self) -> (&mut u64, &mut u64, &mut ContentHash) {
        (&mut self.create_index, &mut self.modify_index, &mut self.hash)
    }

    fn prepare(&mut self, old: Option<&Self>, _: &Acl) -> Result<(), String> {
        validate_name(&self.name, 128, 0)?;
        if let Some(old) = old.filter(|_| self.method_type.is_empty()) {
            self.method_type.clone_from(&old.method_type);
        }
        if !self.token_name_format.is_empty() {
            tracing::warn!(auth_method = %self.name, "TokenNameFormat has no effect");
        }
        let ttl = Duration::from_nanos(self.max_token_ttl.try_into().unwrap_or(1));
        if self.method_type != "jwt" {
            Err(format!(
                "Type is {}, but only jwt is supported",
                quote_truncated(&self.method_type)
            ))
        } else if !ttl.is_zero() && ttl < MIN_TTL {
            Err(format!("MaxTokenTTL cannot be less than {}", duration::format(MIN_TTL)))
        } else if !matches!(&*self.locality, "" | "local" | "global") {
            Err("TokenLocality should be local or global".to_owned())
        } else {
            JwtConfig::new(&self.config).map(drop)
        }
    }

    fn keys(&self) -> store::Object {
        store::Object::default()
    }

    fn summarize(&mut self) {
        self.config = AnyValue::default();
    }
}

impl BindingRule {
    /// Compiles the selector. Returns `None` for an empty one, which matches every login.
    pub(crate) fn filter(&self) -> Result<Option<Filter>, String> {
        let selector = Some(&*self.selector).filter(|it| !it.is_empty());
        let filter = selector.map(|it| Filter::parse(it, RowKind::Claims)).transpose();
        filter.map_err(|error| format!("Selector is invalid: {error}"))
    }
}

impl Object for BindingRule {
    const KIND: Kind = Kind::BindingRule;

    fn from_fields(fields: &mut Fields<'_>) -> Self {
        skip_versions(fields);
        Self {
            id: fields.get("ID"),
            description: fields.get("Description"),
            auth_method: fields.get("AuthMethod"),
            selector: fields.get("Selector"),
            bind_type: fields.get("BindType"),
            bind_name: fields.get("BindName"),
            bind_vars: fields.get("BindVars"),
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
        match old {
            Some(old) if self.auth_method.is_empty() => {
                self.auth_method.clone_from(&old.auth_method);
            }
            Some(old) if old.auth_method != self.auth_method => {
                return Err("the AuthMethod of a binding rule cannot be changed".to_owned());
            }
            _ => {}
        }
        let missing =
            || format!("cannot find auth method with name {}", quote_truncated(&self.auth_method));
        let method = AuthMethod::find(acl, &self.auth_method).ok_or_else(missing)?;
        self.filter()?;
        // Try the name with a valid value for each claim that the method maps.
        let mapped = JwtConfig::new(&method.config)?.claim_mappings.into_iter();
        let values = mapped.map(|(_, name)| (name, "x".to_owned())).collect();
        bound_name(self, &values).map(drop)
    }

    fn keys(&self) -> store::Object {
        store::Object {
            auth_method: self.auth_method.to_ascii_lowercase().into(),
            ..store::Object::default()
        }
    }
}
