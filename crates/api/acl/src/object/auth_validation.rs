//! Validates and stores auth methods and binding rules. A write is validated with the same code
//! that a login later runs.

use std::time::Duration;

use herald_document::{Fields, quote_truncated};
use herald_store::acl::{self as store, Acl, Kind};
use herald_types::duration;

use super::auth_method::{AuthMethod, BindingRule, SelectorError};
use super::token::MIN_TTL;
use super::value::AnyValue;
use super::{NameError, Object, Slash, VersionFields, skip_versions, validate_name};
use crate::login::{BindNameError, JwtConfig, JwtConfigError, bound_name};

/// Maximum length of an auth method's name, in bytes.
const MAX_NAME_BYTES: usize = 128;

/// Why an auth method cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum AuthMethodError {
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// This type is not supported.
    #[error("Type is {}, but only jwt is supported", quote_truncated(.0))]
    Type(String),
    /// Its tokens would expire too soon.
    #[error("MaxTokenTTL cannot be less than {}", duration::format(MIN_TTL))]
    ShortTtl,
    /// The locality of its tokens is unknown.
    #[error("TokenLocality should be local or global")]
    Locality,
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] JwtConfigError),
}

/// Why a binding rule cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum BindingRuleError {
    /// An update would move the rule to another auth method.
    #[error("the AuthMethod of a binding rule cannot be changed")]
    MethodChanged,
    /// No auth method has this name.
    #[error("cannot find auth method with name {}", quote_truncated(.0))]
    UnknownMethod(String),
    /// The selector does not compile.
    #[error(transparent)]
    Selector(#[from] SelectorError),
    /// The configuration of its auth method is invalid.
    #[error(transparent)]
    MethodConfig(#[from] JwtConfigError),
    /// The rule cannot bind a valid name.
    #[error(transparent)]
    BindName(#[from] BindNameError),
}

impl Object for AuthMethod {
    const KIND: Kind = Kind::AuthMethod;
    type PrepareError = AuthMethodError;

    fn from_fields(fields: &mut Fields<'_>) -> Self {
        skip_versions(fields);
        fields.reject_unsupported(&["NamespaceRules"]);
        let ttl: Duration = fields.get_with("MaxTokenTTL", |field| field.non_empty()?.get());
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

    fn versions(&mut self) -> VersionFields<'_> {
        VersionFields {
            create_index: &mut self.create_index,
            modify_index: &mut self.modify_index,
            hash: &mut self.hash,
        }
    }

    fn prepare(&mut self, old: Option<&Self>, _: &Acl) -> Result<(), AuthMethodError> {
        validate_name(&self.name, MAX_NAME_BYTES, Slash::Forbidden)?;
        if self.method_type.is_empty()
            && let Some(old) = old
        {
            self.method_type.clone_from(&old.method_type);
        }
        if !self.token_name_format.is_empty() {
            tracing::warn!(auth_method = %self.name, "TokenNameFormat has no effect");
        }

        if self.method_type != "jwt" {
            return Err(AuthMethodError::Type(self.method_type.clone()));
        }
        // Zero means that tokens do not expire. A negative TTL counts as too short.
        let ttl = Duration::from_nanos(self.max_token_ttl.try_into().unwrap_or(0));
        if self.max_token_ttl != 0 && ttl < MIN_TTL {
            return Err(AuthMethodError::ShortTtl);
        }
        if !matches!(&*self.locality, "" | "local" | "global") {
            return Err(AuthMethodError::Locality);
        }
        // Parsing the configuration validates it.
        JwtConfig::new(&self.config)?;
        Ok(())
    }

    fn keys(&self) -> store::Object {
        store::Object::default()
    }

    fn summarize(&mut self) {
        self.config = AnyValue::default();
    }
}

impl Object for BindingRule {
    const KIND: Kind = Kind::BindingRule;
    type PrepareError = BindingRuleError;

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

    fn versions(&mut self) -> VersionFields<'_> {
        VersionFields {
            create_index: &mut self.create_index,
            modify_index: &mut self.modify_index,
            hash: &mut self.hash,
        }
    }

    fn prepare(&mut self, old: Option<&Self>, acl: &Acl) -> Result<(), BindingRuleError> {
        if let Some(old) = old {
            if self.auth_method.is_empty() {
                self.auth_method.clone_from(&old.auth_method);
            } else if self.auth_method != old.auth_method {
                return Err(BindingRuleError::MethodChanged);
            }
        }
        let Some(method) = AuthMethod::find(acl, &self.auth_method) else {
            return Err(BindingRuleError::UnknownMethod(self.auth_method.clone()));
        };

        // Compiling the selector validates it.
        self.filter()?;

        // The real claims are known only at a login. So validate the bound name with a sample value
        // for each claim that the method maps.
        let mappings = JwtConfig::new(&method.config)?.claim_mappings;
        let sample_values = mappings.into_iter().map(|(_, name)| (name, "x".to_owned())).collect();
        bound_name(self, &sample_values)?;
        Ok(())
    }

    fn keys(&self) -> store::Object {
        store::Object {
            auth_method: self.auth_method.to_ascii_lowercase().into(),
            ..store::Object::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{Objects, assert_error, auth_method, read};

    /// One minute in nanoseconds, the unit of a TTL.
    const MINUTE: i64 = 60_000_000_000;

    fn valid_rule() -> BindingRule {
        read(&json!({
            "ID": "b", "AuthMethod": "M", "Selector": "value.name == web",
            "BindType": "service", "BindName": "${value.name}",
        }))
    }

    #[test]
    fn requests_set_every_field_that_a_client_determines() {
        let method = json!({
            "Name": "m", "Type": "jwt", "DisplayName": "M", "Description": "d",
            "MaxTokenTTL": "5m0s", "TokenLocality": "global", "TokenNameFormat": "f",
            "Config": {"a": "b"}, "CreateIndex": 0, "ModifyIndex": 0,
        });
        assert_eq!(json!(read::<AuthMethod>(&method)), method);
        let rule = json!({
            "ID": "b", "Description": "d", "AuthMethod": "m", "Selector": "s", "BindType": "t",
            "BindName": "n", "BindVars": {"Name": "v"}, "CreateIndex": 0, "ModifyIndex": 0,
        });
        assert_eq!(json!(read::<BindingRule>(&rule)), rule);
    }

    #[test]
    fn tokens_of_a_method_are_local_unless_it_says_global() {
        for (locality, expected) in [("", false), ("local", false), ("global", true)] {
            let mut method = AuthMethod { locality: locality.to_owned(), ..auth_method("m") };
            method.prepare(None, &Acl::default()).unwrap();
            assert_eq!(method.creates_global_tokens(), expected);
        }
    }

    #[test]
    fn invalid_method_is_refused() {
        let valid = || AuthMethod { max_token_ttl: MINUTE, ..auth_method("m") };
        valid().prepare(None, &Acl::default()).unwrap();
        for (mut method, expected) in [
            (auth_method("a/b"), "invalid Name"),
            (AuthMethod { method_type: "oidc".to_owned(), ..valid() }, "only jwt is supported"),
            (AuthMethod { max_token_ttl: MINUTE - 1, ..valid() }, "cannot be less than 1m0s"),
            (AuthMethod { max_token_ttl: -1, ..valid() }, "cannot be less than 1m0s"),
            (AuthMethod { locality: "x".to_owned(), ..valid() }, "should be local or global"),
            (AuthMethod { config: AnyValue(json!({})), ..valid() }, "exactly one of"),
        ] {
            assert_error(method.prepare(None, &Acl::default()), expected);
        }
    }

    #[test]
    fn update_of_a_method_may_omit_its_type() {
        let mut update = AuthMethod { method_type: String::new(), ..auth_method("m") };
        update.prepare(Some(&auth_method("m")), &Acl::default()).unwrap();
        assert_eq!(update.method_type, "jwt");
    }

    #[test]
    fn list_omits_the_configuration() {
        let mut listed = auth_method("m");
        listed.summarize();
        assert_eq!(listed.config, AnyValue::default());
    }

    #[test]
    fn imported_method_with_an_invalid_configuration_is_kept_and_can_be_updated() {
        let mut objects = Objects::empty();
        let config = AnyValue(json!({"JWKSURL": "ftp://issuer.example"}));
        objects.put(AuthMethod { config: config.clone(), ..auth_method("m") });
        objects.put(valid_rule());

        let stored = AuthMethod::find(&objects.acl, "m").unwrap();
        assert_eq!(stored.config, config);
        assert_eq!(stored.create_index, 1);
        assert_eq!(BindingRule::find(&objects.acl, "b").unwrap().create_index, 2);
        assert_error(JwtConfig::new(&stored.config), "expected an http or https URL");
        auth_method("m").prepare(Some(&stored), &objects.acl).unwrap();
    }

    #[test]
    fn binding_rule_needs_its_method_a_valid_selector_and_mapped_claims() {
        let mut objects = Objects::empty();
        objects.put(auth_method("m"));
        valid_rule().prepare(None, &objects.acl).unwrap();
        for (mut rule, expected) in [
            (
                BindingRule { auth_method: "n".to_owned(), ..valid_rule() },
                "cannot find auth method",
            ),
            (BindingRule { selector: "(".to_owned(), ..valid_rule() }, "Selector is invalid"),
            (BindingRule { bind_name: "${value.sub}".to_owned(), ..valid_rule() }, "not a mapped"),
        ] {
            assert_error(rule.prepare(None, &objects.acl), expected);
        }
    }

    #[test]
    fn binding_rule_stays_with_its_method() {
        let mut objects = Objects::empty();
        objects.put(auth_method("m"));
        let old = valid_rule();
        for name in ["", "M"] {
            let mut update = BindingRule { auth_method: name.to_owned(), ..valid_rule() };
            update.prepare(Some(&old), &objects.acl).unwrap();
            assert_eq!(&*update.keys().auth_method, "m");
        }
        let mut moved = BindingRule { auth_method: "n".to_owned(), ..valid_rule() };
        assert_error(moved.prepare(Some(&old), &objects.acl), "cannot be changed");
    }
}
