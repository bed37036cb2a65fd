//! Push/pull: two nodes exchange their full state over a stream. It runs on a join, and
//! periodically to repair what lost packets missed.

use std::net::SocketAddr;

use rand::RngExt;

use super::delegate::Turn;
use super::{Delegate, InputError, Node, State, Swim};
use crate::actions::{Request, Time};
use crate::wire::{Accusation, Alive, NodeState, PushPull, StreamMessage, Versions};

/// Minimum number of new nodes between two push/pulls that counts as fast growth.
const GROWTH_MIN: usize = 16;
/// In a large pool, growth is fast if one in this many nodes is new.
const GROWTH_SHARE: usize = 8;
/// Number of early push/pulls after fast growth.
const EARLY: u32 = 3;
/// Divides the interval for early push/pulls, giving about 3 s in a LAN pool of 300.
const EARLY_FACTOR: u32 = 50;

impl Swim {
    /// Appends the local side of a push/pull to `out`. If `nodes` is false, it contains no nodes
    /// and no state, so that a peer can be inspected without revealing this node.
    pub fn write_exchange(
        &mut self,
        join: bool,
        nodes: bool,
        delegate: &mut dyn Delegate,
        out: &mut Vec<u8>,
    ) {
        let mut user_state = Vec::new();
        let mut states = Vec::new();
        if nodes {
            delegate.write_state(join, &mut user_state);
            states.extend(self.members.iter().map(|record| NodeState {
                name: &record.node.name,
                address: record.node.address,
                meta: &record.node.meta,
                incarnation: record.incarnation,
                state: record.state() as u8,
                versions: record.node.versions,
            }));
        }
        let exchange = StreamMessage::PushPull(PushPull {
            join,
            nodes: states,
            user_state: &user_state,
        });
        exchange.encode(out);
    }

    /// Checks whether the remote state may be merged.
    ///
    /// # Errors
    /// A remote node has incompatible protocol versions, or the peer is joining and is not
    /// admitted.
    pub fn validate_exchange(
        &self,
        remote: &PushPull<'_>,
        delegate: &mut dyn Delegate,
    ) -> Result<(), InputError> {
        self.validate_versions(&remote.nodes)?;
        if remote.join {
            let nodes: Vec<_> = (remote.nodes.iter())
                .filter_map(|node| self.candidate(node))
                .collect();
            delegate.may_merge(&nodes)?;
        }
        Ok(())
    }

    /// Merges the remote state, or rejects it as a whole.
    pub(super) fn merge(
        &mut self,
        turn: &mut Turn<'_>,
        from: SocketAddr,
        remote: &PushPull<'_>,
    ) -> Result<(), InputError> {
        self.validate_exchange(remote, turn.delegate)?;
        tracing::trace!(%from, nodes = remote.nodes.len(), "state exchanged");
        let own = self.own().name.clone();
        if let Some(node) = remote.nodes.iter().find(|node| *node.name == *own) {
            let there = matches!(
                State::from_repr(node.state),
                Some(State::Alive | State::Suspect)
            );
            self.displaced = there && self.complete(node.address) != Some(self.own().address);
        }
        for node in &remote.nodes {
            let accusation = |from| Accusation {
                incarnation: node.incarnation,
                node: node.name,
                from,
            };
            match State::from_repr(node.state) {
                Some(State::Alive) => self.alive(turn, &claim(node)),
                Some(State::Left) => self.dead(turn, &accusation(node.name)),
                // A node that the peer considers dead may be alive, so give it time to refute.
                Some(State::Suspect | State::Dead) => self.suspect(turn, &accusation(&own)),
                None => {}
            }
        }
        if !remote.user_state.is_empty() {
            let delegate = &mut *turn.delegate;
            delegate.merge_state(turn.now, remote.join, remote.user_state, turn.actions);
        }
        Ok(())
    }

    /// Brings the next push/pull forward while the pool grows quickly. A packet carries five new
    /// nodes, so gossip alone takes a minute when hundreds start together.
    pub(super) fn catch_up(&mut self, now: Time) {
        let (nodes, schedule) = (self.len(), &mut self.schedule);
        if nodes.saturating_sub(schedule.nodes) >= GROWTH_MIN.max(nodes / GROWTH_SHARE) {
            schedule.early = EARLY;
        }
        if schedule.early == 0 {
            return;
        }
        let pause = self.config.push_pull_every(nodes).unwrap_or_default() / EARLY_FACTOR;
        if let Some(due) = schedule
            .push_pull
            .as_mut()
            .filter(|it| **it > now + pause * 2)
        {
            *due = now + pause.mul_f64(self.random.random_range(0.5..1.5));
        }
    }

    /// Requests a push/pull with a random live node.
    pub(super) fn push_pull(&mut self, turn: &mut Turn<'_>) {
        let every = self.config.push_pull_every(self.len());
        self.schedule.push_pull = every.map(|every| turn.now + every);
        self.schedule.nodes = self.len();
        self.schedule.early = self.schedule.early.saturating_sub(1);
        self.choose_alive(turn.now, 1, None);
        let chosen = self.buffers.chosen.first();
        if let Some(record) = chosen.and_then(|&slot| self.members.get(slot)) {
            turn.actions.requests.push(Request::Exchange {
                to: record.node.address,
                join: false,
            });
        }
    }

    /// Checks that every node on both sides speaks a version that all alive nodes support.
    fn validate_versions(&self, remote: &[NodeState<'_>]) -> Result<(), InputError> {
        // A node without versions is not accepted later anyway.
        let theirs = remote
            .iter()
            .filter(|node| node.versions.0 != [0; 6])
            .map(|node| (node.name, State::from_repr(node.state), node.versions));
        let ours = (self.nodes()).map(|(node, state)| (&*node.name, Some(state), node.versions));
        let (mut least, mut greatest) = ([0; 2], [u8::MAX; 2]);
        let all: Vec<_> = theirs.chain(ours).collect();
        for (_, state, Versions([lows, highs, _, low, high, _])) in &all {
            if *state == Some(State::Alive) {
                least = [least[0].max(*lows), least[1].max(*low)];
                greatest = [greatest[0].min(*highs), greatest[1].min(*high)];
            }
        }
        for (name, _, Versions([_, _, spoken, _, _, above])) in all {
            for (what, spoken, least, greatest) in [
                ("protocol", spoken, least[0], greatest[0]),
                ("delegate protocol", above, least[1], greatest[1]),
            ] {
                if !(least..=greatest).contains(&spoken) {
                    return Err(InputError::Versions(format!(
                        "node {name:?} speaks version {spoken} of the {what}, \
                         all others speak {least} to {greatest}"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Converts a remote node for the admission check.
    fn candidate(&self, node: &NodeState<'_>) -> Option<(Node, State)> {
        let candidate = Node {
            name: node.name.into(),
            address: self.complete(node.address)?,
            meta: node.meta.into(),
            versions: node.versions,
        };
        Some((candidate, State::from_repr(node.state)?))
    }
}

/// Builds the alive message for a node of a push/pull.
fn claim<'a>(node: &NodeState<'a>) -> Alive<'a> {
    Alive {
        incarnation: node.incarnation,
        node: node.name,
        address: node.address,
        meta: node.meta,
        versions: node.versions,
    }
}
