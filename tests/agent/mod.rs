//! Whole agents: startup, configuration, membership and persistence.

mod activation;
mod client_agents;
mod client_servers;
mod config_files;
mod events;
mod local_disk;
mod members;
mod memory;
mod names;
mod reference;
mod rpc;
mod settings;
mod telemetry;
mod watches;
