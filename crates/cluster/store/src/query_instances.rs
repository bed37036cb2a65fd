//! The instances that a prepared query has selected. The API produces them, and DNS answers with them.

use std::sync::Arc;
use std::time::Duration;

use herald_types::{Datacenter, ServiceName};

use crate::catalog::index::InstanceView;

/// The result of a query, in the form that DNS needs.
#[derive(Clone, Debug)]
pub struct QueryInstances {
    /// The service, or `None` if the query has an invalid service name.
    pub service: Option<ServiceName>,
    /// The datacenter that has the instances.
    pub datacenter: Option<Datacenter>,
    /// The query's own TTL.
    pub ttl: Option<Duration>,
    /// The shortest TTL that an instance states in its `dns-ttl` metadata, in seconds.
    pub stated_ttl: Option<u32>,
    /// The DNS data of each instance, in the query's order. Instances that cannot be encoded as DNS
    /// records are omitted.
    pub views: Vec<Arc<InstanceView>>,
}
