//! DNS through real sockets.

mod aliases;
mod answers;
mod client_agent;
mod dig;
mod explain;
mod ports;
mod rate_limit;
mod recursor_faults;
mod recursors;
mod routing;
mod static_zones;
mod tap;
mod transfer;
