//! Confirms that every live server has applied a change to a check, so that the DNS answers of all
//! servers reflect the change.
//!
//! A commit only means that a majority has stored the change. Each server is therefore sent a stale
//! blocking query for `Health.NodeChecks`, which it answers from its own state. This also works
//! with servers that run Consul.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use itertools::{Either, Itertools as _};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use herald_runtime::clock;
use herald_store::catalog::WatchKey;
use herald_types::{CheckId, Consistency, Index, NodeName, RequestContext};

use super::call::Api;
use super::error::MethodError;
use super::forward::Forwarder;
use super::method::Read as _;
use super::methods::health::NodeChecks;
use super::read_cache::MIN_READ_INTERVAL;
use super::server::{ReadMeta, Server};
use super::wire::{HealthCheck, NodeRequest, QueryMeta, QueryOptions, decode, encode, record};

/// Delay before retrying a server after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);

// In `record!`, each field starts with its name on the wire. `flatten` embeds the fields of another
// record, as a Go struct does.
record! {
    /// The response of `Health.NodeChecks`.
    NodeChecksReply<'a> {
        "HealthChecks" checks: Option<Vec<HealthCheck<'a>>>,
        flatten { meta: QueryMeta<'a> }
    }
}

/// What one server knows about a check.
struct CheckPresence {
    exists: bool,
    /// The Raft index at which the node's checks last changed.
    index: Index,
}

/// One server's copy of the state.
#[derive(Clone, Copy)]
enum Replica<'a> {
    Local(&'a Server),
    Peer(&'a Forwarder, SocketAddr),
}

impl Api {
    /// Waits until the check `id` on `node` is present on every live server, or absent if
    /// `is_present` is false.
    ///
    /// Returns two lists: the servers that confirmed by `deadline`, and those that did not. The
    /// caller has just changed the check, so no further permission is required.
    pub async fn confirm_check(
        &self,
        context: &RequestContext,
        node: &NodeName,
        id: &CheckId,
        is_present: bool,
        deadline: Instant,
    ) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        let confirm = async |replica: Replica<'_>| {
            let wait = replica.wait_for_check(context, node, id, is_present);
            // `partition_map` below puts `Left` into the first list, and `Right` into the second.
            match timeout_at(deadline, wait).await {
                Ok(()) => Either::Left(replica.address()),
                Err(_) => Either::Right(replica.address()),
            }
        };
        let mut waits = Vec::new();
        for replica in self.replicas() {
            waits.push(confirm(replica));
        }
        // Wait concurrently, so that one slow server does not use up the others' deadline.
        let outcomes = join_all(waits).await;

        // A client agent answers DNS queries from a cached copy of the service, whose updates are
        // at most `MIN_READ_INTERVAL` apart while it changes. Wait for that time too, so that
        // the DNS answers of client agents also reflect the change.
        sleep_until(deadline.min(clock::now() + 2 * MIN_READ_INTERVAL)).await;
        outcomes.into_iter().partition_map(|outcome| outcome)
    }

    fn replicas(&self) -> Vec<Replica<'_>> {
        let mut replicas = Vec::new();
        if let Ok(server) = self.server() {
            replicas.push(Replica::Local(server));
        }
        if let Some(forwarder) = self.other_servers() {
            let others = forwarder.addresses().into_iter();
            replicas.extend(others.map(|address| Replica::Peer(forwarder, address)));
        }
        replicas
    }
}

impl Replica<'_> {
    fn address(self) -> SocketAddr {
        match self {
            Self::Local(server) => server.config.address,
            Self::Peer(_, address) => address,
        }
    }

    /// Waits until the check's presence on this server equals `is_present`.
    async fn wait_for_check(
        self,
        caller: &RequestContext,
        node: &NodeName,
        id: &CheckId,
        is_present: bool,
    ) {
        // A stale read makes each server respond from its own state, not the leader's.
        let mut context = RequestContext {
            token: caller.token.clone(),
            consistency: Consistency::Stale,
            ..RequestContext::default()
        };
        // This loop needs no deadline, because the caller cancels the future.
        loop {
            match self.read_check(&context, node, id).await {
                Ok(presence) if presence.exists == is_present => return,
                // The server has not applied the change yet, so block until the node's checks
                // change again.
                Ok(presence) => context.index = Some(presence.index),
                Err(error) => {
                    tracing::debug!("{} failed to confirm check {id}: {error}", self.address());
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Reads from this server whether the check exists.
    async fn read_check(
        self,
        context: &RequestContext,
        node: &NodeName,
        id: &CheckId,
    ) -> Result<CheckPresence, MethodError> {
        match self {
            Self::Local(server) => {
                let scopes = [WatchKey::NodeChecks(node.clone()).into()];
                let (state, meta) = server.blocking_query(context, &scopes).await?;
                let check = state.catalog.node(node).and_then(|node| node.check(id));
                Ok(CheckPresence { exists: check.is_some(), index: meta.index })
            }
            Self::Peer(forwarder, address) => {
                let request = encode(&NodeRequest {
                    node: node.as_str().into(),
                    options: QueryOptions {
                        filter: filter_for(id).into(),
                        ..QueryOptions::default()
                    },
                    ..NodeRequest::default()
                });
                let bytes =
                    forwarder.read_at(address, context, NodeChecks::METHOD, &request).await?;
                let reply: NodeChecksReply<'_> = decode(&bytes)?;
                let mut checks = reply.checks.iter().flatten();
                // Compare the IDs anyway, because the filter may be empty.
                let exists = checks.any(|check| check.id.eq_ignore_ascii_case(id.as_str()));
                Ok(CheckPresence { exists, index: ReadMeta::from(reply.meta).index })
            }
        }
    }
}

/// Builds a filter that selects one check, so that concurrent callers do not each fetch all checks
/// of the node. Returns an empty filter, which selects everything, if the ID cannot be written
/// between backticks.
fn filter_for(id: &CheckId) -> String {
    let is_unquotable = |ch: char| ch == '`' || ch.is_control();
    if id.as_str().contains(is_unquotable) {
        return String::new();
    }
    format!("CheckID == `{id}`")
}
