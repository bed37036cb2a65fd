//! The data from which an agent answers DNS queries without waiting.

use std::sync::Arc;

use arc_swap::ArcSwap;
use prometheus_client::metrics::counter::Counter;

use herald_dns_tap::Tap;
use herald_store::Reader;

use super::partial_answer_log::PartialAnswerLog;
use crate::config::settings::Settings;
use crate::upstream::freshness::Freshness;
use crate::upstream::remote_dc::Datacenters;

/// The state shared by all responders of one agent. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Sources {
    /// The catalog.
    pub catalog: Reader,
    /// The remote datacenters.
    pub datacenters: Datacenters,
    /// The current settings, replaced on reload.
    pub settings: Arc<ArcSwap<Settings>>,
    /// How far the catalog may lag behind the leader.
    pub freshness: Arc<Freshness>,
    /// Receives each answer that is sent, while it has a listener.
    pub tap: Tap,
    /// Counts the records that are omitted because they cannot be encoded (`dns_unencodable`).
    pub unencodable: Counter,
    /// Rate-limits log lines about partial answers (answers that omit instances). With `None`, as
    /// when an answer is only being explained to an operator, nothing is logged.
    pub partial_answer_log: Option<Arc<PartialAnswerLog>>,
}
