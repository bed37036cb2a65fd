//! The replicated state machine and the list of its tables.
//!
//! Each table has its own module and a few lines in this file. A table implements `apply` for its
//! own operations, and `react` if it depends on another table. The arguments of `apply` show which
//! tables it reads, and it validates before it mutates. Apart from the metrics, the other shared
//! modules refer to no specific table.
//!
//! **Invariant**: applying a command reads no clock, random source or file, so all servers reach
//! the same state.

pub mod catalog;
mod change;
mod command;
pub mod coordinate;
pub mod failover;
pub mod figures;
pub mod history;
pub mod kv;
pub mod query;
mod reader;
pub mod session;
pub mod snapshot;
pub mod stored;
mod table;
pub mod txn;
mod watch;
mod writer;
pub mod zone;

use std::sync::Arc;

use derive_more::From;
use serde::{Deserialize, Serialize};

// The catalog provides the DNS projection of the state and the first sections of a snapshot.
use self::catalog::NodeEvent;
use self::catalog::index::DnsIndex as Projection;
use self::catalog::snapshot::{self as first_sections, NodeAnnex};
use self::change::{At, Broken, PrefixShape, Stop};
use self::session::SessionId;
use self::stored::{Decoder, Record, StoredError};
use self::table::AnyTable;
use herald_types::{Index, NodeName, Timestamp};

pub use self::catalog::{open_client, open_server};
pub use self::change::Names;
pub use self::command::{Command, Outcome, UnknownKind};
pub use self::reader::Reader;
pub use self::table::{Row, Table, Value};
pub use self::watch::Watcher;
pub use self::writer::{Corrupt, Recovery, Writer};

/// The highest operation kind that this release can apply. Servers advertise it through gossip.
///
/// Kinds increase and are never reused. New tables and operations are numbered from 16 up.
pub const KIND_NEWEST: u16 = zone::KIND;

/// All tables at one log index. Clones share their rows.
#[derive(Clone, Debug, Default)]
pub struct State {
    applied: Index,
    /// Nodes, service instances and checks.
    pub catalog: Arc<catalog::Catalog>,
    /// Network coordinates of nodes.
    pub coordinates: coordinate::Coordinates,
    /// Keys with their values and locks.
    pub keys: kv::Keys,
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
}

/// A change to one table.
#[derive(Clone, Debug, PartialEq, Eq, From)]
pub enum Operation {
    /// Changes the catalog.
    #[from]
    Catalog(catalog::Operation),
    /// Sets the coordinates of nodes.
    Coordinate(Vec<coordinate::Location>),
    /// Changes a key, or a tree of keys.
    #[from]
    Key(kv::Operation),
    /// Expires lock-delays, each identified by its key and the index at which it started.
    EndLockDelays(Vec<(Arc<str>, Index)>),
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
    Lead(NodeName, u64),
    /// Sets the failover datacenters of a service name.
    Failover(Box<failover::Operation>),
    /// Resets the zone, with at least the given serial.
    Zone(zone::Version),
}

/// The value that an operation returns, if any. Sent between servers, so only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Whether the condition of a check-and-set held.
    Condition(bool),
    /// The results of a transaction.
    Transaction(txn::Results),
}

/// Why a table rejected an operation. Only append variants, as with [`Reply`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(transparent)]
pub enum Refusal {
    /// The catalog rejected the operation.
    Catalog(#[from] catalog::Refusal),
    /// A condition on a key does not hold.
    Key(#[from] kv::Refusal),
    /// A session cannot be created.
    Session(#[from] session::Refusal),
    /// One or more steps of a transaction failed.
    Transaction(#[from] txn::Refusal),
    /// A prepared query cannot be changed.
    Query(#[from] query::Refusal),
}

/// The part of the state that a blocking query watches.
#[derive(Clone, Debug, PartialEq, Eq, Hash, From)]
pub enum Scope {
    /// Catalog entries. The catalog tracks its own indexes.
    Catalog(catalog::WatchKey),
    /// Rows of any [`Table`].
    Names(Names),
}

impl Scope {
    fn shape(&self) -> Option<PrefixShape> {
        match self {
            Self::Catalog(_) => None,
            Self::Names(names) => names.shape(),
        }
    }
}

impl Operation {
    /// Returns the operation's kind, which tells a server whether it can apply the operation.
    pub fn kind(&self) -> u16 {
        match self {
            Self::Catalog(operation) => operation.kind(),
            Self::Coordinate(_) => coordinate::KIND,
            Self::Key(_) => kv::KIND,
            Self::EndLockDelays(_) => kv::KIND_END_DELAYS,
            Self::Session(_) => session::KIND,
            Self::Transaction(_) => txn::KIND,
            Self::Query(operation) => operation.kind(),
            Self::Time(_) => history::KIND_TIME,
            Self::Lead(..) => history::KIND_LEAD,
            Self::Failover(_) => failover::KIND,
            Self::Zone(_) => zone::KIND,
        }
    }

    /// Returns whether an operation of this kind can add entries to the history.
    fn is_recorded(kind: u16) -> bool {
        catalog::Operation::KINDS.contains(&kind)
            || matches!(kind, txn::KIND | history::KIND_LEAD | failover::KIND)
    }

    fn put_fields(&self, fields: &mut Record<'_>) {
        match self {
            Self::Catalog(operation) => operation.put_fields(fields),
            Self::Coordinate(locations) => fields.required(locations),
            Self::Key(operation) => fields.required(operation),
            Self::EndLockDelays(delays) => fields.required(delays),
            Self::Session(operation) => fields.required(operation),
            Self::Transaction(steps) => fields.required(steps),
            Self::Query(operation) => operation.put_fields(fields),
            Self::Time(time) => fields.required(time),
            Self::Failover(operation) => fields.required(operation),
            Self::Zone(version) => fields.required(version),
            Self::Lead(leader, term) => {
                fields.required(leader);
                fields.required(term);
            }
        }
    }

    fn take_fields(kind: u16, fields: &mut Decoder<'_>) -> Result<Self, StoredError> {
        match kind {
            coordinate::KIND => fields.required().map(Self::Coordinate),
            kv::KIND => fields.required().map(Self::Key),
            kv::KIND_END_DELAYS => fields.required().map(Self::EndLockDelays),
            session::KIND => fields.required().map(Self::Session),
            txn::KIND => fields.required().map(Self::Transaction),
            query::PUT | query::DELETE => {
                query::Operation::take_fields(kind, fields).map(Self::Query)
            }
            history::KIND_TIME => fields.required().map(Self::Time),
            history::KIND_LEAD => Ok(Self::Lead(fields.required()?, fields.required()?)),
            failover::KIND => fields.required().map(Self::Failover),
            zone::KIND => fields.required().map(Self::Zone),
            _ => catalog::Operation::take_fields(kind, fields).map(Self::Catalog),
        }
    }

    /// Strips optional parts of a kind above `max_kind`. Returns whether anything is left to apply.
    fn reduce_to(&mut self, newest: u16) -> bool {
        match self {
            Self::Catalog(operation) => {
                operation.reduce_to(newest);
                !operation.is_beyond(newest)
            }
            Self::Failover(_) => newest >= failover::KIND,
            _ => true,
        }
    }

    /// Returns the number of sequential changes, each of which may be rejected.
    fn steps(&self) -> usize {
        match self {
            Self::Transaction(steps) => steps.len(),
            _ => 1,
        }
    }

    /// Returns whether the operation never changes the state.
    fn is_inert(&self) -> bool {
        matches!(
            self,
            Self::Time(_) | Self::Catalog(catalog::Operation::Own(..))
        )
    }
}

impl State {
    /// Returns the last applied log index.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the last index that changed `scope`; at least 1.
    pub fn index_of(&self, scope: &Scope) -> Index {
        match scope {
            Scope::Catalog(key) => self.catalog.index_of(key),
            Scope::Names(names) => self
                .tables()
                .map(|table| table.index_of(names))
                .fold(Index(1), Index::max),
        }
    }

    /// Iterates over every [`Table`].
    fn tables(&self) -> impl Iterator<Item = &dyn AnyTable> {
        // Destructure without `..`, so that the compiler flags a new table that is missing here.
        let Self {
            applied: _,
            catalog: _,
            coordinates,
            keys,
            sessions,
            queries,
            history,
            failovers,
            zone,
        } = self;
        let single = [
            coordinates as &dyn AnyTable,
            history,
            failovers,
            &zone.version,
        ]
        .into_iter();
        single
            .chain(keys.tables())
            .chain(sessions.tables())
            .chain(queries.tables())
    }

    fn tables_mut(&mut self) -> impl Iterator<Item = &mut dyn AnyTable> {
        let Self {
            applied: _,
            catalog: _,
            coordinates,
            keys,
            sessions,
            queries,
            history,
            failovers,
            zone,
        } = self;
        let single = [
            coordinates as &mut dyn AnyTable,
            history,
            failovers,
            &mut zone.version,
        ]
        .into_iter();
        single
            .chain(keys.tables_mut())
            .chain(sessions.tables_mut())
            .chain(queries.tables_mut())
    }

    /// Returns the table whose rows are stored alongside their nodes in a snapshot.
    fn annex(&self) -> &impl NodeAnnex {
        &self.coordinates
    }

    fn annex_mut(&mut self) -> &mut impl NodeAnnex {
        &mut self.coordinates
    }

    /// Applies one operation and lets the other tables react. `published` is the state that readers
    /// see meanwhile.
    fn apply(
        &mut self,
        operation: Operation,
        published: &Self,
        changes: &mut Changes,
    ) -> Result<Option<Reply>, Stop<Refusal>> {
        let at = &mut At {
            index: self.applied,
            changed: &mut changes.names,
        };
        match operation {
            Operation::Catalog(operation) => {
                let catalog = Arc::make_mut(&mut self.catalog);
                let changes = &mut changes.catalog;
                let applied = catalog.apply(operation, at.index, &published.catalog, changes);
                applied.map_err(Stop::widen)?;
            }
            Operation::Coordinate(locations) => {
                self.coordinates.apply(locations, &self.catalog, at);
            }
            Operation::Key(operation) => {
                let applied = self.keys.apply(operation, &self.sessions, at);
                applied.map_err(Stop::refused)?;
            }
            Operation::EndLockDelays(delays) => self.keys.end_delays(&delays, at),
            Operation::Session(session::Operation::Create(session)) => {
                let created = self.sessions.create(*session, &self.catalog, at);
                created.map_err(Stop::refused)?;
            }
            Operation::Session(session::Operation::End(id)) => self.end_session(id, at),
            Operation::Query(operation) => {
                let applied = self.queries.apply(operation, &self.sessions, at);
                applied.map_err(Stop::refused)?;
            }
            Operation::Transaction(steps) => {
                let results = txn::apply(self, steps, published, changes).map_err(Stop::widen)?;
                return Ok(Some(Reply::Transaction(results)));
            }
            Operation::Failover(operation) => self.failovers.apply(*operation, &self.catalog, at),
            Operation::Zone(version) => self.zone.publish(version, at),
            Operation::Time(time) => changes.catalog.time = time,
            Operation::Lead(leader, term) => {
                self.history.lead((leader, term), changes.catalog.time, at);
            }
        }
        for transition in changes.catalog.transitions.drain(..) {
            self.history.react(&transition, changes.catalog.time, at);
        }
        for event in changes.catalog.events.drain(..) {
            self.react(&event, at);
        }
        Ok(None)
    }

    /// Runs `command`, then revises the zone with the catalog changes that it made.
    fn with_revision<T>(
        &mut self,
        changes: &mut Changes,
        command: impl FnOnce(&mut Self, &mut Changes) -> T,
    ) -> T {
        // Holding on to the old catalog forces copy-on-write, so avoid it while there is no zone.
        if self.zone.version().is_none() {
            return command(self, changes);
        }
        let before = Arc::clone(&self.catalog);
        // Set the batch's marks aside, so that the zone sees only those of this command.
        let earlier = std::mem::take(&mut changes.catalog.marks);
        let outcome = command(self, changes);
        let marks = std::mem::replace(&mut changes.catalog.marks, earlier);
        let at = &mut At {
            index: self.applied,
            changed: &mut changes.names,
        };
        self.zone
            .revise((&before, &self.catalog), &marks, changes.catalog.time, at);
        changes.catalog.marks.extend(marks);
        outcome
    }

    fn react(&mut self, event: &NodeEvent, at: &mut At<'_>) {
        self.coordinates.react(event, at);
        for id in self.sessions.ended_by(event) {
            self.end_session(id, at);
        }
    }

    /// Removes a session, if it exists, releases its locks and deletes its prepared queries.
    fn end_session(&mut self, id: SessionId, at: &mut At<'_>) {
        if let Some(session) = self.sessions.remove(id, at) {
            self.keys.free(&session, at);
            self.queries.end_session(id, at);
        }
    }

    /// Updates `projection` from the state `published` to this one.
    fn project(
        &self,
        published: &Self,
        changes: &Changes,
        projection: &Projection,
    ) -> Result<(), Broken> {
        projection.follow(&published.catalog, &self.catalog, &changes.catalog)
    }

    /// Fills an empty `projection`.
    fn project_whole(&self, projection: &Projection) {
        projection.fill(&self.catalog);
    }

    /// Prepares this state, restored from a snapshot, to replace `published`. Returns the changes
    /// to project.
    fn succeed(&mut self, published: &Self) -> Changes {
        Changes {
            catalog: catalog::succeed(&published.catalog, Arc::make_mut(&mut self.catalog)),
            names: Vec::new(),
        }
    }
}

/// The changes made by a batch of commands.
#[derive(Debug, Default)]
struct Changes {
    catalog: catalog::Changes,
    names: Vec<Names>,
}

impl Changes {
    /// Clears the timestamp of the previous command.
    fn begin_command(&mut self) {
        self.catalog.time = Timestamp::default();
    }
}
