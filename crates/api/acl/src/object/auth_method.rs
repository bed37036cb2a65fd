//! Auth methods, which say whose JWTs to trust, and binding rules, which say what a login gets.

use herald_filter::{Filter, FilterError, RowKind};
use herald_wire::record;

use super::grants::TemplateVariables;
use super::value::{AnyValue, ContentHash};

record! {
    /// A way to log in. `MaxTokenTTL` is in nanoseconds in the agent RPC. Lists omit `Config`.
    AuthMethod: Deserialize {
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
    BindingRule: Deserialize {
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

/// The selector of a binding rule does not compile.
#[derive(Debug, thiserror::Error)]
#[error("Selector is invalid: {0}")]
pub struct SelectorError(FilterError);

impl AuthMethod {
    /// Returns whether a login creates a token that is valid in all datacenters.
    pub fn creates_global_tokens(&self) -> bool {
        self.locality == "global"
    }
}

impl BindingRule {
    /// Compiles the selector. Returns `None` for an empty one, which matches every login.
    pub(crate) fn filter(&self) -> Result<Option<Filter>, SelectorError> {
        if self.selector.is_empty() {
            return Ok(None);
        }
        Filter::parse(&self.selector, RowKind::Claims).map(Some).map_err(SelectorError)
    }
}
