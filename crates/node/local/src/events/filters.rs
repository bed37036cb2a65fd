//! Filters that select the agents for an event.

use herald_types::{Pattern, PatternError, Service};

/// A filter is not a valid regular expression, or is too large. Nothing was sent or retained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Invalid {which} filter: {source}")]
pub struct FilterError {
    /// `node`, `service` or `tag`.
    which: &'static str,
    /// The pattern's error.
    source: PatternError,
}

/// The compiled filters of one event. `None` matches every agent.
#[derive(Clone, Debug)]
pub(super) struct Filters {
    node: Option<Pattern>,
    service: Option<Pattern>,
    tag: Option<Pattern>,
}

impl Filters {
    /// Compiles the filters that are not empty.
    ///
    /// # Errors
    /// [`FilterError`].
    pub(super) fn new(node: &str, service: &str, tag: &str) -> Result<Self, FilterError> {
        Ok(Self {
            node: compile("node", node)?,
            service: compile("service", service)?,
            tag: compile("tag", tag)?,
        })
    }

    /// Returns whether the event is meant for the agent on `node`, which has these services.
    pub(super) fn matches_agent<'a>(
        &self,
        node: &str,
        mut services: impl Iterator<Item = &'a Service>,
    ) -> bool {
        if let Some(node_filter) = &self.node
            && !node_filter.is_match(node)
        {
            return false;
        }
        let Some(service_filter) = &self.service else {
            return true;
        };
        services.any(|service| {
            // Users expect the name to match, but Consul agents match the ID, so accept both.
            let is_named = service_filter.is_match(service.name.as_str())
                || service_filter.is_match(service.id.as_str());
            is_named && self.matches_tags(service)
        })
    }

    /// Returns whether one of the service's tags matches, or there is no tag filter.
    fn matches_tags(&self, service: &Service) -> bool {
        let Some(tag_filter) = &self.tag else {
            return true;
        };
        service.tags.iter().any(|tag| tag_filter.is_match(tag))
    }
}

fn compile(which: &'static str, filter: &str) -> Result<Option<Pattern>, FilterError> {
    if filter.is_empty() {
        return Ok(None);
    }
    let pattern = Pattern::new(filter).map_err(|source| FilterError { which, source })?;
    Ok(Some(pattern))
}

#[cfg(test)]
mod tests {
    use super::*;
    use herald_types::{Address, Meta, Weights};

    fn service(name: &str, id: &str, tags: &[&str]) -> Service {
        Service {
            id: id.parse().unwrap(),
            name: name.parse().unwrap(),
            tags: tags.iter().map(|tag| (*tag).into()).collect(),
            address: Address::None,
            port: 0,
            meta: Meta::default(),
            weights: Weights::default(),
            enable_tag_override: false,
            tagged_addresses: None,
            passthrough: None,
        }
    }

    #[test]
    fn filters_select_matching_agents() {
        let services = [service("web", "w1", &["v1", "blue"]), service("db", "d-1", &[])];
        // The node, service and tag filters, and whether they match node `n1` with these services.
        for (filters, expected) in [
            (["", "", ""], true),
            (["n1", "", ""], true),
            (["^n", "", ""], true),
            (["N1", "", ""], false),
            (["n2", "", ""], false),
            (["", "web", ""], true),
            (["", "we", ""], true),
            (["", "^w1$", ""], true),
            (["", "^e", ""], false),
            (["", "web", "v[12]"], true),
            (["", "db", "v1"], false),
            (["", ".", "blue"], true),
            (["", "web", "green"], false),
            (["n2", "web", "v1"], false),
        ] {
            let [node, service, tag] = filters;
            let filters = Filters::new(node, service, tag).unwrap();
            let services = services.iter();
            assert_eq!(filters.matches_agent("n1", services), expected, "{node} {service} {tag}");
        }
    }

    #[test]
    fn service_filter_never_matches_node_without_services() {
        let filters = Filters::new("", ".*", "").unwrap();
        assert!(!filters.matches_agent("n1", [].iter()));
    }
}
