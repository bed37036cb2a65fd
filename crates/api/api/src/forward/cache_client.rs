//! The calls with which an agent fills its cache of a datacenter's catalog and keeps it up to date.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use herald_runtime::clock;
use herald_types::{Datacenter, Index, RequestContext};

use super::Forwarder;
use super::servers::ServerPath;
use crate::wire::{HEARTBEAT, HeartbeatRequest, QueryMeta, decode, encode};
use crate::{MethodError, ReadMeta, TokenKind};

/// A server that has not heard from the leader for longer than this counts as having no leader.
pub const MAX_LAST_CONTACT: Duration = Duration::from_secs(5);

/// Sends the reads of a cache to the servers of one datacenter.
#[derive(Clone, Debug)]
pub struct CacheClient {
    forwarder: Arc<Forwarder>,
    /// The datacenter, if it is a remote one.
    datacenter: Option<Datacenter>,
}

impl CacheClient {
    pub(crate) fn new(forwarder: Arc<Forwarder>, datacenter: Option<Datacenter>) -> Self {
        Self { forwarder, datacenter }
    }

    /// Returns the context of a read that the agent itself makes in the datacenter, with its DNS token.
    pub fn own_context(&self) -> RequestContext {
        RequestContext {
            token: self.forwarder.config.access.tokens.get(TokenKind::Dns),
            datacenter: self.datacenter.clone(),
            is_own: true,
            ..RequestContext::default()
        }
    }

    /// Returns whether the response to a read should use WAN addresses.
    pub fn should_translate(&self, context: &RequestContext) -> bool {
        self.forwarder.config.should_translate(context)
    }

    /// Subscribes to changes of what the DNS token may read.
    pub fn invalidations(&self) -> watch::Receiver<()> {
        self.forwarder.config.access.dns_changes.subscribe()
    }

    /// Returns whether calls have moved to another server since the previous call of this method.
    pub fn take_server_changed(&self) -> bool {
        let servers = &self.forwarder.servers;
        // Calls that are relayed to another datacenter use the same server list as local calls.
        // Taking the list's "first server changed" flag clears it, so leave it for the cache of the
        // local datacenter.
        servers.path != ServerPath::Relayed && servers.rotation.take_first_changed()
    }

    /// Sends `request` to the RPC method `method`, and returns the response. Both are MessagePack. With
    /// `wait`, the read counts as a stale blocking query, and blocks for at most that long.
    ///
    /// # Errors
    /// No server responds in time, or a server refuses the read. A retry is safe.
    pub async fn read(
        &self,
        context: &RequestContext,
        method: &str,
        request: &[u8],
        wait: Option<Duration>,
    ) -> Result<Vec<u8>, MethodError> {
        let callers = self.forwarder.servers.callers(context);
        let caller = if wait.is_some() { &callers.stale_queries } else { &callers.calls };
        self.forwarder.send_hedged(caller, context, wait.unwrap_or_default(), method, request).await
    }

    /// Waits up to `wait` until the Raft index of the `consul` service exceeds `index`, or the
    /// server has no leader. Returns `None` if the call fails, if it takes longer than `wait` plus
    /// `timeout`, or if the servers do not support heartbeats.
    pub async fn heartbeat(
        &self,
        index: Index,
        wait: Duration,
        timeout: Duration,
    ) -> Option<ReadMeta> {
        let servers = &self.forwarder.servers;
        let server = servers.rotation.first()?;
        // Consul's servers do not implement heartbeats, and a server that only relays calls would
        // describe its own datacenter.
        if servers.has_consul() || servers.path == ServerPath::Relayed {
            return None;
        }
        let request = encode(&HeartbeatRequest {
            index: index.0,
            wait: u64::try_from(wait.as_nanos()).ok()?,
        });
        // Allow for the server's jitter of up to 1/16 of the wait.
        let deadline = clock::now() + wait + wait / 16 + timeout;
        let bytes = servers.own.stale_queries.call(HEARTBEAT, &request, deadline).await.ok()?;
        let meta = ReadMeta::from(decode::<QueryMeta<'_>>(&bytes).ok()?);
        if meta.last_contact > MAX_LAST_CONTACT {
            // This server has had no leader for longer than an election takes. The other servers may
            // have one, so switch to them.
            servers.rotation.mark_failed(server);
        }
        Some(meta)
    }
}
