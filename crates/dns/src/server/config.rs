//! What the engine may be told: where it listens and the bound of everything it holds.

use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroUsize;
use std::time::Duration;

use herald_base::activation::Sockets;
use herald_base::document::keys;

keys! {
    /// Settings of the engine.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Addresses to listen on, each for UDP and TCP.
        addresses: Vec<IpAddr> = vec![Ipv4Addr::LOCALHOST.into()],
        /// Port of all of them; 0 lets the system pick one that is free on all.
        port: u16 = 8600,
        /// Number of threads that answer over UDP; 0 means the default. Default: one for each core
        /// that the process may use.
        workers: Option<NonZeroUsize>
            => key_with("dns_config.workers", |it| it.integer(0..=1_024).map(NonZeroUsize::new)),
        /// Steps of `nice` by which those threads rank above the rest of the agent, so that floods on
        /// other ports delay no answer. It takes Linux, and root or `LimitNICE`; else it has no effect.
        worker_priority: u8 = 10 => integer("dns_config.worker_priority", 0..=20),
        /// Whether to move datagrams in batches where the system can.
        batching: bool = true,
        /// What a UDP socket's queue in the kernel may hold, in octets of the kernel's own
        /// accounting (a small query counts for some 400).
        receive_buffer_octets: usize = 4 * 1024 * 1024,
        /// Time for which a queue of UDP queries may go without being empty. After it the agent
        /// counts as overloaded, and drops queries that have waited long.
        queue_deadline: Duration = Duration::from_millis(100)
            => key("dns_config.queueing_deadline"),
        /// Queries that have waited longer are shed while their queue stands.
        queue_target: Duration = Duration::from_millis(5),
        /// Bounds of TCP.
        tcp: TcpLimits => part(),
        /// Bounds of the queries that memory cannot answer.
        slow: SlowLimits,
        /// Sockets that are taken where one is at an address to listen on.
        sockets: Sockets,
    }
}

keys! {
    /// Bounds of TCP connections.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct TcpLimits {
        /// Most DNS connections over TCP at one time; the agent closes one more at once.
        connections_max: usize = 1_024 => integer("dns_config.tcp_connections_max", 1..=1_000_000),
        /// Of those, connections of one client address; one more is closed at once.
        client_connections_max: usize = 256,
        /// A connection that sends nothing is closed after this.
        first_octet: Duration = Duration::from_secs(2),
        /// A message must have arrived whole this long after its first octet.
        message: Duration = Duration::from_secs(2),
        /// A connection is closed this long after its last answer (RFC 7766 §6.2.3).
        idle: Duration = Duration::from_secs(8),
        /// A client must take its answers within this.
        write: Duration = Duration::from_secs(5),
    }
}

/// Bounds of the slow path.
#[derive(Clone, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct SlowLimits {
    /// Queries waiting or being worked on; one more gets SERVFAIL at once. Default: 1,024.
    #[default(1_024)]
    pub queries_max: usize,
    /// Queries being worked on. Default: 64.
    #[default(64)]
    pub concurrent_max: usize,
    /// Queries that wait for a recursor; one more gets SERVFAIL at once, unless its answer is cached.
    /// Each holds up to three sockets. Default: 256.
    #[default(256)]
    pub forwarded_max: usize,
    /// A query gets its answer or SERVFAIL within this, or 0.9 s later if it may need another
    /// datacenter. Default: 1 s.
    #[default(Duration::from_secs(1))]
    pub deadline: Duration,
}

impl Config {
    /// Worker threads to start.
    pub fn worker_count(&self) -> usize {
        self.workers
            .or_else(|| std::thread::available_parallelism().ok())
            .map_or(1, NonZeroUsize::get)
    }
}
