//! Push/pull: two nodes exchange their full state over a stream. This happens on a join, and
//! periodically to recover updates that were lost with UDP packets.

use std::net::SocketAddr;

use rand::RngExt;

use super::delegate::StepContext;
use super::{Delegate, Node, Swim, SwimError, SwimState};
use crate::actions::{StreamRequest, Time};
use crate::wire::{Accusation, Alive, PushPull, PushPullNode, StreamMessage, Versions};

/// Minimum number of new nodes between two push/pulls that counts as fast growth.
const MIN_FAST_GROWTH: usize = 16;
/// In a large pool, growth counts as fast if the new nodes are at least the pool size divided by
/// this number.
const FAST_GROWTH_DIVISOR: usize = 8;
/// Number of early push/pulls after fast growth.
const EARLY_PUSH_PULLS: u32 = 3;
/// The interval between early push/pulls is the normal interval divided by this number. That gives
/// about 3 s in a LAN pool of 300 nodes.
const EARLY_INTERVAL_DIVISOR: u32 = 50;

/// The versions of a node that reports none.
const NO_VERSIONS: Versions = Versions([0; 6]);

impl Swim {
    /// Appends the local side of a push/pull to `out`. If `offer` is false, the message contains no
    /// nodes and no state of the layer above. That lets this node fetch a peer's members without
    /// revealing itself.
    pub fn write_push_pull(
        &mut self,
        join: bool,
        offer: bool,
        delegate: &mut dyn Delegate,
        out: &mut Vec<u8>,
    ) {
        let mut user_state = Vec::new();
        let mut nodes = Vec::new();
        if offer {
            delegate.write_state(join, &mut user_state);
            nodes.extend(self.members.iter().map(|record| PushPullNode {
                name: &record.node.name,
                address: record.node.address,
                meta: &record.node.meta,
                incarnation: record.incarnation,
                state: record.state() as u8,
                versions: record.node.versions,
            }));
        }

        let push_pull = PushPull { join, nodes, user_state: &user_state };
        StreamMessage::PushPull(push_pull).encode(out);
    }

    /// Checks whether the remote state may be merged.
    ///
    /// # Errors
    /// A remote node has incompatible protocol versions, or the peer is joining and is not
    /// admitted.
    pub fn validate_push_pull(
        &self,
        remote: &PushPull<'_>,
        delegate: &mut dyn Delegate,
    ) -> Result<(), SwimError> {
        self.validate_versions(&remote.nodes)?;
        // As in memberlist, the remote nodes are checked as a group only on a join. In other
        // push/pulls they are admitted one by one.
        if remote.join {
            let nodes: Vec<_> =
                remote.nodes.iter().filter_map(|node| self.candidate(node)).collect();
            delegate.check_merge(&nodes)?;
        }
        Ok(())
    }

    /// Merges the remote state, or rejects it as a whole.
    pub(super) fn merge(
        &mut self,
        step: &mut StepContext<'_>,
        from: SocketAddr,
        remote: &PushPull<'_>,
    ) -> Result<(), SwimError> {
        self.validate_push_pull(remote, step.delegate)?;
        tracing::trace!(%from, nodes = remote.nodes.len(), "state exchanged");

        let own_name = self.own().name.clone();
        // If the peer lists this node's name as live at another address, another node holds the
        // name.
        if let Some(node) = remote.nodes.iter().find(|node| *node.name == *own_name) {
            let state = SwimState::from_repr(node.state);
            let is_live = matches!(state, Some(SwimState::Alive | SwimState::Suspect));
            self.displaced =
                is_live && self.normalize_address(node.address) != Some(self.own().address);
        }

        for node in &remote.nodes {
            let accusation_by =
                |from| Accusation { incarnation: node.incarnation, node: node.name, from };
            match SwimState::from_repr(node.state) {
                Some(SwimState::Alive) => self.on_alive(step, &alive_message(node)),
                // A leave is expressed as a dead message that a node sends about itself.
                Some(SwimState::Left) => self.on_dead(step, &accusation_by(node.name)),
                // A node that the peer considers dead may be alive, so only suspect the node, which
                // gives it time to refute.
                Some(SwimState::Suspect | SwimState::Dead) => {
                    self.on_suspect(step, &accusation_by(&own_name));
                }
                // The state has a value that this node does not know.
                None => {}
            }
        }

        // Merge the state of the layer above (serf) last, because it refers to the nodes that were
        // just merged.
        if !remote.user_state.is_empty() {
            step.delegate.merge_state(step.now, remote.join, remote.user_state, step.actions);
        }
        Ok(())
    }

    /// Brings the next push/pull forward while the pool grows quickly. A packet can announce only
    /// about five new nodes, so gossip alone takes a minute when hundreds start together.
    pub(super) fn advance_push_pull_on_growth(&mut self, now: Time) {
        let nodes = self.len();
        let new_nodes = nodes.saturating_sub(self.schedule.last_pool_size);
        let growth_threshold = MIN_FAST_GROWTH.max(nodes / FAST_GROWTH_DIVISOR);
        if new_nodes >= growth_threshold {
            self.schedule.early_push_pulls = EARLY_PUSH_PULLS;
        }
        if self.schedule.early_push_pulls == 0 {
            return;
        }

        let interval = self.config.scaled_push_pull_interval(nodes);
        let delay = interval.unwrap_or_default() / EARLY_INTERVAL_DIVISOR;
        // Do not reschedule a push/pull that has already been brought forward. Such a push/pull is
        // due within twice the delay, because the random factor below is less than 2.
        if let Some(due) = &mut self.schedule.push_pull
            && *due > now + delay * 2
        {
            *due = now + delay.mul_f64(self.random.random_range(0.5..1.5));
        }
    }

    /// Requests a push/pull with a random alive node, and schedules the next push/pull.
    pub(super) fn push_pull(&mut self, step: &mut StepContext<'_>) {
        let interval = self.config.scaled_push_pull_interval(self.len());
        self.schedule.push_pull = interval.map(|interval| step.now + interval);
        self.schedule.last_pool_size = self.len();
        self.schedule.early_push_pulls = self.schedule.early_push_pulls.saturating_sub(1);

        let count = 1;
        self.choose_alive(step.now, count, None);
        if let Some(&slot) = self.buffers.chosen.first()
            && let Some(record) = self.members.get(slot)
        {
            let request = StreamRequest::PushPull { to: record.node.address, join: false };
            step.actions.requests.push(request);
        }
    }

    /// Checks that every node on both sides speaks a version that all alive nodes support.
    fn validate_versions(&self, remote: &[PushPullNode<'_>]) -> Result<(), SwimError> {
        // Skip nodes that report no versions. Their alive messages are rejected later anyway.
        let remote_nodes =
            remote.iter().filter(|node| node.versions != NO_VERSIONS).map(|node| NodeVersions {
                name: node.name,
                is_alive: SwimState::from_repr(node.state) == Some(SwimState::Alive),
                versions: node.versions,
            });
        let local_nodes = self.nodes().map(|(node, state)| NodeVersions {
            name: &node.name,
            is_alive: state == SwimState::Alive,
            versions: node.versions,
        });
        let nodes: Vec<_> = remote_nodes.chain(local_nodes).collect();

        // Only alive nodes narrow the supported range, but every node must be within it. The
        // delegate protocol is that of the layer above, serf.
        let mut memberlist = VersionRange::new("protocol");
        let mut delegate = VersionRange::new("delegate protocol");
        for node in nodes.iter().filter(|node| node.is_alive) {
            let Versions([memberlist_min, memberlist_max, _, delegate_min, delegate_max, _]) =
                node.versions;
            memberlist.narrow(memberlist_min, memberlist_max);
            delegate.narrow(delegate_min, delegate_max);
        }

        for node in &nodes {
            let Versions([_, _, memberlist_current, _, _, delegate_current]) = node.versions;
            memberlist.check(node.name, memberlist_current)?;
            delegate.check(node.name, delegate_current)?;
        }
        Ok(())
    }

    /// Converts a remote node to the form that `Delegate::check_merge` takes. Returns `None` if the
    /// node's address or state is invalid.
    fn candidate(&self, node: &PushPullNode<'_>) -> Option<(Node, SwimState)> {
        let candidate = Node {
            name: node.name.into(),
            address: self.normalize_address(node.address)?,
            meta: node.meta.into(),
            versions: node.versions,
        };
        Some((candidate, SwimState::from_repr(node.state)?))
    }
}

/// A local or remote node, as the version check needs it.
struct NodeVersions<'a> {
    name: &'a str,
    is_alive: bool,
    versions: Versions,
}

/// The versions of one protocol that a set of nodes has in common.
struct VersionRange {
    /// The protocol's name in error messages.
    protocol: &'static str,
    min: u8,
    max: u8,
}

impl VersionRange {
    /// Creates a range that contains every version.
    fn new(protocol: &'static str) -> Self {
        Self { protocol, min: 0, max: u8::MAX }
    }

    /// Removes the versions outside `min..=max`.
    fn narrow(&mut self, min: u8, max: u8) {
        self.min = self.min.max(min);
        self.max = self.max.min(max);
    }

    /// Checks that the range contains `current`, the version that the node `name` speaks.
    fn check(&self, name: &str, current: u8) -> Result<(), SwimError> {
        let Self { protocol, min, max } = *self;
        if (min..=max).contains(&current) {
            return Ok(());
        }
        Err(SwimError::IncompatibleVersions {
            node: name.to_owned(),
            protocol,
            version: current,
            min,
            max,
        })
    }
}

/// Builds the alive message for a node of a push/pull.
fn alive_message<'a>(node: &PushPullNode<'a>) -> Alive<'a> {
    Alive {
        incarnation: node.incarnation,
        node: node.name,
        address: node.address,
        meta: node.meta,
        versions: node.versions,
    }
}
