//! Exchange of all that two nodes know, over a stream: at a join, and from time to time so that
//! what packets have lost comes in the end.

use std::net::SocketAddr;

use rand::RngExt;

use super::delegate::Turn;
use super::{Delegate, InputError, Node, State, Swim};
use crate::actions::{Request, Time};
use crate::wire::{Accusation, Alive, NodeState, PushPull, StreamMessage, Versions};

/// Fewest new nodes between two push/pulls that count as fast growth.
const GROWTH_MIN: usize = 16;
/// In a large pool, growth is fast if one of this many nodes is new.
const GROWTH_SHARE: usize = 8;
/// Push/pulls that come early after fast growth.
const EARLY: u32 = 3;
/// How many times earlier they come: after about 3 s in a LAN pool of 300.
const EARLY_FACTOR: u32 = 50;

impl Swim {
    /// Appends this side of a push/pull, as the content of a stream. With `nodes` false it offers
    /// no node and no state: a look at the other side that shows nothing of this one.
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

    /// Whether what the other side knows may be taken in.
    ///
    /// # Errors
    /// A node there speaks other versions, or the other side joins and may not.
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

    /// Takes in what the other side knows, or nothing of it.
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
                // A node that the other side takes for dead may live: it is given the time to say so.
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

    /// Brings the next push/pull forward while the pool grows fast. A packet carries five new nodes,
    /// so gossip alone takes a minute for hundreds that start together.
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

    /// Opens a stream for the exchange with a random live node.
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

    /// Whether all nodes of both sides speak versions that all live ones of both sides understand.
    fn validate_versions(&self, remote: &[NodeState<'_>]) -> Result<(), InputError> {
        // A node without versions is not taken in anyhow.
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

    /// A node of the other side, for the admission.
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

/// Makes the alive message for a node of a push/pull.
fn claim<'a>(node: &NodeState<'a>) -> Alive<'a> {
    Alive {
        incarnation: node.incarnation,
        node: node.name,
        address: node.address,
        meta: node.meta,
        versions: node.versions,
    }
}
