//! Logins: a workload exchanges a JWT for a token.
//!
//! `jwt` verifies the JWT and maps its claims to names, with the public keys that `keys` provides.
//! `signature` has the algorithms, and `weak` reads the values of the configuration.
//! [`bind`] then applies the auth method's binding rules to those claims.

#[cfg(test)]
mod fixtures;
mod jwt;
mod keys;
mod signature;
mod weak;

use std::collections::BTreeMap;

use itertools::Itertools as _;

use herald_document::quote_truncated;
use herald_filter::ClaimsRow;
use herald_store::acl::{Acl, Kind};

pub use self::jwt::{Claims, ClaimsError, JwtConfig, JwtConfigError, SignatureError, VerifyError};
pub use self::keys::{KeyCache, KeySourceError};
use crate::object::{
    AuthMethod, BindingRule, Link, NodeIdentity, Object as _, SelectorError, ServiceIdentity,
    TemplateVariables, TemplatedPolicy, Token, TokenError,
};
use crate::template::{self, InvalidVariable, Template, UnknownTemplate};

/// Why a login with a valid JWT gets no token.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The selector of a binding rule does not compile.
    #[error(transparent)]
    Selector(#[from] SelectorError),
    /// A matching rule has an unknown type.
    #[error(transparent)]
    Type(#[from] UnknownBindType),
    /// A matching rule binds no valid name.
    #[error("binding rule {rule}: {cause}")]
    Name {
        /// The ID of the rule.
        rule: String,
        /// What is wrong with the name.
        cause: BindNameError,
    },
    /// No rule matches.
    #[error("the login would get no permissions: no binding rule matches its claims")]
    NoRule,
    /// Every matching rule binds a role or a policy that does not exist.
    #[error("the login would get no permissions: {}", .0.iter().join(", "))]
    MissingTargets(Vec<MissingTarget>),
    /// What the rules grant does not make a valid token.
    #[error(transparent)]
    Token(#[from] TokenError),
}

/// A binding rule binds a role or a policy that does not exist.
#[derive(Debug, thiserror::Error)]
#[error("{bind_type} {} does not exist", quote_truncated(.name))]
pub struct MissingTarget {
    bind_type: String,
    name: String,
}

/// A binding rule has a `BindType` that is not known.
#[derive(Debug, thiserror::Error)]
#[error(
    "BindType is {}, expected service, node, role, policy or templated-policy",
    quote_truncated(.bind_type)
)]
pub struct UnknownBindType {
    bind_type: String,
}

/// Why a binding rule binds no valid name.
#[derive(Debug, thiserror::Error)]
pub enum BindNameError {
    /// The rule has an unknown type.
    #[error(transparent)]
    Type(#[from] UnknownBindType),
    /// A `${` in this field of the rule has no closing brace.
    #[error("{0} has an unclosed ${{")]
    Unclosed(&'static str),
    /// A variable names no claim that has a single value.
    #[error("{field} uses {}, which is not a mapped claim", quote_truncated(.variable))]
    UnmappedClaim {
        /// The field of the rule.
        field: &'static str,
        /// The text between the braces.
        variable: String,
    },
    /// The name of a role or a policy is empty.
    #[error("no BindName is set")]
    Empty,
    /// The rule binds a template that does not exist.
    #[error(transparent)]
    Template(#[from] UnknownTemplate),
    /// The name of an identity, or the variable of a template, is invalid.
    #[error(transparent)]
    Variable(#[from] InvalidVariable),
}

/// What a binding rule grants.
#[derive(Clone, Copy, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
enum BindType {
    Service,
    Node,
    Role,
    Policy,
    TemplatedPolicy,
}

impl BindType {
    fn parse(text: &str) -> Result<Self, UnknownBindType> {
        text.parse().map_err(|_| UnknownBindType { bind_type: text.to_owned() })
    }
}

/// Returns the name of the service, node, role or policy that `rule` grants for the claims
/// `values`, and validates it. For a templated policy, returns the value of the template's
/// variable.
///
/// The name retains its case. Converting it to lower case would give the token an identity that
/// differs from the name under which the workload registers.
pub(crate) fn bound_name(
    rule: &BindingRule,
    values: &BTreeMap<String, String>,
) -> Result<String, BindNameError> {
    let bind_type = BindType::parse(&rule.bind_type)?;
    let name = match (bind_type, &rule.bind_vars) {
        (BindType::TemplatedPolicy, Some(variables)) => {
            interpolate("BindVars.Name", &variables.name, values)?
        }
        (BindType::TemplatedPolicy, None) => String::new(),
        _ => interpolate("BindName", &rule.bind_name, values)?,
    };

    // Rendering the template validates the name.
    let template = match bind_type {
        BindType::Service => &template::SERVICE,
        BindType::Node => &template::NODE,
        BindType::TemplatedPolicy => Template::find(&rule.bind_name)?,
        BindType::Role | BindType::Policy if name.is_empty() => {
            return Err(BindNameError::Empty);
        }
        BindType::Role | BindType::Policy => return Ok(name),
    };
    template.render(&name)?;
    Ok(name)
}

/// Creates the token for a login with `claims` in `datacenter`.
///
/// # Errors
/// The login would get nothing, or a name that it would get is invalid.
pub fn bind(
    acl: &Acl,
    method: &AuthMethod,
    claims: &Claims,
    datacenter: &str,
) -> Result<Token, BindError> {
    let mut token = Token::new("token created via login");
    let row = ClaimsRow { values: &claims.values, lists: &claims.lists };
    let stored_rules = acl
        .all(Kind::BindingRule)
        .filter(|stored| stored.value.content.auth_method.eq_ignore_ascii_case(&method.name));

    let mut is_bound = false;
    let mut missing = Vec::new();
    for stored in stored_rules {
        let rule = BindingRule::from_row(acl, stored);
        // A rule without a selector has no filter, and matches every login.
        if let Some(filter) = rule.filter()?
            && !filter.matches(&row)
        {
            continue;
        }
        let bind_type = BindType::parse(&rule.bind_type)?;
        let name = bound_name(&rule, &claims.values)
            .map_err(|cause| BindError::Name { rule: rule.id.clone(), cause })?;
        match bind_type {
            BindType::Service => {
                token.services.push(ServiceIdentity { name, datacenters: Vec::new() });
            }
            BindType::Node => {
                token.nodes.push(NodeIdentity { name, datacenter: datacenter.to_owned() });
            }
            BindType::TemplatedPolicy => token.templated.push(TemplatedPolicy {
                template: rule.bind_name,
                variables: if name.is_empty() { None } else { Some(TemplateVariables { name }) },
                ..TemplatedPolicy::default()
            }),
            BindType::Role | BindType::Policy => {
                let (kind, links) = match bind_type {
                    BindType::Role => (Kind::Role, &mut token.roles),
                    _ => (Kind::Policy, &mut token.policies),
                };
                let Some(target) = acl.find_by_name(kind, &name.to_ascii_lowercase()) else {
                    missing.push(MissingTarget { bind_type: rule.bind_type, name });
                    continue;
                };
                links.push(Link::to(target.value.content.id.to_string()));
            }
        }
        is_bound = true;
    }

    // A missing role or policy refuses the login only if no other rule has granted anything.
    if !is_bound {
        if missing.is_empty() {
            return Err(BindError::NoRule);
        }
        return Err(BindError::MissingTargets(missing));
    }

    token.auth_method.clone_from(&method.name);
    token.is_local = !method.creates_global_tokens();
    token.expire_after(method.max_token_ttl);
    token.prepare_grants(acl)?;
    Ok(token)
}

/// Replaces each `${value.NAME}` in `pattern`, which is the value of `field` in a binding rule.
fn interpolate(
    field: &'static str,
    pattern: &str,
    values: &BTreeMap<String, String>,
) -> Result<String, BindNameError> {
    let mut name = String::new();
    let mut rest = pattern;
    while let Some((literal, after_opening)) = rest.split_once("${") {
        let Some((variable, after_closing)) = after_opening.split_once('}') else {
            return Err(BindNameError::Unclosed(field));
        };
        let claim = variable.trim().strip_prefix("value.");
        let Some(value) = claim.and_then(|claim| values.get(claim)) else {
            return Err(BindNameError::UnmappedClaim { field, variable: variable.to_owned() });
        };
        name.push_str(literal);
        name.push_str(value);
        rest = after_closing;
    }
    name.push_str(rest);
    Ok(name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::{Objects, assert_error, auth_method, links, policy, read, role};

    fn claims() -> Claims {
        Claims {
            values: [("name".to_owned(), "web".to_owned())].into(),
            lists: [("groups".to_owned(), vec!["ops".into()])].into(),
        }
    }

    /// Stores the auth method `m` with these binding rules, whose IDs are their positions.
    fn with_rules(rules: &[Value]) -> Objects {
        let mut objects = Objects::empty();
        objects.put(auth_method("m"));
        for (position, body) in rules.iter().enumerate() {
            let id = position.to_string();
            objects.put(BindingRule { id, auth_method: "M".to_owned(), ..read(body) });
        }
        objects
    }

    fn rule(bind_type: &str, name: &str) -> Value {
        json!({"BindType": bind_type, "BindName": name})
    }

    #[test]
    fn each_variable_is_replaced_with_its_claim() {
        let name = interpolate("F", "a-${value.name}-${ value.name }$}", &claims().values);
        assert_eq!(name.unwrap(), "a-web-web$}");
    }

    #[test]
    fn value_of_a_claim_is_not_interpolated_again() {
        let values = [("name".to_owned(), "${value.name}".to_owned())].into();
        assert_eq!(interpolate("F", "${value.name}", &values).unwrap(), "${value.name}");
    }

    #[test]
    fn rule_must_bind_a_valid_name() {
        for (body, expected) in [
            (rule("token", "a"), r#"BindType is "token", expected service"#),
            (rule("service", "${value.name"), "BindName has an unclosed ${"),
            (rule("service", "${list.groups}"), "which is not a mapped claim"),
            (rule("service", "Web"), "builtin/service has an invalid name"),
            (rule("node", ""), "builtin/node has an invalid name"),
            (rule("role", ""), "no BindName is set"),
            (rule("policy", ""), "no BindName is set"),
            (rule("templated-policy", "x"), "no templated policy is named"),
            (rule("templated-policy", "builtin/node"), "builtin/node has an invalid name"),
        ] {
            assert_error(bound_name(&read(&body), &claims().values), expected);
        }
    }

    #[test]
    fn login_gets_what_each_rule_binds() {
        let mut templated = rule("templated-policy", "builtin/node");
        templated["BindVars"] = json!({"Name": "${value.name}-2"});
        let mut objects = with_rules(&[
            rule("service", "${value.name}"),
            rule("node", "${value.name}-1"),
            rule("role", "Ops"),
            rule("policy", "${value.name}"),
            rule("policy", "missing"),
            rule("templated-policy", "builtin/dns"),
            templated,
        ]);
        objects.put(role("ops", &[]));
        objects.put(policy("web", ""));

        let token = bind(&objects.acl, &auth_method("m"), &claims(), "dc1").unwrap();

        assert_eq!(json!(token.services), json!([{"ServiceName": "web"}]));
        assert_eq!(json!(token.nodes), json!([{"NodeName": "web-1", "Datacenter": "dc1"}]));
        assert_eq!(token.roles, links(&["ops-id"]));
        assert_eq!(token.policies, links(&["web-id"]));
        assert_eq!(token.templated[0].template, "builtin/dns");
        assert_eq!(token.templated[0].variables, None);
        assert_eq!(json!(token.templated[1].variables), json!({"Name": "web-2"}));
    }

    #[test]
    fn selector_decides_whether_a_rule_applies() {
        let objects = with_rules(&[
            json!({"BindType": "service", "BindName": "a", "Selector": "ops in list.groups"}),
            json!({"BindType": "service", "BindName": "b", "Selector": "value.name == db"}),
        ]);
        let token = bind(&objects.acl, &auth_method("m"), &claims(), "dc1").unwrap();
        assert_eq!(json!(token.services), json!([{"ServiceName": "a"}]));
    }

    #[test]
    fn method_determines_locality_and_lifetime() {
        let objects = with_rules(&[rule("service", "web")]);
        let local = bind(&objects.acl, &auth_method("m"), &claims(), "dc1").unwrap();
        assert_eq!(local.auth_method, "m");
        assert!(local.is_local);
        assert_eq!(local.expires, None);

        let method = read(&json!({"Name": "m", "TokenLocality": "global", "MaxTokenTTL": "1m"}));
        let global = bind(&objects.acl, &method, &claims(), "dc1").unwrap();
        assert!(!global.is_local);
        assert_eq!(global.expires.unwrap().timestamp().0, global.created.timestamp().0 + 60_000);
    }

    #[test]
    fn login_that_would_get_nothing_is_refused_with_the_reason() {
        let objects = with_rules(&[rule("role", "a"), rule("policy", "b")]);
        let log_in = |method| bind(&objects.acl, &auth_method(method), &claims(), "dc1");
        assert_error(log_in("m"), r#"role "a" does not exist, policy "b" does not exist"#);
        assert_error(log_in("other"), "no binding rule matches its claims");
    }

    #[test]
    fn one_invalid_name_refuses_the_whole_login() {
        let objects = with_rules(&[rule("service", "web"), rule("service", "${value.other}")]);
        // The second rule has the ID 1.
        assert_error(bind(&objects.acl, &auth_method("m"), &claims(), "dc1"), "binding rule 1: ");
    }
}
