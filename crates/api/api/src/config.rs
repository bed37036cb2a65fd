//! Settings of the API.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use herald_acl::AccessControl;
use herald_document::keys;
use herald_store::State;
use herald_store::archive::{ArchiveError, Contents};
use herald_store::cluster::Autopilot;
use herald_types::{Datacenter, RequestContext};
use herald_wire::stored::session::MAX_SESSION_TTL;

use crate::problem::Problems;

keys! {
    /// This agent's datacenter and address, and the limits on blocking queries.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// The local datacenter.
        datacenter: Datacenter = datacenter,
        /// This server's address for peers (port 8300).
        address: SocketAddr = address,
        /// How long a blocking query waits if the request specifies no `wait`.
        default_query_time: Duration = Duration::from_secs(300)
            => key("default_query_time").shown_as("DefaultQueryTime", as_go_duration),
        /// Maximum time that a blocking query waits.
        max_query_time: Duration = Duration::from_secs(600)
            => key("max_query_time").shown_as("MaxQueryTime", as_go_duration),
        /// Whether DNS and the HTTP API return the `wan` addresses of nodes and services in other
        /// datacenters.
        translate_wan_addrs: bool => key("translate_wan_addrs").shown("TranslateWANAddrs"),
        /// Limits on keys, transactions and sessions.
        limits: Limits => nested(),
        /// The rules by which the leader manages voters, unless others are stored.
        autopilot: Autopilot => nested(),
        /// How long after the last server has been upgraded the cluster switches to the new data
        /// format by itself. Until then, servers can go back to the previous release. A restart of
        /// the leader can only delay the switch. With 0, the cluster waits for
        /// `herald operator upgrade finalize`.
        finalize_after: Duration = Duration::from_secs(7 * 24 * 3_600) => key("upgrade.finalize_after"),
        /// Converts an archive that herald has not saved, for a restore.
        convert_archive: fn(&Contents) -> Result<State, ArchiveError> = |_| Err(ArchiveError::Foreign),
        /// Access control, which the agent starts from the `acl` settings.
        access: Arc<AccessControl>,
        /// The problems of this agent.
        problems: Problems,
    }
    pub fn new(datacenter: Datacenter, address: SocketAddr);
}

keys! {
    /// Limits on keys, transactions and sessions.
    #[derive(Clone, Copy, Debug)]
    pub struct Limits {
        /// Maximum size of a KV value, in bytes. The agent that receives the request and the server
        /// each enforce their own limit.
        max_value_bytes: usize = 524_288
            => size_capped("limits.kv_max_value_size", 3_145_728).shown("KVMaxValueSize"),
        /// Maximum size of a transaction's JSON body, in bytes.
        max_txn_bytes: usize = 2_097_152
            => size_capped("limits.txn_max_req_len", 4_194_304).shown("TxnMaxReqLen"),
        /// Minimum session TTL that a server accepts.
        min_session_ttl: Duration = Duration::from_secs(10)
            => duration_clamped("session_ttl_min", Duration::from_millis(1)..=MAX_SESSION_TTL)
                .shown_as("SessionTTLMin", as_go_duration),
        /// Maximum number of sessions per node. A session belongs to the node of the agent that
        /// receives the request, unless the request names another node.
        max_sessions_per_node: usize = 10_000 => integer("limits.max_sessions_per_node", 1..=1_000_000),
        /// Maximum number of prepared queries that may be created from one IP address. A datacenter
        /// allows 10,000 in total. A request that is sent through a client agent counts against
        /// that agent's address.
        max_prepared_queries_per_client: usize = 5_000 => integer("limits.max_prepared_queries_per_client", 1..=10_000),
    }
}

impl Config {
    /// Returns the wait time that a blocking query requests, with the default and the maximum
    /// applied.
    pub(super) fn wait_time(&self, context: &RequestContext) -> Duration {
        // As in Consul, a zero wait means the default.
        let requested = context.wait.filter(|wait| !wait.is_zero());
        requested.unwrap_or(self.default_query_time).min(self.max_query_time)
    }

    /// Returns the wait time plus a random jitter of up to 1/16 of it, so that clients with equal
    /// waits do not all return together.
    pub(super) fn jittered_wait(&self, context: &RequestContext) -> Duration {
        let wait = self.wait_time(context);
        wait + (wait / 16).mul_f64(rand::rng().random())
    }

    /// Returns whether a request is for another datacenter.
    pub(super) fn is_remote(&self, context: &RequestContext) -> bool {
        *self.target_datacenter(context) != self.datacenter
    }

    /// Returns whether the response to a request should use WAN addresses.
    pub(super) fn should_translate(&self, context: &RequestContext) -> bool {
        self.translate_wan_addrs && self.is_remote(context)
    }

    /// Returns the datacenter that a request is for.
    pub(super) fn target_datacenter<'a>(&'a self, context: &'a RequestContext) -> &'a Datacenter {
        context.datacenter.as_ref().unwrap_or(&self.datacenter)
    }
}
