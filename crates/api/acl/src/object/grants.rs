//! What a token or a role is granted: linked policies and roles, identities and templated policies.

use std::collections::HashMap;

use itertools::{Itertools as _, chain};

use herald_document::{from_field, quote_truncated};
use herald_store::acl::{Acl, Kind};
use herald_types::{Datacenter, DatacenterError};
use herald_wire::{decode, record};

use crate::template::{self, InvalidVariable, Template, UnknownTemplate};

record! {
    /// A link to a policy or a role. A request needs only one of the two fields.
    Link: Deserialize {
        "ID" id: String,
        "Name" name: String,
    }

    /// Grants the rules of `builtin/service`, in the listed datacenters or else in all.
    ServiceIdentity: Deserialize {
        "ServiceName" name: String,
        "Datacenters" datacenters: Vec<String> => omit_zero,
    }

    /// Grants the rules of `builtin/node` in one datacenter.
    NodeIdentity: Deserialize {
        "NodeName" name: String,
        "Datacenter" datacenter: String,
    }

    /// Grants the rules of a template, in the listed datacenters or else in all.
    TemplatedPolicy: Deserialize {
        "TemplateID" id: String,
        "TemplateName" template: String,
        "TemplateVariables" variables: Option<TemplateVariables> => omit_zero,
        "Datacenters" datacenters: Vec<String> => omit_zero,
    }

    /// The variables of a template.
    TemplateVariables: Deserialize {
        "Name" name: String,
    }
}

from_field! {
    Link => |field| field.object(|fields| Self {
        id: fields.get("ID"),
        name: fields.get("Name"),
    }),
    ServiceIdentity => |field| field.object(|fields| Self {
        name: fields.get("ServiceName"),
        datacenters: fields.get("Datacenters"),
    }),
    NodeIdentity => |field| field.object(|fields| Self {
        name: fields.get("NodeName"),
        datacenter: fields.get("Datacenter"),
    }),
    TemplatedPolicy => |field| field.object(|fields| Self {
        id: fields.get("TemplateID"),
        template: fields.get("TemplateName"),
        variables: fields.get("TemplateVariables"),
        datacenters: fields.get("Datacenters"),
    }),
    TemplateVariables => |field| field.object(|fields| Self { name: fields.get("Name") }),
}

/// Why an identity or a templated policy is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The template does not exist.
    #[error(transparent)]
    Template(#[from] UnknownTemplate),
    /// The name of the service or node, or the template's variable, is invalid.
    #[error(transparent)]
    Name(#[from] InvalidVariable),
    /// The name of a datacenter is invalid.
    #[error(transparent)]
    Datacenter(#[from] DatacenterError),
}

/// The target of a link does not exist.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// No object has the link's ID.
    #[error("No such ACL {} with ID {}", noun(*kind), quote_truncated(.id))]
    UnknownId {
        /// Whether the link is to a policy or a role.
        kind: Kind,
        /// The ID in the link.
        id: String,
    },
    /// The link has no ID, and no object has its name.
    #[error("No such ACL {} with name {}", noun(*kind), quote_truncated(.name))]
    UnknownName {
        /// Whether the link is to a policy or a role.
        kind: Kind,
        /// The name in the link.
        name: String,
    },
}

fn noun(kind: Kind) -> String {
    <&str>::from(kind).to_lowercase()
}

/// An instance of a template: the common form of an identity and a templated policy.
pub(super) struct Instance<'a> {
    pub(super) template: &'static Template,
    /// The value of the template's variable; empty if there is none.
    pub(super) name: &'a str,
    /// The datacenters in which the rules apply; empty for all.
    pub(super) datacenters: &'a [String],
}

/// Iterates over the identities and templated policies of a token or a role.
pub(super) fn instances<'a>(
    services: &'a [ServiceIdentity],
    nodes: &'a [NodeIdentity],
    templated: &'a [TemplatedPolicy],
) -> impl Iterator<Item = Instance<'a>> {
    let of_services = services.iter().map(|service| Instance {
        template: &template::SERVICE,
        name: &service.name,
        datacenters: &service.datacenters,
    });
    let of_nodes = nodes.iter().map(|node| Instance {
        template: &template::NODE,
        name: &node.name,
        datacenters: std::slice::from_ref(&node.datacenter),
    });
    let of_templated = templated.iter().filter_map(|policy| {
        // Consul servers in the primary datacenter may know more templates than herald. A template
        // has no `deny` rules, so skipping an unknown one is safe.
        let template = Template::find(&policy.template).ok()?;
        let name = policy.variables.as_ref().map_or("", |variables| variables.name.as_str());
        Some(Instance { template, name, datacenters: &policy.datacenters })
    });
    chain!(of_services, of_nodes, of_templated)
}

/// Validates identities and templated policies, and merges duplicates.
pub(super) fn prepare_identities(
    services: &mut Vec<ServiceIdentity>,
    nodes: &mut Vec<NodeIdentity>,
    templated: &mut Vec<TemplatedPolicy>,
) -> Result<(), IdentityError> {
    for policy in &mut *templated {
        policy.id = Template::find(&policy.template)?.id();
    }
    for instance in instances(services, nodes, templated) {
        // Rendering the template validates the name.
        instance.template.render(instance.name)?;
        validate_datacenters(instance.datacenters)?;
    }

    merge_services(services);
    nodes.sort_by_key(|node| (node.name.clone(), node.datacenter.clone()));
    nodes.dedup();
    merge_templated(templated);
    Ok(())
}

/// Sorts service identities by name, and merges those with the same name.
fn merge_services(services: &mut Vec<ServiceIdentity>) {
    services.sort_by(|left, right| left.name.cmp(&right.name));
    for service in std::mem::take(services) {
        if let Some(previous) = services.last_mut()
            && previous.name == service.name
        {
            merge_datacenters(&mut previous.datacenters, &service.datacenters);
        } else {
            services.push(service);
        }
    }
}

/// Merges duplicates, and otherwise retains the order, as Consul does for templated policies.
fn merge_templated(templated: &mut Vec<TemplatedPolicy>) {
    let mut positions: HashMap<_, usize> = HashMap::new();
    for policy in std::mem::take(templated) {
        let name = policy.variables.as_ref().map(|variables| variables.name.clone());
        let key = (policy.id.clone(), name);
        if let Some(&position) = positions.get(&key) {
            merge_datacenters(&mut templated[position].datacenters, &policy.datacenters);
        } else {
            positions.insert(key, templated.len());
            templated.push(policy);
        }
    }
}

/// Adds `more` to `datacenters`. An empty list means all datacenters. If either list is empty, so
/// is the result, because merging must not take permissions away.
fn merge_datacenters(datacenters: &mut Vec<String>, more: &[String]) {
    if datacenters.is_empty() || more.is_empty() {
        datacenters.clear();
        return;
    }
    datacenters.extend_from_slice(more);
    datacenters.sort();
    datacenters.dedup();
}

pub(super) fn validate_datacenters(names: &[String]) -> Result<(), DatacenterError> {
    for name in names {
        name.parse::<Datacenter>()?;
    }
    Ok(())
}

/// Returns whether something that is limited to `datacenters` applies in `datacenter`.
pub(super) fn applies_in(datacenters: &[String], datacenter: &str) -> bool {
    datacenters.is_empty() || datacenters.iter().any(|name| name.eq_ignore_ascii_case(datacenter))
}

/// Replaces links by name with links by ID, and removes duplicates.
pub(super) fn prepare_links(links: &mut Vec<Link>, kind: Kind, acl: &Acl) -> Result<(), LinkError> {
    let ids: Vec<_> = links.iter().map(|link| link.resolve(kind, acl)).try_collect()?;
    *links = ids.into_iter().unique().map(Link::to).collect();
    Ok(())
}

/// Adds the current names to `links`, and drops those whose target no longer exists.
pub(super) fn name_links(links: &mut Vec<Link>, kind: Kind, acl: &Acl) {
    let with_current_name = |link: &Link| {
        let target = &acl.find(kind, &link.id)?.value.content;
        // A policy and a role both have the two fields of a link, so either decodes as one.
        decode(&target.body).ok()
    };
    *links = links.iter().filter_map(with_current_name).collect();
}

impl Link {
    /// Creates a link by ID.
    pub fn to(id: String) -> Self {
        Self { id, name: String::new() }
    }

    /// Returns the ID of the object of `kind` that this link leads to.
    pub(super) fn resolve(&self, kind: Kind, acl: &Acl) -> Result<String, LinkError> {
        let row = if self.id.is_empty() {
            acl.find_by_name(kind, &self.name.to_ascii_lowercase())
        } else {
            acl.find(kind, &self.id.to_ascii_lowercase())
        };
        if let Some(row) = row {
            return Ok(row.value.content.id.to_string());
        }

        if self.id.is_empty() {
            Err(LinkError::UnknownName { kind, name: self.name.clone() })
        } else {
            Err(LinkError::UnknownId { kind, id: self.id.clone() })
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::{Objects, assert_error, links, policy, read};
    use crate::object::Role;

    /// Prepares the identities in the body of a role, and returns the body's `field`.
    fn prepared(field: &str, identities: &Value) -> Value {
        let mut role: Role = read(&json!({field: identities}));
        prepare_identities(&mut role.services, &mut role.nodes, &mut role.templated).unwrap();
        json!(role)[field].clone()
    }

    #[test]
    fn service_identities_are_sorted_and_merged_without_losing_a_datacenter() {
        let identities = json!([
            {"ServiceName": "web", "Datacenters": ["dc2", "dc1"]},
            {"ServiceName": "db", "Datacenters": ["dc1"]},
            {"ServiceName": "web", "Datacenters": ["dc3", "dc1"]},
            {"ServiceName": "db"},
            {"ServiceName": "api"},
            {"ServiceName": "api", "Datacenters": ["dc1"]},
        ]);
        let expected = json!([
            {"ServiceName": "api"},
            {"ServiceName": "db"},
            {"ServiceName": "web", "Datacenters": ["dc1", "dc2", "dc3"]},
        ]);
        assert_eq!(prepared("ServiceIdentities", &identities), expected);
    }

    #[test]
    fn node_identities_are_distinct_by_name_and_datacenter() {
        let [one, two] = ["dc1", "dc2"].map(|name| json!({"NodeName": "n1", "Datacenter": name}));
        assert_eq!(prepared("NodeIdentities", &json!([two, one, two])), json!([one, two]));
    }

    #[test]
    fn templated_policies_are_merged_in_their_order() {
        let node = |name: &str, datacenters: &[&str]| {
            json!({
                "TemplateID": template::NODE.id(), "TemplateName": "builtin/node",
                "TemplateVariables": {"Name": name}, "Datacenters": datacenters,
            })
        };
        let written = json!([node("b", &["dc1"]), node("a", &["dc1"]), node("b", &["dc2"])]);
        let expected = json!([node("b", &["dc1", "dc2"]), node("a", &["dc1"])]);
        assert_eq!(prepared("TemplatedPolicies", &written), expected);
    }

    #[test]
    fn invalid_identities_are_refused() {
        for (body, expected) in [
            (json!({"ServiceIdentities": [{"ServiceName": "Web"}]}), "invalid name"),
            (json!({"NodeIdentities": [{"NodeName": "n1", "Datacenter": "a b"}]}), "atacenter"),
            (json!({"TemplatedPolicies": [{"TemplateName": "builtin/node"}]}), "invalid name"),
            (json!({"TemplatedPolicies": [{"TemplateName": "x"}]}), "no templated policy"),
        ] {
            let mut role: Role = read(&body);
            let result =
                prepare_identities(&mut role.services, &mut role.nodes, &mut role.templated);
            assert_error(result, expected);
        }
    }

    #[test]
    fn grant_applies_in_its_datacenters_or_else_in_all() {
        let limited = ["dc1".to_owned(), "DC2".to_owned()];
        assert!(applies_in(&[], "dc3"));
        assert!(applies_in(&limited, "dc2"));
        assert!(!applies_in(&limited, "dc3"));
    }

    #[test]
    fn links_are_stored_once_by_id_and_shown_with_names() {
        let mut objects = Objects::empty();
        objects.put(policy("web", ""));
        let by_name = Link { id: String::new(), name: "WEB".to_owned() };
        let mut written = vec![by_name, Link::to("WEB-ID".to_owned())];
        prepare_links(&mut written, Kind::Policy, &objects.acl).unwrap();
        assert_eq!(written, links(&["web-id"]));

        let mut stored = links(&["deleted", "web-id"]);
        name_links(&mut stored, Kind::Policy, &objects.acl);
        assert_eq!(json!(stored), json!([{"ID": "web-id", "Name": "web"}]));
    }

    #[test]
    fn link_to_nothing_names_what_is_missing() {
        let acl = Acl::default();
        let by_name = Link { id: String::new(), name: "a".to_owned() };
        assert_error(by_name.resolve(Kind::Policy, &acl), r#"No such ACL policy with name "a""#);
        let by_id = Link::to("b".to_owned());
        assert_error(by_id.resolve(Kind::Role, &acl), r#"No such ACL role with ID "b""#);
    }
}
