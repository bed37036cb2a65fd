//! Hides the services and nodes that the agent's DNS token may not read.
//!
//! A hidden name is answered like a missing one, plus the extended error Prohibited (RFC 8914
//! §4.19). A name that is not readable gets that error whether or not it exists.
//!
//! None of this runs if the token may read everything.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::Guard;

use herald_store::catalog::index::ServiceView;
use herald_types::{ServiceName, Visibility};

use super::cache::View;

/// The cache of filtered views is emptied at this size.
const MAX_FILTERED_VIEWS: usize = 4_096;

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
    /// Whether any instance can be hidden by its node.
    hides_nodes: bool,
    has_logged: AtomicBool,
}

/// One worker's use of a [`Restriction`].
#[derive(Debug)]
pub(crate) struct Filter {
    restriction: Arc<Restriction>,
    /// Each service's last view, with the result of filtering it.
    views: HashMap<ServiceName, (Arc<ServiceView>, Option<Arc<ServiceView>>)>,
}

impl Access {
    /// Reveals only the names in `visibility`, or all for `None`.
    pub fn new(visibility: Option<Visibility>) -> Self {
        visibility.map_or(Self::All, |visibility| {
            Self::Only(Arc::new(Restriction {
                hides_nodes: !visibility.nodes.allows_all(),
                visibility,
                has_logged: AtomicBool::new(false),
            }))
        })
    }

    /// Returns the filter for one worker, unless everything is visible.
    pub(crate) fn filter(&self) -> Option<Filter> {
        let restriction = match self {
            Self::All => return None,
            Self::Only(restriction) => Arc::clone(restriction),
            Self::Unavailable => Arc::default(),
        };
        Some(Filter {
            restriction,
            views: HashMap::new(),
        })
    }

    /// Says why a service or node is hidden, if it is.
    pub(crate) fn explain(&self, service: Option<&str>, node: Option<&str>) -> Option<String> {
        let Restriction {
            visibility,
            hides_nodes,
            ..
        } = match self {
            Self::All => return None,
            Self::Only(restriction) => &**restriction,
            Self::Unavailable => {
                return Some(
                    "the agent's DNS token (acl.tokens.dns) cannot be resolved".to_owned(),
                );
            }
        };
        let lacks = match (service, node) {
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
        Some(format!(
            "the agent's DNS token (acl.tokens.dns) lacks permission {lacks}"
        ))
    }
}

impl Filter {
    /// Returns the visible part of the service that a query names as `folded`, and whether anything
    /// is hidden.
    #[cold]
    pub(crate) fn service(
        &mut self,
        folded: &[u8],
        view: Option<View<ServiceView>>,
    ) -> (Option<View<ServiceView>>, bool) {
        let Visibility { services, nodes } = &self.restriction.visibility;
        let Some(source) = view.as_ref().and_then(|it| it.as_ref()) else {
            // On a client agent, the servers have hidden the service already, by its name or by the
            // nodes of its instances.
            let is_readable = services.allows(str::from_utf8(folded).unwrap_or_default());
            return (
                None,
                self.note(!is_readable || self.restriction.hides_nodes),
            );
        };
        if !services.allows(source.name.as_str()) {
            return (None, self.note(true));
        } else if !self.restriction.hides_nodes {
            return (view, false);
        }
        let cached = self
            .views
            .get(&source.name)
            .filter(|(it, _)| Arc::ptr_eq(it, source));
        let visible = if let Some((_, visible)) = cached {
            visible.clone()
        } else {
            let visible = source
                .filtered(|it| nodes.allows(it.node.name.as_str()))
                .map(Arc::new);
            if self.views.len() >= MAX_FILTERED_VIEWS {
                self.views.clear();
            }
            self.views
                .insert(source.name.clone(), (Arc::clone(source), visible.clone()));
            visible
        };
        let hides = visible
            .as_ref()
            .is_none_or(|it| it.all.registered() < source.all.registered());
        (
            visible.map(|it| Guard::from_inner(Some(it))),
            self.note(hides),
        )
    }

    /// Returns whether the node `name` is hidden.
    #[cold]
    pub(crate) fn hides_node(&self, name: &str) -> bool {
        self.note(!self.restriction.visibility.nodes.allows(name))
    }

    /// Returns whether the service `name` is hidden.
    #[cold]
    pub(crate) fn hides_service(&self, name: &str) -> bool {
        self.note(!self.restriction.visibility.services.allows(name))
    }

    /// Logs the first time that something `is_hidden`, and returns that argument.
    fn note(&self, is_hidden: bool) -> bool {
        let has_logged = &self.restriction.has_logged;
        if is_hidden
            && !has_logged.load(Ordering::Relaxed)
            && !has_logged.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "a DNS answer was filtered, because the DNS token (acl.tokens.dns) may not read \
                 every service and node; `herald explain NAME` shows what it lacks"
            );
        }
        is_hidden
    }
}
