//! Configuration of the DNS engine: listen addresses and resource limits.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::time::Duration;

use herald_document::keys;
use herald_runtime::activation::InheritedSockets;
use herald_tls::Tls;

keys! {
    /// Settings of the engine.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Addresses to listen on, each for UDP and TCP.
        addresses: Vec<IpAddr> = vec![Ipv4Addr::LOCALHOST.into()],
        /// Port for all addresses. With 0 the system picks one that is free on all of them.
        port: u16 = 8600,
        /// Addresses to listen on for DNS over TLS (`addresses.dns_tls` and `ports.dns_tls`).
        listen_tls: Vec<SocketAddr>
            => derived::<Vec<_>>()
                .shown_as("DNSTLSAddrs", |addresses| addresses.iter().map(as_tcp_url).collect()),
        /// The certificate for `listen_tls`. Without one, those addresses are not bound.
        tls: Option<Tls>,
        /// Number of threads that answer UDP queries; 0 selects the default. Default: one for each
        /// core that the process may use. On `0.0.0.0`, as many again answer over IPv6.
        workers: Option<NonZeroUsize>
            => key_with("dns_config.workers", |field| {
                field.integer(0..=1_024).map(NonZeroUsize::new)
            }),
        /// Raises the priority of the UDP threads by this many `nice` levels, relative to the rest
        /// of the agent, so that floods on other ports do not delay answers. A thread with more than
        /// 20,000 queries a second gives this up while it keeps pace and the agent is otherwise calm,
        /// which saves CPU time. Requires Linux, and root or `LimitNICE`; otherwise it has no effect.
        worker_priority: u8 = 10 => integer("dns_config.worker_priority", 0..=20),
        /// Gives a UDP thread real-time priority while it uses less than a quarter of a core, so that
        /// a query never waits for a busy thread. See [Under load](dns.md#under-load). Requires
        /// Linux, and root or `LimitRTPRIO`.
        worker_realtime: bool = false => key("dns_config.worker_realtime"),
        /// The network interfaces, such as `lo` and `eth0`, on which the kernel answers queries for
        /// frequently used names, ahead of the host's firewall. See
        /// [Answers from the kernel](kernel.md).
        kernel_interfaces: Vec<String> => key("dns_config.kernel_interfaces"),
        /// Whether to send and receive datagrams in batches, where the system supports it.
        batching: bool = true,
        /// Size of a UDP socket's receive buffer, as the kernel accounts for it (a small query
        /// counts as about 400 bytes).
        receive_buffer_bytes: usize = 4 * 1024 * 1024,
        /// If the queue of UDP queries has not been empty for this long, the agent counts as
        /// overloaded, and drops queries that have waited more than 5 ms.
        queue_deadline: Duration = Duration::from_millis(100)
            => key("dns_config.queueing_deadline"),
        /// During overload, queries that have waited longer than this are shed.
        queue_target: Duration = Duration::from_millis(5),
        /// Limits of TCP connections.
        tcp: TcpLimits => nested(),
        /// Limits of the slow path, which handles queries that memory cannot answer.
        slow: SlowPathConfig,
        /// Inherited sockets, used instead of binding when one matches a listen address.
        sockets: InheritedSockets,
    }
}

keys! {
    /// Limits of TCP connections.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct TcpLimits {
        /// Maximum number of concurrent DNS connections over TCP. Further connections are closed
        /// immediately.
        max_connections: usize = 1_024 => integer("dns_config.max_tcp_conns", 1..=1_000_000),
        /// Maximum number of connections per client address. Further connections are closed
        /// immediately.
        max_client_connections: usize = 256,
        /// A new connection that sends nothing is closed after this long.
        first_byte_timeout: Duration = Duration::from_secs(2),
        /// Time allowed for the handshake of DNS over TLS.
        handshake_timeout: Duration = Duration::from_secs(5),
        /// A message must be complete this long after its first byte.
        message_timeout: Duration = Duration::from_secs(2),
        /// A connection is closed this long after its last answer (RFC 7766 §6.2.3).
        idle_timeout: Duration = Duration::from_secs(8),
        /// A client must read its answers within this time.
        write_timeout: Duration = Duration::from_secs(5),
    }
}

/// Limits of the slow path: the pool of tasks for queries that memory cannot answer.
#[derive(Clone, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct SlowPathConfig {
    /// Maximum number of queries queued or in progress. Further queries get SERVFAIL immediately.
    /// Default: 1,024.
    #[default(1_024)]
    pub max_queries: usize,
    /// Maximum number of queries in progress. Default: 64.
    #[default(64)]
    pub max_concurrent: usize,
    /// Maximum number of queries waiting for a recursor. Further queries get SERVFAIL immediately,
    /// unless their answer is cached. Each holds up to three sockets. Default: 256.
    #[default(256)]
    pub max_forwarded: usize,
    /// A query gets its answer or SERVFAIL within this time. A query that may need another
    /// datacenter is allowed 0.9 s more. Default: 1 s.
    #[default(Duration::from_secs(1))]
    pub deadline: Duration,
}

impl Config {
    /// Returns the number of worker threads to start.
    pub fn worker_count(&self) -> usize {
        self.workers
            .or_else(|| std::thread::available_parallelism().ok())
            .map_or(1, NonZeroUsize::get)
    }
}
