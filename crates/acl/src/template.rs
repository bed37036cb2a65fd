//! Built-in rules: the templated policies, of which service and node identities are two.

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

const VARIABLE: &str = "{{.Name}}";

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

/// All templates, with Consul's names and IDs.
pub const ALL: &[Template] = &[
    SERVICE,
    NODE,
    Template {
        name: "builtin/dns",
        number: 5,
        description: "Serves as the DNS token",
        rules: r#"node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
query_prefix "" { policy = "read" }
"#,
    },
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
    /// A message that lists the known names.
    pub fn find(name: &str) -> Result<&'static Self, String> {
        ALL.iter().find(|it| it.name == name).ok_or_else(|| {
            let known: Vec<_> = ALL.iter().map(|it| it.name).collect();
            let name = herald_base::document::quote_truncated(name);
            format!("no templated policy is named {name}, expected one of {}", known.join(", "))
        })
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
    /// A message, if the template needs a name and this one is invalid.
    pub fn render(&self, name: &str) -> Result<String, String> {
        // The name becomes part of the rules, so it must not contain their syntax.
        let is_valid = |it: u8| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        if self.needs_name() && !((1..=256).contains(&name.len()) && name.bytes().all(is_valid)) {
            return Err(format!(
                "{} has an invalid name {}. Only lowercase alphanumeric characters, '-' and '_' \
                 are allowed",
                self.name,
                herald_base::document::quote_truncated(name)
            ));
        }
        Ok(self.rules.replace(VARIABLE, name))
    }
}
