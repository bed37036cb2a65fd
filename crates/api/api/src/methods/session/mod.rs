//! The `Session.*` RPC methods. Sessions hold locks on keys. The submodule `timers` expires them.

mod timers;

use std::collections::HashMap;
use std::time::Duration;

pub(super) use self::timers::start;
use super::kv::KeyRequest;
use crate::forward::Forwarder;
use crate::method::{Read, Row, Write};
use crate::server::{ReadMeta, Server};
use crate::wire::stored::session::MAX_SESSION_TTL;
pub use crate::wire::stored::session::{
    ApplyRequest, RenewReply, ServiceCheck, SessionRecord, SessionRequest,
};
use crate::wire::{Encoded, Map, NodeRequest, Text, encode, nanoseconds};
use crate::{Api, Limits, MethodError, Permission, Permissions, Resource, Viewer};
use herald_store::session::{Operation, Session, SessionId, Sessions};
use herald_store::{Scope, State};
use herald_types::{Consistency, Datacenter, NodeName, RequestContext, duration};

/// Creating a session with a lock-delay longer than this logs a warning.
const LOCK_DELAY_WARN_THRESHOLD: Duration = Duration::from_secs(60);
/// Timeout for asking the leader how much of a session's TTL or of a lock-delay remains. The answer
/// is only informational.
const TIME_LEFT_TIMEOUT: Duration = Duration::from_secs(1);
/// The remaining times that callers see are multiples of this, in nanoseconds: a tenth of a second.
const TIME_LEFT_RESOLUTION_NANOS: u64 = 100_000_000;
/// How long a follower waits for the leader to process a renewal before it retries once.
const RENEW_TIMEOUT: Duration = Duration::from_secs(2);

impl Row for SessionRecord<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        permissions.allows(Resource::Session.read(&self.node))
    }
}

/// Creates a session and replies with its ID, or destroys one and replies with an empty string.
#[derive(Debug)]
pub struct Apply {
    /// `None` for a destroy whose ID is not a UUID, which does nothing.
    operation: Option<Operation>,
    /// The encoded request, for forwarding.
    request: Vec<u8>,
}

impl Write for Apply {
    const METHOD: &'static str = "Session.Apply";
    type Request<'a> = ApplyRequest<'a>;
    type Reply = String;

    fn new(request: ApplyRequest<'_>) -> Result<Self, MethodError> {
        let operation = match &*request.verb {
            "create" => Some(Operation::Create(Box::new(request.session.validate()?))),
            "destroy" => request.session.id.parse().ok().map(Operation::Invalidate),
            verb => {
                let message = format!("Invalid Session operation '{verb}'");
                return Err(MethodError::Invalid(message));
            }
        };
        // Retain the original request for forwarding; the server generates its own session ID.
        let request = encode(&request);
        Ok(Self { operation, request })
    }

    fn encode_request(&self) -> Vec<u8> {
        self.request.clone()
    }

    fn required_permissions<'a>(&'a self, state: &'a State) -> Vec<Permission<'a>> {
        match &self.operation {
            Some(Operation::Create(session)) => {
                // The catalog ignores the case of a name, but rules do not, so the stored spelling
                // needs the permission too.
                let mut needed = vec![Resource::Session.write(session.node.as_str())];
                if let Some(entry) = state.catalog.node(&session.node) {
                    needed.push(Resource::Session.write(entry.node.name.as_str()).stored());
                }
                needed
            }
            Some(Operation::Invalidate(id)) => Vec::from_iter(write_permission(*id, state)),
            None => Vec::new(),
        }
    }

    fn subject(&self, _: &State) -> String {
        match self.operation {
            Some(Operation::Create(_)) => "create".to_owned(),
            _ => "destroy".to_owned(),
        }
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<String, MethodError> {
        let mut id = String::new();
        if let Some(Operation::Create(session)) = &self.operation {
            check_limits(session, &server.reader.state(), server.config.limits)?;
            id = session.id.to_string();
        }

        // Only with ACLs does a write have an author.
        let has_acls = context.author.is_some();
        // Destroying an unknown session needs no permission. So catch up with the leader first, in
        // case the session is unknown only to this server.
        if has_acls && self.required_permissions(&server.reader.state()).is_empty() {
            server.ensure_consistency(Consistency::Default).await?;
        }
        if has_acls && matches!(self.operation, Some(Operation::Invalidate(_))) {
            let state = server.reader.state();
            let needed = self.required_permissions(&state);
            // The session is still unknown. Anyone can send such a request, so keep it out of the
            // Raft log.
            if needed.is_empty() {
                return Ok(id);
            }
            // Authorize again, because the session may have become known only now.
            server.authorize(context, &needed).await?;
        }

        if let Some(operation) = self.operation {
            server.commit(context, vec![operation]).await?;
        }
        Ok(id)
    }
}

/// Rejects a session that exceeds this server's limits. Also logs a warning if its lock-delay is
/// unusually long.
fn check_limits(session: &Session, state: &State, limits: Limits) -> Result<(), MethodError> {
    // A session holds its TTL both parsed and as written.
    let (ttl, _) = &session.ttl;
    // A zero TTL means that the session never expires.
    if !ttl.is_zero() && !(limits.min_session_ttl..=MAX_SESSION_TTL).contains(ttl) {
        let min = duration::format(limits.min_session_ttl);
        let max = duration::format(MAX_SESSION_TTL);
        let ttl = ttl.as_nanos();
        let text = format!("Invalid Session TTL '{ttl}', must be between [{min}={max}]");
        return Err(MethodError::InvalidAs500(text));
    }

    let node = &session.node;
    let limit = limits.max_sessions_per_node;
    // Check the total first, to avoid listing the node's sessions in the common case.
    if state.sessions.count() >= limit && state.sessions.ids_for_node(node).len() >= limit {
        return Err(MethodError::TooMany(format!(
            "failed inserting session: node {:?} has {limit} sessions, which is the limit \
             (limits.max_sessions_per_node)",
            node.as_str()
        )));
    }

    if session.lock_delay > LOCK_DELAY_WARN_THRESHOLD {
        let delay = duration::format(session.lock_delay);
        tracing::warn!(%node, "a session has a lock-delay of {delay}: its keys cannot be locked for that long after it is invalidated");
    }
    Ok(())
}

/// Returns the permission to change a session, if this server has the session.
fn write_permission(id: SessionId, state: &State) -> Option<Permission<'_>> {
    let row = state.sessions.find(id)?;
    Some(Resource::Session.write(row.value.node.as_str()).stored())
}

/// Resets a session's TTL, in the leader's memory only. The reply is a [`RenewReply`].
///
/// The field is the session ID, or `None` if the request's ID is not a UUID.
#[derive(Debug)]
pub struct Renew(Option<SessionId>);

impl Write for Renew {
    const METHOD: &'static str = "Session.Renew";
    const CHANGES_STATE: bool = false;
    type Request<'a> = SessionRequest<'a>;
    type Reply = Encoded;

    fn new(request: SessionRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self(request.id()))
    }

    fn encode_request(&self) -> Vec<u8> {
        let id = self.0.map(|id| id.to_string()).unwrap_or_default();
        encode(&SessionRequest::new(&id))
    }

    fn required_permissions<'a>(&'a self, state: &'a State) -> Vec<Permission<'a>> {
        Vec::from_iter(self.0.and_then(|id| write_permission(id, state)))
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<Encoded, MethodError> {
        let context = RequestContext { deadline: Some(RENEW_TIMEOUT), ..context.clone() };
        let call = || server.call_leader(&context, Self::METHOD, || self.encode_request());
        // Retry once if the call did not get through. The leader may have just died, and renewing
        // twice is harmless.
        let response = match call().await {
            Err(error @ MethodError::Remote(_)) if !error.is_rejection() => call().await,
            response => response,
        };
        if let Some(response) = response? {
            return Ok(Encoded(response));
        }

        // `call_leader` returned `None`: this server is itself the leader, so it holds the timers.
        let state = server.reader.state();
        let mut row = self.0.and_then(|id| state.sessions.find(id));
        if let Some(timer) = row.and_then(timers::session_timer) {
            let is_renewed = timers::with_timers(server, |timers| timers.renew(timer));
            // Report an expired session as gone, even if its invalidation is not committed yet.
            if !is_renewed {
                row = None;
            }
        }

        let meta = ReadMeta {
            // `scope_of(None)` stands for all sessions, so this is the Raft index of the last
            // change to any session.
            index: state.index_of(&Sessions::scope_of(None).into()),
            known_leader: true,
            last_contact: Duration::ZERO,
            cache_age: None,
            is_filtered: false,
        };
        Ok(Encoded(encode(&RenewReply {
            sessions: row.map(|row| vec![SessionRecord::new(row)]),
            meta: meta.into(),
        })))
    }
}

/// Queries the leader for the remaining lock-delay of a key or, for the empty key, the remaining
/// time of each session. It implements `Write`, but changes nothing.
///
/// Only herald has this method. The reply maps the key, or the session IDs, to nanoseconds.
#[derive(Debug)]
pub(crate) struct TimeLeft(String);

impl Write for TimeLeft {
    const METHOD: &'static str = "Session.TimeLeft";
    const CHANGES_STATE: bool = false;
    type Request<'a> = KeyRequest<'a>;
    type Reply = Encoded;

    fn new(request: KeyRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self(request.key.to_string()))
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&KeyRequest { key: self.0.as_str().into(), ..KeyRequest::default() })
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![match self.0.as_str() {
            "" => Resource::Session.read_all(),
            key => Resource::Key.read(key),
        }]
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<Encoded, MethodError> {
        let state = server.reader.state();
        let key = self.0.as_str();

        // Each running timer, with the session ID or key under which the reply lists it.
        let mut running_timers = Vec::new();
        if key.is_empty() {
            for row in state.sessions.all() {
                if let Some(timer) = timers::session_timer(row) {
                    running_timers.push((Text::from(row.value.id.to_string()), timer));
                }
            }
        }
        if let Some(row) = state.kv.delays.get(key) {
            running_timers.push((Text::from(key), timers::lock_delay_timer(row)));
        }

        // If no timer is running, the leader has nothing to add.
        if !running_timers.is_empty()
            && let Some(response) =
                server.call_leader(context, Self::METHOD, || self.encode_request()).await?
        {
            return Ok(Encoded(response));
        }

        // Either this server is the leader, or the list is empty.
        let remaining = timers::with_timers(server, |timers| {
            running_timers
                .into_iter()
                .map(|(name, timer)| (name, nanoseconds(Some(timers.remaining(timer)))))
                .collect()
        });
        Ok(Encoded(encode(&Map(remaining))))
    }
}

impl Api {
    /// Returns the remaining lock-delay of `key` or, if `key` is empty, the remaining time of each
    /// session by ID. Times are rounded up to tenths of a second. Returns an empty map if the
    /// leader fails or is slow to respond.
    pub async fn remaining_lock_delay_or_session_ttls(
        &self,
        context: &RequestContext,
        key: &str,
    ) -> HashMap<String, Duration> {
        // Consul's servers do not have this method.
        if self.other_servers().is_some_and(Forwarder::has_consul_servers) {
            return HashMap::new();
        }
        let call = self.write(context, TimeLeft(key.into()));
        let Ok(Ok(reply)) = tokio::time::timeout(TIME_LEFT_TIMEOUT, call).await else {
            return HashMap::new();
        };
        let Ok(Map(remaining)) = reply.decode::<Map<'_, u64>>() else {
            return HashMap::new();
        };
        remaining.into_iter().map(|(name, nanos)| (name.into(), round_time_left(nanos))).collect()
    }
}

/// Rounds a remaining time up to a multiple of [`TIME_LEFT_RESOLUTION_NANOS`].
fn round_time_left(nanos: u64) -> Duration {
    // Never report zero for a timer that is still listed.
    let steps = nanos.div_ceil(TIME_LEFT_RESOLUTION_NANOS).max(1);
    Duration::from_nanos(steps.saturating_mul(TIME_LEFT_RESOLUTION_NANOS))
}

/// Reads one session. The response is a list, which is empty if the session does not exist. The
/// field is the session ID, or `None` if the request's ID is not a UUID.
#[derive(Debug)]
pub struct Get(Option<SessionId>);

impl Read for Get {
    const METHOD: &'static str = "Session.Get";
    const FIELD: &'static str = "Sessions";
    type Request<'a> = SessionRequest<'a>;
    type Row<'a> = SessionRecord<'a>;

    fn new(request: &SessionRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self(request.id()))
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Session.read_all()]
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        // The session could belong to any node. Unless the caller may read them all, use the index
        // of all sessions, which does not show whether this one exists.
        let is_visible = permissions.would_allow(Resource::Session.read_all());
        (!is_visible).then(|| vec![Sessions::scope_of(None).into()])
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        Vec::from_iter(self.0.map(|id| Sessions::scope_of(Some(id))))
    }

    fn estimated_rows(&self, _: &State) -> usize {
        1
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        records_for(self.0, state)
    }
}

/// Lists all sessions, ordered by ID.
#[derive(Debug)]
pub struct List;

impl Read for List {
    const METHOD: &'static str = "Session.List";
    const FIELD: &'static str = "Sessions";
    type Request<'a> = SessionRequest<'a>;
    type Row<'a> = SessionRecord<'a>;

    fn new(_: &SessionRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Session.read_all()]
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Sessions::scope_of(None)]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        state.sessions.count()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        state.sessions.all().map(SessionRecord::new)
    }
}

/// Lists the sessions of a node, ordered by ID. The field is `None` if the requested node name is
/// invalid.
#[derive(Debug)]
pub struct NodeSessions(Option<NodeName>);

impl Read for NodeSessions {
    const METHOD: &'static str = "Session.NodeSessions";
    const FIELD: &'static str = "Sessions";
    type Request<'a> = NodeRequest<'a>;
    type Row<'a> = SessionRecord<'a>;

    fn new(request: &NodeRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self(request.node.parse().ok()))
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        self.0.iter().map(|name| Resource::Session.read(name.as_str())).collect()
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        let is_visible = permissions.may_observe(Resource::Session, self.0.as_ref()?.as_str());
        (!is_visible).then(|| vec![Sessions::scope_of(None).into()])
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        self.0.iter().map(Sessions::node_scope).collect()
    }

    fn estimated_rows(&self, state: &State) -> usize {
        state.sessions.count()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let ids = self.0.iter().flat_map(|node| state.sessions.ids_for_node(node));
        records_for(ids, state)
    }
}

fn records_for(
    ids: impl IntoIterator<Item = SessionId>,
    state: &State,
) -> impl Iterator<Item = SessionRecord<'_>> {
    let rows = ids.into_iter().filter_map(|id| state.sessions.find(id));
    rows.map(SessionRecord::new)
}
