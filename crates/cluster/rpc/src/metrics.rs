//! Metrics for the server port (8300).

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use herald_runtime::metrics::metrics;

/// Why a connection was closed without being served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum RejectReason {
    /// The limit on all connections was reached.
    Connections,
    /// The limit on connections from this address was reached.
    ClientConnections,
    /// The protocol byte or the TLS handshake timed out.
    Silent,
    /// Newer connections displaced it before it had finished its handshake.
    Displaced,
    /// The peer disconnected before sending the protocol byte.
    Gone,
    /// TLS failed, or none is configured.
    Tls,
    /// The connection is plaintext, but TLS is required.
    Plain,
    /// The peer speaks Consul's own Raft protocol, which herald does not serve.
    ForeignRaft,
    /// No handler serves this protocol byte.
    ProtocolByte,
    /// The peer requested Raft, which is for servers only, and its certificate is not a server's.
    Role,
}

metrics! {
    /// Metrics for inbound connections and calls.
    pub(super) struct RpcMetrics {
        pub(super) open: Gauge = "rpc_connections", "Open connections to the server port";
        pub(super) streams: Gauge = "rpc_streams", "Open streams in inbound yamux sessions";
        pub(super) streams_rejected: Counter = "rpc_streams_rejected",
            "Streams reset because the limit on open streams was reached";
        pub(super) calls: Counter = "rpc_calls", "RPC calls that this server answered";
        pub(super) failures: Counter = "rpc_calls_failed", "Calls answered with an error";
        pub(super) abandoned: Counter = "rpc_calls_abandoned",
            "Calls whose caller disconnected before the response";
        pub(super) streams_overflowed: Counter = "rpc_streams_overflowed",
            "Streams reset because their yamux session had too many unread bytes";
        pub(super) responses_rejected: Counter = "rpc_responses_rejected",
            "Large responses replaced by an error because too many were waiting to be sent";
        pub(super) accept_failures: Counter = "rpc_accept_failures",
            "Failed attempts to accept a connection";
        pub(super) accepted: Counter[kind] = "rpc_connections_accepted",
            "Accepted connections, by protocol";
        pub(super) rejected: Counter[reason] = "rpc_connections_rejected",
            "Rejected connections, by reason";
        pub(super) muxes: Counter[reason] = "rpc_sessions_ended",
            "Inbound yamux sessions that ended, by reason";
    }
}
