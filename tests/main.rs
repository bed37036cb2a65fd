//! All tests through real sockets and of the source as a whole, linked once.

#![expect(
    clippy::unwrap_used,
    reason = "a test whose help fails should stop right there"
)]

mod activation;
mod agent;
mod agent_rpc;
mod aliases;
mod architecture;
mod cli;
mod client_agents;
mod client_servers;
mod cluster;
mod console;
mod coordinates;
mod datacenters;
mod dig;
mod dns;
mod dns_client;
mod events;
mod explain;
mod files;
mod filters;
mod given_back;
mod gossip;
mod gossip_vectors;
mod health;
mod http;
mod http_clients;
mod http_limits;
mod interop;
mod keys;
mod local_disk;
mod members;
mod memory;
mod names;
mod patterns;
mod prometheus;
mod python;
mod queries;
mod recorded;
mod recursor_faults;
mod recursors;
mod replays;
mod rights;
mod static_zones;
mod support;
mod telemetry;
mod transfer;
mod watches;
