//! The replicated state: the list of its tables.
//!
//! A table has a folder, and some lines in this file. Its type has `apply` for its own operations, and
//! `react` if it follows another table. The arguments of `apply` say which tables it reads; it refuses
//! before it changes anything. But for `figures`, the other files here name no table.
//!
//! **Invariant**: applying reads no clock, random source or file, so all servers reach the same state.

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

// The catalog brings the projection of a state for DNS, and the first sections of a snapshot.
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

/// Newest kind of operation that this release can apply. Servers tell it to each other by gossip.
///
/// Kinds count up, and no number is used twice. New tables and new operations take numbers from 16 on.
pub const KIND_NEWEST: u16 = zone::KIND;

/// All tables at one index. A clone shares the rows.
#[derive(Clone, Debug, Default)]
pub struct State {
    applied: Index,
    /// Nodes, service instances and checks.
    pub catalog: Arc<catalog::Catalog>,
    /// The places of nodes in the network.
    pub coordinates: coordinate::Coordinates,
    /// Keys with their values and locks.
    pub keys: kv::Keys,
    /// The sessions that hold locks.
    pub sessions: session::Sessions,
    /// Prepared queries.
    pub queries: query::Queries,
    /// The newest changes of the catalog and of the leadership.
    pub history: history::History,
    /// The datacenters that the names of services fail over to.
    pub failovers: failover::Failovers,
    /// The zone that other name servers transfer.
    pub zone: zone::Zone,
}

/// One change of one table.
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
    /// Ends lock-delays, each named by its key and the index that began it.
    EndLockDelays(Vec<(Arc<str>, Index)>),
    /// Creates or ends a session.
    #[from]
    Session(session::Operation),
    /// Reads and changes keys and the catalog, all or nothing.
    Transaction(Vec<txn::Step>),
    /// Changes a prepared query.
    #[from]
    Query(query::Operation),
    /// Gives the rest of its command a time, which the history needs.
    Time(Timestamp),
    /// Notes that this server leads in this term.
    Lead(NodeName, u64),
    /// Sets the datacenters that a service's name fails over to.
    Failover(Box<failover::Operation>),
    /// Begins the zone anew, with at least this serial.
    Zone(zone::Version),
}

/// The result of an operation that has one. Servers send it to each other: only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Whether the condition of a check-and-set held.
    Condition(bool),
    /// The results of a transaction.
    Transaction(txn::Results),
}

/// The reason why a table refuses an operation. Only append variants, as with [`Reply`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(transparent)]
pub enum Refusal {
    /// The catalog refuses.
    Catalog(#[from] catalog::Refusal),
    /// A condition on a key does not hold.
    Key(#[from] kv::Refusal),
    /// A session cannot be created.
    Session(#[from] session::Refusal),
    /// Steps of a transaction fail.
    Transaction(#[from] txn::Refusal),
    /// A prepared query cannot be changed.
    Query(#[from] query::Refusal),
}

/// The part of the state that a long poll can see.
#[derive(Clone, Debug, PartialEq, Eq, Hash, From)]
pub enum Scope {
    /// Entries of the catalog, which keeps its own indexes.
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
    /// Gives the number by which a server knows whether it can apply the operation.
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

    /// Whether a command of this kind can leave entries in the history.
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

    /// Leaves out optional parts that are newer than the kind `newest`; returns whether any part is left.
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

    /// Counts the changes that happen one after the other, and may each be refused.
    fn steps(&self) -> usize {
        match self {
            Self::Transaction(steps) => steps.len(),
            _ => 1,
        }
    }

    /// Whether the operation never changes the state.
    fn is_inert(&self) -> bool {
        matches!(
            self,
            Self::Time(_) | Self::Catalog(catalog::Operation::Own(..))
        )
    }
}

impl State {
    /// Gives the position in the log up to which everything is applied.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Gives the last index that changed `scope`; at least 1.
    pub fn index_of(&self, scope: &Scope) -> Index {
        match scope {
            Scope::Catalog(key) => self.catalog.index_of(key),
            Scope::Names(names) => self
                .tables()
                .map(|table| table.index_of(names))
                .fold(Index(1), Index::max),
        }
    }

    /// Lists each [`Table`].
    fn tables(&self) -> impl Iterator<Item = &dyn AnyTable> {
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

    /// Gives the table whose rows stand with their nodes in a snapshot.
    fn annex(&self) -> &impl NodeAnnex {
        &self.coordinates
    }

    fn annex_mut(&mut self) -> &mut impl NodeAnnex {
        &mut self.coordinates
    }

    /// Applies one operation, after which the other tables react. Readers see `published` meanwhile.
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

    /// Runs `command`, after which the zone follows all that it has changed in the catalog.
    fn with_revision<T>(
        &mut self,
        changes: &mut Changes,
        command: impl FnOnce(&mut Self, &mut Changes) -> T,
    ) -> T {
        // Keeping the catalog as it was makes each command copy what it changes.
        if self.zone.version().is_none() {
            return command(self, changes);
        }
        let before = Arc::clone(&self.catalog);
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

    /// Removes a session, if it is there, and has the tables react that hold something for it.
    fn end_session(&mut self, id: SessionId, at: &mut At<'_>) {
        if let Some(session) = self.sessions.remove(id, at) {
            self.keys.free(&session, at);
            self.queries.end_session(id, at);
        }
    }

    /// Brings `projection` from the state `published` to this one.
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

    /// Makes this state, from a snapshot, the successor of `published`; returns what to project.
    fn succeed(&mut self, published: &Self) -> Changes {
        Changes {
            catalog: catalog::succeed(&published.catalog, Arc::make_mut(&mut self.catalog)),
            names: Vec::new(),
        }
    }
}

/// The changes of a batch of commands.
#[derive(Debug, Default)]
struct Changes {
    catalog: catalog::Changes,
    names: Vec<Names>,
}

impl Changes {
    /// Forgets the time of the command before.
    fn begin_command(&mut self) {
        self.catalog.time = Timestamp::default();
    }
}
