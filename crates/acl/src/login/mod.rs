//! Logins: a workload exchanges a JWT for a token.
//!
//! `jwt` verifies the JWT and maps its claims to names, with the public keys that `keys` provides.
//! `signature` has the algorithms, and `weak` reads the values of the configuration.
//! [`bind`] then applies the auth method's binding rules to those claims.

mod jwt;
mod keys;
mod signature;
mod weak;

use std::collections::BTreeMap;
use std::sync::Arc;

use herald_base::document::quote_truncated;
use herald_filter::ClaimsRow;
use herald_store::acl::{Acl, Kind};

pub use self::jwt::JwtConfig;
pub use self::keys::KeyCache;
use crate::object::{
    AuthMethod, BindingRule, Link, NodeIdentity, Object as _, ServiceIdentity, TemplateVariables,
    TemplatedPolicy, Token,
};
use crate::template::{self, Template};

/// The claims of a verified JWT, under the names that the auth method maps them to. A claim that
/// the JWT lacks has no entry.
#[derive(Debug, Default)]
pub struct Claims {
    values: BTreeMap<String, String>,
    lists: BTreeMap<String, Vec<Arc<str>>>,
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
    fn parse(text: &str) -> Result<Self, String> {
        let unknown = |_| {
            format!(
                "BindType is {}, expected service, node, role, policy or templated-policy",
                quote_truncated(text)
            )
        };
        text.parse().map_err(unknown)
    }
}

/// Returns the valid name that `rule` binds for the claims `values`. For a templated policy, that
/// is the template's variable.
///
/// The name retains its case. Lowering it would give the token an identity under which the workload
/// cannot register.
pub(crate) fn bound_name(
    rule: &BindingRule,
    values: &BTreeMap<String, String>,
) -> Result<String, String> {
    let bind_type = BindType::parse(&rule.bind_type)?;
    let name = match (bind_type, &rule.bind_vars) {
        (BindType::TemplatedPolicy, Some(variables)) => {
            interpolate("BindVars.Name", &variables.name, values)?
        }
        (BindType::TemplatedPolicy, None) => String::new(),
        _ => interpolate("BindName", &rule.bind_name, values)?,
    };
    let template = match bind_type {
        BindType::Service => &template::SERVICE,
        BindType::Node => &template::NODE,
        BindType::TemplatedPolicy => Template::find(&rule.bind_name)?,
        BindType::Role | BindType::Policy if name.is_empty() => {
            return Err("no BindName is set".to_owned());
        }
        BindType::Role | BindType::Policy => return Ok(name),
    };
    template.render(&name)?;
    Ok(name)
}

/// Creates the token for a login with `claims` in `datacenter`.
///
/// # Errors
/// The reason why the login gets nothing, or why a name that it would get is invalid.
pub fn bind(
    acl: &Acl,
    method: &AuthMethod,
    claims: &Claims,
    datacenter: &str,
) -> Result<Token, String> {
    let mut token = Token::new("token created via login");
    let row = ClaimsRow { values: &claims.values, lists: &claims.lists };
    let rules = acl
        .all(Kind::BindingRule)
        .filter(|it| it.value.0.auth_method.eq_ignore_ascii_case(&method.name));
    let (mut is_bound, mut missing) = (false, Vec::new());
    for rule in rules.map(|it| BindingRule::from_row(acl, it)) {
        if rule.filter()?.is_some_and(|filter| !filter.matches(&row)) {
            continue;
        }
        let bind_type = BindType::parse(&rule.bind_type)?;
        let name = bound_name(&rule, &claims.values)
            .map_err(|reason| format!("binding rule {}: {reason}", rule.id))?;
        match bind_type {
            BindType::Service => {
                token.services.push(ServiceIdentity { name, datacenters: Vec::new() });
            }
            BindType::Node => {
                token.nodes.push(NodeIdentity { name, datacenter: datacenter.to_owned() });
            }
            BindType::TemplatedPolicy => token.templated.push(TemplatedPolicy {
                template: rule.bind_name,
                variables: (!name.is_empty()).then_some(TemplateVariables { name }),
                ..TemplatedPolicy::default()
            }),
            BindType::Role | BindType::Policy => {
                let (kind, links) = match bind_type {
                    BindType::Role => (Kind::Role, &mut token.roles),
                    _ => (Kind::Policy, &mut token.policies),
                };
                let Some(row) = acl.find_by_name(kind, &name.to_ascii_lowercase()) else {
                    missing.push(format!(
                        "{} {} does not exist",
                        rule.bind_type,
                        quote_truncated(&name)
                    ));
                    continue;
                };
                links.push(Link::to(row.value.0.id.to_string()));
            }
        }
        is_bound = true;
    }
    if !is_bound {
        let reason = match &missing[..] {
            [] => "no binding rule matches its claims".to_owned(),
            missing => missing.join(", "),
        };
        return Err(format!("the login would get no permissions: {reason}"));
    }
    token.auth_method.clone_from(&method.name);
    token.is_local = !method.creates_global_tokens();
    token.expire_after(method.max_token_ttl);
    token.prepare_grants(acl)?;
    Ok(token)
}

/// Replaces each `${value.NAME}` in `pattern`, which is the value of `field` in a binding rule.
fn interpolate(
    field: &str,
    pattern: &str,
    values: &BTreeMap<String, String>,
) -> Result<String, String> {
    let (mut name, mut rest) = (String::new(), pattern);
    while let Some((before, after)) = rest.split_once("${") {
        let unclosed = || format!("{field} has an unclosed ${{");
        let (variable, after) = after.split_once('}').ok_or_else(unclosed)?;
        let value = variable.trim().strip_prefix("value.").and_then(|it| values.get(it));
        let unknown =
            || format!("{field} uses {}, which is not a mapped claim", quote_truncated(variable));
        name.extend([before, value.ok_or_else(unknown)?]);
        rest = after;
    }
    Ok(name + rest)
}
