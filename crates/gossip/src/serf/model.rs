//! Inputs, outcomes and errors of the layer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::{LamportTime, QueryId, Tags};
use crate::swim::{self, InputError, Name};
use crate::wire::PushPull;

/// Answer of one member to a key query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyAnswer {
    /// Whether it was done.
    pub done: bool,
    /// What went wrong, or needs saying.
    pub message: String,
    /// Installed keys in base64, in the order of the keyring; only for a list.
    pub keys: Vec<String>,
    /// The one that encrypts, in base64; only for a list.
    pub primary: String,
}

/// A query to the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// What it is called; names that begin with `_serf_` are for the pool itself.
    pub name: String,
    /// What it carries.
    pub payload: Vec<u8>,
    /// Names of the nodes that are asked; empty for all.
    pub nodes: Vec<String>,
    /// Whether each is to acknowledge at once.
    pub acknowledge: bool,
    /// Members that repeat each answer. 0 to 5.
    pub relay_factor: u8,
    /// Time for answers; `None` for the default, which follows from the number of members.
    pub timeout: Option<Duration>,
}

/// An input of the protocol.
#[derive(Debug)]
pub enum Input<'a> {
    /// A packet, the result of a stream ping, or work for a witness: it goes straight to `swim`.
    /// Exchanges, ticks, updates and leaves concern this layer too, and have their own variants.
    Swim(swim::Input<'a>),
    /// The other side of a push/pull, whichever side began it.
    Exchanged {
        /// The peer's address.
        from: SocketAddr,
        /// What it knows.
        remote: PushPull<'a>,
        /// Whether events from before the join are of no interest (joins only).
        ignore_old: bool,
    },
    /// [`Serf::deadline`](super::Serf::deadline) has come.
    Tick,
    /// This node has other tags from now on.
    SetTags(Tags),
    /// Tell all members something.
    Fire {
        /// What it is called.
        name: String,
        /// What it carries.
        payload: Vec<u8>,
        /// Whether only the newest of several with one name counts.
        coalesce: bool,
    },
    /// Ask all members something; answers come as [`Notice::Answer`](super::Notice::Answer).
    Query(Query),
    /// Answer of this node to [`Notice::Keys`](super::Notice::Keys).
    AnswerKeys {
        /// The query to answer.
        query: QueryId,
        /// The answer.
        answer: KeyAnswer,
    },
    /// This node leaves the pool: ends with [`Notice::LeftPool`](super::Notice::LeftPool).
    Leave,
    /// Another node that has failed is declared to have left.
    ForceLeave {
        /// Its name.
        node: String,
        /// Whether it is forgotten at once.
        prune: bool,
    },
}

/// The result of an input, besides [`Actions`](crate::actions::Actions).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing to say.
    Done,
    /// The event was sent at this time.
    Fired(LamportTime),
    /// The query was sent.
    Asked(QueryId),
}

/// Why an input had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SerfError {
    /// The other side of an exchange is not taken in.
    #[error(transparent)]
    Exchange(#[from] InputError),
    /// Tags are longer than a packet can carry.
    #[error("encoded tags have {octets} octets, at most 512 are allowed")]
    Tags {
        /// Octets that they have.
        octets: usize,
    },
    /// An event is too long.
    #[error("user event exceeds configured limit of 512 bytes {0} encoding")]
    Event(&'static str),
    /// A query is too long.
    #[error("query exceeds limit of 1024 bytes")]
    Query,
    /// No member has that name.
    #[error("no node found with name {0:?}")]
    Unknown(String),
    /// Too many queries of this node wait for answers.
    #[error("{limit} queries of this node wait for answers already")]
    Queries {
        /// How many may.
        limit: usize,
    },
    /// This node has left, or is about to.
    #[error("this node is leaving")]
    Leaving,
}

/// This node's identity in its pool.
#[derive(Clone, Debug)]
pub struct Own {
    /// Name in the pool.
    pub name: Name,
    /// Address that others reach it at.
    pub address: SocketAddr,
    /// What it says of itself.
    pub tags: Tags,
}

/// A member as it is kept across a restart.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SavedMember {
    /// Its gossip address.
    pub address: SocketAddr,
    /// Its tags.
    pub tags: Tags,
    /// Its protocol versions.
    pub versions: [u8; 6],
    /// When it failed, in seconds since 1970; `None` if it was alive.
    pub failed_at: Option<u64>,
}

/// Members and clocks from before a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedState {
    /// Members that were alive, with their addresses.
    pub alive: BTreeMap<Name, SocketAddr>,
    /// Members that were alive or failed, in a pool that keeps both across a restart.
    pub members: BTreeMap<String, SavedMember>,
    /// The clock of members.
    pub clock: LamportTime,
    /// The clock of events; older ones are not told again.
    pub event_clock: LamportTime,
    /// The clock of queries.
    pub query_clock: LamportTime,
}
