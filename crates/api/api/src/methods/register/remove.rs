//! `Catalog.Remove`: removes an instance by its ID, and keeps its agent from bringing it back.

use itertools::Itertools as _;

use herald_document::quote_truncated;
use herald_store::catalog::Instance;
use herald_store::{State, cluster};
use herald_types::{Consistency, RequestContext, SERVERS_SERVICE};

use crate::method::{Enforcement, Write};
use crate::methods::redact::read_whole_catalog;
use crate::server::Server;
use crate::wire::{encode, record};
use crate::{MethodError, Permission, Permissions, Resource};

/// Maximum number of nodes that the error for an ambiguous ID names.
const MAX_NAMED_NODES: usize = 5;

record! {
    /// Removes an instance, and returns the name of its node, or `Node` if the caller may not read that.
    /// `Node` may be empty if only one node has an instance with this ID. Only herald has this method.
    Remove {
        "Node" node: String,
        "ServiceID" id: String,
    }
}

impl Remove {
    /// Returns the instances with the requested ID, on the requested node or else on all nodes.
    fn find<'a>(&self, state: &'a State) -> Vec<&'a Instance> {
        let Ok(id) = self.id.parse() else {
            return Vec::new();
        };
        let is_requested =
            |name: &str| self.node.is_empty() || name.eq_ignore_ascii_case(&self.node);
        state
            .catalog
            .nodes()
            .filter(|entry| is_requested(entry.node.name.as_str()))
            .filter_map(|entry| entry.instance(&id).map(AsRef::as_ref))
            .collect()
    }

    /// Returns the matching instances that the caller may read.
    ///
    /// If there are none, but the caller may remove exactly one instance that it may not read,
    /// returns that instance. Several such instances are not returned, because the error for an
    /// ambiguous ID would count them and name their nodes.
    fn find_for<'a>(&self, permissions: &Permissions, state: &'a State) -> Vec<&'a Instance> {
        let (readable, mut hidden): (Vec<_>, Vec<_>) =
            self.find(state).into_iter().partition(|instance| would_read(permissions, instance));
        hidden.retain(|instance| permissions.would_allow(removal_permission(instance)));
        if readable.is_empty() && hidden.len() == 1 {
            return hidden;
        }
        readable
    }

    fn not_found(&self) -> MethodError {
        let id = quote_truncated(&self.id);
        let place = if self.node.is_empty() {
            String::new()
        } else {
            format!(" on node {}", quote_truncated(&self.node))
        };
        MethodError::NotFound(format!("Cannot find an instance with the ID {id}{place} to delete"))
    }

    fn ambiguous(&self, instances: &[&Instance]) -> MethodError {
        let id = quote_truncated(&self.id);
        let count = instances.len();
        let nodes =
            instances.iter().take(MAX_NAMED_NODES).map(|instance| &instance.node).join(", ");
        MethodError::Invalid(format!(
            "Invalid request: {count} nodes have an instance {id}; pass -node with one of them, such as {nodes}"
        ))
    }
}

/// Returns whether the caller may read `instance`. A removal does not require these permissions, so
/// this uses `would_allow`, which a dry run of ACLs does not record.
fn would_read(permissions: &Permissions, instance: &Instance) -> bool {
    permissions.would_allow(Resource::Node.read(instance.node.as_str()))
        && permissions.would_allow(Resource::Service.read(instance.service.name.as_str()))
}

fn removal_permission(instance: &Instance) -> Permission<'_> {
    Resource::Service.write(instance.service.name.as_str()).or_node(instance.node.as_str())
}

impl Write for Remove {
    const METHOD: &'static str = "Catalog.Remove";
    // The refusal depends on what the caller may read, so `run` authorizes the call.
    const ENFORCEMENT: Enforcement = Enforcement::Reply;
    type Request<'a> = Self;
    type Reply = String;

    fn new(request: Self) -> Result<Self, MethodError> {
        Ok(request)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(self)
    }

    fn required_permissions<'a>(&'a self, state: &'a State) -> Vec<Permission<'a>> {
        match self.find(state)[..] {
            [instance] => vec![removal_permission(instance)],
            _ => read_whole_catalog(),
        }
    }

    fn machine_permissions(&self) -> Vec<Permission<'_>> {
        // The instance may be on any node.
        vec![Resource::Node.write_all()]
    }

    fn subject(&self, state: &State) -> String {
        match self.find(state)[..] {
            [instance] => format!("service {} on {}", self.id, instance.node),
            _ => format!("service {}", self.id),
        }
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<String, MethodError> {
        server.ensure_consistency(Consistency::Default).await?;
        let permissions = server.authorize(context, &[]).await?;
        let state = server.reader.state();
        let found = self.find_for(&permissions, &state);
        // Only a caller that may read everything learns that no instance exists; others are
        // refused. Several instances are all readable, so that error needs no further permission.
        let needed = match found[..] {
            [] => read_whole_catalog(),
            [instance] => vec![removal_permission(instance)],
            _ => Vec::new(),
        };
        server.authorize(context, &needed).await?;

        let instance = match found[..] {
            [] => return Err(self.not_found()),
            [instance] => instance,
            _ => return Err(self.ambiguous(&found)),
        };
        if instance.service.id.as_str().eq_ignore_ascii_case(SERVERS_SERVICE) {
            let reason = "Invalid instance: the servers manage their own service";
            return Err(MethodError::invalid(reason));
        }

        let operation =
            cluster::Operation::Remove(instance.node.clone(), instance.service.id.clone());
        server.commit(context, vec![operation]).await?;
        // Do not reveal the name of a hidden node; repeat the name from the request.
        if !permissions.would_allow(Resource::Node.read(instance.node.as_str())) {
            return Ok(self.node);
        }
        Ok(instance.node.to_string())
    }
}

#[cfg(test)]
mod tests {
    use herald_store::catalog::{Operation, Registration};
    use herald_types::{Address, Node, Service};

    use super::*;
    use crate::methods::fixture::Fixture;

    const WRITE_WEB: &str = r#"service "web" { policy = "write" }"#;
    const READ_WEB: &str = r#"service "web" { policy = "read" }"#;

    /// Registers the instance `web` on the nodes `a` and `b`, and returns the nodes on which a
    /// token with `rules` finds it. An empty `node` searches all nodes.
    async fn nodes_found(node: &str, rules: &[&str]) -> Vec<String> {
        let fixture = Fixture::new().await.with_acls(crate::methods::fixture::RULE_PARSER);
        for name in ["a", "b"] {
            let registration = Registration {
                node: Node::new(name.parse().unwrap(), Address::from_text("10.0.0.1")),
                skip_node_update: false,
                service: Some(Service::new("web".parse().unwrap(), "web".parse().unwrap())),
                checks: Vec::new(),
            };
            fixture.write(Operation::from(registration)).await;
        }
        fixture.grant("caller", &rules.join("\n")).await;
        let context = RequestContext { token: Some("caller".into()), ..RequestContext::default() };
        let server = fixture.service.api.server().unwrap();
        let permissions = server.authorize(&context, &[]).await.unwrap();
        let state = server.reader.state();
        let remove = Remove { node: node.to_owned(), id: "web".to_owned() };
        let found = remove.find_for(&permissions, &state);
        found.iter().map(|instance| instance.node.to_string()).sorted().collect()
    }

    #[tokio::test]
    async fn readable_instances_are_found_on_all_nodes_or_the_named_one() {
        let rules = [READ_WEB, r#"node_prefix "" { policy = "read" }"#];
        assert_eq!(nodes_found("", &rules).await, ["a", "b"]);
        assert_eq!(nodes_found("B", &rules).await, ["b"]);
    }

    #[tokio::test]
    async fn readable_instance_goes_before_a_hidden_one() {
        let rules = [WRITE_WEB, r#"node "b" { policy = "read" }"#];
        assert_eq!(nodes_found("", &rules).await, ["b"]);
    }

    #[tokio::test]
    async fn hidden_instance_is_found_only_by_a_caller_that_may_remove_it() {
        assert_eq!(nodes_found("a", &[WRITE_WEB]).await, ["a"]);
        assert_eq!(nodes_found("", &[r#"node "b" { policy = "write" }"#]).await, ["b"]);
        assert!(nodes_found("a", &[READ_WEB]).await.is_empty());
        assert!(nodes_found("a", &[r#"node "a" { policy = "read" }"#]).await.is_empty());
    }

    #[tokio::test]
    async fn several_hidden_instances_are_not_revealed() {
        assert!(nodes_found("", &[WRITE_WEB]).await.is_empty());
    }
}
