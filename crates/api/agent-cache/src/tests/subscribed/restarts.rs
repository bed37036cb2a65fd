//! Tests of the names that an agent saves for its next start.

use std::path::PathBuf;

use herald_api::DnsToken;
use herald_types::{NodeId, Timestamp};

use super::*;

/// The data directory of an agent that has looked up `web`, its node and its address, and stopped.
struct Machine {
    cluster: TestCluster,
    directory: PathBuf,
}

impl Machine {
    async fn new() -> Self {
        let directory = std::env::temp_dir().join(format!("herald-views-{}", NodeId::random()));
        std::fs::create_dir(&directory).unwrap();
        let machine = Self { cluster: TestCluster::start(), directory };
        machine.cluster.register("s1", "consul", 8300);
        machine.cluster.register("n1", "web", 80);

        let agent = machine.start_agent().await;
        let node = CacheKey::Node("n1".parse().unwrap());
        for key in [service("web"), node, CacheKey::Address([10, 0, 0, 1].into())] {
            agent.cache.fetch(key).await.unwrap();
        }
        assert!(agent.tasks.stop(SECOND).await);
        machine
    }

    async fn start_agent(&self) -> TestCache<SubscribedServers> {
        let token = || DnsToken { expires: Some(Timestamp::default()), ..DnsToken::default() };
        let file = ViewFile::open(&self.directory, Duration::MAX, token);
        let servers = SubscribedServers::new(&self.cluster);
        let agent = TestCache::with_file(Config::default(), servers, Some(file));
        advance(SECOND).await;
        agent
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.directory));
    }
}

#[tokio::test(start_paused = true)]
async fn names_survive_several_restarts_during_an_outage() {
    let machine = Machine::new().await;
    set_down(&machine.cluster, true);

    for _ in 0..2 {
        let agent = machine.start_agent().await;

        assert_eq!((agent.cache.count(), agent.port("web")), (4, Some(80)));
        assert!(agent.reader.dns().owner_of([10, 0, 0, 1].into()).is_some());
        assert_eq!(agent.contacts.load(Ordering::Relaxed), 1, "DNS may answer");
        assert!(agent.tasks.stop(SECOND).await);
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_agent_fetches_only_the_service_that_has_changed() {
    let machine = Machine::new().await;
    machine.cluster.register("n1", "web", 81);
    machine.cluster.move_agents_to(1);

    let agent = machine.start_agent().await;

    assert_eq!((agent.port("web"), agent.port("consul")), (Some(81), Some(8300)));
    assert_eq!(machine.cluster.servers[1].metric("subscription_encodings_total"), 1);
}

#[tokio::test(start_paused = true)]
async fn killed_agent_has_saved_its_names_within_a_minute() {
    let machine = Machine::new().await;
    let _killed = machine.start_agent().await;
    machine.cluster.register("n1", "web", 81);
    advance(SECOND * 60).await;
    set_down(&machine.cluster, true);

    assert_eq!(machine.start_agent().await.port("web"), Some(81));
}

#[tokio::test(start_paused = true)]
async fn names_of_a_deleted_token_are_dropped_with_their_file() {
    let machine = Machine::new().await;
    machine.cluster.servers[0].replica.permissions.send_replace(None);

    let agent = machine.start_agent().await;

    assert_eq!(agent.port("web"), None);
    assert!(agent.tasks.stop(SECOND).await);
    assert!(!machine.directory.join("views").exists());
}

#[tokio::test(start_paused = true)]
async fn server_without_a_leader_does_not_make_the_saved_names_older() {
    let machine = Machine::new().await;
    machine.cluster.servers[0].set_has_leader(false);

    assert!(machine.start_agent().await.tasks.stop(SECOND).await);

    // That server has reported an age of a minute.
    let file = ViewFile::open(&machine.directory, SECOND * 50, DnsToken::default);
    assert!(file.valid_for().is_some());
}
