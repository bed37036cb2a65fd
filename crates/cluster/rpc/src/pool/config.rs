//! The settings of the connection pool.

use std::net::IpAddr;
use std::time::Duration;

use herald_tls::Tls;

use crate::yamux::Settings;

/// Maximum bytes of partly read responses, across all muxes. The limit is high because a listing of
/// KV keys can be as large as the whole store.
pub(super) const MAX_RESPONSE_MEMORY: usize = 2 << 30;

/// Limits and timeouts of a pool.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct PoolConfig {
    /// Timeout for connecting. Default 10 s.
    #[default(Duration::from_secs(10))]
    pub dial_timeout: Duration,
    /// A mux with no calls is closed after this time. Default 127 s.
    #[default(Duration::from_secs(127))]
    pub idle_timeout: Duration,
    /// Maximum idle streams retained per mux. Default 32.
    #[default(32)]
    pub max_idle_streams: usize,
    /// Maximum concurrent calls to one server, apart from blocking queries. Further calls wait.
    /// Default 256.
    #[default(256)]
    pub max_calls: usize,
    /// Maximum number of callers' blocking queries at one server. Further ones fail. Default
    /// 16,384, the most connections that the HTTP API accepts.
    #[default(16_384)]
    pub max_blocking_queries: usize,
    /// Maximum size of a response, in bytes. Default 2 GiB.
    #[default(MAX_RESPONSE_MEMORY)]
    pub max_response_bytes: usize,
    /// TLS for connections to servers. The default, `None`, uses plaintext.
    pub tls: Option<Tls>,
    /// Local address to connect from. The default, `None`, lets the OS choose.
    pub source: Option<IpAddr>,
    /// The yamux settings, which say when an idle server is pinged and when it is considered dead.
    pub mux: Settings,
}
