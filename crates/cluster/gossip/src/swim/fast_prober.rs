//! The state and the inputs of fast probes. The module `fast_probe` has the logic, and defines the
//! terms prober, round, beat, helper and watched node.

use std::collections::VecDeque;
use std::net::SocketAddr;

use super::delegate::StepContext;
use super::{Event, Name, Reachability};
use crate::actions::Time;

/// An input to the fast prober.
#[derive(Clone, Debug)]
pub enum FastProbeInput {
    /// Replace the set of probers.
    SetProbers(Vec<Name>),
    /// A connection to the named node has closed. If the node's host also refuses a TCP ping, the
    /// node is reported unreachable at once.
    Disconnected(Name),
    /// Replace the set of watched nodes. Each is pinged until it acks.
    Watch(Vec<Name>),
}

/// A node being pinged, and the sequence number shared by all direct pings to it.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) name: Name,
    pub(super) sequence: u32,
}

/// A node that pings the target of a round on behalf of this one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Helper {
    pub(super) address: SocketAddr,
    /// The sequence number of the requests to this helper, which identifies its ack or nack.
    pub(super) sequence: u32,
    pub(super) nacked: bool,
}

/// One attempt to reach a node.
#[derive(Debug)]
pub(super) struct ProbeRound {
    pub(super) target: Target,
    /// Whether a connection to the node has closed.
    pub(super) disconnected: bool,
    /// The number of the round's next beat.
    pub(super) beat: u32,
    pub(super) helpers: Vec<Helper>,
}

impl ProbeRound {
    /// Whether `sequence` belongs to a direct or an indirect ping of this round.
    fn has_sequence(&self, sequence: u32) -> bool {
        self.target.sequence == sequence
            || self.helpers.iter().any(|helper| helper.sequence == sequence)
    }

    pub(super) fn nacks(&self) -> usize {
        self.helpers.iter().filter(|helper| helper.nacked).count()
    }
}

/// The probers of the pool, and this node's work if it is one of them.
#[derive(Debug, Default)]
pub(super) struct FastProber {
    pub(super) probers: Vec<Name>,
    pub(super) running: Vec<ProbeRound>,
    pub(super) queued: VecDeque<ProbeRound>,
    /// Watched nodes, in the order in which they are pinged.
    pub(super) watched: VecDeque<Target>,
    /// When the next beat is due; `None` while there is no work.
    pub(super) next_beat: Option<Time>,
    /// Number of beats so far, which selects the prober that helps to ping the watched nodes.
    pub(super) beats: usize,
}

impl FastProber {
    /// Records a helper's nack.
    pub(super) fn on_nack(&mut self, sequence: u32) {
        let mut helpers = self.running.iter_mut().flat_map(|round| &mut round.helpers);
        if let Some(helper) = helpers.find(|helper| helper.sequence == sequence) {
            helper.nacked = true;
        }
    }

    /// Ends the probe round or the watch that an ack belongs to.
    pub(super) fn on_ack(&mut self, step: &mut StepContext<'_>, sequence: u32) {
        self.running.retain(|round| !round.has_sequence(sequence));

        if let Some(index) = self.watched.iter().position(|target| target.sequence == sequence)
            && let Some(target) = self.watched.remove(index)
        {
            step.notify(Event::Reachability(&Reachability { node: target.name, reachable: true }));
        }
    }

    /// Handles a refused TCP ping. The refusal counts only if a connection to the target has also
    /// closed, because a local packet filter may refuse all new connections.
    pub(super) fn on_stream_refused(&mut self, step: &mut StepContext<'_>, sequence: u32) {
        let is_conclusive =
            |round: &ProbeRound| round.disconnected && round.target.sequence == sequence;
        if let Some(index) = self.running.iter().position(is_conclusive) {
            let round = self.running.remove(index);
            report_unreachable(step, round.target.name);
        }
    }

    /// Returns how many helpers must nack, so that these helpers and this prober together are a
    /// majority of the probers. The result is at least one.
    pub(super) fn nacks_needed(&self) -> usize {
        (self.probers.len() / 2).max(1)
    }
}

/// Notifies the layer above that `node` is unreachable.
pub(super) fn report_unreachable(step: &mut StepContext<'_>, node: Name) {
    step.notify(Event::Reachability(&Reachability { node, reachable: false }));
}
