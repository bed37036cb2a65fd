//! Settings of the API.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use herald_base::document::keys;
use herald_types::{Datacenter, RequestContext};

keys! {
    /// This agent's datacenter and address, and the limits on blocking queries.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// The local datacenter.
        datacenter: Datacenter = datacenter,
        /// This server's address for peers (port 8300).
        address: SocketAddr = address,
        /// How long a blocking query waits if the request specifies no `wait`.
        wait_default: Duration = Duration::from_secs(300)
            => key("default_query_time").shown_as("DefaultQueryTime", time),
        /// Maximum time that a blocking query waits.
        wait_max: Duration = Duration::from_secs(600)
            => key("max_query_time").shown_as("MaxQueryTime", time),
        /// Returns the `wan` addresses of nodes and services in other datacenters, in DNS and over
        /// HTTP.
        translate_wan_addrs: bool => key("translate_wan_addrs").shown("TranslateWANAddrs"),
        /// Limits on keys, transactions and sessions.
        limits: Limits => part(),
    }
    pub fn new(datacenter: Datacenter, address: SocketAddr);
}

keys! {
    /// Limits on keys, transactions and sessions.
    #[derive(Clone, Copy, Debug)]
    pub struct Limits {
        /// Maximum size of a KV value, in bytes. The agent that receives the request and the server
        /// each enforce their own limit.
        value_octets_max: usize = 524_288
            => integer("limits.kv_max_value_size", 1..=3_145_728).shown("KVMaxValueSize"),
        /// Maximum size of a transaction's JSON body, in bytes.
        txn_octets_max: usize = 2_097_152
            => integer("limits.txn_max_req_len", 1..=4_194_304).shown("TxnMaxReqLen"),
        /// Minimum session TTL that a server accepts.
        session_ttl_min: Duration = Duration::from_secs(10)
            => span("session_ttl_min", Duration::from_millis(1)..=SESSION_TTL_MAX)
                .shown_as("SessionTTLMin", time),
        /// Maximum number of sessions per node. A session belongs to the node of the agent that
        /// receives the request, unless the request names another.
        node_sessions_max: usize = 10_000 => integer("limits.node_sessions_max", 1..=1_000_000),
        /// Maximum number of prepared queries created from one address, out of the 10,000 that a
        /// datacenter allows. Requests through a client agent count against the agent's address.
        client_queries_max: usize = 5_000 => integer("limits.client_queries_max", 1..=10_000),
    }
}

/// Maximum TTL of a session, and its maximum lock-delay.
pub(super) const SESSION_TTL_MAX: Duration = Duration::from_secs(24 * 3_600);

impl Config {
    /// Returns the wait time that a blocking query requests, with the default and the maximum
    /// applied.
    pub(super) fn wait(&self, context: &RequestContext) -> Duration {
        let asked = context.wait.filter(|wait| !wait.is_zero());
        asked.unwrap_or(self.wait_default).min(self.wait_max)
    }

    /// Returns the wait time plus up to a sixteenth, so that clients with equal waits do not all
    /// return together.
    pub(super) fn jittered_wait(&self, context: &RequestContext) -> Duration {
        let wait = self.wait(context);
        wait + (wait / 16).mul_f64(rand::rng().random())
    }

    /// Returns whether a request is for another datacenter.
    pub(super) fn is_foreign(&self, context: &RequestContext) -> bool {
        *self.datacenter_of(context) != self.datacenter
    }

    /// Returns whether the response to a request should use WAN addresses.
    pub(super) fn translates(&self, context: &RequestContext) -> bool {
        self.translate_wan_addrs && self.is_foreign(context)
    }

    /// Returns the datacenter that a request is for.
    pub(super) fn datacenter_of<'a>(&'a self, context: &'a RequestContext) -> &'a Datacenter {
        context.datacenter.as_ref().unwrap_or(&self.datacenter)
    }
}
