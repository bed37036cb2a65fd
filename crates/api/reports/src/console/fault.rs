//! Determines the main reason why an instance or a node is unhealthy, worded so that identical
//! faults can be grouped.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use itertools::Itertools as _;

use herald_store::catalog::{CheckEntry, NodeEntry};
use herald_types::excerpt::ellipsize;
use herald_types::{Check, NodeName, ServiceName, Status, Timestamp};

use super::visible::VisibleCatalog;

/// Maximum number of bytes taken from a check's output.
const MAX_TEXT_BYTES: usize = 120;

/// The reason why an instance or a node is not passing.
#[derive(Clone, Debug)]
pub(super) struct Fault<'a> {
    pub(super) status: Status,
    pub(super) is_maintenance: bool,
    /// When this fault began. `None` if the fault is that the servers cannot reach the node,
    /// because no time is recorded for that.
    pub(super) since: Option<Timestamp>,
    /// The time since which the instance has had this status. If several of its checks have the
    /// status, this is the earliest time at which one of them entered it.
    pub(super) status_since: Option<Timestamp>,
    /// The node's name, if the fault belongs to the node rather than to one instance.
    pub(super) node: Option<&'a NodeName>,
    /// The description of the fault, which is the same for all instances that share it.
    pub(super) text: Rc<str>,
    /// The failing check, if it belongs to an instance rather than to the node.
    check: Option<&'a Check>,
}

impl<'a> Fault<'a> {
    /// Returns the fault of the node itself, if any.
    pub(super) fn for_node(entry: &'a NodeEntry) -> Option<Self> {
        let name = &entry.node.name;
        let fault = match entry.worst_check() {
            // Gossip has declared the node dead.
            Some(worst) if entry.has_failed() => {
                Self::new(worst, &format!("Node {name} does not answer"))
            }
            Some(worst) => Self::new(
                worst,
                &format!("Node {name}: {}", describe(&worst.check, mask_addresses)),
            ),
            // The servers cannot reach the node, but gossip has not declared it dead, so this is
            // only a warning.
            None if entry.unreachable => Self {
                status: Status::Warning,
                is_maintenance: false,
                since: None,
                status_since: None,
                node: None,
                text: format!("Node {name} cannot be reached by the servers").into(),
                check: None,
            },
            None => return None,
        };
        Some(Self { node: Some(name), ..fault })
    }

    /// Returns the fault of each unhealthy instance on `node`, with its service name.
    pub(super) fn for_instances_on(
        catalog: VisibleCatalog<'a>,
        node: &'a NodeEntry,
    ) -> impl Iterator<Item = (&'a ServiceName, Self)> {
        let node_fault = Self::for_node(node);
        catalog.instances_on(node).filter_map(move |instance| {
            let mut fault = match node.worst_check_of(instance) {
                Some(worst) if worst.check.service_id.is_some() => {
                    Self::new(worst, &describe(&worst.check, mask_addresses))
                }
                // Unless the worst check is one of its own, the instance inherits the node's fault.
                // If the node has no fault either, the instance is healthy.
                _ => node_fault.clone()?,
            };
            let checks = node.node_checks().chain(&instance.checks);
            let same_status = checks.filter(|entry| entry.check.status == fault.status);
            fault.status_since = same_status.map(|entry| entry.since).min();
            Some((&instance.service.name, fault))
        })
    }

    /// Returns the faults of all unhealthy instances in the catalog.
    pub(super) fn all(catalog: VisibleCatalog<'a>) -> Vec<(&'a ServiceName, Self)> {
        catalog.nodes().flat_map(|node| Self::for_instances_on(catalog, node)).collect()
    }

    /// Returns the text of identical faults. If there is only one fault, and it belongs to an
    /// instance, the addresses in the text are not masked.
    pub(super) fn common_text<'b>(mut faults: impl Iterator<Item = &'b Self>) -> String
    where
        'a: 'b,
    {
        let Some(first) = faults.next() else {
            return String::new();
        };
        let is_single = faults.next().is_none();
        match first.check {
            Some(check) if is_single => describe(check, str::to_owned),
            _ => first.text.to_string(),
        }
    }

    /// Returns whether the instance is critical, and so excluded from DNS answers.
    pub(super) fn is_critical(&self) -> bool {
        self.status == Status::Critical
    }

    fn new(entry: &'a CheckEntry, text: &str) -> Self {
        Self {
            status: entry.check.status,
            is_maintenance: entry.check.is_maintenance(),
            since: Some(entry.since),
            status_since: Some(entry.since),
            node: None,
            text: text.into(),
            check: entry.check.service_id.is_some().then_some(&entry.check),
        }
    }
}

/// Returns the gist of a check's output or maintenance reason. `mask` may replace its
/// addresses, so that the same failure on different hosts has the same text.
fn describe(check: &Check, mask: fn(&str) -> String) -> String {
    // Mask addresses before the final truncation, so that no partial address remains. The first,
    // more generous truncation only bounds the work.
    let masked = mask(&gist(&ellipsize(check.reason(), 8 * MAX_TEXT_BYTES)));
    let line = ellipsize(&masked, MAX_TEXT_BYTES);
    match &*line {
        "" if check.is_maintenance() => "in maintenance".to_owned(),
        _ if check.is_maintenance() => format!("in maintenance: {line}"),
        "" => format!("a check is {}, without any output", check.status),
        _ => line.to_string(),
    }
}

/// Returns the line that best explains a check's output. For an HTTP check, that is the status and
/// the body of the response, which would otherwise be hidden behind the URL.
pub(super) fn gist(output: &str) -> String {
    if output.starts_with("HTTP ")
        && let Some((summary, body)) = output.split_once(" Output: ")
        && let Some((_request, status)) = summary.split_once(": ")
    {
        let body = body.split_whitespace().join(" ");
        if body.is_empty() {
            return summary.to_owned();
        }
        return format!("HTTP {status}: {body}");
    }
    output.trim_start().lines().next().unwrap_or_default().to_owned()
}

/// Replaces each IP address, `host:port` and URL host with `…`.
fn mask_addresses(text: &str) -> String {
    let is_address_char = |ch: &char| ch.is_ascii_alphanumeric() || ".:-_[]".contains(*ch);
    let mut masked = String::with_capacity(text.len());
    for (_, run) in &text.chars().chunk_by(is_address_char) {
        let run: String = run.collect();
        // Trailing punctuation belongs to the sentence, not to the address.
        let candidate = run.trim_end_matches([':', '.']);
        // Whatever follows `://` is a host, even if it has no dot or port.
        let is_url_host = !candidate.is_empty() && masked.ends_with("://");
        if is_url_host || is_address(candidate) {
            masked.push('…');
            masked.push_str(&run[candidate.len()..]);
        } else {
            masked.push_str(&run);
        }
    }
    masked
}

fn is_address(candidate: &str) -> bool {
    // Require a dot in the host, or `exit:1` and `14:02` would match.
    let is_name = |host: &str| host == "localhost" || host.contains('.');
    let host_and_port = candidate.split_once(':');
    candidate.parse::<IpAddr>().is_ok()
        || candidate.parse::<SocketAddr>().is_ok()
        || host_and_port.is_some_and(|(host, port)| is_name(host) && port.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_masked_but_other_numbers_are_not() {
        for (text, masked) in [
            ("dial tcp 10.0.0.1:80: refused", "dial tcp …: refused"),
            ("dial tcp [2001:db8::1]:80: refused", "dial tcp …: refused"),
            ("no route to fe80::1.", "no route to …."),
            ("GET http://web-1:8080/up: 503", "GET http://…/up: 503"),
            ("db.example.net:5432 and localhost:1", "… and …"),
            ("disk 91.5 % full at 14:02:07, exit:1", "disk 91.5 % full at 14:02:07, exit:1"),
            ("größer:// ü", "größer:// ü"),
        ] {
            assert_eq!(mask_addresses(text), masked);
        }
    }

    #[test]
    fn gist_of_an_http_check_is_its_status_and_body() {
        for (output, expected) in [
            (
                "HTTP GET http://a:1/up: 503 Busy Output: {\n  db: down\n}",
                "HTTP 503 Busy: { db: down }",
            ),
            ("HTTP GET http://a:1/up: 503 Busy Output: \n", "HTTP GET http://a:1/up: 503 Busy"),
            ("\nexit 1: Output: none\nmore", "exit 1: Output: none"),
        ] {
            assert_eq!(gist(output), expected);
        }
    }
}
