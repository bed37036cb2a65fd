//! Lists the change history, with a human-readable sentence for each entry.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use strum::VariantNames as _;

use herald_acl::object::{Object as _, Token};
use herald_api::methods::{can_read_instance, can_read_node, can_read_service, read_whole_catalog};
use herald_api::{MethodError, Permission, Read, Resource, Row, Viewer, instances_of};
use herald_document::quote_truncated;
use herald_store::history::{Entry, History, Kind, MAX_ENTRIES, states};
use herald_store::{Scope, State};
use herald_types::excerpt::ellipsize;
use herald_types::{Datacenter, NodeName, ServiceName, Timestamp};
use herald_wire::{QueryOptions, Text, parse_non_empty, record};

use super::fault::gist;

/// Number of changes returned if the request sets no limit.
const DEFAULT_LIMIT: usize = 100;
/// Maximum bytes of the description of an author's token.
const MAX_AUTHOR_BYTES: usize = 80;

// In `record!`, each field starts with its name on the wire. `flatten` embeds the fields of another
// record, as a Go struct does. `=> omit_zero` leaves a field out of the JSON if it is zero or
// empty, and `=> time` writes Unix milliseconds as an RFC 3339 time in JSON.
record! {
    /// Selects changes. An empty string or zero matches everything; times are Unix milliseconds.
    HistoryRequest<'a> {
        "Datacenter" datacenter: Text<'a>,
        "Kind" kind: Text<'a>,
        "Limit" limit: u64,
        "Node" node: Text<'a>,
        "ServiceName" service: Text<'a>,
        "Since" since: u64,
        "Until" until: u64,
        flatten { options: QueryOptions<'a> }
    }

    /// One entry of the change history, converted from the store's [`Entry`]. `Index` is the Raft
    /// index of the change, and `Author` the accessor ID of the token that made it. `Summary` is the
    /// line that best explains `Output`, if that is not all of it.
    Change<'a>: Deserialize {
        "ID" id: u64,
        "Index" index: u64,
        "Time" time: u64 => time,
        "Kind" kind: Text<'a>,
        "Text" text: Text<'a>,
        "Node" node: Text<'a>,
        "Service" service: Text<'a> => omit_zero,
        "ServiceID" service_id: Text<'a> => omit_zero,
        "CheckID" check_id: Text<'a> => omit_zero,
        "From" from: Text<'a>,
        "To" to: Text<'a>,
        "Output" output: Text<'a> => omit_zero,
        "Summary" summary: String [rpc_omit_zero] => omit_zero,
        "Author" author: Text<'a> [rpc_omit_zero] => omit_zero,
        "AuthorDescription" author_description: String [rpc_omit_zero] => omit_zero,
    }
}

/// Lists changes, newest first.
#[derive(Debug)]
pub struct ListChanges {
    service: Option<ServiceName>,
    node: Option<NodeName>,
    kind: Option<Kind>,
    times: RangeInclusive<Timestamp>,
    limit: usize,
}

impl Read for ListChanges {
    const METHOD: &'static str = "Internal.History";
    const FIELD: &'static str = "Changes";
    type Request<'a> = HistoryRequest<'a>;
    type Row<'a> = Change<'a>;

    fn new(request: &HistoryRequest<'_>) -> Result<Self, MethodError> {
        let unknown_kind = |_| {
            let kind = quote_truncated(&request.kind);
            let known_kinds = Kind::VARIANTS.join(", ");
            MethodError::invalid(format!("Invalid kind {kind}: expected one of {known_kinds}"))
        };
        let limit = match usize::try_from(request.limit) {
            Ok(0) => DEFAULT_LIMIT,
            Ok(limit @ ..=MAX_ENTRIES) => limit,
            _ => {
                let text = format!("Invalid limit {}: at most {MAX_ENTRIES}", request.limit);
                return Err(MethodError::invalid(text));
            }
        };
        // Zero means no upper bound.
        let until = Timestamp(request.until).known();
        Ok(Self {
            service: parse_non_empty(&request.service).map_err(MethodError::invalid)?,
            node: parse_non_empty(&request.node).map_err(MethodError::invalid)?,
            kind: parse_non_empty(&request.kind).map_err(unknown_kind)?,
            times: Timestamp(request.since)..=until.unwrap_or(Timestamp(u64::MAX)),
            limit,
        })
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        read_whole_catalog()
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![History::scope()]
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        // The nodes on which the requested service has or had a visible instance. Empty if the request
        // names no service.
        let instances = self.service.iter().flat_map(|service| instances_of(state, service));
        let mut service_nodes: HashSet<_> = instances
            .filter(|(_, instance)| can_read_instance(viewer, instance))
            .map(|(_, instance)| &instance.node)
            .collect();
        if let Some(service) = &self.service {
            for entry in state.history.newest_first() {
                let is_own = entry.instance.as_ref().is_some_and(|(name, _)| name == service);
                if is_own && is_visible(entry, viewer) {
                    service_nodes.insert(&entry.node);
                }
            }
        }
        let affects = move |entry: &Entry, service: &ServiceName| match &entry.instance {
            Some((name, _)) => name == service,
            None if entry.kind == Kind::Restore => true,
            // A change in a node's health affects the instances on it.
            None => {
                matches!(entry.kind, Kind::Status | Kind::Membership)
                    && service_nodes.contains(&entry.node)
            }
        };

        let entries = state.history.newest_first().filter(move |entry| {
            self.times.contains(&entry.time)
                && self.kind.is_none_or(|kind| kind == entry.kind)
                && self.node.as_ref().is_none_or(|node| *node == entry.node)
                && self.service.as_ref().is_none_or(|service| affects(entry, service))
                && is_visible(entry, viewer)
        });
        entries.take(self.limit).map(|entry| Change::new(entry, state, viewer))
    }
}

impl<'a> Change<'a> {
    /// Converts a visible entry, without what it says about objects that the caller may not read.
    pub(super) fn new(entry: &'a Entry, state: &State, viewer: &Viewer) -> Self {
        let instance = entry.instance.as_ref();
        let mut change = Self {
            id: entry.id,
            index: entry.index.0,
            time: entry.time.0,
            kind: <&str>::from(entry.kind).into(),
            text: describe(entry).into(),
            node: entry.node.as_str().into(),
            service: instance.map_or("", |(name, _)| name.as_str()).into(),
            service_id: instance.map_or("", |(_, id)| id.as_str()).into(),
            check_id: entry.check.as_ref().map_or("", |id| id.as_str()).into(),
            from: (&*entry.from).into(),
            to: (&*entry.to).into(),
            output: (&*entry.output).into(),
            ..Self::default()
        };
        if entry.kind == Kind::Registration && entry.from == entry.to {
            change.from = Text::default();
            change.to = Text::default();
        }

        // In a change of leadership, `from` is the name of the previous leader.
        if entry.kind == Kind::Leadership && !viewer.would_allow(Resource::Node.read(&entry.from)) {
            change.from = Text::default();
        }
        // In the registration of a renamed node, the output has the node's former name.
        let is_node_registration = entry.kind == Kind::Registration && instance.is_none();
        if is_node_registration && !viewer.would_allow(Resource::Node.read_all()) {
            change.output = Text::default();
        }
        let summary = gist(&change.output);
        if summary != *change.output {
            change.summary = summary;
        }

        // The author is an accessor ID. Only that token itself, or one that may read ACLs, sees it.
        let is_own = viewer.accessor.as_ref() == Some(&entry.author);
        if !is_check_result(entry) && (is_own || viewer.would_allow(Resource::Acl.read(""))) {
            change.author = (&*entry.author).into();
            if let Some(token) = Token::find(&state.acl, &entry.author) {
                change.author_description = ellipsize(&token.description, MAX_AUTHOR_BYTES).into();
            }
        }
        change
    }
}

/// The token that delivers the result of a check has not caused it.
fn is_check_result(entry: &Entry) -> bool {
    let is_status = |state: &str| !state.is_empty() && state != states::MAINTENANCE;
    entry.kind == Kind::Status && is_status(&entry.from) && is_status(&entry.to)
}

/// Returns whether the caller may read the node and the service that an entry is about. Check this before
/// applying a limit, or hidden entries would displace visible ones.
pub(super) fn is_visible(entry: &Entry, viewer: &Viewer) -> bool {
    let service = entry.instance.as_ref();
    can_read_node(viewer, entry.node.as_str())
        && service.is_none_or(|(name, _)| can_read_service(viewer, name.as_str()))
}

/// Returns the sentence that describes a change. `entry.from` and `entry.to` are the states before
/// and after it: `from` is empty for something new, and `to` is empty for a removed check.
fn describe(entry: &Entry) -> String {
    let node = &entry.node;
    let from = &*entry.from;
    let to = &*entry.to;
    let subject = match &entry.instance {
        Some((_, id)) => format!("{id} on {node}"),
        None => format!("Node {node}"),
    };
    let check = entry.check.as_ref().map_or("", |id| id.as_str());

    // The first match wins, so maintenance must precede the general status arms.
    match (entry.kind, from, to) {
        (Kind::Status, _, states::MAINTENANCE) => format!("{subject} went into maintenance"),
        (Kind::Status, states::MAINTENANCE, _) => format!("{subject} is back from maintenance"),
        (Kind::Status, "", _) => format!("{subject}: new check {check} is {to}"),
        (Kind::Status, _, "") => format!("{subject}: {from} check {check} was removed"),
        (Kind::Status, ..) => format!("{subject}: check {check} turned {to}"),
        (Kind::Registration, "", _) => format!("{subject} was registered"),
        (Kind::Registration, ..) => format!("{subject} was updated"),
        (Kind::Deregistration, ..) => format!("{subject} was deregistered"),
        (Kind::Membership, "", states::ALIVE) => format!("{subject} joined"),
        (Kind::Membership, _, states::ALIVE) => format!("{subject} is back"),
        (Kind::Membership, _, states::UNREACHABLE) => format!("{subject} cannot be reached"),
        (Kind::Membership, _, states::REACHABLE) => format!("{subject} can be reached again"),
        // `to` is `failed` or `left`.
        (Kind::Membership, ..) => format!("{subject} {to}"),
        (Kind::Leadership, ..) => format!("Server {node} became the leader"),
        (Kind::Restore, ..) => "A snapshot was restored".to_owned(),
    }
}

impl Row for Change<'_> {}
