//! The three kinds of method: reads and writes of the replicated state, and lookups at a server.

use serde::Serialize;

use herald_store::Scope;
use herald_store::State;
use herald_types::{Datacenter, RequestContext};

use super::authorize::{Grants, Right};
use super::error::MethodError;
use super::server::Server;
use super::wire::{Decode, Encode};

/// A read of the replicated state, which may be a long poll. The type is the validated request.
///
/// Rows borrow from the state and are encoded one by one, so a long answer is in memory only once.
pub trait Read: Sized + Send + Sync + 'static {
    /// Name on the agent RPC: `Catalog.ListNodes`.
    const METHOD: &'static str;
    /// Key of the rows in an answer of the agent RPC: `Nodes`.
    const FIELD: &'static str;
    /// Whether the answer is a list; else it is one row, or nil.
    const LIST: bool = true;

    /// The request on the wire. A client agent forwards it as it came.
    type Request<'a>: Decode<'a> + Encode;
    /// One row of the answer.
    type Row<'a>: Row + Decode<'a> + 'a;

    /// Validates a request.
    fn new(request: &Self::Request<'_>) -> Result<Self, MethodError>;

    /// Lists the rights without which there is no answer at all; see also [`Row::redact`].
    fn rights(&self) -> Vec<Right<'_>> {
        Vec::new()
    }

    /// Lists what the read can see: that gives the answer its index, and ends a long poll.
    fn scopes(&self, state: &State) -> Vec<impl Into<Scope>>;

    /// Refuses on a server a read that the state does not allow, such as that of a missing row.
    fn admit(&mut self, _: &State, _: &dyn Grants) -> Result<(), MethodError> {
        Ok(())
    }

    /// Estimates the work in rows. Large answers are encoded in turns, on threads of their own.
    fn size(&self, _: &State) -> usize {
        usize::MAX
    }

    /// Selects and orders the rows.
    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
    ) -> impl Iterator<Item = Self::Row<'a>>;

    /// Whether a client agent keeps a row of a server, which may not know all fields of the request.
    fn keeps(&self, _: &Self::Row<'_>) -> bool {
        true
    }

    /// Whether a client agent of Consul servers must fetch their whole catalog to select the rows.
    fn consul_cannot_select(&self) -> bool {
        false
    }
}

/// One row of the answer to a [`Read`].
pub trait Row: Encode + Serialize {
    /// Removes the parts that the caller may not read; returns whether the row is shown at all.
    fn redact(&mut self, grants: &dyn Grants) -> bool;

    /// Replaces its addresses by those for other datacenters (`translate_wan_addrs`).
    fn translate(&mut self) {}
}

/// A change of the replicated state. The type is the validated request.
pub trait Write: Sized + Send + Sync + 'static {
    /// Name on the agent RPC: `Catalog.Register`.
    const METHOD: &'static str;

    /// The request on the wire.
    type Request<'a>: Decode<'a>;
    /// The result, such as whether a check-and-set won.
    type Reply: for<'a> Decode<'a> + Encode + Send;

    /// Validates a request of the agent RPC.
    fn new(request: Self::Request<'_>) -> Result<Self, MethodError>;

    /// Encodes the request that a client agent forwards.
    fn request(&self) -> Vec<u8>;

    /// Lists the rights without which nothing changes.
    fn rights<'a>(&'a self, state: &'a State) -> Vec<Right<'a>>;

    /// Makes the change, mostly by [`Server::commit`]. Random ids and time stamps are made here.
    fn run(
        self,
        server: &Server,
        context: &RequestContext,
    ) -> impl Future<Output = Result<Self::Reply, MethodError>> + Send;
}

/// A question without arguments that any server answers by itself, also without a leader.
pub trait Lookup: 'static {
    /// Name on the agent RPC: `Status.Leader`.
    const METHOD: &'static str;
    /// Whether a server of the datacenter that the request names answers; else the one that is asked.
    const HAS_DATACENTER: bool = true;

    /// The answer.
    type Reply: for<'a> Decode<'a> + Encode + Serialize + Send;

    /// Gives the right that the caller needs besides a valid token.
    fn rights() -> Option<Right<'static>> {
        None
    }

    /// Answers from what the server knows.
    fn answer(server: &Server) -> Self::Reply;
}
