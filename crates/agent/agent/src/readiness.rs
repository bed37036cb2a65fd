//! Decides the [`Phase`] of a server that starts without a state.
//!
//! If such servers take the place of others under running agents, the catalog is wrong until either
//! Consul's state has been imported (see `takeover`) or the agents have registered again. Saying "no
//! such service" meanwhile would empty load balancers, and resolvers would cache it.
//!
//! The agents may not even be known, since they still believe that the old servers are members. So
//! an agent that calls from an unknown address is joined before it is answered.
//!
//! **Invariant**: [`Phase::Registering`] ends at most [`MAX_REGISTERING_TIME`] after the server first
//! has a state, and never begins again.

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

/// How long the servers wait for agents. Consul's spread their registrations over 3 s in a cluster of
/// up to 128 nodes, and over 12 s in one of 1,000.
const MAX_REGISTERING_TIME: Duration = Duration::from_secs(15);

/// An agent registers its node and then its services, one call after another. It counts as done once
/// it has added nothing for this long.
const SETTLE_TIME: Duration = Duration::from_millis(250);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a caller waits for the attempt to join it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of callers' addresses that are tried.
const MAX_JOINED: usize = 256;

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
    /// When the wait for agents ends, once that has begun.
    deadline: Option<Instant>,
    /// For each agent that has begun to register, its number of instances and when that last changed.
    agents: HashMap<String, (usize, Instant)>,
    joined: HashSet<IpAddr>,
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
        let progress = Mutex::new((reader.catalog().node_count() == 0).then(Progress::default));
        let readiness = Arc::new(Self { lan, reader, raft, freshness, progress });
        let polled = Arc::clone(&readiness);
        readiness.update();
        tasks.spawn(async move {
            while polled.update() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        readiness
    }

    /// Joins the agent at `address` if it is no member and the cluster is new.
    pub(super) async fn meet(&self, address: IpAddr) {
        let address = address.to_canonical();
        let is_new = self.progress.lock().as_mut().is_some_and(|progress| {
            !self.lan.members().iter().any(|it| it.address.to_canonical() == address)
                && progress.joined.len() < MAX_JOINED
                && progress.joined.insert(address)
        });
        if is_new {
            // The caller may be no agent at all, or use another port.
            drop(
                tokio::time::timeout(JOIN_TIMEOUT, self.lan.join(&[address.to_string()], true))
                    .await,
            );
            self.update();
        }
    }

    /// Sets the phase. Returns whether it can still change.
    fn update(&self) -> bool {
        let mut guard = self.progress.lock();
        let Some(progress) = &mut *guard else {
            return false;
        };
        let (state, members, status, now) =
            (self.reader.state(), self.lan.members(), self.raft.status(), clock::now());
        let (catalog, is_empty) = (&state.catalog, state.catalog.node_count() == 0);
        if status.has_state(self.raft.id()) && !is_empty && progress.deadline.is_none() {
            // A server that joins an existing cluster starts as a learner.
            let is_founder = status.servers.iter().any(|it| it.id == self.raft.id() && it.voter);
            progress.deadline = Some(if is_founder { now + MAX_REGISTERING_TIME } else { now });
        }
        let is_imported = state.cluster.imported_at().0 > 0;
        let has_servers =
            SERVERS_SERVICE.parse().is_ok_and(|name| catalog.service(&name).is_some());
        let is_final = progress.deadline.is_some_and(|it| it <= now) || is_imported && has_servers;
        let phase = if is_empty && takeover::offers(&members).next().is_some() {
            Phase::Importing
        } else if is_final || !is_imported && progress.have_all_registered(&members, catalog, now) {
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
    fn have_all_registered(&mut self, members: &[Member], catalog: &Catalog, now: Instant) -> bool {
        let agents = members.iter().filter(|it| {
            it.status == MemberStatus::Alive && Role::from_tags(&it.tags) == Role::Client
        });
        // Look at every agent, so that their settle times run side by side.
        agents.filter(|it| !self.has_registered(it, catalog, now)).count() == 0
    }

    fn has_registered(&mut self, agent: &Member, catalog: &Catalog, now: Instant) -> bool {
        // The leader adds a node for each member, but only its agent adds the tagged addresses.
        let node = agent.name.parse().ok().and_then(|name| catalog.node(&name));
        let Some(node) = node.filter(|it| !it.node.tagged_addresses.is_empty()) else {
            return false;
        };
        let (count, changed) = self.agents.entry(agent.name.clone()).or_insert((0, now));
        let is_settled = now >= *changed + SETTLE_TIME;
        if !is_settled && std::mem::replace(count, node.instances().count()) != *count {
            *changed = now;
        }
        is_settled
    }
}
