//! A history entry, and how catalog changes map to entries.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use itertools::Itertools as _;

use herald_types::excerpt::ellipsize;
use herald_types::{
    Check, CheckId, Index, Node, NodeName, Service, ServiceId, ServiceName, Status, Timestamp,
};

use self::states::{ALIVE, FAILED, LEFT, MAINTENANCE, REACHABLE, UNREACHABLE};
use crate::catalog::{CheckEntry, Transition, Versions};
use crate::stored::{Decoder, Encoder, Stored, StoredError, numbered, record};

/// Maximum bytes of each string in an entry.
const MAX_TEXT_BYTES: usize = 256;

/// The values of [`Entry::from`] and [`Entry::to`] that are not check statuses.
pub mod states {
    /// A node or an instance is in maintenance mode. This includes a drain, which is a temporary
    /// maintenance.
    pub const MAINTENANCE: &str = "maintenance";
    /// The member is alive.
    pub const ALIVE: &str = "alive";
    /// Gossip has declared a member dead.
    pub const FAILED: &str = "failed";
    /// A member has left, or was removed.
    pub const LEFT: &str = "left";
    /// The servers cannot reach a member that gossip has not declared dead.
    pub const UNREACHABLE: &str = "unreachable";
    /// The servers can again reach a member that was marked unreachable.
    pub const REACHABLE: &str = "reachable";
}

/// One recorded change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's sequence number in the cluster, starting at 1.
    pub id: u64,
    /// The Raft index of the command that made the change.
    pub index: Index,
    /// When the leader accepted the command, by the leader's clock.
    pub time: Timestamp,
    /// The kind of change.
    pub kind: Kind,
    /// The node that changed, or whose instance or check did.
    pub node: NodeName,
    /// The instance that changed, or whose check changed.
    pub instance: Option<(ServiceName, ServiceId)>,
    /// The check that has changed.
    pub check: Option<CheckId>,
    /// The state before; empty if there was none. Its meaning depends on the kind of change.
    pub from: Box<str>,
    /// The state after; empty if there is none.
    pub to: Box<str>,
    /// The beginning of a check's output, the tags of an instance, or a leader's term.
    pub output: Box<str>,
    /// The accessor ID of the token that made the change. Empty without ACLs, and for changes that
    /// the servers made by themselves.
    pub author: Arc<str>,
}

/// The kinds of change.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr, strum::VariantNames,
)]
#[strum(serialize_all = "lowercase")]
pub enum Kind {
    /// A check changed status. The entry's `from` and `to` are check statuses or `maintenance`.
    Status,
    /// A node or an instance was added or updated. The entry's `from` and `to` are addresses or,
    /// for an updated instance, the attributes that differ.
    Registration,
    /// A node or an instance was removed. The entry's `from` is its address.
    Deregistration,
    /// A node's agent joined, failed, left or became unreachable. The entry's `from` and `to` are
    /// constants in [`states`].
    Membership,
    /// A server has won an election. The entry's `from` and `to` are server names.
    Leadership,
    /// A snapshot was restored. The entry's `node` is the leader, and its `output` names the snapshot.
    Restore,
}

impl Entry {
    /// Passes the history entries for a catalog change to `add`, with their ID, Raft index and time
    /// still unset.
    pub(super) fn describe(transition: &Transition, mut add: impl FnMut(Self)) {
        match transition {
            Transition::Node(versions) => {
                if let Some(entry) = Self::for_node(versions) {
                    add(entry);
                }
            }
            Transition::Instance(node, versions) => Self::describe_instance(node, versions, add),
            Transition::Check(node, owner, versions) => {
                let blank = Self::new(Kind::Status, node, owner.as_deref());
                if let Some(entry) = blank.for_check(versions) {
                    add(entry);
                }
            }
            Transition::Unreachable(node, unreachable) => {
                let entry = Self::new(Kind::Membership, node, None);
                if *unreachable {
                    add(entry.with_states(REACHABLE, UNREACHABLE, ""));
                } else {
                    add(entry.with_states(UNREACHABLE, REACHABLE, ""));
                }
            }
        }
    }

    /// Passes the entries for a change of an instance to `add`.
    fn describe_instance(node: &Node, versions: &Versions<Service>, mut add: impl FnMut(Self)) {
        let after = versions.after.as_deref();
        if let Some(old) = versions.before.as_deref() {
            // An instance that changes its service name leaves one service and joins another.
            if let Some(new) = after
                && new.name == old.name
            {
                let entry = Self::new(Kind::Registration, &node.name, Some(new));
                let from = difference(node, old, new);
                add(entry.with_states(&from, &difference(node, new, old), &new.tags.join(", ")));
                return;
            }
            let entry = Self::new(Kind::Deregistration, &node.name, Some(old));
            add(entry.with_states(&endpoint(node, old), "", ""));
        }
        if let Some(new) = after {
            let entry = Self::new(Kind::Registration, &node.name, Some(new));
            add(entry.with_states("", &endpoint(node, new), &new.tags.join(", ")));
        }
    }

    /// Returns the entry for an election in which `leader` has succeeded `previous`.
    pub(super) fn for_leader(previous: Option<&NodeName>, leader: &NodeName, term: u64) -> Self {
        let from = previous.map_or("", NodeName::as_str);
        let entry = Self::new(Kind::Leadership, leader, None);
        entry.with_states(from, leader.as_str(), &format!("term {term}"))
    }

    /// Returns the entry for a restore of the snapshot with this ID.
    pub(super) fn for_restore(leader: &NodeName, snapshot: &str) -> Self {
        Self::new(Kind::Restore, leader, None).with_states("", "", snapshot)
    }

    /// Returns the entry for a node change. A change of metadata alone gets no entry, since every
    /// agent updates its metadata after joining.
    fn for_node(versions: &Versions<Node>) -> Option<Self> {
        let before = versions.before.as_deref();
        let after = versions.after.as_deref();
        let node = versions.latest()?;

        let from = before.map(|old| old.address.to_string());
        let to = after.map(|new| new.address.to_string());
        let output = match before {
            Some(old) if old.name != node.name => format!("its name was {}", old.name),
            // The name and the address are the same, so only metadata has changed.
            _ if from == to => return None,
            _ => String::new(),
        };

        let kind = if after.is_some() { Kind::Registration } else { Kind::Deregistration };
        let entry = Self::new(kind, &node.name, None);
        Some(entry.with_states(&from.unwrap_or_default(), &to.unwrap_or_default(), &output))
    }

    /// Completes this entry for a change of a check. Returns `None` if the change is not worth
    /// recording.
    fn for_check(mut self, versions: &Versions<CheckEntry>) -> Option<Self> {
        let check = &versions.latest()?.check;
        let before = versions.before.as_ref().map(|stored| &stored.check);
        let after = versions.after.as_ref().map(|stored| &stored.check);

        // `serfHealth` mirrors gossip, so it is shown as membership rather than as a check.
        if check.is_serf_health() {
            self.kind = Kind::Membership;
            let from = before.map_or("", member_state);
            let to = after.map_or(LEFT, member_state);
            return Some(self.with_states(from, to, ""));
        }

        // Adding or removing a passing check does not change health.
        let is_passing = |check: &Check| check.status == Status::Passing;
        if before.is_none_or(is_passing) && after.is_none_or(is_passing) {
            return None;
        }

        self.check = Some(check.id.clone());
        let from = before.map_or("", check_state);
        let to = after.map_or("", check_state);
        let output = after.map_or("", Check::reason);
        Some(self.with_states(from, to, output))
    }

    fn new(kind: Kind, node: &NodeName, service: Option<&Service>) -> Self {
        Self {
            id: 0,
            index: Index::ZERO,
            time: Timestamp::default(),
            kind,
            node: node.clone(),
            instance: service.map(|service| (service.name.clone(), service.id.clone())),
            check: None,
            from: Box::default(),
            to: Box::default(),
            output: Box::default(),
            author: Arc::default(),
        }
    }

    fn with_states(mut self, from: &str, to: &str, output: &str) -> Self {
        // Truncating bounds the size of an entry, and so of the whole history.
        self.from = ellipsize(from, MAX_TEXT_BYTES).into();
        self.to = ellipsize(to, MAX_TEXT_BYTES).into();
        self.output = ellipsize(output, MAX_TEXT_BYTES).into();
        self
    }
}

/// Returns the state of the member whose `serfHealth` check this is.
fn member_state(check: &Check) -> &'static str {
    match check.status {
        Status::Critical => FAILED,
        Status::Passing | Status::Warning => ALIVE,
    }
}

/// Returns the check's status, or [`MAINTENANCE`] for an active maintenance check.
fn check_state(check: &Check) -> &'static str {
    match check.status {
        Status::Critical if check.is_maintenance() => MAINTENANCE,
        status => status.as_str(),
    }
}

/// Returns the address and port of an instance.
fn endpoint(node: &Node, service: &Service) -> String {
    let address = if service.address.is_none() { &node.address } else { &service.address };
    match address.ip() {
        Some(ip) => SocketAddr::new(ip, service.port).to_string(),
        None => format!("{address}:{}", service.port),
    }
}

/// Lists the attributes that `service` has and `other` lacks. The result is never empty, because that
/// stands for a new instance.
fn difference(node: &Node, service: &Service, other: &Service) -> String {
    let text = attributes(node, service).difference(&attributes(node, other)).join(", ");
    if text.is_empty() { "unset".to_owned() } else { text }
}

fn attributes(node: &Node, service: &Service) -> BTreeSet<String> {
    let weights = format!("weights {}/{}", service.weights.passing, service.weights.warning);
    let mut attributes = BTreeSet::from([endpoint(node, service), weights]);
    attributes.extend(service.tags.iter().map(|tag| format!("tag {tag}")));
    attributes.extend(service.meta.iter().map(|(key, value)| format!("{key}={value}")));
    attributes
}

// These macros define the stored encoding: `numbered!` gives each variant its number, and `record!`
// lists the fields in order. A `required` field is always written, and a `field` may be omitted if
// it has its default value. Each string is the error text for data from a later release.
numbered!(
    Kind, "kind of change":
    0 = Status, 1 = Registration, 2 = Deregistration, 3 = Membership, 4 = Leadership, 5 = Restore
);

record!(Entry, "bytes after the last field of a change" {
    id: required,
    index: required,
    time: required,
    kind: required,
    node: required,
    instance: field,
    check: field,
    from: field,
    to: field,
    output: field,
    author: field,
});
