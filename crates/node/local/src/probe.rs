//! Looks up the targets of alias checks, which mirror the health of another service or node. The
//! target's checks are read from this agent, or from the catalog if it is on another node.

use std::sync::Arc;

use herald_api::{Api, CatalogSubset, MethodError, Permissions, Resource};
use herald_health::{AliasResolver, AliasTarget, AliasedCheck, CheckKind, UnknownTarget};
use herald_types::{Check, CheckId, Consistency, NodeName, RequestContext, ServiceId};

use super::Shared;
use super::state::LocalState;

/// Looks up the target of one alias check.
pub(super) struct AliasProbe {
    pub(super) shared: Arc<Shared>,
    pub(super) api: Api,
    pub(super) id: CheckId,
}

impl AliasResolver for AliasProbe {
    type Error = MethodError;

    async fn resolve(&self, node: &str, service: &str) -> Result<AliasTarget, MethodError> {
        let local_node = &self.shared.node_name;
        // This node's checks are read locally, where they are newer than in the catalog.
        if !node.is_empty() && !node.eq_ignore_ascii_case(local_node.as_str()) {
            return self.look_up_remote(node, service).await;
        }
        // If no server can resolve the token, go on without permissions. That hides the output of
        // the local checks, but not their status.
        let permissions = self.api.authorize(&self.context(), &[]).await.ok();
        let state = self.shared.published.load();
        Ok(self.look_up_local(&state, service, permissions.as_deref()))
    }
}

impl AliasProbe {
    /// Returns a context with the token of the alias check.
    fn context(&self) -> RequestContext {
        let token = self.shared.core().check_token(&self.id);
        RequestContext::own(token.and_then(|token| token.secret(&self.api)))
    }

    /// Looks up the checks of a local service, or of this node if `service` is empty. Omits the
    /// output of those that `permissions` may not read.
    fn look_up_local(
        &self,
        state: &LocalState,
        service: &str,
        permissions: Option<&Permissions>,
    ) -> AliasTarget {
        let checks: Vec<_> = if service.is_empty() {
            state.node_checks().collect()
        } else {
            match service.parse::<ServiceId>() {
                Ok(id) if state.service(&id).is_some() => state.checks_affecting(&id),
                _ => return unknown_service(self.shared.node_name.as_str(), service),
            }
        };

        let mut aliased_checks = Vec::new();
        for local in checks {
            // Skip this check itself and node-level alias checks (those without a service).
            // Otherwise they would keep each other stuck in their current status.
            let is_alias = matches!(local.definition.kind, CheckKind::Alias { .. });
            let is_node_alias = is_alias && local.check.service_id.is_none();
            if local.check.id == self.id || is_node_alias {
                continue;
            }

            let needed = match &local.service_name {
                Some(name) => Resource::Service.read(name.as_str()),
                None => Resource::Node.read(self.shared.node_name.as_str()),
            };
            let may_read = permissions.is_some_and(|permissions| permissions.allows(needed));
            let mut check = aliased(&local.check);
            if !may_read {
                check.output = "".into();
            }
            aliased_checks.push(check);
        }
        AliasTarget::Known(aliased_checks)
    }

    async fn look_up_remote(&self, node: &str, service: &str) -> Result<AliasTarget, MethodError> {
        let Ok(name) = node.parse::<NodeName>() else {
            return Ok(AliasTarget::Unknown(UnknownTarget::InvalidNodeName(node.to_owned())));
        };

        // A stale read lets any server answer, so aliases keep working without a leader.
        let context = RequestContext { consistency: Consistency::Stale, ..self.context() };
        let subset = CatalogSubset::Checks(&name);
        let state = self.api.fetch_catalog(&context, subset).await?;
        let Some(entry) = state.catalog.node(&name) else {
            return Ok(AliasTarget::Unknown(UnknownTarget::Node(node.to_owned())));
        };

        let node_checks = entry.node_checks();
        if service.is_empty() {
            return Ok(known_target(node_checks.map(|entry| &entry.check)));
        }
        let instance = service.parse().ok().and_then(|id| entry.instance(&id));
        let Some(instance) = instance else {
            return Ok(unknown_service(node, service));
        };
        // As for a local service, the node's checks count towards the instance's health.
        let checks = instance.checks.iter().chain(node_checks);
        Ok(known_target(checks.map(|entry| &entry.check)))
    }
}

fn known_target<'a>(checks: impl Iterator<Item = &'a Check>) -> AliasTarget {
    AliasTarget::Known(checks.map(aliased).collect())
}

fn aliased(check: &Check) -> AliasedCheck {
    AliasedCheck { name: check.name.clone(), status: check.status, output: check.output.clone() }
}

fn unknown_service(node: &str, service: &str) -> AliasTarget {
    AliasTarget::Unknown(UnknownTarget::Service {
        node: node.to_owned(),
        service: service.to_owned(),
    })
}
