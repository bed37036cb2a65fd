//! Starts the subscription of a client agent, or of a server in another datacenter.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use herald_rpc::{BoxFuture, CallError, SUBSCRIBE, Subscribed};
use herald_subscription::{ConnectError, Connector, Subscription};
use herald_types::Datacenter;

use super::servers::{ServerPath, Servers};
use crate::MethodError;
use crate::wire::{WriteHeader, encode};

/// Maximum delay between two attempts. Gossip ends it early when a server returns.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The same for another datacenter, whose return gossip takes up to a minute to notice.
const MAX_WAN_BACKOFF: Duration = Duration::from_secs(1);

struct PoolConnector {
    servers: Servers,
    request: Vec<u8>,
}

/// Creates the subscription to `servers`, for an agent in `local`. Returns `None` if they only
/// relay calls to other datacenters.
pub(super) fn subscription(servers: &Servers, local: &Datacenter) -> Option<Subscription> {
    let max_backoff = match servers.path {
        ServerPath::Local => MAX_BACKOFF,
        ServerPath::Wan => MAX_WAN_BACKOFF,
        ServerPath::Relayed => return None,
    };
    let request = encode(&WriteHeader {
        datacenter: servers.remote.as_ref().unwrap_or(local).as_str().into(),
        crossed_wan: servers.path == ServerPath::Wan,
        ..WriteHeader::default()
    });
    let connector = PoolConnector { servers: servers.clone(), request };
    Some(Subscription::new(connector, Arc::clone(&servers.rotation), max_backoff, &servers.tasks))
}

impl Connector for PoolConnector {
    fn connect(&self, server: SocketAddr) -> BoxFuture<'_, Result<Subscribed, ConnectError>> {
        Box::pin(async move {
            // Consul's servers would log an error for each attempt.
            if self.servers.has_consul() {
                return Err(ConnectError::Unsupported);
            }
            match self.servers.open_stream(server, SUBSCRIBE, &self.request).await {
                Err(CallError::Remote(message))
                    if MethodError::from_server(&message).is_unknown_method() =>
                {
                    Err(ConnectError::Unsupported)
                }
                result => Ok(result?),
            }
        })
    }
}
