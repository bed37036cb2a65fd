//! The lasting problems of one agent, which need an operator. `methods::problems` reports them to the
//! servers.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use tokio::sync::watch;

use herald_types::NodeName;
use herald_types::excerpt::ellipsize;

use crate::wire::record;

/// Maximum size of the text of a problem, in bytes.
const MAX_TEXT_BYTES: usize = 512;
/// Maximum total size of the service names in a problem, in bytes.
const MAX_SERVICES_BYTES: usize = 4_096;
/// Maximum number of service names in a problem.
const MAX_SERVICES: usize = 256;

/// What a problem is about. The name is the `Kind` in the API, and the label of the metric.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    strum::EnumCount,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum ProblemKind {
    /// The servers refuse entries of the agent, for lack of permission.
    Permission,
    /// The catalog rejects entries of the agent for another reason.
    Registration,
    /// The DNS token is invalid, or may read no instance.
    DnsToken,
    /// A certificate is about to expire, or its renewed files cannot be loaded.
    Certificate,
    /// The data directory is full, or cannot be written.
    Disk,
    /// The clock differs from that of a server.
    Clock,
    /// The leader of a secondary datacenter cannot replicate ACLs.
    Replication,
    /// A scheduled snapshot has failed.
    Backup,
    /// A server cannot do its part in Raft.
    Raft,
}

record! {
    /// A lasting problem of the agent on `Node`, and what an operator can do about it. `Leader` is
    /// set on the leader's problems with Raft and replication. `Services` names up to 256 services
    /// whose registrations are affected.
    Problem: Deserialize {
        "Node" node: String,
        "Leader" is_leader: bool => omit_zero,
        "Kind" kind: String,
        "Text" text: String,
        "Fix" fix: String,
        "Services" services: Vec<String> => omit_zero,
    }
}

/// The current problems of this agent. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Problems {
    node: Arc<str>,
    by_source: watch::Sender<BTreeMap<&'static str, Vec<Problem>>>,
}

impl ProblemKind {
    /// Returns what an operator can do about problems of this kind.
    pub fn fix(self) -> &'static str {
        match self {
            Self::Permission => {
                "give the token the permission, or register the entry again with another token"
            }
            Self::Registration => {
                "resolve the conflict or raise the limit; the agent retries by itself"
            }
            Self::DnsToken => {
                "create a token with `herald acl token create -templated-policy builtin/dns`, and \
                 set it as acl.tokens.dns; or turn DNS off there with ports.dns = -1"
            }
            Self::Certificate => {
                "replace the files, which needs no restart; if the cluster issues them, read the \
                 agent's log"
            }
            Self::Disk => "free space on the disk of data_dir, and check that it is writable",
            Self::Clock => "run an NTP client, such as chrony, on every host",
            Self::Replication => {
                "check acl.tokens.replication and the connection to the primary datacenter"
            }
            Self::Backup => "make sure that snapshots.dir is writable and has space",
            Self::Raft => "read the server's log",
        }
    }

    /// Creates a problem of this kind. `text` follows the node's name, as in `n1: its disk is full`,
    /// and is cut at 512 bytes.
    pub fn problem(self, text: &str) -> Problem {
        Problem {
            kind: <&str>::from(self).to_owned(),
            text: ellipsize(text, MAX_TEXT_BYTES).into_owned(),
            fix: self.fix().to_owned(),
            ..Problem::default()
        }
    }
}

impl Problem {
    /// Returns whether this is a problem of `kind`.
    pub fn is(&self, kind: ProblemKind) -> bool {
        self.kind == <&str>::from(kind)
    }

    /// Returns whether the text may name any service, and is of use to those who register them.
    pub fn is_about_entries(&self) -> bool {
        self.is(ProblemKind::Permission) || self.is(ProblemKind::Registration)
    }

    /// Adds the names of the affected services, up to 256 names and 4 KiB.
    #[must_use]
    pub fn with_services(mut self, names: impl IntoIterator<Item = String>) -> Self {
        let mut bytes = 0;
        for name in names.into_iter().take(MAX_SERVICES) {
            bytes += name.len();
            if bytes > MAX_SERVICES_BYTES {
                break;
            }
            self.services.push(name);
        }
        self
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if self.is_leader { ", the leader" } else { "" };
        write!(formatter, "{}{role}: {}", self.node, self.text)
    }
}

impl Problems {
    /// Creates the empty list of the agent on `node`.
    pub fn new(node: &NodeName) -> Self {
        Self { node: node.as_str().into(), by_source: watch::Sender::default() }
    }

    /// Returns whether this agent has a problem of `kind`.
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.by_source.borrow().values().flatten().any(|problem| problem.is(kind))
    }

    /// Replaces the problems that `source` has found. Each component that calls this has a `source`
    /// of its own, and calls it again once its problems have ended.
    pub fn set(&self, source: &'static str, problems: impl IntoIterator<Item = Problem>) {
        let with_node = |problem| Problem { node: self.node.to_string(), ..problem };
        let current: Vec<_> = problems.into_iter().map(with_node).collect();
        self.by_source.send_if_modified(|by_source| {
            let known = by_source.entry(source).or_default();
            let has_changed = *known != current;
            *known = current;
            has_changed
        });
    }

    /// Returns the current problems.
    pub fn list(&self) -> Vec<Problem> {
        self.by_source.borrow().values().flatten().cloned().collect()
    }

    /// Returns the name of this agent's node.
    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    /// Subscribes to changes of the list.
    pub(crate) fn subscribe(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.by_source.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_ends_only_its_own_problems() {
        let problems = Problems::new(&"n1".parse().unwrap());
        problems.set("journal", [ProblemKind::Disk.problem("read-only")]);
        problems.set("space", [ProblemKind::Disk.problem("full")]);

        problems.set("journal", None);

        let texts: Vec<_> = problems.list().iter().map(Problem::to_string).collect();
        assert_eq!(texts, ["n1: full"]);
    }

    #[test]
    fn unchanged_problems_wake_nobody() {
        let problems = Problems::default();
        problems.set("space", [ProblemKind::Disk.problem("full")]);
        let changes = problems.subscribe();

        problems.set("space", [ProblemKind::Disk.problem("full")]);
        problems.set("journal", None);
        assert!(!changes.has_changed().unwrap());

        problems.set("space", None);
        assert!(changes.has_changed().unwrap());
    }

    #[test]
    fn size_of_a_problem_is_bounded() {
        let problem = ProblemKind::Permission.problem(&"x".repeat(10_000));
        assert_eq!(problem.text.len(), MAX_TEXT_BYTES);

        for (name_bytes, expected) in [(0, MAX_SERVICES), (1_024, 4)] {
            let names = std::iter::repeat("x".repeat(name_bytes));
            assert_eq!(problem.clone().with_services(names).services.len(), expected);
        }
    }
}
