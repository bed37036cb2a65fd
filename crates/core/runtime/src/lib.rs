//! Building blocks that the other herald crates share. None of them knows about the catalog.
//!
//! - `activation`: sockets inherited from systemd, and readiness notification.
//! - `clock`: the only access to the monotonic and wall clocks.
//! - `conn_limit`: limits on connections and memory, in total and per client address.
//! - `fs`: the files in which an agent keeps its state.
//! - `keyring`: the encryption keys of a gossip pool, and their file.
//! - `listen`: what a wildcard address covers, and sockets that listen accordingly.
//! - `log`: log formatting, file rotation, live monitors, spans and rate limiting.
//! - `metrics`: the metrics registry and the Prometheus text format.
//! - `negative_cache`: a bounded set of keys that are known not to exist.
//! - `net`: the sockets with which agents talk to each other.
//! - `private_file`: atomic writes of files that hold secrets.
//! - `rate_limit`: limits on the rate of requests and answers per client.
//! - `retry`: backoff after a failure, and logging of the first failure and the recovery.
//! - `simulation`: the interface through which a simulator replaces the operating system.
//! - `stream`: a byte stream of any transport.
//! - `task`: spawning, cancelling and joining tasks and threads.
//! - `udp`: UDP sockets that talk to one peer.

pub mod activation;
pub mod clock;
pub mod conn_limit;
pub mod fs;
pub mod keyring;
pub mod listen;
pub mod log;
pub mod metrics;
pub mod negative_cache;
pub mod net;
pub mod private_file;
pub mod rate_limit;
pub mod retry;
pub mod simulation;
pub mod stream;
pub mod task;
pub mod udp;
