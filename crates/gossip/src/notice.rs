//! Notices that the protocol layers give to the rest of the agent.

use std::net::SocketAddr;

use herald_types::Member;

use super::node::Name;

/// A point in Lamport time.
pub type LamportTime = u64;

/// A notice for the rest of the agent.
#[derive(Clone, Debug, PartialEq)]
pub enum Notice {
    /// A member changed; what it is now, or was if it is forgotten.
    Member(Change, Member),
    /// This node, a witness, has found out whether a member is reachable.
    Verdict(Verdict),
    /// A user event has arrived.
    Event(UserEvent),
    /// A member asks for a key operation: answer with
    /// [`Input::AnswerKeys`](super::serf::Input::AnswerKeys).
    Keys {
        /// The name that the sender gives.
        by: Box<str>,
        /// The query to answer.
        query: QueryId,
        /// What to do.
        operation: KeyOperation,
    },
    /// A query of this node has got an answer.
    Answer {
        /// What [`Input::Query`](super::serf::Input::Query) gave.
        query: QueryId,
        /// The node that answered.
        from: Name,
        /// `None` is an acknowledgement.
        payload: Option<Vec<u8>>,
    },
    /// The time for answers to a query of this node is over.
    QueryOver(QueryId),
    /// The leave has spread: the agent may stop.
    LeftPool,
    /// The admission refused a node (counted and logged by the driver).
    Refused {
        /// Its name.
        node: String,
        /// Where it is.
        address: SocketAddr,
        /// Why.
        reason: String,
    },
    /// Two nodes use one name; at most one notice a minute for each name.
    Conflict {
        /// The name.
        node: Name,
        /// Address of the node that has it.
        known: SocketAddr,
        /// Address of the node that claims it.
        other: SocketAddr,
    },
    /// One of the Lamport clocks has moved, or a member's address: what a snapshot keeps.
    Remember(Memory),
}

/// A change of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Change {
    /// It is alive and was not before.
    Joined,
    /// It has left, as it had announced, or was forced to.
    Left,
    /// It answers no more.
    Failed,
    /// It is alive and says something else of itself, or is at another address.
    Updated,
    /// It was failed or gone for so long that it is forgotten.
    Reaped,
}

/// A witness's finding on whether a node is reachable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The node's name.
    pub node: Name,
    /// True for an awaited node that has answered, false for a node that an inquiry did not reach.
    pub reachable: bool,
}

/// Something that one member told all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserEvent {
    /// When, in Lamport time of events.
    pub time: LamportTime,
    /// What it is called.
    pub name: String,
    /// What it carries.
    pub payload: Vec<u8>,
    /// Whether only the newest of several with one name counts.
    pub coalesce: bool,
}

/// Names a query that this node has been asked; for the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueryId {
    /// When it was asked, in Lamport time of queries.
    pub time: LamportTime,
    /// Its number.
    pub id: u32,
}

/// The operation that a key query asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyOperation {
    /// Add a key.
    Install(Vec<u8>),
    /// Encrypt with it.
    Use(Vec<u8>),
    /// Take it away.
    Remove(Vec<u8>),
    /// Say which keys there are.
    List,
}

/// A record for the snapshot file, one line each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Memory {
    /// A member is alive at an address.
    Alive(Name, SocketAddr),
    /// A member is not.
    NotAlive(Name),
    /// The clock of members.
    Clock(LamportTime),
    /// The clock of events.
    EventClock(LamportTime),
    /// The clock of queries.
    QueryClock(LamportTime),
    /// This node has left.
    Leave,
}
