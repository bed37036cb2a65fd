//! Suggests the DNS name that the user probably meant, for `herald explain`.
//!
//! The candidates come from the catalog API, because the DNS server of a client agent knows only
//! the names that it has been queried for.

use std::collections::BTreeMap;

use herald_document::closest_match;
use herald_http_client::{HttpClient, RequestError};
use herald_wire::explanation::Explanation;

use super::agent_self::AgentSelf;
use super::catalog::Node;

/// Adds a note with a similar name if the explained name does not exist. Does nothing if a request
/// fails.
pub(super) async fn add_suggestion(explanation: &mut Explanation, client: &HttpClient) {
    let is_known = explanation.service.is_some() || explanation.node.is_some();
    if is_known || !explanation.records.answer.is_empty() {
        return;
    }
    if let Ok(names) = KnownNames::fetch(client).await {
        let name = explanation.name.trim_end_matches('.');
        explanation.notes.extend(names.suggest(name));
    }
}

/// The DNS domain, datacenter, services and nodes that a valid name can refer to, in lower case.
struct KnownNames {
    /// Without a trailing dot.
    domain: String,
    datacenter: String,
    services: Vec<String>,
    nodes: Vec<String>,
}

impl KnownNames {
    async fn fetch(client: &HttpClient) -> Result<Self, RequestError> {
        let agent: AgentSelf = client.get("/v1/agent/self").await?;
        // Stale reads also work without a leader.
        let services: BTreeMap<String, Option<Vec<String>>> =
            client.get("/v1/catalog/services?stale=").await?;
        let nodes: Vec<Node> = client.get("/v1/catalog/nodes?stale=").await?;

        let domain = agent.settings.dns_domain.unwrap_or_default();
        Ok(Self {
            domain: domain.trim_end_matches('.').to_ascii_lowercase(),
            datacenter: agent.identity.datacenter.to_ascii_lowercase(),
            services: services.keys().map(|name| name.to_ascii_lowercase()).collect(),
            nodes: nodes.iter().map(|node| node.name.to_ascii_lowercase()).collect(),
        })
    }

    /// Returns a hint about `name`, which must be in lower case without a trailing dot.
    fn suggest(&self, name: &str) -> Option<String> {
        let domain = &self.domain;
        let relative = self.strip_domain(name)?;
        if let Some(corrected) = self.correct(relative) {
            let suggestion = format!("{corrected}.{domain}");
            // If every label is already right, the name fails for another reason.
            if suggestion == name {
                return None;
            }
            return Some(format!("did you mean {suggestion}?"));
        }

        // No known name is similar. For a single word, explain the general form of names instead.
        if name.contains('.') {
            return None;
        }
        Some(format!(
            "use {name}.service.{domain} for a service, or {name}.node.{domain} for a node"
        ))
    }

    /// Returns `name` without the domain, which may be misspelt or missing. Returns `None` if
    /// `name` is the domain itself.
    fn strip_domain<'a>(&self, name: &'a str) -> Option<&'a str> {
        if name == self.domain {
            return None;
        }
        if let Some(relative) = name.strip_suffix(&format!(".{}", self.domain)) {
            return Some(relative);
        }
        // The last label may be a misspelling of the domain.
        if let Some((relative, last_label)) = name.rsplit_once('.')
            && closest_match(last_label, &[&self.domain]).is_some()
        {
            return Some(relative);
        }
        Some(name)
    }

    /// Corrects a name from which the domain is stripped. Like the other `correct_*` methods, it
    /// returns `None` if no known name is similar.
    fn correct(&self, relative: &str) -> Option<String> {
        let labels: Vec<&str> = relative.split('.').collect();
        let (last, others) = labels.split_last()?;
        if *last == self.datacenter {
            // Set aside the local datacenter's label, and append it again afterwards.
            let corrected = self.correct_labels(others)?;
            return Some(format!("{corrected}.{last}"));
        }
        self.correct_labels(&labels)
    }

    /// Corrects the labels that precede the datacenter and the domain.
    fn correct_labels(&self, labels: &[&str]) -> Option<String> {
        match labels {
            [] => None,
            [word] => self.correct_word(word),
            [name_labels @ .., keyword] => {
                if closest_match(keyword, &["service", "node"])? == "node" {
                    // Node names may contain dots.
                    let node = closest(&name_labels.join("."), &self.nodes)?;
                    Some(format!("{node}.node"))
                } else {
                    let service = self.correct_service(name_labels)?;
                    Some(format!("{service}.service"))
                }
            }
        }
    }

    /// Corrects a name that has no `service` or `node` label, and adds that label.
    fn correct_word(&self, word: &str) -> Option<String> {
        // A node with exactly this name wins over a service whose name is only similar.
        let is_node = self.nodes.iter().any(|node| node == word);
        if let Some(service) = closest(word, &self.services)
            && (service == word || !is_node)
        {
            return Some(format!("{service}.service"));
        }
        let node = closest(word, &self.nodes)?;
        Some(format!("{node}.node"))
    }

    /// Corrects the service name in `labels`, the labels that precede `.service`. They have the
    /// form `[TAG.]SERVICE` or `_SERVICE._TAG` (RFC 2782).
    fn correct_service(&self, labels: &[&str]) -> Option<String> {
        if let [service, tag] = labels
            && let Some(service) = service.strip_prefix('_')
        {
            return Some(format!("_{}.{tag}", closest(service, &self.services)?));
        }
        let (service, tags) = labels.split_last()?;
        let mut corrected = tags.to_vec();
        corrected.push(closest(service, &self.services)?);
        Some(corrected.join("."))
    }
}

fn closest<'a>(word: &str, names: &'a [String]) -> Option<&'a str> {
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    closest_match(word, &names)
}
