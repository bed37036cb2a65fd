//! The replicated state machine: every table that the servers agree on, and the views that DNS
//! answers from. A view is an immutable copy of one service's or node's data, prepared for DNS.
//!
//! `State` holds all tables at one Raft log index. Its collections are persistent, so a clone is
//! cheap and readers never wait for the writer. A query index is the last log index that changed
//! the result of a query; clients see it as `X-Consul-Index`.
//!
//! # A write
//!
//! 1. `Command::downgrade_to` adapts a list of `Operation`s to the kinds (operation numbers) that
//!    all servers support, and `stored` encodes it for the Raft log.
//! 2. Once it is committed, the single `Writer` applies it. `State::apply` picks the table, which
//!    validates before it mutates. A `StoreError` rejects the command and changes nothing.
//! 3. Other tables react at the same index. For example, a critical check invalidates its sessions,
//!    which releases their locks, starts lock-delays and deletes their prepared queries. `history`
//!    records the change, and `zone` increments the serial of the DNS zone.
//! 4. The writer applies commands in batches, and publishes the state to readers after each batch.
//!
//! # A read
//!
//! `Reader::state` is one atomic load. A blocking query first registers a `Watcher` for its `Scope`
//! (the part of the state that it watches), then compares `State::index_of` with the index in the
//! request. DNS looks a name up once in the name index (`catalog::index`), and caches the name's
//! `Slot`, a cell that always holds the latest view.
//!
//! # Invariants
//!
//! - The state changes only through `Command`s, which the single `Writer` applies in log order.
//! - Applying a command reads no clock, random source or file, so all servers reach the same state.
//! - A batch is published in this order: DNS views, `State`, wake-ups, outcomes. A caller that has
//!   seen an outcome or an index finds at least that state in DNS and HTTP.
//! - A query index never goes backwards while the agent runs, and is never 0.
//! - Node and service names compare case-insensitively (ASCII) and keep their registered spelling.
//!
//! This file is long because it is the one place that lists all tables and their operations.

pub mod acl;
mod apply;
pub mod archive;
pub mod capacity;
pub mod catalog;
mod change;
pub mod cluster;
mod command;
pub mod coordinate;
pub mod delta;
pub mod failover;
pub mod history;
mod import;
pub mod kv;
pub mod metrics;
pub mod partial;
mod phase;
pub mod query;
mod query_instances;
mod reader;
pub mod session;
pub mod snapshot;
pub mod stored;
mod table;
pub mod trust;
pub mod txn;
mod watch;
mod writer;
pub mod zone;

use std::sync::Arc;
use std::time::Duration;

use derive_more::From;
use itertools::chain;
use serde::{Deserialize, Serialize};

use self::catalog::snapshot::NodeExtension;
use self::change::PrefixShape;
use self::stored::{Decoder, Record, StoredError};
use self::table::AnyTable;
use herald_types::{Index, NodeName, Timestamp};

pub use self::catalog::{open_client, open_server};
pub use self::change::NameScope;
pub use self::command::{Command, Outcome, UnknownKind};
pub use self::import::{Import, ImportRejection, RowIndexes};
pub use self::phase::Phase;
pub use self::query_instances::QueryInstances;
pub use self::reader::Reader;
pub use self::table::{Created, Row, Table, Value};
pub use self::watch::Watcher;
pub use self::writer::{CorruptState, Recovery, Writer};

/// The highest operation kind that this release can apply. A kind is the number that identifies an
/// operation in the log. Servers advertise this value through gossip.
///
/// Kinds increase and are never reused. The kinds 32, 39 and 41 are retired. After an
/// upgrade, a new kind is written only once the cluster's [`cluster::Format`] allows it.
pub const LATEST_KIND: u16 = 45;

/// All tables at one log index. Clones share their rows.
#[derive(Clone, derive_more::Debug, Default)]
pub struct State {
    applied: Index,
    /// Nodes, service instances and checks.
    pub catalog: Arc<catalog::Catalog>,
    /// What has recently changed in the catalog. It is not replicated, so equal states may differ
    /// in it.
    #[debug(skip)]
    pub change_log: delta::ChangeLog,
    /// Network coordinates of nodes.
    pub coordinates: coordinate::Coordinates,
    /// Keys with their values and locks.
    pub kv: kv::KvStore,
    /// The sessions that hold locks.
    pub sessions: session::Sessions,
    /// Prepared queries.
    pub queries: query::Queries,
    /// Recent changes of the catalog and of the leadership.
    pub history: history::History,
    /// The failover datacenters of each service name.
    pub failovers: failover::Failovers,
    /// The zone that secondary name servers transfer.
    pub zone: zone::Zone,
    /// Tokens, policies and the other objects of access control.
    pub acl: acl::Acl,
    /// The format, the settings of autopilot, restores, planned restarts, and the CA of client agents.
    pub cluster: cluster::Cluster,
    /// The keys, join secrets and machines of a closed cluster.
    #[debug(skip)]
    pub trust: trust::Trust,
}

/// A change to one table.
#[derive(Clone, Debug, PartialEq, Eq, From)]
pub enum Operation {
    /// Changes the catalog.
    #[from]
    Catalog(catalog::Operation),
    /// Sets the coordinates of nodes.
    Coordinate(Vec<coordinate::NodeCoordinate>),
    /// Changes a key, or a tree of keys.
    #[from]
    Key(kv::Operation),
    /// Expires lock-delays, each identified by its key and the index at which it started.
    ExpireLockDelays(Vec<(Arc<str>, Index)>),
    /// Creates or invalidates a session.
    #[from]
    Session(session::Operation),
    /// Reads and writes keys and the catalog atomically.
    Transaction(Vec<txn::Step>),
    /// Changes a prepared query.
    #[from]
    Query(query::Operation),
    /// Sets the timestamp that the history records for the rest of the command.
    Time(Timestamp),
    /// Records that the given server is the leader in the given term.
    RecordLeader(NodeName, u64),
    /// Records in the history that the snapshot with this ID was restored.
    RecordRestore(Arc<str>),
    /// Sets the failover datacenters of a service name.
    Failover(Box<failover::Operation>),
    /// Publishes the zone again with the given settings, and with a serial no lower than the given
    /// one.
    Zone(zone::Version),
    /// Changes an object of access control.
    #[from]
    Acl(acl::Operation),
    /// Sets the accessor ID of the token that the history names for the rest of the command.
    Author(Arc<str>),
    /// Changes the cluster's format or settings, or restores a snapshot.
    #[from]
    Cluster(cluster::Operation),
    /// Changes the keys, a join secret or a machine of a closed cluster.
    #[from]
    Trust(trust::Operation),
}

impl Operation {
    /// Returns the operation's kind, from which a server determines whether it can apply the
    /// operation.
    pub fn kind(&self) -> u16 {
        match self {
            Self::Catalog(operation) => operation.kind(),
            Self::Coordinate(_) => coordinate::KIND,
            Self::Key(_) => kv::KIND,
            Self::ExpireLockDelays(_) => kv::KIND_EXPIRE_DELAYS,
            Self::Session(_) => session::KIND,
            Self::Transaction(_) => txn::KIND,
            Self::Query(operation) => operation.kind(),
            Self::Time(_) => history::KIND_TIME,
            Self::RecordLeader(..) => history::KIND_LEAD,
            Self::RecordRestore(_) => history::KIND_RESTORE,
            Self::Failover(_) => failover::KIND,
            Self::Zone(_) => zone::KIND,
            Self::Acl(_) => acl::KIND,
            Self::Trust(_) => trust::KIND,
            Self::Author(_) => history::KIND_AUTHOR,
            Self::Cluster(operation) => operation.kind(),
        }
    }

    /// Returns whether an operation of this kind can add entries to the history. Callers pass the
    /// kind of a whole command, which is the highest among its operations, so the list also has the
    /// kinds that accompany a recorded operation, such as that of `Author`.
    fn is_recorded(kind: u16) -> bool {
        catalog::Operation::KINDS.contains(&kind)
            || matches!(
                kind,
                txn::KIND
                    | session::KIND
                    | history::KIND_LEAD
                    | failover::KIND
                    | history::KIND_AUTHOR
                    | history::KIND_RESTORE
                    | cluster::KIND
                    | cluster::KIND_IMPORT
                    | trust::KIND
            )
    }

    fn encode_fields(&self, fields: &mut Record<'_>) {
        match self {
            Self::Catalog(operation) => operation.encode_fields(fields),
            Self::Coordinate(coordinates) => fields.required(coordinates),
            Self::Key(operation) => fields.required(operation),
            Self::ExpireLockDelays(delays) => fields.required(delays),
            Self::Session(operation) => fields.required(operation),
            Self::Transaction(steps) => fields.required(steps),
            Self::Query(operation) => operation.encode_fields(fields),
            Self::Time(time) => fields.required(time),
            Self::Failover(operation) => fields.required(operation),
            Self::Zone(version) => fields.required(version),
            Self::Acl(operation) => fields.required(operation),
            Self::Trust(operation) => fields.required(operation),
            Self::Author(accessor) => fields.required(accessor),
            Self::RecordRestore(snapshot) => fields.required(snapshot),
            Self::Cluster(operation) => fields.required(operation),
            Self::RecordLeader(leader, term) => {
                fields.required(leader);
                fields.required(term);
            }
        }
    }

    fn decode_fields(kind: u16, fields: &mut Decoder<'_>) -> Result<Self, StoredError> {
        match kind {
            coordinate::KIND => fields.required().map(Self::Coordinate),
            kv::KIND => fields.required().map(Self::Key),
            kv::KIND_EXPIRE_DELAYS => fields.required().map(Self::ExpireLockDelays),
            session::KIND => fields.required().map(Self::Session),
            txn::KIND => fields.required().map(Self::Transaction),
            query::PUT | query::DELETE => {
                query::Operation::decode_fields(kind, fields).map(Self::Query)
            }
            history::KIND_TIME => fields.required().map(Self::Time),
            history::KIND_LEAD => Ok(Self::RecordLeader(fields.required()?, fields.required()?)),
            failover::KIND => fields.required().map(Self::Failover),
            zone::KIND => fields.required().map(Self::Zone),
            acl::KIND => fields.required().map(Self::Acl),
            trust::KIND => fields.required().map(Self::Trust),
            history::KIND_AUTHOR => fields.required().map(Self::Author),
            history::KIND_RESTORE => fields.required().map(Self::RecordRestore),
            cluster::KIND
            | cluster::KIND_IMPORT
            | cluster::KIND_RESTART
            | cluster::KIND_AGENT_CA => fields.required().map(Self::Cluster),
            // Any other kind is either the catalog's or unknown, which its decoder reports.
            _ => catalog::Operation::decode_fields(kind, fields).map(Self::Catalog),
        }
    }

    /// Strips the optional parts whose kind is above `max_kind`. Returns whether anything is left
    /// to apply.
    fn downgrade_to(&mut self, max_kind: u16) -> bool {
        match self {
            Self::Catalog(operation) => {
                operation.downgrade_to(max_kind);
                !operation.is_omitted_for(max_kind)
            }
            // The failover operation is optional: the registration in the same command works
            // without it.
            Self::Failover(_) => max_kind >= failover::KIND,
            Self::Author(_) => max_kind >= history::KIND_AUTHOR,
            Self::RecordRestore(_) => max_kind >= history::KIND_RESTORE,
            _ => true,
        }
    }

    /// Returns the number of changes that the operation makes in sequence, each of which may be
    /// rejected.
    fn step_count(&self) -> usize {
        match self {
            Self::Transaction(steps) => steps.len(),
            _ => 1,
        }
    }

    /// Returns whether the operation never changes the state.
    fn is_read_only(&self) -> bool {
        matches!(
            self,
            Self::Time(_) | Self::Author(_) | Self::Catalog(catalog::Operation::CheckOwnership(..))
        )
    }
}

/// The value that an operation returns, if any. Sent between servers, so only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Whether the condition of a check-and-set held.
    Condition(bool),
    /// The results of a transaction.
    Transaction(txn::TxnResults),
}

/// Why a table rejected an operation. Sent between servers, so only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(transparent)]
pub enum StoreError {
    /// The catalog rejected the operation.
    Catalog(#[from] catalog::CatalogError),
    /// A condition on a key does not hold.
    Key(#[from] kv::KvError),
    /// A session cannot be created.
    Session(#[from] session::SessionError),
    /// One or more steps of a transaction failed.
    Transaction(#[from] txn::TxnFailures),
    /// A prepared query cannot be changed.
    Query(#[from] query::PreparedQueryError),
    /// An object of access control cannot be changed.
    Acl(#[from] acl::AclError),
    /// The operation conflicts with a change that an operator has made, or a restore has failed.
    Cluster(#[from] cluster::ClusterError),
}

/// The part of the state that a blocking query watches.
#[derive(Clone, Debug, PartialEq, Eq, Hash, From)]
pub enum Scope {
    /// Catalog entries. The catalog is not a `Table`, and tracks its query indexes itself.
    Catalog(catalog::WatchKey),
    /// Rows of any [`Table`], selected by name or by name prefix.
    Names(NameScope),
    /// Any node, and anything that determines the health of any instance.
    #[from(skip)]
    ChangeLog,
}

impl Scope {
    /// Returns the table number and prefix length if this scope is a prefix of names.
    fn shape(&self) -> Option<PrefixShape> {
        match self {
            Self::Catalog(_) | Self::ChangeLog => None,
            Self::Names(names) => names.shape(),
        }
    }
}

impl State {
    /// Returns the last applied log index.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the query index of the last applied entry. The query index is higher than the
    /// entry's log index if a snapshot with higher indexes has been restored.
    pub fn latest_index(&self) -> Index {
        Index(self.applied.0.saturating_add(self.cluster.index_offset()))
    }

    /// Returns the query index of a read that depends on `scopes`. The index is never 0, because
    /// clients take 0 for "no index" and then stop blocking.
    pub fn read_index(&self, scopes: &[Scope]) -> Index {
        let indexes = scopes.iter().map(|scope| self.index_of(scope));
        indexes.max().unwrap_or(Index(1))
    }

    /// Returns the last index that changed `scope`; at least 1. A restore changes every scope but
    /// that of an existing key.
    pub fn index_of(&self, scope: &Scope) -> Index {
        // An existing key reports exactly its modify index, even after a restore. Clients use the
        // two interchangeably: they pass the index of a read as `cas`, and they block with a key's
        // `ModifyIndex`.
        if let Scope::Names(names) = scope
            && let Some(row) = self.kv.entries.row_of(names)
        {
            return row.modify_index;
        }
        let index = match scope {
            Scope::Catalog(key) => self.catalog.index_of(key),
            Scope::ChangeLog => self.change_log.last_index().max(Index(1)),
            // Every table except the one that the scope belongs to reports 0, so the maximum is the
            // index of that table.
            Scope::Names(names) => {
                self.tables().map(|table| table.index_of(names)).fold(Index(1), Index::max)
            }
        };
        index.max(self.cluster.restored_at())
    }

    /// Empties the change log of a state that was not built by applying commands.
    fn restart_change_log(&mut self) {
        let last_change = self.catalog.last_change().max(self.cluster.restored_at());
        self.change_log = delta::ChangeLog::starting_after(last_change);
    }

    /// Iterates over every [`Table`].
    fn tables(&self) -> impl Iterator<Item = &dyn AnyTable> {
        // Destructure without `..`, so that the compiler flags a new table that is missing here.
        let Self {
            applied: _,
            catalog: _,
            change_log: _,
            coordinates,
            kv,
            sessions,
            queries,
            history,
            failovers,
            zone,
            acl,
            cluster,
            trust,
        } = self;
        let standalone_tables: [&dyn AnyTable; 5] =
            [coordinates, history, failovers, trust, &zone.version];
        chain!(
            standalone_tables,
            kv.tables(),
            sessions.tables(),
            queries.tables(),
            acl.tables(),
            cluster.tables()
        )
    }

    fn tables_mut(&mut self) -> impl Iterator<Item = &mut dyn AnyTable> {
        let Self {
            applied: _,
            catalog: _,
            change_log: _,
            coordinates,
            kv,
            sessions,
            queries,
            history,
            failovers,
            zone,
            acl,
            cluster,
            trust,
        } = self;
        let standalone_tables: [&mut dyn AnyTable; 5] =
            [coordinates, history, failovers, trust, &mut zone.version];
        let grouped = chain!(
            kv.tables_mut(),
            sessions.tables_mut(),
            queries.tables_mut(),
            acl.tables_mut(),
            cluster.tables_mut()
        );
        standalone_tables.into_iter().chain(grouped)
    }

    /// Returns the table whose rows are stored alongside their nodes in a snapshot.
    fn node_extension(&self) -> &impl NodeExtension {
        &self.coordinates
    }

    fn node_extension_mut(&mut self) -> &mut impl NodeExtension {
        &mut self.coordinates
    }
}

/// The changes made by a batch of commands.
#[derive(Debug, Default)]
struct Changes {
    catalog: catalog::Changes,
    /// The changed rows of the tables other than the catalog.
    names: Vec<NameScope>,
    /// The accessor ID of the token that sent the command being applied, or empty.
    author: Arc<str>,
    /// Whether the state was replaced, so that the other fields no longer say what has changed.
    is_restore: bool,
}

impl State {
    /// Returns a function that estimates the round-trip time from `origin` to a node, or `None` if
    /// `origin` has no coordinate.
    pub fn rtt_estimator(
        &self,
        origin: &NodeName,
    ) -> Option<impl Fn(&NodeName) -> Option<Duration>> {
        let origin_coordinate = self.coordinates.for_node(origin)?.value.coordinate;
        Some(move |node: &NodeName| {
            let row = self.coordinates.for_node(node)?;
            Some(origin_coordinate.distance(&row.value.coordinate))
        })
    }
}
