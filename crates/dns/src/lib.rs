//! The DNS server on port 8600: the engine that moves datagrams, and the code that answers them.
//!
//! The hot path of a UDP query runs on one worker thread and does not lock, allocate or await.
//! `server` receives a batch from the sockets that `socket` bound, and passes each query to a
//! [`Handler`], in production a [`Responder`]. `question` decodes it, `answer` selects from the
//! catalog's views, `encode` writes the response into the same buffer, and `server` sends the
//! batch.

pub mod answer;
mod config;
pub mod explain;
pub mod handler;
mod server;
pub mod static_zones;
pub mod upstream;
mod wire;

mod recursors;
mod transfer;

pub use self::answer::partial_log::PartialAnswerLog;
pub use self::config::options::{
    Options, RecursorOptions, Secret, SettingsError, Soa, Strategy, TransferOptions,
};
pub use self::config::settings::Settings;
pub use self::server::config::Config;
pub use self::server::metrics::DatagramTotals;
pub use self::server::slow_path::SlowPathSources;
pub use self::server::socket::BindError;
pub use self::server::{Handle, StartError, start};
pub use self::upstream::freshness::Freshness;
pub use self::upstream::remote_dc::Datacenters;
pub use self::upstream::{LookupMiss, PreparedQueryLimiter, Upstream, UpstreamResults};
pub use self::wire::name::DomainError;
pub use answer::{Responder, Sources};
pub use explain::{Explainer, Explanation};
pub use handler::{Handler, QuerySummary, ReceivedQuery, Reply, Transport};
pub use recursors::Recursors;
pub use static_zones::{StaticZones, ZonesError};
pub use transfer::Primary;

#[cfg(test)]
mod tests;
