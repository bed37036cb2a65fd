//! The three kinds of method: reads and writes of the replicated state, and lookups that any server
//! can answer.

use std::any::Any;

use serde::Serialize;

use herald_acl::{Permission, Permissions, Resource, Viewer};
use herald_store::Scope;
use herald_store::State;
use herald_types::{Datacenter, RequestContext, ServiceName};

use super::error::MethodError;
use super::server::Server;
use super::wire::{Decode, Encode};

/// A read of the replicated state, possibly a blocking query. The implementing type is the
/// validated request.
///
/// Rows borrow from the state and are encoded one at a time, so a large response is in memory only
/// once.
pub trait Read: Sized + Send + Sync + 'static {
    /// The agent RPC method name, such as `Catalog.ListNodes`.
    const METHOD: &'static str;
    /// The key of the rows in an agent RPC response, such as `Nodes`.
    const FIELD: &'static str;
    /// Whether the response is a list, rather than a single row or nil.
    const LIST: bool = true;

    /// The request on the wire. A client agent forwards it unchanged.
    type Request<'a>: Decode<'a> + Encode;
    /// One row of the response.
    type Row<'a>: Row + Decode<'a> + 'a;

    /// Validates a request.
    ///
    /// # Errors
    /// [`MethodError`] if the request is invalid.
    fn new(request: &Self::Request<'_>) -> Result<Self, MethodError>;

    /// Returns the permissions needed to get any response at all. See also [`Row::redact`].
    fn required_permissions(&self) -> Vec<Permission<'_>> {
        Vec::new()
    }

    /// Returns the permissions needed to see every row that the response can have. If the caller
    /// lacks one of them, the response is marked as filtered.
    fn row_permissions(&self) -> Vec<Permission<'_>> {
        Vec::new()
    }

    /// Returns whether a server outside the primary datacenter should send the read to the primary
    /// first, and use its own state only if that fails.
    fn needs_primary(&self, _: &State) -> bool {
        false
    }

    /// Returns the scopes (parts of the state) that the read depends on. They determine the
    /// response's Raft index, and a change to one of them wakes a blocking query.
    fn scopes(&self, state: &State) -> Vec<impl Into<Scope>>;

    /// Returns the scopes to use instead of [`Read::scopes`] if the request is for an object that
    /// the caller may not read, and `None` otherwise. The index of that object's own scope would
    /// reveal whether the object exists. So the returned scopes must not be specific to it.
    fn scopes_if_hidden(&self, _: &Permissions) -> Option<Vec<Scope>> {
        None
    }

    /// Returns the types of resource whose rules decide which rows a caller sees. Callers with
    /// equal rules for these types share one cached response. `None` keeps the response out of the
    /// cache.
    ///
    /// A method may return `Some` only if every change of its rows raises the index of
    /// [`Read::scopes`], and if those scopes do not depend on the state.
    fn shared_by(&self) -> Option<&'static [Resource]> {
        None
    }

    /// Checks the read against a server's state, for example to reject a read of a missing row.
    ///
    /// # Errors
    /// [`MethodError`] if the method rejects the read. The default accepts every read.
    fn check_state(&mut self, _: &State, _: &Viewer) -> Result<(), MethodError> {
        Ok(())
    }

    /// Estimates the encoding work, in rows. Large responses are encoded on blocking threads, a few
    /// at a time.
    fn estimated_rows(&self, _: &State) -> usize {
        usize::MAX
    }

    /// Selects and orders the rows. [`Row::redact`] removes hidden rows afterwards. So `viewer` is
    /// needed only if hidden rows would affect visible ones, as in a count, a limit or an order.
    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>>;

    /// Returns whether to keep a row of the response to a forwarded read. The server may have
    /// ignored parts of the request, in which case it returns too many rows.
    fn retain_forwarded(&self, _: &Self::Row<'_>) -> bool {
        true
    }

    /// Returns a service if the rows depend only on its instances, their nodes and their checks. A
    /// client agent can then compute them from its subscription.
    fn subscribed_service(&self) -> Option<&ServiceName> {
        None
    }

    /// Returns whether Consul's servers cannot answer this read. An agent that forwards the read to
    /// them then fetches their whole catalog and computes the rows itself.
    fn needs_full_catalog_from_consul(&self) -> bool {
        false
    }
}

/// The part of [`Read`] that does not depend on the type of its rows. Code that uses only this is
/// compiled once rather than for each method. Each function passes on an item of `Read`. The names
/// differ, so that a call is unambiguous where both traits are in scope.
pub(super) trait AnyRead: Any + Send + Sync {
    fn name(&self) -> &'static str;
    fn field(&self) -> &'static str;
    /// See [`Read::required_permissions`].
    fn permissions(&self) -> Vec<Permission<'_>>;
    /// See [`Read::needs_primary`].
    fn is_for_primary(&self, state: &State) -> bool;
    /// Returns whether to mark the response as filtered. See [`Read::row_permissions`].
    fn is_filtered_for(&self, permissions: &Permissions) -> bool;
    /// Returns [`Read::scopes_if_hidden`], or else [`Read::scopes`].
    fn scopes_for(&self, state: &State, permissions: &Permissions) -> Vec<Scope>;
    /// See [`Read::shared_by`].
    fn shared_resources(&self) -> Option<&'static [Resource]>;
    /// See [`Read::check_state`].
    fn check(&mut self, state: &State, viewer: &Viewer) -> Result<(), MethodError>;
    /// See [`Read::estimated_rows`].
    fn row_estimate(&self, state: &State) -> usize;
    /// See [`Read::subscribed_service`].
    fn service(&self) -> Option<&ServiceName>;
    /// See [`Read::needs_full_catalog_from_consul`].
    fn needs_full_catalog(&self) -> bool;
}

impl<M: Read> AnyRead for M {
    fn name(&self) -> &'static str {
        M::METHOD
    }

    fn field(&self) -> &'static str {
        M::FIELD
    }

    fn permissions(&self) -> Vec<Permission<'_>> {
        self.required_permissions()
    }

    fn is_for_primary(&self, state: &State) -> bool {
        self.needs_primary(state)
    }

    fn is_filtered_for(&self, permissions: &Permissions) -> bool {
        // Without an accessor, access is not controlled and no row is hidden.
        permissions.accessor.is_some() && permissions.marks_filtered(&self.row_permissions())
    }

    fn scopes_for(&self, state: &State, permissions: &Permissions) -> Vec<Scope> {
        self.scopes_if_hidden(permissions)
            .unwrap_or_else(|| self.scopes(state).into_iter().map(Into::into).collect())
    }

    fn shared_resources(&self) -> Option<&'static [Resource]> {
        self.shared_by()
    }

    fn check(&mut self, state: &State, viewer: &Viewer) -> Result<(), MethodError> {
        self.check_state(state, viewer)
    }

    fn row_estimate(&self, state: &State) -> usize {
        self.estimated_rows(state)
    }

    fn service(&self) -> Option<&ServiceName> {
        self.subscribed_service()
    }

    fn needs_full_catalog(&self) -> bool {
        self.needs_full_catalog_from_consul()
    }
}

/// One row of the response to a [`Read`].
pub trait Row: Encode + Serialize {
    /// Removes the parts that the caller may not read. Returns whether the row is visible at all.
    /// The default removes nothing. It suits a row that any caller with the method's required
    /// permissions may see, or one that [`Read::rows`] has already restricted.
    fn redact(&mut self, _: &Viewer) -> bool {
        true
    }

    /// Replaces the row's addresses with its WAN addresses (`translate_wan_addrs`).
    fn translate(&mut self) {}
}

/// How the permissions of a [`Write`] are enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Enforcement {
    /// The call is refused unless the token has all required permissions.
    Call,
    /// The token must exist, and the method reports missing permissions in its reply.
    Reply,
    /// The token is ignored, even if it is invalid.
    None,
}

/// A write to the replicated state, or another call that a server runs once and that returns one
/// reply (see [`Write::CHANGES_STATE`]). The implementing type is the validated request.
pub trait Write: Sized + Send + Sync + 'static {
    /// The agent RPC method name, such as `Catalog.Register`.
    const METHOD: &'static str;
    /// How the required permissions are enforced.
    const ENFORCEMENT: Enforcement = Enforcement::Call;
    /// Whether the call changes what users have stored. Only such a call is audited, and authorized
    /// against the leader's state. This is false for `Session.Renew`, for example, which only
    /// restarts a timer on the leader.
    const CHANGES_STATE: bool = true;

    /// The request on the wire.
    type Request<'a>: Decode<'a>;
    /// The result, such as whether a check-and-set succeeded.
    type Reply: for<'a> Decode<'a> + Encode + Send;

    /// Validates an agent RPC request.
    ///
    /// # Errors
    /// [`MethodError`] if the request is invalid.
    fn new(request: Self::Request<'_>) -> Result<Self, MethodError>;

    /// Encodes the request that a client agent forwards.
    fn encode_request(&self) -> Vec<u8>;

    /// Returns an equivalent request to send after this error, or `None` if the error is final.
    /// This is for fields on which Consul's releases disagree, such as `Port` together with
    /// `Ports`.
    fn encode_alternative(&self, _: &MethodError) -> Option<Vec<u8>> {
        None
    }

    /// Returns the permissions needed to perform the write.
    fn required_permissions<'a>(&'a self, state: &'a State) -> Vec<Permission<'a>>;

    /// Returns what the token of a machine needs in addition. A write that `service:write` would
    /// allow on any node must require `node:write` here, so that no agent acts as another node.
    fn machine_permissions(&self) -> Vec<Permission<'_>> {
        Vec::new()
    }

    /// Returns whether only the primary datacenter may perform the write.
    fn needs_primary(&self, _: &State) -> bool {
        false
    }

    /// Returns what the write changes, for the audit log. The log also lists the required
    /// permissions, so this is needed only if those do not name the object.
    fn subject(&self, _: &State) -> String {
        String::new()
    }

    /// Returns, for the audit log, the ID of what was created, or an empty string.
    #[expect(clippy::unnecessary_literal_bound, reason = "implementations borrow from the reply")]
    fn created_id(_: &Self::Reply) -> &str {
        ""
    }

    /// Returns, for the audit log, the message with which the reply reports a rollback.
    fn rollback_reason(_: &Self::Reply) -> Option<String> {
        None
    }

    /// Performs the write, usually with `Server::commit`. Random IDs and timestamps are generated
    /// here.
    fn run(
        self,
        server: &Server,
        context: &RequestContext,
    ) -> impl Future<Output = Result<Self::Reply, MethodError>> + Send;
}

/// The part of [`Write`] that does not depend on the type of its reply. As in [`AnyRead`], each
/// function passes on an item of the typed trait under another name.
pub(super) trait AnyWrite: Sync {
    fn name(&self) -> &'static str;
    fn enforcement(&self) -> Enforcement;
    fn changes_state(&self) -> bool;
    /// See [`Write::encode_request`].
    fn request(&self) -> Vec<u8>;
    /// See [`Write::encode_alternative`].
    fn alternative_request(&self, error: &MethodError) -> Option<Vec<u8>>;
    /// See [`Write::required_permissions`].
    fn permissions<'a>(&'a self, state: &'a State) -> Vec<Permission<'a>>;
    /// See [`Write::machine_permissions`].
    fn permissions_of_machines(&self) -> Vec<Permission<'_>>;
    /// See [`Write::needs_primary`].
    fn is_for_primary(&self, state: &State) -> bool;
    /// See [`Write::subject`].
    fn audit_subject(&self, state: &State) -> String;
}

impl<M: Write> AnyWrite for M {
    fn name(&self) -> &'static str {
        M::METHOD
    }

    fn enforcement(&self) -> Enforcement {
        M::ENFORCEMENT
    }

    fn changes_state(&self) -> bool {
        M::CHANGES_STATE
    }

    fn request(&self) -> Vec<u8> {
        self.encode_request()
    }

    fn alternative_request(&self, error: &MethodError) -> Option<Vec<u8>> {
        self.encode_alternative(error)
    }

    fn permissions<'a>(&'a self, state: &'a State) -> Vec<Permission<'a>> {
        self.required_permissions(state)
    }

    fn permissions_of_machines(&self) -> Vec<Permission<'_>> {
        self.machine_permissions()
    }

    fn is_for_primary(&self, state: &State) -> bool {
        self.needs_primary(state)
    }

    fn audit_subject(&self, state: &State) -> String {
        self.subject(state)
    }
}

/// A method without arguments that any server answers by itself, even without a leader.
pub trait Lookup: 'static {
    /// The agent RPC method name, such as `Status.Leader`.
    const METHOD: &'static str;
    /// Whether the call is routed to the datacenter named in the request. If not, a server of the
    /// local datacenter always answers.
    const ROUTED_BY_DATACENTER: bool = true;

    /// The response.
    type Reply: for<'a> Decode<'a> + Encode + Serialize + Send;

    /// Returns the permission that the caller needs. If this returns `None`, the token is ignored.
    fn required_permission() -> Option<Permission<'static>> {
        None
    }

    /// Builds the response from the server's own knowledge.
    fn respond(server: &Server) -> Self::Reply;
}
