//! Forwards calls from a client agent to its servers, and from a server to a remote datacenter. A
//! read is forwarded with its filter and other selection options.
//!
//! This module decides when to retry; the submodule `servers` holds the connections. The submodule
//! `catalog_fetch` copies the parts of the catalog that the agent's own components need from the
//! servers' responses, and `cache_client` sends the reads of the agent's cache. `coalesce` merges
//! equal blocking queries, and `connector` starts the agent's subscription.
//!
//! **Invariant**: a read is retried on another server when its connection breaks. A write is
//! retried only if nothing was sent, no leader accepted it, or a server rejected it for lack of
//! disk space.
//!
//! **Invariant**: the Raft index of a forwarded response is the one that the server reported.
//!
//! **Invariant**: once a server has reported a token as unknown, no stale read is sent with it
//! until the leader has accepted it.
//!
//! Source: calls observed from Consul agents.

mod cache_client;
mod catalog_fetch;
mod coalesce;
mod connector;
mod servers;
mod shared_queries;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};

pub use self::cache_client::CacheClient;
pub use self::catalog_fetch::CatalogSubset;
use self::servers::ServerPath;
pub use self::servers::Servers;
use self::shared_queries::SharedQueries;
use super::wire::{Header, QueryMeta, WriteHeader, decode, with_header};
use super::{Config, MethodError};
use herald_rpc::remote_error::is_forwarding_failure;
use herald_rpc::{CallError, Caller, CallerError, RetryBudget, SnapshotClient};
use herald_runtime::clock;
use herald_store::Reader;
use herald_subscription::{Channel, Subscription};
use herald_types::{Consistency, Index, RequestContext, TokenSecret};

/// The method that executes a prepared query. It is the only read whose success says nothing about
/// the caller's token, because the query may have a token of its own.
pub(crate) const EXECUTE_QUERY: &str = "PreparedQuery.Execute";

/// Timeout of a non-blocking call, including the wait for a leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a read in a remote datacenter, on top of a blocking query's wait.
const WAN_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after which a non-blocking remote read is also sent to a second server.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// Delay before retrying a read that a Consul server could not forward to its leader.
const LOST_LEADER_DELAY: Duration = Duration::from_millis(250);

/// A client that forwards calls to the servers of one datacenter.
#[derive(Clone, Debug)]
pub(super) struct Forwarder {
    pub(super) servers: Servers,
    pub(super) config: Arc<Config>,
    /// This server's own state, if `servers` are in another datacenter. It shows which tokens are
    /// local, and so must not be sent there.
    pub(super) home: Option<Reader>,
    shared_queries: Arc<SharedQueries>,
    /// `None` if the servers only relay the calls.
    subscription: Option<Subscription>,
}

/// How long a read may take.
#[derive(Clone, Copy)]
struct ReadTimes {
    /// How long the query may block.
    wait: Duration,
    /// The timeout on top of `wait`.
    time_limit: Duration,
}

impl Forwarder {
    pub(super) fn new(servers: Servers, config: Arc<Config>) -> Self {
        let subscription = connector::subscription(&servers, &config.datacenter);
        Self { servers, config, home: None, shared_queries: Arc::default(), subscription }
    }

    /// Adds a channel for `token` to the subscription, if there is one.
    pub(super) fn channel(&self, token: Option<TokenSecret>) -> Option<Channel> {
        let forwarder = self.clone();
        let sent_token =
            move || if forwarder.must_stay_home(token.as_ref()) { None } else { token.clone() };
        Some(self.subscription.as_ref()?.channel(sent_token))
    }

    /// Returns the number of servers that can be called.
    pub(super) fn server_count(&self) -> usize {
        self.servers.rotation.len()
    }

    /// Returns the server that gets the next call.
    pub(super) fn current_server(&self) -> Option<SocketAddr> {
        self.servers.rotation.first()
    }

    /// Returns the addresses of the live servers.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.servers.rotation.all()
    }

    /// Returns whether the servers may run Consul.
    pub(super) fn has_consul_servers(&self) -> bool {
        self.servers.has_consul()
    }

    /// Forwards a read, as a blocking query if the context has a Raft index to wait for.
    pub(super) fn read<'a>(
        &'a self,
        context: &'a RequestContext,
        method: &'a str,
        request: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, MethodError>> {
        // An `async fn` would be compiled again in each crate that calls it.
        Box::pin(async move {
            let unknown_tokens = &self.config.access.unknown_tokens;
            let token = self.tracked_token(context);
            let was_unknown = token.is_some_and(|token| unknown_tokens.contains(token));
            let mut context = Cow::Borrowed(context);
            // The server that gets this read may lag behind the one that did not know the token,
            // and still accept it. So let the leader decide.
            if was_unknown && context.consistency == Consistency::Stale {
                context.to_mut().consistency = Consistency::Default;
            }

            let response = self.send_read(&context, method, request).await;

            if let Some(token) = token {
                match &response {
                    Ok(_) if method == EXECUTE_QUERY => {}
                    // This read was not stale, so the leader has accepted the token.
                    Ok(_) if was_unknown => unknown_tokens.remove(token),
                    Ok(_) => unknown_tokens.note_accepted(token),
                    Err(error) if !was_unknown => self.note_refusal(&context, error),
                    Err(_) => {}
                }
            }
            response
        })
    }

    /// Returns the caller's token if the call can show whether the token exists. That is so for a
    /// call to the local or the primary datacenter.
    fn tracked_token<'a>(&self, context: &'a RequestContext) -> Option<&'a TokenSecret> {
        let token = context.token.as_ref()?;
        let target = self.config.target_datacenter(context);
        let is_primary = self.config.access.remote_primary() == Some(target);
        (is_primary || *target == self.config.datacenter).then_some(token)
    }

    /// Remembers the caller's token if `error` says that it does not exist.
    fn note_refusal(&self, context: &RequestContext, error: &MethodError) {
        if let Some(token) = self.tracked_token(context)
            && error.is_unknown_token()
        {
            self.config.access.unknown_tokens.insert(token);
        }
    }

    /// Like [`Forwarder::read`], but draws no conclusion about the token. This is for lookups, which
    /// any server answers by itself.
    pub(super) async fn send_read(
        &self,
        context: &RequestContext,
        method: &str,
        request: &[u8],
    ) -> Result<Vec<u8>, MethodError> {
        let servers = &self.servers;
        let is_stale = context.consistency == Consistency::Stale;
        let callers = servers.callers(context);
        let is_blocking = context.index.is_some_and(|index| index > Index::ZERO);
        let wait = if is_blocking { self.config.wait_time(context) } else { Duration::ZERO };
        let caller = if !is_blocking {
            &callers.calls
        } else if is_stale {
            &callers.stale_queries
        } else {
            &callers.consistent_queries
        };

        // Look up the target server before the call, because the order of the servers may change
        // during the wait.
        let target = servers.rotation.first();
        let response = self.send_hedged(caller, context, wait, method, request).await?;

        // A server without a leader sees no changes, so make the next query go to another server.
        // This does not apply if the local server only relayed the call to another datacenter,
        // because the response then describes a server in that datacenter.
        if let Some(server) = target
            && is_stale
            && !wait.is_zero()
            && servers.path != ServerPath::Relayed
            && decode::<QueryMeta<'_>>(&response).is_ok_and(|meta| !meta.known_leader)
        {
            servers.rotation.mark_failed(server);
        }
        Ok(response)
    }

    /// Sends a read to one specific server, without failing over.
    pub(super) async fn read_at(
        &self,
        server: SocketAddr,
        context: &RequestContext,
        method: &str,
        request: &[u8],
    ) -> Result<Vec<u8>, MethodError> {
        let datacenter = self.config.target_datacenter(context);
        // A blocking query waits only one second here, because the server goes on waiting even if
        // the caller gives up.
        let header = Header::new(context, datacenter, Duration::from_secs(1));
        let request = with_header(request, &header)?;
        let deadline = clock::now() + timeout(context, CALL_TIMEOUT);
        let pool = self.servers.callers(context).calls.pool();
        let response = pool.call(server, method, &request, deadline).await;
        Ok(response.map_err(CallerError::Call)?)
    }

    /// Opens a snapshot connection to `target`, or else to the first server that accepts one.
    /// Returns the connection, and `request` with the header fields of `context` added.
    pub(super) async fn dial_snapshot(
        &self,
        target: Option<SocketAddr>,
        context: &RequestContext,
        request: &[u8],
    ) -> Result<(SnapshotClient, Vec<u8>), MethodError> {
        let mut header =
            Header::new(context, self.config.target_datacenter(context), Duration::ZERO);
        self.prepare_for_wan(&mut header.shared, context);

        let candidates = match target {
            Some(server) => vec![server],
            None => self.addresses(),
        };
        let mut error = CallerError::NoServers;
        for server in candidates {
            match self.servers.own.calls.pool().dial_snapshot(server).await {
                Ok(client) => return Ok((client, with_header(request, &header)?)),
                Err(failure) => error = CallerError::Call(failure),
            }
        }
        Err(error.into())
    }

    /// Forwards a write.
    pub(super) async fn write(
        &self,
        context: &RequestContext,
        method: &str,
        request: &[u8],
    ) -> Result<Vec<u8>, MethodError> {
        let mut header = WriteHeader::new(context, self.config.target_datacenter(context));
        self.prepare_for_wan(&mut header, context);
        let request = with_header(request, &header)?;
        let deadline = clock::now() + timeout(context, CALL_TIMEOUT);
        let caller = &self.servers.callers(context).calls;
        let reply = caller.call(method, &request, deadline).await.map_err(MethodError::from);
        if let Err(error) = &reply {
            self.note_refusal(context, error);
        }
        reply
    }

    /// Adapts a header if its call leaves the datacenter.
    fn prepare_for_wan(&self, header: &mut WriteHeader<'_>, context: &RequestContext) {
        // This flag stops the receiver from forwarding the call across the WAN a second time.
        header.crossed_wan = self.servers.path == ServerPath::Wan;
        if self.must_stay_home(context.token.as_ref()) {
            header.token = Cow::default();
        }
    }

    /// Returns whether `token` is a local one, and the servers are in another datacenter. As in
    /// Consul, the caller is anonymous there.
    fn must_stay_home(&self, token: Option<&TokenSecret>) -> bool {
        let Some(home) = &self.home else {
            return false;
        };
        home.peek(|state| self.config.access.is_local_token(&state.acl, token))
    }

    /// Sends a read. If a server in a remote datacenter is slow to answer a non-blocking read,
    /// hedges: sends the read to a second server too.
    async fn send_hedged(
        &self,
        caller: &Caller,
        context: &RequestContext,
        wait: Duration,
        method: &str,
        request: &[u8],
    ) -> Result<Vec<u8>, MethodError> {
        // `rotation` is the order in which the servers are tried.
        let rotation = &self.servers.rotation;
        let send = |time_limit| {
            self.send_with_retries(caller, context, ReadTimes { wait, time_limit }, method, request)
        };
        if self.servers.path != ServerPath::Wan {
            return send(timeout(context, CALL_TIMEOUT)).await;
        }

        let time_limit = timeout(context, WAN_READ_TIMEOUT);
        let server = match rotation.first() {
            // Hedge only a non-blocking read: a blocking query is slow by design.
            Some(server) if wait.is_zero() && rotation.len() > 1 => server,
            _ => return Box::pin(send(time_limit)).await,
        };
        let mut first = Box::pin(send(time_limit));
        // Leave at least half of the timeout for the second attempt.
        let hedge_delay = HEDGE_DELAY.min(time_limit / 2);
        if let Ok(response) = tokio::time::timeout(hedge_delay, &mut first).await {
            return response;
        }

        // Rotate the slow server away, so that the second attempt goes to another one.
        rotation.mark_failed(server);
        let second = Box::pin(send(time_limit.saturating_sub(hedge_delay)));
        // The first success wins. A failure counts only once both attempts have failed.
        match select(first, second).await {
            Either::Left((Ok(response), _)) | Either::Right((Ok(response), _)) => Ok(response),
            Either::Left((Err(error), other)) | Either::Right((Err(error), other)) => {
                other.await.or(Err(error))
            }
        }
    }

    /// Sends a read, and retries on the next server whenever the connection breaks.
    async fn send_with_retries(
        &self,
        caller: &Caller,
        context: &RequestContext,
        times: ReadTimes,
        method: &str,
        request: &[u8],
    ) -> Result<Vec<u8>, MethodError> {
        let wait_deadline = clock::now() + times.wait;
        // Servers add a jitter of up to 1/16 of the wait.
        let deadline = wait_deadline + times.wait / 16 + times.time_limit;
        let build_request = || {
            // Each attempt gets the remainder of the wait.
            let remaining = wait_deadline.saturating_duration_since(clock::now());
            let mut header =
                Header::new(context, self.config.target_datacenter(context), remaining);
            self.prepare_for_wan(&mut header.shared, context);
            Cow::Owned(with_header(request, &header).expect("requests of reads are shallow maps"))
        };

        let mut retries = RetryBudget::default();
        // Bounds the total delay for a lost leader. `deadline` would not, since it includes the
        // wait of a blocking query.
        let mut leader_wait_left = times.time_limit;
        let server_count = self.server_count();
        loop {
            // If no server is reachable, a read that is not stale must fail quickly. Lock holders
            // rely on such reads to learn that they may have lost their lock.
            if context.consistency != Consistency::Stale {
                self.servers.callers(context).calls.ensure_reachable().await?;
            }

            let target = self.servers.rotation.first();
            let sent_at = clock::now();
            match caller.call_with(method, &build_request, deadline).await {
                // A read changes nothing, so it is safe to send again.
                Err(CallerError::Call(CallError::Broken(error)))
                    if retries.should_retry(server_count, sent_at, clock::now())
                        && clock::now() < deadline =>
                {
                    tracing::debug!("retrying {method}: {error}");
                }
                // The remote server could not reach its leader. Try another server after a short
                // delay, by which time a new leader may have been elected.
                Err(CallerError::Call(CallError::Remote(message)))
                    if self.servers.path == ServerPath::Wan
                        && is_forwarding_failure(&message)
                        && !leader_wait_left.is_zero()
                        && clock::now() + LOST_LEADER_DELAY < deadline =>
                {
                    if let Some(server) = target {
                        self.servers.rotation.mark_failed(server);
                    }
                    leader_wait_left = leader_wait_left.saturating_sub(LOST_LEADER_DELAY);
                    tokio::time::sleep(LOST_LEADER_DELAY).await;
                }
                response => return Ok(response?),
            }
        }
    }
}

/// Returns the timeout of a call, excluding the wait of a blocking query. Despite its name,
/// `context.deadline` is the caller's timeout.
fn timeout(context: &RequestContext, max: Duration) -> Duration {
    context.deadline.unwrap_or(max).min(max)
}
