//! Failure detection. Nodes are pinged in round-robin order. If a node does not ack, indirect pings
//! and a TCP ping are tried before the node is suspected. This module also acks pings and relays
//! indirect pings for other nodes. A relaying node sends a *nack* if the target does not ack.
//!
//! Servers additionally act as *fast probers* (see `fast_probe`): when told that a node has missed
//! a ping, they run a quick *probe round* of their own to find out whether it is reachable.

use std::net::SocketAddr;

use super::delegate::StepContext;
use super::gossip::max_protocol_version;
use super::members::Slot;
use super::node::Recipient;
use super::probe_state::{Probe, RelayedPing};
use super::{Event, Name, Swim, SwimState};
use crate::actions::{StreamRequest, Time};
use crate::wire::{Accusation, Ack, IndirectPing, Message, Ping, PingSource};

/// Maximum number of relayed pings in flight. The oldest is evicted for a new one.
const MAX_RELAYED_PINGS: usize = 1_024;

/// Number of consecutive TCP-only acks before a warning is logged. A single packet may just be
/// lost, or delayed by a busy machine.
const TCP_ONLY_WARN_THRESHOLD: u8 = 3;

/// Number of successful probes without a ping from any member, after which this node warns that it
/// cannot be reached. On average a member is probed as often as it probes, so this many probes
/// without a ping do not happen by chance.
const UNREACHED_WARN_THRESHOLD: u32 = 30;

/// The first protocol version that supports TCP pings.
pub(super) const STREAM_PING_SINCE: u8 = 3;
/// The first protocol version that supports nacks.
const NACK_SINCE: u8 = 4;

/// A node that is asked to ping the target of a probe.
struct IndirectHelper {
    address: SocketAddr,
    /// Whether the helper is asked to send a nack if the target does not ack.
    nack: bool,
}

impl Swim {
    /// Runs the probe timers that are due.
    pub(super) fn probe_tick(&mut self, step: &mut StepContext<'_>) {
        while let Some(&relayed) = self.probes.relayed.front()
            && relayed.expires <= step.now
        {
            self.probes.relayed.pop_front();
            // The nack confirms to the requester that its path to this node works.
            if relayed.nack && !relayed.acked {
                let sequence = relayed.requester_sequence;
                self.send(step, relayed.reply_to, &Message::Nack { sequence });
            }
        }

        if self.probes.next <= step.now {
            // A probe that is still unacked at the end of its interval has failed.
            if let Some(probe) = self.probes.running.take() {
                self.probe_failed(step, &probe);
            }
            self.start_probe(step);
        } else if let Some(probe) = &mut self.probes.running
            && probe.indirect_at.is_some_and(|due| due <= step.now)
        {
            probe.indirect_at = None;
            self.probe_indirectly(step);
        }
    }

    /// Pings the next node in the probe order.
    fn start_probe(&mut self, step: &mut StepContext<'_>) {
        // The health score (from SWIM's Lifeguard extensions) rises when this node itself seems
        // slow. This node then probes less often, which gives its peers more time to ack.
        let interval = self.config.probe_interval * (self.health_score + 1);
        self.probes.next = step.now + interval;

        let retention = self.config.gossip_to_the_dead;
        let Some(slot) = self.members.next_probe_target(&mut self.random, step.now, retention)
        else {
            return;
        };
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let node = record.node.clone();
        let state = record.state();
        let incarnation = record.incarnation;

        let sequence = self.probes.next_sequence();
        self.probes.running = Some(Probe {
            name: node.name.clone(),
            sequence,
            sent_at: step.now,
            indirect_at: Some(step.now + self.config.probe_timeout),
            nacks_expected: 0,
            nacks: 0,
        });

        let own = self.own().clone();
        let ping = own.ping(&node.name, sequence);
        if state == SwimState::Alive {
            return self.send(step, Recipient::member(node.address), &ping);
        }
        // The node is suspect. Send the suspicion with the ping, so that the node can refute it
        // immediately.
        let suspect =
            Message::Suspect(Accusation { incarnation, node: &node.name, from: &own.name });
        self.send_pair(step, slot, &ping, &suspect);
    }

    /// Sends indirect pings and a TCP ping after the direct ping has timed out.
    fn probe_indirectly(&mut self, step: &mut StepContext<'_>) {
        let Some(probe) = &self.probes.running else {
            return;
        };
        let name = probe.name.clone();
        let sequence = probe.sequence;
        let Some((slot, record)) = self.members.by_name(&name) else {
            return;
        };
        let target = record.node.address;

        // Try TCP in parallel, so that a node whose UDP is blocked is not declared dead.
        if max_protocol_version(record) >= STREAM_PING_SINCE {
            step.actions.requests.push(StreamRequest::Ping {
                to: target,
                node: name.clone(),
                sequence,
                deadline: self.probes.next,
            });
        }

        let own = self.own().clone();
        let mut nacks_expected = 0;
        for helper in self.choose_indirect_helpers(step.now, slot) {
            if helper.nack {
                nacks_expected += 1;
            }
            let request = Message::IndirectPing(IndirectPing {
                sequence,
                target,
                node: &name,
                nack: helper.nack,
                source: Some(own.source()),
            });
            self.send(step, Recipient::member(helper.address), &request);
        }

        // If this node is itself a fast prober, it checks the target's reachability at once.
        self.request_probe_round(step.now, &name);
        if let Some(probe) = &mut self.probes.running {
            probe.nacks_expected = nacks_expected;
        }
    }

    /// Chooses the nodes to ask for an indirect ping of `target`.
    fn choose_indirect_helpers(&mut self, now: Time, target: Slot) -> Vec<IndirectHelper> {
        let except = Some(target);
        // `choose_alive` leaves its result in `buffers.chosen`.
        self.choose_alive(now, self.config.indirect_checks, except);
        let chosen = &self.buffers.chosen;
        let mut helpers: Vec<_> = chosen
            .iter()
            .filter_map(|&slot| self.members.get(slot))
            .map(|record| IndirectHelper {
                address: record.node.address,
                nack: max_protocol_version(record) >= NACK_SINCE,
            })
            .collect();

        // Also send the request to a fast prober, but without asking for a nack. A missing nack
        // worsens the requester's health score, so a busy server would otherwise worsen the score
        // of every node.
        if let Some(address) = self.prober_to_notify(target, chosen) {
            helpers.push(IndirectHelper { address, nack: false });
        }
        helpers
    }

    /// Handles a probe that was acked, over UDP or TCP.
    fn probe_succeeded(&mut self) {
        // Lifeguard: a successful probe is evidence that this node is healthy.
        self.health_score = self.health_score.saturating_sub(1);
        self.probes.acked_since_pinged = self.probes.acked_since_pinged.saturating_add(1);
        // Test for equality, so that the warning is logged only once until a ping arrives.
        if self.probes.acked_since_pinged == UNREACHED_WARN_THRESHOLD {
            tracing::warn!(
                "this agent reaches other members, but none reaches it over UDP at {}, the address \
                 that it advertises: check the advertised address, the firewall and port mappings",
                self.own().address
            );
        }
    }

    /// Handles a probe that got neither a direct nor an indirect ack.
    fn probe_failed(&mut self, step: &mut StepContext<'_>, probe: &Probe) {
        self.failures.probes_failed += 1;
        // Missing nacks suggest that the problem is this node's own connectivity, so each one
        // worsens the health score. If no nack was requested, the failed probe itself counts as
        // one.
        let penalty = match probe.nacks_expected {
            0 => 1,
            expected => expected.saturating_sub(probe.nacks),
        };
        self.degrade_health(penalty);
        self.suspect_probed(step, &probe.name);
    }

    /// Suspects the node that was probed.
    fn suspect_probed(&mut self, step: &mut StepContext<'_>, name: &Name) {
        let Some((_, record)) = self.members.by_name(name) else {
            return;
        };
        let own_name = self.own().name.clone();
        let accusation =
            Accusation { incarnation: record.incarnation, node: name, from: &own_name };
        self.on_suspect(step, &accusation);
    }

    /// Handles an ack. The ack may answer the current probe, a relayed ping, a ping of the fast
    /// prober, or a ping that checks whether a node still holds its name (see `name_conflicts`).
    pub(super) fn on_ack(&mut self, step: &mut StepContext<'_>, ack: &Ack<'_>) {
        // If this probe has already ended with a TCP ack, the late UDP ack still shows that UDP
        // works.
        if let Some(name) = self.probes.take_tcp_ack(ack.sequence) {
            self.reset_tcp_only_acks(&name);
        }

        if let Some(probe) = self.probes.finish(ack.sequence) {
            self.reset_tcp_only_acks(&probe.name);
            self.probe_succeeded();
            // Measure the round trip only if no indirect ping has been sent yet. After that, the
            // ack may have been relayed.
            if probe.indirect_at.is_some()
                && let Some((_, record)) = self.members.by_name(&probe.name)
            {
                step.notify(Event::RoundTrip {
                    node: &record.node,
                    time: step.now.saturating_sub(probe.sent_at),
                    payload: ack.payload,
                });
            }
        } else if let Some(relayed) = self.probes.complete_relay(ack.sequence) {
            // Do not forward the payload: it holds the target's network coordinate, which is
            // useless without a direct round trip.
            let forwarded = Ack { sequence: relayed.requester_sequence, payload: &[] };
            self.send(step, relayed.reply_to, &Message::Ack(forwarded));
        } else {
            // Each of these ignores a sequence number that is not its own.
            self.on_holder_ack(step, ack.sequence);
            self.fast_prober.on_ack(step, ack.sequence);
        }
    }

    /// Handles the ack of a TCP ping.
    pub(super) fn on_stream_ack(&mut self, step: &mut StepContext<'_>, sequence: u32) {
        if let Some(probe) = self.probes.finish(sequence) {
            self.probe_succeeded();
            let count = self.update_tcp_only_acks(&probe.name, |count| count.saturating_add(1));
            // Test for equality, so that the warning is logged only once until a UDP ack resets the
            // count.
            if count == TCP_ONLY_WARN_THRESHOLD {
                tracing::warn!(
                    node = %probe.name,
                    "node responds over TCP but not UDP: check that UDP is not blocked"
                );
            }
            self.probes.last_tcp_ack = Some((probe.name, sequence));
        } else {
            self.on_holder_ack(step, sequence);
            self.fast_prober.on_ack(step, sequence);
        }
    }

    fn reset_tcp_only_acks(&mut self, name: &str) {
        self.update_tcp_only_acks(name, |_| 0);
    }

    /// Updates a node's count of consecutive TCP-only acks and returns the new count.
    fn update_tcp_only_acks(&mut self, name: &str, change: impl FnOnce(u8) -> u8) -> u8 {
        let slot = self.members.find(name);
        let Some(record) = slot.and_then(|slot| self.members.get_mut(slot)) else {
            return 0;
        };
        record.tcp_only_acks = change(record.tcp_only_acks);
        record.tcp_only_acks
    }

    /// Handles a refused TCP ping, which means that no process listens at the node's address. No
    /// ack will follow, so the node is suspected immediately. A node that is only restarting has
    /// the usual time to refute. The host responded, so the local health score is not affected.
    pub(super) fn on_stream_refused(&mut self, step: &mut StepContext<'_>, sequence: u32) {
        if let Some(probe) = self.probes.finish(sequence) {
            self.failures.probes_failed += 1;
            self.suspect_probed(step, &probe.name);
        } else {
            self.on_holder_refused(step, sequence);
            self.fast_prober.on_stream_refused(step, sequence);
        }
    }

    /// Acks a ping.
    pub(super) fn on_ping(
        &mut self,
        step: &mut StepContext<'_>,
        from: SocketAddr,
        ping: &Ping<'_>,
    ) {
        // A ping for another name is meant for a node that used to have this address. An ack would
        // make that node appear alive.
        // A ping without a name is meant for any node.
        if !ping.node.is_empty() && *ping.node != *self.own().name {
            return;
        }
        self.probes.acked_since_pinged = 0;

        let reply_to = self.reply_recipient(from, ping.source);
        // Take the buffer out, because `send` borrows all of `self`.
        let mut payload = std::mem::take(&mut self.buffers.payload);
        payload.clear();
        step.delegate.write_ack_payload(&mut payload);
        let ack = Ack { sequence: ping.sequence, payload: &payload };
        self.send(step, reply_to, &Message::Ack(ack));
        self.buffers.payload = payload;
    }

    /// Pings a node on behalf of another.
    pub(super) fn on_indirect_ping(
        &mut self,
        step: &mut StepContext<'_>,
        from: SocketAddr,
        request: &IndirectPing<'_>,
    ) {
        let Some(address) = self.normalize_address(request.target) else {
            return;
        };

        // Use a local sequence number, since the requester's may collide with this node's own.
        let sequence = self.probes.next_sequence();
        if self.probes.relayed.len() >= MAX_RELAYED_PINGS {
            self.probes.relayed.pop_front();
        }
        let reply_to = self.reply_recipient(from, request.source);
        self.probes.relayed.push_back(RelayedPing {
            sequence,
            requester_sequence: request.sequence,
            reply_to,
            nack: request.nack,
            acked: false,
            expires: step.now + self.config.probe_timeout,
        });

        let own = self.own().clone();
        let ping = own.ping(request.node, sequence);
        // The ping carries broadcasts and starts a probe round only if a member's regular probe
        // asks about another member. A fast prober's request names no source, so `reply_to` is then
        // not a member. If such a request started a round, the probers would trigger each other
        // forever.
        let is_regular_probe = reply_to.is_member && self.is_member_at(request.node, address);
        self.send(step, Recipient { address, is_member: is_regular_probe }, &ping);
        if is_regular_probe {
            self.request_probe_round(step.now, request.node);
        }
    }

    /// Chooses where to reply. If `source`, the reply address in the message, is a member, the
    /// reply goes there. Otherwise it goes to `from`, the packet's origin. A forged source thus
    /// cannot direct acks at a third party.
    fn reply_recipient(&self, from: SocketAddr, source: Option<PingSource<'_>>) -> Recipient {
        if let Some(source) = source
            && let Some(address) = self.normalize_address(source.address)
            && self.is_member_at(source.node, address)
        {
            return Recipient::member(address);
        }
        Recipient::bare(from)
    }

    /// Whether the member with this name has this address.
    fn is_member_at(&self, name: &str, address: SocketAddr) -> bool {
        let known = self.members.by_name(name);
        known.is_some_and(|(_, record)| record.node.address == address)
    }
}
