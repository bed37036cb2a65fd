//! Decides the [`Phase`] of a server that starts with an empty state: whether that state is
//! complete enough to answer from.
//!
//! If such servers replace the old ones while the client agents keep running, the catalog is
//! incomplete until either Consul's state has been imported (see `takeover`) or the agents have
//! registered again. Answering "no such service" meanwhile would empty load balancers, and
//! resolvers would cache that answer.
//!
//! The new servers may not even know the agents, since the agents still believe that the old
//! servers are members. So if an agent calls from an unknown address, the server joins that agent
//! in the LAN pool before it answers.
//!
//! **Invariant**: [`Phase::Registering`] ends at most [`MAX_REGISTERING_TIME`] after the server
//! first has a state, and never begins again.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use herald_dns::Freshness;
use herald_gossip::pool::Pool;
use herald_gossip::tags::Role;
use herald_raft::Raft;
use herald_runtime::clock;
use herald_runtime::task::Tasks;
use herald_store::catalog::Catalog;
use herald_store::{Phase, Reader};
use herald_types::{Member, MemberStatus, SERVERS_SERVICE};

use super::takeover;

/// How long the servers wait for agents to register. Consul agents spread their registrations over
/// 3 s in a cluster of up to 128 nodes, and over 12 s in a cluster of 1,000.
const MAX_REGISTERING_TIME: Duration = Duration::from_secs(15);

/// An agent registers its node and then its services, one call after another. The agent counts as
/// registered once the number of its instances has not changed for this long.
const SETTLE_TIME: Duration = Duration::from_millis(250);

/// How often the phase is recomputed until it is final.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Each member adds this to that interval, because each poll looks up all of them.
const POLL_INTERVAL_PER_MEMBER: Duration = Duration::from_micros(25);

/// How long this server delays an unknown agent's calls while it tries to join that agent.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of addresses that this server tries to join.
const MAX_JOIN_ATTEMPTS: usize = 256;

/// Watches a server until its state is complete.
pub(super) struct Readiness {
    lan: Pool,
    reader: Reader,
    raft: Raft,
    freshness: Arc<Freshness>,
    /// `None` once the state is complete for good.
    progress: Mutex<Option<Progress>>,
}

#[derive(Default)]
struct Progress {
    /// When the wait for agents ends. `None` until this server has a state with a node in its
    /// catalog.
    deadline: Option<Instant>,
    /// The agents that have begun to register, by name.
    agents: HashMap<String, AgentProgress>,
    /// The addresses of the callers that this server has tried to join.
    tried_addresses: HashSet<IpAddr>,
    /// Whether there are agents of an earlier cluster that gossip does not list.
    has_unlisted_agents: bool,
}

struct AgentProgress {
    /// The number of the agent's instances in the catalog.
    instances: usize,
    /// When that number last changed.
    changed_at: Instant,
}

impl Readiness {
    /// Sets the first phase, and keeps it current.
    pub(super) fn start(
        lan: Pool,
        reader: Reader,
        raft: Raft,
        freshness: Arc<Freshness>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let is_empty = reader.catalog().node_count() == 0;
        let progress = Mutex::new(is_empty.then(Progress::default));
        let readiness = Arc::new(Self { lan, reader, raft, freshness, progress });
        let polled = Arc::clone(&readiness);
        readiness.update();
        tasks.spawn_named("readiness", async move {
            while polled.update() {
                let interval = poll_interval(polled.lan.members().len());
                tokio::time::sleep(interval).await;
            }
        });
        readiness
    }

    /// Joins the agent at `address` in the LAN pool, unless it is a member already or this server's
    /// state is complete for good.
    pub(super) async fn meet(&self, address: IpAddr) {
        let address = address.to_canonical();
        if !self.start_join_attempt(address) {
            return;
        }
        let targets = [address.to_string()];
        let ignore_old = true;
        // A failure is ignored: the caller may not be an agent, or may not gossip on the default
        // port.
        drop(tokio::time::timeout(JOIN_TIMEOUT, self.lan.join(&targets, ignore_old)).await);
        self.update();
    }

    /// Waits for registrations as long as possible, because an agent without gossip has come from
    /// an earlier cluster. Nothing tells how many more there are.
    pub(super) fn expect_unlisted_agents(&self) {
        if let Some(progress) = &mut *self.progress.lock() {
            progress.has_unlisted_agents = true;
        }
        self.update();
    }

    /// Returns whether `address` should be joined, and if so records the attempt.
    fn start_join_attempt(&self, address: IpAddr) -> bool {
        let mut guard = self.progress.lock();
        let Some(progress) = &mut *guard else {
            return false;
        };
        let is_member =
            self.lan.members().iter().any(|member| member.address.to_canonical() == address);
        if is_member || progress.tried_addresses.len() >= MAX_JOIN_ATTEMPTS {
            return false;
        }
        progress.tried_addresses.insert(address)
    }

    /// Sets the phase. Returns whether it can still change.
    fn update(&self) -> bool {
        let mut guard = self.progress.lock();
        let Some(progress) = &mut *guard else {
            return false;
        };
        let state = self.reader.state();
        let members = self.lan.members();
        let status = self.raft.status();
        let now = clock::now();
        let catalog = &state.catalog;
        let is_empty = catalog.node_count() == 0;

        let own_id = self.raft.id();
        if status.has_state(own_id) && !is_empty && progress.deadline.is_none() {
            // Only the servers of a new cluster wait for agents. They are voters from the start,
            // whereas a server that joins an existing cluster starts as a learner.
            let is_new_cluster =
                status.servers.iter().any(|server| server.id == own_id && server.voter);
            progress.deadline = Some(if is_new_cluster { now + MAX_REGISTERING_TIME } else { now });
        }

        // `imported_at` is 0 unless the state was imported from Consul.
        let is_imported = state.cluster.imported_at().0 > 0;
        let has_servers =
            SERVERS_SERVICE.parse().is_ok_and(|name| catalog.service(&name).is_some());
        let is_overdue = progress.deadline.is_some_and(|deadline| deadline <= now);
        // An imported state already has the agents' services, so it is complete as soon as it lists
        // the servers. Without an import, the phase can fall back from `Ready` to `Registering`
        // until the deadline, because another agent may appear.
        let is_final = is_overdue || (is_imported && has_servers);
        let phase = if is_empty && takeover::offers(&members).next().is_some() {
            Phase::Importing
        } else if is_final || (!is_imported && progress.have_all_registered(&members, catalog, now))
        {
            Phase::Ready
        } else {
            Phase::Registering
        };

        self.freshness.set_incomplete(phase != Phase::Ready);
        self.reader.set_phase(phase);
        if is_final {
            *guard = None;
        }
        !is_final
    }
}

impl Progress {
    /// Returns whether every alive client agent has finished registering, and records their
    /// progress.
    fn have_all_registered(&mut self, members: &[Member], catalog: &Catalog, now: Instant) -> bool {
        let agents = members.iter().filter(|member| {
            member.status == MemberStatus::Alive && Role::from_tags(&member.tags) == Role::Client
        });
        // Do not stop at the first unfinished agent, so that the settle times run concurrently.
        let mut are_all_done = !self.has_unlisted_agents;
        for agent in agents {
            if !self.has_registered(agent, catalog, now) {
                are_all_done = false;
            }
        }
        are_all_done
    }

    /// Returns whether the number of instances of `agent` has once stayed the same for
    /// [`SETTLE_TIME`]. Until then, records that number.
    fn has_registered(&mut self, agent: &Member, catalog: &Catalog, now: Instant) -> bool {
        let Some(entry) = agent.name.parse().ok().and_then(|name| catalog.node(&name)) else {
            return false;
        };
        // The leader adds a node for each member, but only the member's own agent adds tagged
        // addresses. Without them, the agent has not begun to register.
        if entry.node.tagged_addresses.is_empty() {
            return false;
        }

        let initial = AgentProgress { instances: 0, changed_at: now };
        let progress = self.agents.entry(agent.name.clone()).or_insert(initial);
        if now >= progress.changed_at + SETTLE_TIME {
            return true;
        }
        let instances = entry.instances().count();
        if instances != progress.instances {
            *progress = AgentProgress { instances, changed_at: now };
        }
        false
    }
}

fn poll_interval(pool_size: usize) -> Duration {
    POLL_INTERVAL + POLL_INTERVAL_PER_MEMBER * u32::try_from(pool_size).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use herald_gossip::admission::AdmitAll;
    use herald_gossip::pool::GossipPoolConfig;
    use herald_runtime::metrics::Metrics;

    use super::*;

    #[test]
    fn polls_are_less_frequent_in_a_large_pool() {
        assert_eq!(poll_interval(0), Duration::from_millis(10));
        assert_eq!(poll_interval(10_000), Duration::from_millis(260));
    }

    #[tokio::test]
    async fn unlisted_agents_are_awaited_until_the_deadline_and_never_again() {
        let tasks = Tasks::new();
        let config = GossipPoolConfig::lan("s1", ([127, 0, 0, 1], 0).into());
        let lan = Pool::start(config, Arc::new(AdmitAll), &Metrics::new(), &tasks).unwrap();
        let (writer, reader) = herald_store::open_server();
        let raft = herald_raft::start_single_node(writer, &Metrics::new(), &tasks).await;
        let readiness = Readiness::start(lan, reader.clone(), raft, Arc::default(), &tasks);
        assert_eq!(reader.phase(), Phase::Ready);

        readiness.expect_unlisted_agents();
        assert_eq!(reader.phase(), Phase::Registering);

        readiness.progress.lock().as_mut().unwrap().deadline = Some(clock::now());
        readiness.update();
        assert_eq!(reader.phase(), Phase::Ready);

        readiness.expect_unlisted_agents();
        assert_eq!(reader.phase(), Phase::Ready);
        assert!(tasks.stop(Duration::from_secs(10)).await);
    }
}
