//! Gives the changes of a service to other parts of the server, such as Consul's streaming backend.

use std::sync::Arc;

use herald_store::State;
use herald_store::delta::InstanceName;
use herald_store::partial::CatalogKey;
use herald_types::ServiceName;

use super::hub::{Hub, Subscriber};
use crate::protocol::WatchId;

/// A follower has only one watch.
const WATCH: WatchId = WatchId { channel: 0, number: 0 };

/// Tracks which instances of one service change. It applies no ACLs.
pub struct ServiceFollower<'a> {
    subscriber: Subscriber<'a>,
    service: ServiceName,
    has_started: bool,
}

/// A state, and how a service differs in it from the follower's previous state.
pub struct ServiceChanges {
    /// The latest state.
    pub state: Arc<State>,
    /// The instances that may have changed or gone, in each spelling and with repetitions. `None`
    /// means any: this is the first state, or the change log does not reach back far enough.
    pub instances: Option<Vec<InstanceName>>,
}

impl<'a> ServiceFollower<'a> {
    pub(super) fn new(hub: &'a Hub, service: ServiceName) -> Self {
        let subscriber = hub.register();
        subscriber.watch(WATCH, CatalogKey::Service(service.clone()));
        Self { subscriber, service, has_started: false }
    }

    /// Returns the changes since the previous call, without waiting for any.
    pub fn take_changes(&mut self) -> ServiceChanges {
        let (state, marked) = self.subscriber.take_changes();
        if !self.has_started {
            self.has_started = true;
            return ServiceChanges { state, instances: None };
        }
        if marked.watches.is_empty() {
            return ServiceChanges { state, instances: Some(Vec::new()) };
        }
        let instances = state
            .change_log
            .instances_after(marked.since)
            .map(|names| names.filter(|name| name.service == self.service).cloned().collect());
        ServiceChanges { state, instances }
    }
}

impl Drop for ServiceFollower<'_> {
    fn drop(&mut self) {
        self.subscriber.unwatch(WATCH, &CatalogKey::Service(self.service.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::TestCluster;

    fn changed_nodes(follower: &mut ServiceFollower<'_>) -> Option<Vec<String>> {
        let instances = follower.take_changes().instances?;
        let mut nodes: Vec<_> = instances.iter().map(|name| name.node.to_string()).collect();
        nodes.dedup();
        Some(nodes)
    }

    #[tokio::test]
    async fn follower_gets_each_change_of_its_service_once() {
        let cluster = TestCluster::start();
        let hub = Hub::new(cluster.servers[0].replica.reader.clone());
        cluster.register("a", "web", 80);
        let mut follower = ServiceFollower::new(&hub, "web".parse().unwrap());
        assert_eq!(changed_nodes(&mut follower), None);

        cluster.register("b", "web", 80);
        cluster.register("c", "db", 80);
        cluster.deregister("a");
        assert_eq!(changed_nodes(&mut follower).unwrap(), ["b", "a"]);
        assert!(changed_nodes(&mut follower).unwrap().is_empty());
    }

    #[tokio::test]
    async fn any_instance_may_have_changed_with_a_snapshot() {
        let cluster = TestCluster::start();
        let hub = Hub::new(cluster.servers[1].replica.reader.clone());
        let mut follower = ServiceFollower::new(&hub, "web".parse().unwrap());
        follower.take_changes();

        cluster.register("a", "web", 80);
        cluster.install_snapshot(1);
        assert_eq!(changed_nodes(&mut follower), None);
    }
}
