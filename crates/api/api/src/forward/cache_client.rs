//! The calls with which an agent fills its cache of a datacenter's catalog and keeps it up to date.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use herald_subscription::{Channel, Subscription};
use herald_types::{Datacenter, RequestContext, TokenSecret};

use super::Forwarder;
use super::servers::ServerPath;
use crate::{MethodError, TokenKind};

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

    /// Returns a client agent's subscription in its own datacenter.
    pub fn local_subscription(&self) -> Option<Subscription> {
        if self.datacenter.is_some() {
            return None;
        }
        self.forwarder.subscription.clone()
    }

    /// Adds a channel for `token` to this agent's subscription in the datacenter. Returns `None` on a
    /// client agent for a remote datacenter, where it has none.
    pub fn channel(&self, token: Option<TokenSecret>) -> Option<Channel> {
        self.forwarder.channel(token)
    }
}
