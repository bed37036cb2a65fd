//! Figures of the connections on 8300.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use herald_base::metrics::figures;

/// Why a connection was closed without having been served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Refusal {
    /// There are as many connections as there may be.
    Connections,
    /// There are as many of this address.
    ClientConnections,
    /// The first octet, or TLS, did not come in time.
    Silent,
    /// The peer went away before the first octet.
    Gone,
    /// TLS failed, or none is configured.
    Tls,
    /// Only TLS is allowed.
    Plain,
    /// Consul servers among themselves.
    ForeignRaft,
    /// Subscriptions of newer agents.
    Subscribe,
    /// No handler serves this first octet.
    Octet,
    /// The certificate is no server's, and only servers may ask for this.
    Role,
}

figures! {
    /// Counts the connections and calls that this server takes.
    pub(super) struct Counts {
        pub(super) open: Gauge = "rpc_connections", "Open connections";
        pub(super) streams: Gauge = "rpc_streams", "Open streams of sessions";
        pub(super) streams_refused: Counter = "rpc_streams_refused",
            "Streams reset because there were too many";
        pub(super) calls: Counter = "rpc_calls", "Calls answered";
        pub(super) failures: Counter = "rpc_calls_failed", "Calls answered with an error";
        pub(super) abandoned: Counter = "rpc_calls_abandoned",
            "Calls whose caller went away before the answer";
        pub(super) streams_overflowed: Counter = "rpc_streams_overflowed",
            "Streams reset because too many octets of their session were unread";
        pub(super) answers_refused: Counter = "rpc_answers_refused",
            "Answers replaced by an error because too many were leaving";
        pub(super) accept_failures: Counter = "rpc_accept_failures",
            "Times that the system gave no connection";
        pub(super) accepted: Counter[kind] = "rpc_connections_accepted",
            "Connections by what their first octet asked for";
        pub(super) refused: Counter[reason] = "rpc_connections_refused",
            "Connections closed unserved, by reason";
        pub(super) muxes: Counter[reason] = "rpc_sessions_ended", "Sessions that ended, by reason";
    }
}
