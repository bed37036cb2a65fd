//! Shared building blocks.

pub mod activation;
pub mod clock;
pub mod conn_limit;
pub mod document;
pub mod log;
pub mod metrics;
pub mod msgpack;
pub mod task;
pub mod tls;
