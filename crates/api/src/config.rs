//! Settings of the API.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use herald_base::document::keys;
use herald_types::{Datacenter, RequestContext};

keys! {
    /// The place of this agent, and the bounds of long polls.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// The local datacenter.
        datacenter: Datacenter = datacenter,
        /// This server's address for peers (port 8300).
        address: SocketAddr = address,
        /// Time that a long poll waits if its request names none.
        wait_default: Duration = Duration::from_secs(300)
            => key("default_query_time").shown_as("DefaultQueryTime", time),
        /// Longest time that a long poll waits.
        wait_max: Duration = Duration::from_secs(600)
            => key("max_query_time").shown_as("MaxQueryTime", time),
        /// Answers with the `wan` addresses of nodes and services that are in another datacenter, in
        /// DNS and over HTTP.
        translate_wan_addrs: bool => key("translate_wan_addrs").shown("TranslateWANAddrs"),
        /// The bounds of keys, transactions and sessions.
        limits: Limits => part(),
    }
    pub fn new(datacenter: Datacenter, address: SocketAddr);
}

keys! {
    /// The bounds of keys, transactions and sessions.
    #[derive(Clone, Copy, Debug)]
    pub struct Limits {
        /// Most octets of one value. The agent that is asked and the server both apply theirs.
        value_octets_max: usize = 524_288
            => integer("limits.kv_max_value_size", 1..=3_145_728).shown("KVMaxValueSize"),
        /// Most octets of a transaction's JSON.
        txn_octets_max: usize = 2_097_152
            => integer("limits.txn_max_req_len", 1..=4_194_304).shown("TxnMaxReqLen"),
        /// Shortest time to live that a server accepts for a session.
        session_ttl_min: Duration = Duration::from_secs(10)
            => span("session_ttl_min", Duration::from_millis(1)..=SESSION_TTL_MAX)
                .shown_as("SessionTTLMin", time),
        /// Most sessions of one node, which is the agent that a client asks unless it names another.
        node_sessions_max: usize = 10_000 => integer("limits.node_sessions_max", 1..=1_000_000),
        /// Most prepared queries that one address may have created, of the 10,000 of a datacenter.
        /// Behind a client agent the address is that of the agent.
        client_queries_max: usize = 5_000 => integer("limits.client_queries_max", 1..=10_000),
    }
}

/// Longest time to live of a session, and its longest lock-delay.
pub(super) const SESSION_TTL_MAX: Duration = Duration::from_secs(24 * 3_600);

impl Config {
    /// Gives the wait that a long poll asks for, within the bounds.
    pub(super) fn wait(&self, context: &RequestContext) -> Duration {
        let asked = context.wait.filter(|wait| !wait.is_zero());
        asked.unwrap_or(self.wait_default).min(self.wait_max)
    }

    /// Adds up to a sixteenth to the wait, so that clients with equal waits do not return together.
    pub(super) fn jittered_wait(&self, context: &RequestContext) -> Duration {
        let wait = self.wait(context);
        wait + (wait / 16).mul_f64(rand::rng().random())
    }

    /// Whether a request is for another datacenter.
    pub(super) fn is_foreign(&self, context: &RequestContext) -> bool {
        *self.datacenter_of(context) != self.datacenter
    }

    /// Whether the answer to a request is to have WAN addresses.
    pub(super) fn translates(&self, context: &RequestContext) -> bool {
        self.translate_wan_addrs && self.is_foreign(context)
    }

    /// Gives the datacenter that a request is for.
    pub(super) fn datacenter_of<'a>(&'a self, context: &'a RequestContext) -> &'a Datacenter {
        context.datacenter.as_ref().unwrap_or(&self.datacenter)
    }
}
