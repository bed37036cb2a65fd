//! Handles inbound serf messages, and sends user events, queries and responses.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use herald_types::MemberStatus;

use super::intents::capacity;
use super::internal::{self, CONFLICT, PING};
use super::layer::Layer;
use super::message::{self, FLAG_ACKNOWLEDGE, FLAG_NO_BROADCAST, Message, USER};
use super::query::{self, ASKED_MAX, Asker};
use super::{KeyAnswer, LamportTime, Notice, Query, QueryId, SerfError, UserEvent};
use crate::actions::{Actions, Time};
use crate::swim::Name;

/// The first memberlist protocol version that relays responses.
const RELAY_VERSION: u8 = 5;
/// Maximum number of relays per response, whatever the query requests.
const RELAYS_MAX: usize = 5;
/// Upper bound on the timeout of a query.
const TIMEOUT_MAX: Duration = Duration::from_secs(600);

impl Layer {
    /// Handles a serf message from a peer, and rebroadcasts it if it is new.
    pub(super) fn told(
        &mut self,
        now: Time,
        from: SocketAddr,
        octets: &[u8],
        actions: &mut Actions,
    ) {
        let message = match Message::decode(octets) {
            Ok(message) => message,
            Err(cause) => {
                tracing::trace!(%from, "ignoring malformed message: {cause}");
                return;
            }
        };
        let (is_news, queue) = match message {
            Message::Leave(it) => (self.leave_intent(now, it, actions), &mut self.intent_queue),
            Message::Join(it) => (self.join_intent(now, it), &mut self.intent_queue),
            Message::Event(it) => (self.user_event(it, actions), &mut self.event_queue),
            Message::Query(it) => (
                self.heard_query(now, &it, actions) && it.flags & FLAG_NO_BROADCAST == 0,
                &mut self.query_queue,
            ),
            Message::Answer(answer) => return self.answered(now, &answer, actions),
            Message::Relay(relay) => return self.relay(&relay, actions),
        };
        // Rebroadcast only what fits in a packet together with its type byte.
        if is_news && octets.len() < self.broadcast_octets_max {
            queue.push(None, [&[USER], octets].concat().into());
        }
    }

    /// Delivers a user event unless it is a duplicate or too old. Returns whether it was new.
    pub(super) fn user_event(&mut self, event: message::Event<'_>, actions: &mut Actions) -> bool {
        let (time, name, payload) = (event.time, event.name, event.payload);
        if !self.event_clock.witness(time)
            || !self.events.take(self.event_clock, time, name, payload)
        {
            return false;
        }
        self.newest_event = self.newest_event.max(time);
        actions.notices.push(Notice::Event(UserEvent {
            time,
            name: name.to_owned(),
            payload: payload.to_vec(),
            coalesce: event.coalesce,
        }));
        true
    }

    /// Delivers a user event locally and broadcasts it to all members.
    pub(super) fn fire(
        &mut self,
        name: &str,
        payload: &[u8],
        coalesce: bool,
        actions: &mut Actions,
    ) -> Result<LamportTime, SerfError> {
        self.ensure_staying()?;
        let limit = self.config.event_octets_max;
        if name.len() + payload.len() > limit {
            return Err(SerfError::Event("before"));
        }
        let time = self.event_clock.time();
        let event = message::Event {
            time,
            name,
            payload,
            coalesce,
        };
        let packet = Message::Event(event).to_packet();
        // The limit counts the message without memberlist's type octet.
        if packet.len() - 1 > limit {
            return Err(SerfError::Event("after"));
        }
        self.user_event(event, actions);
        if packet.len() <= self.broadcast_octets_max {
            self.event_queue.push(None, packet.into());
        }
        Ok(time)
    }

    /// Broadcasts a query to all members, including this node.
    pub(super) fn ask(
        &mut self,
        now: Time,
        query: &Query,
        actions: &mut Actions,
    ) -> Result<QueryId, SerfError> {
        self.ensure_staying()?;
        if !self.asked.has_room() {
            return Err(SerfError::Queries { limit: ASKED_MAX });
        }
        let filter = (!query.nodes.is_empty()).then(|| query::nodes_filter(&query.nodes));
        let timeout = query.timeout.unwrap_or_else(|| {
            let alive = self.members.count(MemberStatus::Alive);
            query::default_timeout(self.gossip_interval, alive)
        });
        let timeout = timeout.min(TIMEOUT_MAX);
        let own = self.name.clone();
        let Some(address) = self.members.get(&own).map(|record| record.address) else {
            return Err(SerfError::Unknown(own.as_ref().to_owned()));
        };
        let asked = message::Query {
            time: self.query_clock.time(),
            id: self.random.random(),
            address,
            source: &own,
            filters: filter.as_deref().into_iter().collect(),
            flags: u32::from(query.acknowledge) * FLAG_ACKNOWLEDGE,
            relay_factor: query.relay_factor,
            timeout_nanoseconds: timeout.as_nanos().try_into().unwrap_or(u64::MAX),
            name: &query.name,
            payload: &query.payload,
        };
        let packet = Message::Query(asked.clone()).to_packet();
        if packet.len() - 1 > self.config.query_octets_max {
            return Err(SerfError::Query);
        }
        let id = QueryId {
            time: asked.time,
            id: asked.id,
        };
        // Register the query first, because this node may respond to it immediately.
        self.asked.begin(id, now + timeout);
        self.heard_query(now, &asked, actions);
        self.query_queue.push(None, packet.into());
        Ok(id)
    }

    /// Handles a query, responding if its filters match. Returns whether it was new.
    fn heard_query(
        &mut self,
        now: Time,
        query: &message::Query<'_>,
        actions: &mut Actions,
    ) -> bool {
        let id = QueryId {
            time: query.time,
            id: query.id,
        };
        if !self.query_clock.witness(query.time) || !self.heard.take(self.query_clock, id) {
            return false;
        }
        self.newest_query = self.newest_query.max(query.time);
        let asked = (self.members.get(&self.name))
            .is_some_and(|own| query::is_asked(&query.filters, &self.name, &own.tags));
        if asked {
            self.respond(now, id, query, actions);
        }
        true
    }

    fn respond(
        &mut self,
        now: Time,
        id: QueryId,
        query: &message::Query<'_>,
        actions: &mut Actions,
    ) {
        let timeout = Duration::from_nanos(query.timeout_nanoseconds).min(TIMEOUT_MAX);
        let asker = Asker {
            address: (query.source != self.name.as_ref()).then_some(query.address),
            name: query.source.into(),
            relay_factor: query.relay_factor,
            deadline: now + timeout,
        };
        if query.flags & FLAG_ACKNOWLEDGE != 0 {
            self.answer(now, &asker, id, None, actions);
        }
        match query.name {
            PING => {}
            CONFLICT => {
                // Do not respond about this node's own name: both claimants would name themselves.
                let name = String::from_utf8_lossy(query.payload);
                if name != self.name.as_ref() {
                    let payload = internal::conflict_answer(self.members.get(&name));
                    self.answer(now, &asker, id, Some(&payload), actions);
                }
            }
            name => match internal::key_operation(name, query.payload) {
                Ok(Some(operation)) => {
                    actions.notices.push(Notice::Keys {
                        by: asker.name.clone(),
                        query: id,
                        operation,
                    });
                    self.pending.push(id, asker);
                }
                Ok(None) => {}
                Err(cause) => tracing::trace!(query = name, "ignoring malformed query: {cause}"),
            },
        }
    }

    /// Responds to a keyring query, unless its deadline has passed.
    pub(super) fn answer_keys(
        &mut self,
        now: Time,
        query: QueryId,
        answer: KeyAnswer,
        actions: &mut Actions,
    ) {
        let Some(asker) = self.pending.take(query, now) else {
            return;
        };
        // A payload's header takes up to two bytes more than the nil of an empty one.
        let around = self.answer_octets(query, false, &[]).len() + 2;
        let octets_max = self.config.query_octets_max.saturating_sub(around);
        let payload = answer.encode_within(octets_max);
        self.answer(now, &asker, query, Some(&payload), actions);
    }

    /// Sends a response to a query, or an acknowledgement if there is no payload.
    fn answer(
        &mut self,
        now: Time,
        asker: &Asker,
        query: QueryId,
        payload: Option<&[u8]>,
        actions: &mut Actions,
    ) {
        let octets = self.answer_octets(query, payload.is_none(), payload.unwrap_or_default());
        if octets.len() > self.config.query_octets_max {
            let (octets, limit) = (octets.len(), self.config.query_octets_max);
            tracing::warn!("answer to a query has {octets} octets, at most {limit} are sent");
            return;
        }
        let Some(to) = asker.address else {
            let own = self.name.clone();
            return self.deliver(now, query, &own, payload, actions);
        };
        // Respond only to members, or a forged query could flood any address.
        if !self.members.is_address(to) {
            tracing::trace!(%to, "ignoring a query from a non-member");
            return;
        }
        actions.send(to, false, |out| {
            out.push(USER);
            out.extend_from_slice(&octets);
        });
        self.have_relayed(asker, to, &octets, actions);
    }

    /// Asks other members to relay the response too, if the pool is large enough.
    fn have_relayed(
        &mut self,
        asker: &Asker,
        to: SocketAddr,
        octets: &[u8],
        actions: &mut Actions,
    ) {
        let factor = usize::from(asker.relay_factor).min(RELAYS_MAX);
        if factor == 0 || self.members.len() < factor + 1 {
            return;
        }
        let relay = Message::Relay(message::Relay {
            address: to,
            node: &asker.name,
            inner: octets,
        });
        let packet = relay.to_packet();
        let own = self.name.clone();
        let relays = self.draw(factor, |record| {
            let [_, greatest, ..] = record.versions.0;
            record.status == MemberStatus::Alive && greatest >= RELAY_VERSION && record.name != own
        });
        for (_, relay) in relays {
            actions.send(relay, false, |out| out.extend_from_slice(&packet));
        }
    }

    fn answer_octets(&self, query: QueryId, acknowledgement: bool, payload: &[u8]) -> Vec<u8> {
        let mut octets = Vec::new();
        let answer = message::Answer {
            time: query.time,
            id: query.id,
            from: &self.name,
            acknowledgement,
            payload,
        };
        Message::Answer(answer).encode(&mut octets);
        octets
    }

    fn answered(&mut self, now: Time, answer: &message::Answer<'_>, actions: &mut Actions) {
        let query = QueryId {
            time: answer.time,
            id: answer.id,
        };
        let payload = (!answer.acknowledgement).then_some(answer.payload);
        self.deliver(now, query, &Name::from(answer.from), payload, actions);
    }

    /// Delivers a response to a local query, at most once per member.
    fn deliver(
        &mut self,
        now: Time,
        query: QueryId,
        from: &Name,
        payload: Option<&[u8]>,
        actions: &mut Actions,
    ) {
        let names_max = capacity(self.members.len());
        let first = self
            .asked
            .take(query, from, payload.is_none(), now, names_max);
        if first {
            actions.notices.push(Notice::Answer {
                query,
                from: from.clone(),
                payload: payload.map(<[u8]>::to_vec),
            });
        }
    }

    /// Forwards a relayed response, but only to a member.
    fn relay(&mut self, relay: &message::Relay<'_>, actions: &mut Actions) {
        if relay.inner.is_empty() || !self.members.is_address(relay.address) {
            let (node, to) = (relay.node, relay.address);
            tracing::trace!(node, %to, "dropping a relay that is empty or addressed to a non-member");
            return;
        }
        actions.send(relay.address, false, |out| {
            out.push(USER);
            out.extend_from_slice(relay.inner);
        });
    }
}
