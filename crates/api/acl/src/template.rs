//! Built-in rules: the templated policies. A service identity and a node identity are short forms
//! for the templates [`SERVICE`] and [`NODE`].

use itertools::Itertools as _;

use herald_document::quote_truncated;

/// A templated policy.
#[derive(Debug)]
pub struct Template {
    /// The name, such as `builtin/service`.
    pub name: &'static str,
    /// The last digit of its ID.
    number: u8,
    /// What it is for.
    pub description: &'static str,
    /// The rules, in which `{{.Name}}` stands for the variable.
    pub rules: &'static str,
}

/// No template has the name that was asked for.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("no templated policy is named {}, expected one of {}", quote_truncated(.name), all_names())]
pub struct UnknownTemplate {
    name: String,
}

/// A name cannot replace the variable of a template.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{template} has an invalid name {}. Only {allowed} are allowed",
    quote_truncated(.name)
)]
pub struct InvalidVariable {
    template: &'static str,
    name: String,
    allowed: &'static str,
}

const VARIABLE: &str = "{{.Name}}";
/// Maximum length of the name that replaces the variable, in bytes.
const MAX_NAME_BYTES: usize = 256;

/// The rules of a service identity.
pub const SERVICE: Template = Template {
    name: "builtin/service",
    number: 3,
    description: "Registers one service, and discovers all services",
    rules: r#"service "{{.Name}}" { policy = "write" }
service "{{.Name}}-sidecar-proxy" { policy = "write" }
service_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
"#,
};

/// The rules of a node identity.
pub const NODE: Template = Template {
    name: "builtin/node",
    number: 4,
    description: "Serves as the agent token of one node",
    rules: r#"node "{{.Name}}" { policy = "write" }
service_prefix "" { policy = "read" }
"#,
};

/// The rules of a token with which DNS answers for every name.
pub const DNS: Template = Template {
    name: "builtin/dns",
    number: 5,
    description: "Serves as the DNS token",
    rules: r#"node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
query_prefix "" { policy = "read" }
"#,
};

/// All templates, with Consul's names and IDs.
pub const ALL: &[Template] = &[
    SERVICE,
    NODE,
    DNS,
    Template {
        name: "builtin/nomad-server",
        number: 6,
        description: "Serves as the token of a Nomad server",
        rules: r#"acl = "write"
agent_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "write" }
"#,
    },
    Template {
        name: "builtin/api-gateway",
        number: 8,
        description: "Registers one gateway, and discovers all services",
        rules: r#"service "{{.Name}}" { policy = "write" }
service_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
"#,
    },
    Template {
        name: "builtin/nomad-client",
        number: 9,
        description: "Serves as the token of a Nomad client",
        rules: r#"agent_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "write" }
key_prefix "" { policy = "read" }
"#,
    },
];

impl Template {
    /// Finds a template by name.
    ///
    /// # Errors
    /// [`UnknownTemplate`], whose message lists the known names.
    pub fn find(name: &str) -> Result<&'static Self, UnknownTemplate> {
        let found = ALL.iter().find(|template| template.name == name);
        found.ok_or_else(|| UnknownTemplate { name: name.to_owned() })
    }

    /// Returns the template's ID.
    pub fn id(&self) -> String {
        format!("00000000-0000-0000-0000-00000000000{}", self.number)
    }

    /// Returns whether the rules have the variable `Name`.
    pub fn needs_name(&self) -> bool {
        self.rules.contains(VARIABLE)
    }

    /// Returns the rules for `name`.
    ///
    /// # Errors
    /// The template needs a name, and this one is invalid.
    pub fn render(&self, name: &str) -> Result<String, InvalidVariable> {
        // A node is usually named after its host, as in `Web1.example.com`.
        let is_host_name = self.name == NODE.name;
        if self.needs_name() && !is_valid_name(name, is_host_name) {
            let allowed = if is_host_name {
                "alphanumeric characters, '.', '-' and '_'"
            } else {
                "lowercase alphanumeric characters, '-' and '_'"
            };
            return Err(InvalidVariable { template: self.name, name: name.to_owned(), allowed });
        }
        Ok(self.rules.replace(VARIABLE, name))
    }
}

fn all_names() -> String {
    ALL.iter().map(|template| template.name).join(", ")
}

/// Returns whether `name` may replace the variable. The name is inserted into the text of the
/// rules, so it must not contain quotes or other syntax.
fn is_valid_name(name: &str, is_host_name: bool) -> bool {
    let is_allowed = |byte: u8| match byte {
        b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' => true,
        b'A'..=b'Z' | b'.' => is_host_name,
        _ => false,
    };
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::assert_error;
    use crate::fixtures::parse;

    #[test]
    fn templates_have_the_ids_of_consul_and_valid_rules() {
        for (name, number, needs_name) in [
            ("builtin/service", 3, true),
            ("builtin/node", 4, true),
            ("builtin/dns", 5, false),
            ("builtin/nomad-server", 6, false),
            ("builtin/api-gateway", 8, true),
            ("builtin/nomad-client", 9, false),
        ] {
            let template = Template::find(name).unwrap();
            assert_eq!(template.id(), format!("00000000-0000-0000-0000-{number:012}"));
            assert_eq!(template.needs_name(), needs_name, "{name}");
            assert_eq!(template.render("").is_err(), needs_name, "{name}");
            let parsed = parse(&template.render("web").unwrap()).unwrap();
            assert!(parsed.unknown.is_empty(), "{name}");
        }
    }

    #[test]
    fn unknown_template_is_refused_with_the_known_names() {
        assert_error(Template::find("dns"), r#""dns", expected one of builtin/service, builtin/"#);
    }

    #[test]
    fn name_replaces_the_variable() {
        assert!(NODE.render("n-1_a").unwrap().starts_with(r#"node "n-1_a" { policy = "write" }"#));
    }

    #[test]
    fn name_cannot_carry_the_syntax_of_rules() {
        assert!(SERVICE.render(&"a".repeat(256)).is_ok());
        for name in ["", "Web", "a b", "a\"", "a.b", &"a".repeat(257)] {
            assert_error(SERVICE.render(name), "builtin/service has an invalid name");
        }
    }

    #[test]
    fn node_may_have_a_host_name() {
        assert!(NODE.render("Web1.example.com").unwrap().starts_with(r#"node "Web1.example.com""#));
        assert_error(NODE.render("a\""), "builtin/node has an invalid name");
    }
}
