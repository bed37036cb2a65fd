//! The responses below `/v1/acl` that exist only in JSON. The HTTP API writes them, and the command
//! line reads them.

use serde::{Deserialize, Serialize};
use serde_json::json;

use herald_http_client::response::or_default;

use crate::object::{Policy, Role, Token};
use crate::template::Template;

/// Whether a token has a permission, and what decides that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Decision {
    /// The token's accessor ID, or `None` without ACLs.
    #[serde(rename = "AccessorID")]
    pub accessor: Option<String>,
    /// Whether the token has the permission.
    #[serde(rename = "Allowed")]
    pub is_allowed: bool,
    /// The agent's default policy: `allow` or `deny`.
    pub default_policy: String,
    /// The rule that decides. It is empty if the default policy does.
    pub rule: String,
    /// The policy or identity that has this rule.
    pub source: String,
}

/// A token with its roles, and with all policies that apply to it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExpandedToken {
    /// The token itself.
    #[serde(flatten)]
    pub token: Token,
    /// The policies of the token and its roles, including one for each identity.
    #[serde(rename = "ExpandedPolicies", default, deserialize_with = "or_default")]
    pub policies: Vec<Policy>,
    /// The token's roles.
    #[serde(rename = "ExpandedRoles", default, deserialize_with = "or_default")]
    pub roles: Vec<Role>,
    /// The agent's `acl.default_policy`.
    #[serde(rename = "AgentACLDefaultPolicy", default)]
    pub default_policy: String,
    /// The agent's `acl.down_policy`.
    #[serde(rename = "AgentACLDownPolicy", default)]
    pub down_policy: String,
    /// The agent's node name.
    #[serde(rename = "ResolvedByAgent", default)]
    pub agent: String,
}

/// A templated policy, as it is listed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TemplateDescription {
    /// What it is for.
    pub description: String,
    /// The JSON Schema of its variables, as text. It is empty if there are none.
    pub schema: String,
    /// The rules, in which `{{.Name}}` stands for the variable.
    #[serde(rename = "Template")]
    pub rules: String,
    /// The name, such as `builtin/service`.
    #[serde(rename = "TemplateName")]
    pub name: String,
}

impl From<&Template> for TemplateDescription {
    fn from(template: &Template) -> Self {
        let schema = json!({"type": "object", "properties": {"name": {"type": "string"}}, "required": ["name"]});
        Self {
            description: template.description.to_owned(),
            schema: if template.needs_name() { schema.to_string() } else { String::new() },
            rules: template.rules.to_owned(),
            name: template.name.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expanded_token_is_one_object_and_is_read_back() {
        let expanded = ExpandedToken {
            token: Token::management("root"),
            policies: vec![Policy { rules: Some(String::new()), ..Policy::default() }],
            roles: vec![Role::default()],
            default_policy: "deny".to_owned(),
            down_policy: "extend-cache".to_owned(),
            agent: "n1".to_owned(),
        };

        let written = json!(expanded);

        assert_eq!(written["Description"], "root");
        assert_eq!(ExpandedToken::deserialize(&written).unwrap(), expanded);
    }

    #[test]
    fn expanded_token_may_have_null_for_its_lists() {
        let written = json!({"AccessorID": "a", "ExpandedPolicies": null, "ExpandedRoles": null});
        let expanded = ExpandedToken::deserialize(&written).unwrap();
        assert_eq!(expanded.token.accessor, "a");
        assert!(expanded.policies.is_empty() && expanded.roles.is_empty());
    }

    #[test]
    fn template_is_listed_with_its_rules_unrendered() {
        let template = Template::find("builtin/node").unwrap();
        let written = json!(TemplateDescription::from(template));
        assert_eq!(written["TemplateName"], "builtin/node");
        assert_eq!(written["Description"], "Serves as the agent token of one node");
        assert!(written["Template"].as_str().unwrap().starts_with(r#"node "{{.Name}}" {"#));
    }

    #[test]
    fn template_has_a_schema_only_if_it_needs_a_name() {
        let describe = |name: &str| TemplateDescription::from(Template::find(name).unwrap());
        assert_eq!(describe("builtin/dns").schema, "");

        let service = describe("builtin/service");
        let schema: serde_json::Value = serde_json::from_str(&service.schema).unwrap();
        assert_eq!(schema["required"], json!(["name"]));
        assert_eq!(schema["properties"]["name"]["type"], "string");
    }
}
