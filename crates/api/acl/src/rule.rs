//! The rules of a policy, in HCL or JSON.
//!
//! ```text
//! key_prefix "app/" { policy = "write" }   service "web" { policy = "write" }   operator = "read"
//! {"key_prefix": {"app/": {"policy": "write"}}, "operator": "read"}
//! ```

use std::fmt;

use strum::VariantArray as _;

use herald_document::{Entry, Node, Problem, Value, closest_match, quote_truncated};

use crate::permission::{Access, Permission, Resource};

/// Maximum length of a policy's rules, in bytes.
pub const MAX_RULES_BYTES: usize = 256 * 1024;

/// Resources of Consul's service mesh and enterprise edition. Their rules have no effect.
const FOREIGN_RESOURCES: [&str; 5] = ["identity", "mesh", "namespace", "partition", "peering"];

/// One rule. It displays as HCL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// The type of resource.
    pub resource: Resource,
    /// Whether `name` is a prefix. A type without names has the empty prefix.
    pub is_prefix: bool,
    /// The name or prefix.
    pub name: Box<str>,
    /// What the rule grants.
    pub access: Access,
}

/// The content of a policy.
#[derive(Debug, Default)]
pub struct ParsedRules {
    /// The rules, in the order in which they are written.
    pub rules: Vec<Rule>,
    /// The resources that Consul knows and herald ignores.
    pub ignored: Vec<String>,
    /// Resources that neither herald nor Consul knows. herald rejects a new policy that names such
    /// a resource. Consul accepts that policy, so a policy that comes from Consul may have them.
    pub unknown: Vec<Problem>,
}

/// Parses the rules of policies.
///
/// The agent supplies the parser of the syntax, so that the API and the crates above it do not
/// depend on it. The default is for disabled ACLs: it rejects every policy.
#[derive(Clone, Copy, Debug, Default)]
pub struct RuleParser {
    parse_document: Option<ParseDocument>,
}

/// Parses HCL or JSON, and retains repeated keys. `source` names the text in error messages.
type ParseDocument = fn(source: &str, text: &str) -> Result<Node, Problem>;

impl RuleParser {
    /// Creates a parser from `herald_hcl::parse_unmerged`.
    pub const fn new(parse_document: ParseDocument) -> Self {
        Self { parse_document: Some(parse_document) }
    }

    /// Parses the rules of a policy.
    ///
    /// # Errors
    /// The first syntax error or invalid rule, with its line.
    pub fn parse(self, text: &str) -> Result<ParsedRules, Problem> {
        let Some(parse_document) = self.parse_document else {
            return Err(Problem::for_key("rules", "ACLs are disabled"));
        };
        read_rules(&parse_document("rules", text)?)
    }
}

fn read_rules(document: &Node) -> Result<ParsedRules, Problem> {
    let mut parsed = ParsedRules::default();
    for entry in document.entries() {
        let key = entry.key.to_ascii_lowercase();
        let resource_name = key.strip_suffix("_prefix").unwrap_or(&key);
        let is_prefix = resource_name != key;
        match resource_name.parse::<Resource>() {
            Ok(resource) if resource.is_named() => {
                for block in members(&entry.node, &key)? {
                    let access = block_access(resource, block)?;
                    let name = block.key.as_str().into();
                    parsed.rules.push(Rule { resource, is_prefix, name, access });
                }
            }
            // Go's encoders write an unset resource as an empty string.
            Ok(_) if matches!(&entry.node.value, Value::Text(text) if text.is_empty()) => {}
            // A resource without names, as in `operator = "read"`. Its rule has the empty prefix.
            Ok(resource) if !is_prefix => parsed.rules.push(Rule {
                resource,
                is_prefix: true,
                name: Box::default(),
                access: level(&key, &entry.node)?,
            }),
            _ if FOREIGN_RESOURCES.contains(&resource_name) => {
                // These two have a plain access level, which must be valid although it is ignored.
                if matches!(&*key, "mesh" | "peering") {
                    level(&key, &entry.node)?;
                }
                parsed.ignored.push(key);
            }
            _ => parsed.unknown.push(unknown_resource(entry)),
        }
    }
    Ok(parsed)
}

impl Rule {
    /// Returns the permission that the rule grants.
    pub fn permission(&self) -> Permission<'_> {
        Permission { is_tree: self.is_prefix, ..self.resource.access(self.access, &self.name) }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource, access, .. } = self;
        if !resource.is_named() {
            return write!(formatter, "{resource} = \"{access}\"");
        }
        let suffix = if self.is_prefix { "_prefix" } else { "" };
        // Quote the name as a JSON string, whose escapes HCL reads too. Escape `$` as well, because
        // HCL does not process escapes after `${`.
        let name = serde_json::Value::from(&*self.name).to_string().replace('$', "\\u0024");
        write!(formatter, "{resource}{suffix} {name} {{ policy = \"{access}\" }}")
    }
}

/// Returns the members of an object, or of all objects in a list: tools that convert HCL to JSON
/// wrap objects in lists. `key` only serves the error message.
fn members<'a>(node: &'a Node, key: &str) -> Result<Vec<&'a Entry>, Problem> {
    let objects = match &node.value {
        Value::List(items) => items,
        _ => std::slice::from_ref(node),
    };
    if objects.iter().all(|object| matches!(object.value, Value::Object(_))) {
        return Ok(objects.iter().flat_map(Node::entries).collect());
    }
    let message = format!("expected a rule such as {key} \"name\" {{ policy = \"read\" }}");
    Err(Problem::at(node.location.clone(), message))
}

/// Reads the block of one name, such as `"web" { policy = "write" }`.
fn block_access(resource: Resource, block: &Entry) -> Result<Access, Problem> {
    let resource_name = resource.to_string();
    let mut access: Option<Access> = None;
    for field in members(&block.node, &resource_name)? {
        match &*field.key.to_ascii_lowercase() {
            "policy" => {
                // If the field is repeated, `deny` wins, and otherwise the highest level.
                let field_access = level(&resource_name, &field.node)?;
                access = access.max(Some(field_access));
            }
            // Intentions belong to the service mesh.
            "intentions" if resource == Resource::Service => {}
            _ => {
                let message = format!("unknown field {}", quote_truncated(&field.key));
                return Err(Problem::at(field.location.clone(), message));
            }
        }
    }
    access.ok_or_else(|| {
        let message = format!("{resource} {} has no policy", quote_truncated(&block.key));
        Problem::at(block.location.clone(), message)
    })
}

/// Reads the access level of a rule for `resource`.
fn level(resource: &str, node: &Node) -> Result<Access, Problem> {
    let text = match &node.value {
        Value::Text(text) => text.as_str(),
        _ => "",
    };
    let allows_list = resource == "key";
    if let Ok(access) = text.to_ascii_lowercase().parse::<Access>()
        && (allows_list || access != Access::List)
    {
        return Ok(access);
    }

    let quoted = quote_truncated(text);
    let expected = if allows_list { "read, list, write or deny" } else { "read, write or deny" };
    let message = format!("Invalid {resource} policy: {quoted}, expected {expected}");
    Err(Problem::at(node.location.clone(), message))
}

/// Describes an entry whose key is no resource, and suggests the closest one.
fn unknown_resource(entry: &Entry) -> Problem {
    let mut valid_keys = Vec::new();
    for resource in Resource::VARIANTS {
        valid_keys.push(resource.to_string());
        if resource.is_named() {
            valid_keys.push(format!("{resource}_prefix"));
        }
    }
    let names: Vec<&str> = valid_keys.iter().map(String::as_str).collect();

    let hint = match closest_match(&entry.key, &names) {
        Some(name) => format!("did you mean {name}?"),
        None => format!("expected one of {}", names.join(", ")),
    };
    let message = format!("unknown resource {}, {hint}", quote_truncated(&entry.key));
    Problem::at(entry.location.clone(), message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::parse;

    fn shown(text: &str) -> Vec<String> {
        parse(text).unwrap().rules.iter().map(Rule::to_string).collect()
    }

    #[test]
    fn hcl_and_both_forms_of_json_give_the_same_rules() {
        let expected = [r#"key_prefix "a/" { policy = "list" }"#, r#"operator = "read""#];
        for text in [
            &expected.join("\n"),
            r#"key_prefix = { "a/" = { policy = "list" } } operator = "READ""#,
            r#"{"key_prefix": {"a/": {"policy": "list"}}, "operator": "read", "keyring": ""}"#,
            r#"{"key_prefix": [{"a/": [{"policy": "list"}]}], "operator": "read"}"#,
        ] {
            assert_eq!(shown(text), expected, "{text}");
        }
    }

    #[test]
    fn default_parser_fails_rather_than_dropping_rules() {
        assert!(RuleParser::default().parse(r#"operator = "deny""#).is_err());
    }

    #[test]
    fn repeated_rules_are_all_retained() {
        let rules = [r#"service "a" { policy = "deny" }"#, r#"service "a" { policy = "write" }"#];
        assert_eq!(shown(&rules.join(" ")), rules);
    }

    #[test]
    fn any_name_survives_printing_and_parsing() {
        for name in ["", "a\"b\\c", "${x\"}", "\n\u{1}ä"] {
            let rule = Rule {
                resource: Resource::Key,
                is_prefix: false,
                name: name.into(),
                access: Access::Read,
            };
            assert_eq!(parse(&rule.to_string()).unwrap().rules, [rule]);
        }
    }

    #[test]
    fn errors_name_the_line_and_the_reason() {
        for (text, error) in [
            ("\nkey \"a\" {", "rules:2: key: expected a key, found end of input"),
            (
                r#"node "a" { policy = "list" }"#,
                r#"rules:1: Invalid node policy: "list", expected read, write or deny"#,
            ),
            (
                r#"mesh = "bogus""#,
                r#"rules:1: Invalid mesh policy: "bogus", expected read, write or deny"#,
            ),
            (r#"key "a" { polcy = "read" }"#, r#"rules:1: unknown field "polcy""#),
            (r#"service "a" { intentions = "read" }"#, r#"rules:1: service "a" has no policy"#),
            (
                r#"key = "read""#,
                r#"rules:1: expected a rule such as key "name" { policy = "read" }"#,
            ),
        ] {
            assert_eq!(parse(text).unwrap_err().to_string(), error);
        }

        let parsed = parse(r#"keys "a" { policy = "read" } mesh = "read""#).unwrap();
        let unknown = parsed.unknown[0].to_string();
        assert_eq!(unknown, r#"rules:1: unknown resource "keys", did you mean key?"#);
        assert_eq!(parsed.ignored, ["mesh"]);
    }

    #[test]
    fn prefix_rule_grants_a_tree() {
        let parsed = parse(r#"key "a" { policy = "read" } key_prefix "b" { policy = "write" }"#);
        let rules = parsed.unwrap().rules;
        assert_eq!(rules[0].permission(), Resource::Key.read("a"));
        assert_eq!(rules[1].permission(), Resource::Key.write("b").for_tree());
    }

    #[test]
    fn only_a_service_may_have_intentions() {
        let text = r#"service "a" { policy = "read" intentions = "write" }"#;
        assert_eq!(shown(text), [r#"service "a" { policy = "read" }"#]);
        let error = parse(&text.replace("service", "node")).unwrap_err();
        assert_eq!(error.to_string(), r#"rules:1: unknown field "intentions""#);
    }

    #[test]
    fn resource_without_names_has_no_prefix_form() {
        let parsed = parse(r#"operator_prefix = "read""#).unwrap();
        assert!(parsed.rules.is_empty());
        assert_eq!(parsed.unknown.len(), 1);
    }

    #[test]
    fn resources_of_the_enterprise_edition_grant_nothing() {
        let parsed = parse(r#"namespace_prefix "" { acl = "write" } peering = "read""#).unwrap();
        assert!(parsed.rules.is_empty());
        assert_eq!(parsed.ignored, ["namespace_prefix", "peering"]);
    }
}
