//! Hides the services and nodes that the agent's DNS token may not read.
//!
//! A hidden name is answered like a missing one, plus the extended error Prohibited (RFC 8914
//! §4.19). A name that the token may not read gets that error whether or not it exists.
//!
//! None of this runs if the token may read everything. Otherwise, a worker evaluates the token's
//! rules once for each view (a snapshot of one service or node), and keeps the decision in its
//! `SlotCache`.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use herald_store::Reader;
use herald_store::catalog::index::{DnsIndex, NodeView, ServiceView};
use herald_store::catalog::state::AddressOwner;
use herald_types::{NodeName, ServiceName, Visibility};

use super::cache::{Found, View, Visible};

/// What DNS may reveal.
#[derive(Clone, Debug, Default)]
pub enum Access {
    /// Everything.
    #[default]
    All,
    /// Some services and nodes, or none.
    Only(Arc<Restriction>),
    /// The DNS token does not exist or cannot be resolved, so queries for the catalog fail.
    Unavailable,
}

/// The names that DNS may reveal.
#[derive(Debug, Default)]
pub struct Restriction {
    pub(crate) visibility: Visibility,
    /// Whether the token may not read every node. The instances on a hidden node are hidden too.
    hides_nodes: bool,
    /// Whether the warning about filtered answers has been logged.
    has_logged: AtomicBool,
}

impl Access {
    /// Reveals only the names in `visibility`, or all for `None`.
    pub fn new(visibility: Option<Visibility>) -> Self {
        let Some(visibility) = visibility else {
            return Self::All;
        };
        Self::Only(Arc::new(Restriction {
            hides_nodes: !visibility.nodes.allows_all(),
            visibility,
            has_logged: AtomicBool::new(false),
        }))
    }

    /// Returns the restriction, unless everything is visible.
    pub(crate) fn restriction(&self) -> Option<Arc<Restriction>> {
        match self {
            Self::All => None,
            Self::Only(restriction) => Some(Arc::clone(restriction)),
            // The default restriction hides everything.
            Self::Unavailable => Some(Arc::default()),
        }
    }

    /// Returns whether an instance of `service` on `node` is hidden.
    pub(crate) fn hides(&self, service: &ServiceName, node: &NodeName) -> bool {
        self.restriction().is_some_and(|restriction| {
            let Visibility { services, nodes } = &restriction.visibility;
            !(services.allows(service.as_str()) && nodes.allows(node.as_str()))
        })
    }

    /// Explains why a service or node is hidden, if it is.
    pub(crate) fn explain(&self, service: Option<&str>, node: Option<&str>) -> Option<String> {
        let Restriction { visibility, hides_nodes, .. } = match self {
            Self::All => return None,
            Self::Only(restriction) => &**restriction,
            Self::Unavailable => {
                return Some(
                    "the agent's DNS token (acl.tokens.dns) cannot be resolved".to_owned(),
                );
            }
        };

        let permission = match (service, node) {
            (Some(name), _) if !visibility.services.allows(name) => {
                format!("'service:read' on {name:?}")
            }
            (Some(_), _) if *hides_nodes => {
                "'node:read' on some nodes, whose instances are omitted".to_owned()
            }
            (None, Some(name)) if !visibility.nodes.allows(name) => {
                format!("'node:read' on {name:?}")
            }
            (None, None) => {
                "'service:read' or 'node:read' on some names, which then seem not to exist"
                    .to_owned()
            }
            _ => return None,
        };
        Some(format!("the agent's DNS token (acl.tokens.dns) lacks permission {permission}"))
    }
}

impl Restriction {
    /// Returns the visible part of the service that a query names as `folded` (in lower case), with
    /// its TTL. `found` is the unrestricted result of the lookup. Sets `is_filtered` if anything
    /// may be hidden.
    #[inline]
    pub(crate) fn service(
        &self,
        folded: &[u8],
        found: Option<Found<'_, ServiceView>>,
        is_filtered: &mut bool,
    ) -> Option<(View<ServiceView>, u32)> {
        if let Some(Found { view, ttl, decision }) = found
            && let Some(visible) =
                decision.apply(view, is_filtered, |service| self.evaluate_service(service))
        {
            return Some((visible, ttl));
        }
        // The service is missing or completely hidden. Set the flag from the token's rules alone,
        // so that the answer does not reveal which is the case.
        if self.hides_queried_service(folded) || self.hides_nodes {
            self.warn_once();
            *is_filtered = true;
        }
        None
    }

    /// Like [`Restriction::service`], for a node.
    #[inline]
    pub(crate) fn node(
        &self,
        folded: &[u8],
        found: Option<Found<'_, NodeView>>,
        is_filtered: &mut bool,
    ) -> Option<View<NodeView>> {
        // Rules apply to the name as it was registered.
        let evaluate = |node: &NodeView| {
            if self.hides_node(node.name.as_str()) { Visible::Nothing } else { Visible::All }
        };
        if let Some(Found { view, decision, .. }) = found
            && let Some(visible) = decision.apply(view, is_filtered, evaluate)
        {
            return Some(visible);
        }
        *is_filtered |= self.hides_node(as_text(folded));
        None
    }

    /// Returns a visible owner of `ip`. `first` is the owner that an unrestricted lookup has found.
    /// If it is hidden, a server looks for another node or service with that address. A client
    /// agent knows no other owners, but its servers have already chosen among the visible ones.
    pub(crate) fn owner_of(
        &self,
        ip: IpAddr,
        first: AddressOwner,
        catalog: &Reader,
    ) -> Option<AddressOwner> {
        let is_node_visible = |name: &NodeName| !self.hides_node(name.as_str());
        let is_service_visible = |name: &ServiceName| !self.hides_service(name.as_str());
        let is_visible = match &first {
            AddressOwner::Node(name) => is_node_visible(name),
            // The instance with this address may be on a hidden node, so let the search below
            // decide.
            AddressOwner::Service(_) if self.hides_nodes && catalog.is_complete() => false,
            AddressOwner::Service(name) => is_service_visible(name),
        };
        if is_visible {
            return Some(first);
        }
        if !catalog.is_complete() {
            return None;
        }
        let state = catalog.dns().state();
        state.visible_owner_of(ip, is_node_visible, is_service_visible)
    }

    /// Returns whether `folded`, a suffix of some node's name, is a suffix of a visible one.
    #[cold]
    pub(crate) fn shows_node_suffix(&self, folded: &[u8], dns: &DnsIndex) -> bool {
        !self.hides_nodes
            || dns.is_suffix_of_visible_node(folded, |name| !self.hides_node(name.as_str()))
    }

    #[cold]
    fn evaluate_service(&self, service: &ServiceView) -> Visible<ServiceView> {
        if self.hides_service(service.name.as_str()) {
            return Visible::Nothing;
        }
        if !self.hides_nodes {
            return Visible::All;
        }
        match service.filtered(|instance| !self.hides_node(instance.node.name.as_str())) {
            Some(part) if part.all.registered() == service.all.registered() => Visible::All,
            Some(part) => Visible::Part(Arc::new(part)),
            None => Visible::Nothing,
        }
    }

    /// Returns whether the node `name` is hidden.
    #[cold]
    pub(crate) fn hides_node(&self, name: &str) -> bool {
        let is_hidden = !self.visibility.nodes.allows(name);
        if is_hidden {
            self.warn_once();
        }
        is_hidden
    }

    /// Returns whether the service `name` is hidden.
    #[cold]
    pub(crate) fn hides_service(&self, name: &str) -> bool {
        let is_hidden = !self.visibility.services.allows(name);
        if is_hidden {
            self.warn_once();
        }
        is_hidden
    }

    /// Returns whether the service that a query names as `folded` is hidden.
    pub(crate) fn hides_queried_service(&self, folded: &[u8]) -> bool {
        self.hides_service(as_text(folded))
    }

    /// Warns that something was hidden, unless that has been logged before.
    fn warn_once(&self) {
        // Load first, so that the workers do not write to the shared flag for every query.
        if !self.has_logged.load(Ordering::Relaxed)
            && !self.has_logged.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "a DNS answer was filtered, because the DNS token (acl.tokens.dns) may not read \
                 every service and node; `herald explain NAME` shows what it lacks"
            );
        }
    }
}

/// Returns a name from a query as text. A name that is not UTF-8 becomes the empty string, which
/// only a rule for the empty prefix matches.
fn as_text(folded: &[u8]) -> &str {
    str::from_utf8(folded).unwrap_or_default()
}
