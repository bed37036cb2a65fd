//! Handles inbound serf messages, and sends user events, queries and responses.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use herald_types::MemberStatus;

use super::intents::capacity;
use super::internal::{self, CONFLICT, PING};
use super::layer::SerfLayer;
use super::message::{self, FLAG_ACKNOWLEDGE, FLAG_NO_BROADCAST, Message, USER};
use super::query::{self, MAX_OUTBOUND_QUERIES, QueryOrigin};
use super::{KeyResponse, LamportTime, Notice, Query, QueryId, SerfError, UserEvent};
use crate::actions::{Actions, Time};
use crate::swim::Name;

/// The first memberlist protocol version in which a member can relay another member's query
/// response.
const RELAY_VERSION: u8 = 5;
/// Maximum number of members that relay one response, even if the query asks for more.
const MAX_RELAYS: usize = 5;
/// Upper bound on the timeout of a query.
const MAX_TIMEOUT: Duration = Duration::from_secs(600);
/// The `checksum` argument of [`Actions::send`]: messages to a single node carry none.
const NO_CHECKSUM: bool = false;

impl SerfLayer {
    /// Handles a serf message from a peer, and rebroadcasts it if it is new.
    pub(super) fn on_message(
        &mut self,
        now: Time,
        from: SocketAddr,
        bytes: &[u8],
        actions: &mut Actions,
    ) {
        let message = match Message::decode(bytes) {
            Ok(message) => message,
            Err(error) => {
                tracing::trace!(%from, "ignoring malformed message: {error}");
                return;
            }
        };

        let (should_rebroadcast, queue) = match message {
            Message::Leave(leave) => {
                let is_new = self.on_leave_intent(now, leave, actions);
                (is_new, &mut self.intent_queue)
            }
            Message::Join(join) => {
                let is_new = self.on_join_intent(now, join);
                (is_new, &mut self.intent_queue)
            }
            Message::Event(event) => {
                let is_new = self.on_user_event(event, actions);
                (is_new, &mut self.event_queue)
            }
            Message::Query(query) => {
                let is_new = self.on_query(now, &query, actions);
                let allows_broadcast = query.flags & FLAG_NO_BROADCAST == 0;
                (is_new && allows_broadcast, &mut self.query_queue)
            }
            Message::Response(response) => return self.on_response(now, &response, actions),
            Message::Relay(relay) => return self.relay(&relay, actions),
        };

        // Rebroadcast a message only if it fits in a packet together with memberlist's type byte.
        if should_rebroadcast && bytes.len() < self.max_broadcast_bytes {
            let packet = [&[USER], bytes].concat();
            queue.push(None, packet.into());
        }
    }

    /// Delivers a user event unless it is a duplicate or too old. Returns whether it was new.
    pub(super) fn on_user_event(
        &mut self,
        event: message::Event<'_>,
        actions: &mut Actions,
    ) -> bool {
        let message::Event { time, name, payload, coalesce } = event;
        let is_plausible = self.event_clock.witness(time);
        if !is_plausible {
            return false;
        }
        let is_new = self.events.insert(self.event_clock, time, name, payload);
        if !is_new {
            return false;
        }

        self.newest_event = self.newest_event.max(time);
        actions.notices.push(Notice::Event(UserEvent {
            time,
            name: name.to_owned(),
            payload: payload.to_vec(),
            coalesce,
        }));
        true
    }

    /// Delivers a user event locally and broadcasts it to all members.
    pub(super) fn fire_event(
        &mut self,
        name: &str,
        payload: &[u8],
        coalesce: bool,
        actions: &mut Actions,
    ) -> Result<LamportTime, SerfError> {
        self.ensure_not_leaving()?;

        let limit = self.config.max_event_bytes;
        // Serf checks the size both before and after encoding, with a different error message for
        // each.
        if name.len() + payload.len() > limit {
            return Err(SerfError::EventTooLarge("before"));
        }
        let time = self.event_clock.time();
        let event = message::Event { time, name, payload, coalesce };
        let packet = Message::Event(event).to_packet();
        // The limit counts the message without memberlist's type byte.
        if packet.len() - 1 > limit {
            return Err(SerfError::EventTooLarge("after"));
        }

        // Handling the event locally also advances the event clock, and records the event so that
        // it is not delivered again when peers echo it.
        self.on_user_event(event, actions);
        // A broadcast that fits in no packet would only occupy the queue.
        if packet.len() <= self.max_broadcast_bytes {
            self.event_queue.push(None, packet.into());
        }
        Ok(time)
    }

    /// Broadcasts a query to all members, including this node.
    pub(super) fn send_query(
        &mut self,
        now: Time,
        query: &Query,
        actions: &mut Actions,
    ) -> Result<QueryId, SerfError> {
        self.ensure_not_leaving()?;
        if !self.outbound_queries.has_capacity() {
            return Err(SerfError::TooManyQueries { limit: MAX_OUTBOUND_QUERIES });
        }

        let timeout = self.query_timeout(query);
        let own_name = self.name.clone();
        let Some(address) = self.members.get(&own_name).map(|record| record.address) else {
            return Err(SerfError::UnknownMember(own_name.as_ref().to_owned()));
        };
        let mut filters = Vec::new();
        if !query.nodes.is_empty() {
            filters.push(query::nodes_filter(&query.nodes));
        }

        let wire_query = message::Query {
            time: self.query_clock.time(),
            id: self.random.random(),
            address,
            source: &own_name,
            filters: filters.iter().map(Vec::as_slice).collect(),
            flags: if query.acknowledge { FLAG_ACKNOWLEDGE } else { 0 },
            relay_factor: query.relay_factor,
            timeout_nanoseconds: timeout.as_nanos().try_into().unwrap_or(u64::MAX),
            name: &query.name,
            payload: &query.payload,
        };
        let packet = Message::Query(wire_query.clone()).to_packet();
        // The limit counts the message without memberlist's type byte.
        if packet.len() - 1 > self.config.max_query_bytes {
            return Err(SerfError::QueryTooLarge);
        }

        let id = QueryId { time: wire_query.time, id: wire_query.id };
        // Register the query first, because this node may respond to it immediately.
        self.outbound_queries.start(id, now + timeout);
        self.on_query(now, &wire_query, actions);
        self.query_queue.push(None, packet.into());
        Ok(id)
    }

    /// Returns how long to wait for the responses to a query that this node sends.
    fn query_timeout(&self, query: &Query) -> Duration {
        let timeout = query.timeout.unwrap_or_else(|| {
            let alive = self.members.count(MemberStatus::Alive);
            query::default_timeout(self.gossip_interval, alive)
        });
        timeout.min(MAX_TIMEOUT)
    }

    /// Handles a query, responding if its filters match. Returns whether it was new.
    fn on_query(&mut self, now: Time, query: &message::Query<'_>, actions: &mut Actions) -> bool {
        let is_plausible = self.query_clock.witness(query.time);
        if !is_plausible {
            return false;
        }
        let id = QueryId { time: query.time, id: query.id };
        let is_new = self.recent_queries.insert(self.query_clock, id);
        if !is_new {
            return false;
        }
        self.newest_query = self.newest_query.max(query.time);

        // A query whose filters exclude this node still counts as new, so that this node
        // rebroadcasts it to the nodes that it is meant for.
        if let Some(own) = self.members.get(&self.name)
            && query::filters_match(&query.filters, &self.name, &own.tags)
        {
            self.execute_query(now, id, query, actions);
        }
        true
    }

    /// Acknowledges a query if that is requested, and responds to serf's internal queries.
    fn execute_query(
        &mut self,
        now: Time,
        id: QueryId,
        query: &message::Query<'_>,
        actions: &mut Actions,
    ) {
        // The timeout comes from the network, so bound it.
        let timeout = Duration::from_nanos(query.timeout_nanoseconds).min(MAX_TIMEOUT);
        let is_own_query = query.source == self.name.as_ref();
        let origin = QueryOrigin {
            address: if is_own_query { None } else { Some(query.address) },
            name: query.source.into(),
            relay_factor: query.relay_factor,
            deadline: now + timeout,
        };

        if query.flags & FLAG_ACKNOWLEDGE != 0 {
            let no_payload = None;
            self.send_response(now, &origin, id, no_payload, actions);
        }

        match query.name {
            // The acknowledgement above is the whole response.
            PING => {}
            CONFLICT => {
                // Do not respond about this node's own name: each of the two conflicting nodes
                // would report itself as the holder.
                let name = String::from_utf8_lossy(query.payload);
                if name != self.name.as_ref() {
                    let payload = internal::conflict_response(self.members.get(&name));
                    self.send_response(now, &origin, id, Some(&payload), actions);
                }
            }
            name => match internal::key_operation(name, query.payload) {
                // The keyring is managed outside this layer. The result comes back later through
                // `respond_to_key_query`, which answers the query.
                Ok(Some(operation)) => {
                    actions.notices.push(Notice::KeyRequest {
                        sender: origin.name.clone(),
                        query: id,
                        operation,
                    });
                    self.inbound_queries.push(id, origin);
                }
                // herald has no handlers for application queries.
                Ok(None) => {}
                Err(error) => tracing::trace!(query = name, "ignoring malformed query: {error}"),
            },
        }
    }

    /// Responds to a keyring query, unless its deadline has passed.
    pub(super) fn respond_to_key_query(
        &mut self,
        now: Time,
        query: QueryId,
        response: KeyResponse,
        actions: &mut Actions,
    ) {
        let Some(origin) = self.inbound_queries.take(query, now) else {
            return;
        };

        // Find out how much room the response leaves for its payload. An empty payload is encoded
        // as nil, and the length prefix of a real payload takes up to two bytes more than nil.
        let overhead = self.encode_response(query, Some(&[])).len() + 2;
        let max_bytes = self.config.max_query_bytes.saturating_sub(overhead);
        let payload = response.encode_within(max_bytes);
        self.send_response(now, &origin, query, Some(&payload), actions);
    }

    /// Sends a response to a query, or an acknowledgement if there is no payload.
    fn send_response(
        &mut self,
        now: Time,
        origin: &QueryOrigin,
        query: QueryId,
        payload: Option<&[u8]>,
        actions: &mut Actions,
    ) {
        let bytes = self.encode_response(query, payload);
        let limit = self.config.max_query_bytes;
        if bytes.len() > limit {
            let size = bytes.len();
            tracing::warn!("dropping a query response of {size} bytes: the limit is {limit}");
            return;
        }

        // Without an address, the query came from this node, so the response skips the network.
        let Some(to) = origin.address else {
            let own_name = self.name.clone();
            return self.deliver(now, query, &own_name, payload, actions);
        };
        // Respond only to members, or a forged query could flood any address.
        if !self.members.has_address(to) {
            tracing::trace!(%to, "ignoring a query from a non-member");
            return;
        }

        send_message(to, &bytes, actions);
        self.send_via_relays(origin, to, &bytes, actions);
    }

    /// Also sends the response `bytes` through as many other members as the query asks for. Sends
    /// nothing if the pool has fewer other members than that.
    fn send_via_relays(
        &mut self,
        origin: &QueryOrigin,
        to: SocketAddr,
        bytes: &[u8],
        actions: &mut Actions,
    ) {
        // Each relay multiplies the traffic that one query causes, so cap the requested factor.
        let factor = usize::from(origin.relay_factor).min(MAX_RELAYS);
        if factor == 0 || self.members.len() < factor + 1 {
            return;
        }

        let relay =
            Message::Relay(message::Relay { address: to, node: &origin.name, inner: bytes });
        let packet = relay.to_packet();

        let own_name = self.name.clone();
        let relay_addresses = self.sample_addresses(factor, |record| {
            let [_, max_version, ..] = record.versions.0;
            record.status == MemberStatus::Alive
                && max_version >= RELAY_VERSION
                && record.name != own_name
        });
        for address in relay_addresses {
            actions.send(address, NO_CHECKSUM, |out| out.extend_from_slice(&packet));
        }
    }

    /// Encodes a response to a query, or an acknowledgement if there is no payload.
    fn encode_response(&self, query: QueryId, payload: Option<&[u8]>) -> Vec<u8> {
        let mut bytes = Vec::new();
        let response = message::QueryResponse {
            time: query.time,
            id: query.id,
            from: &self.name,
            acknowledgement: payload.is_none(),
            payload: payload.unwrap_or_default(),
        };
        Message::Response(response).encode(&mut bytes);
        bytes
    }

    fn on_response(
        &mut self,
        now: Time,
        response: &message::QueryResponse<'_>,
        actions: &mut Actions,
    ) {
        let query = QueryId { time: response.time, id: response.id };
        let payload = if response.acknowledgement { None } else { Some(response.payload) };
        self.deliver(now, query, &Name::from(response.from), payload, actions);
    }

    /// Delivers a response to a query that this node sent, or an acknowledgement if there is no
    /// payload. Each kind is delivered at most once per member.
    fn deliver(
        &mut self,
        now: Time,
        query: QueryId,
        from: &Name,
        payload: Option<&[u8]>,
        actions: &mut Actions,
    ) {
        // Responder names are not verified, so limit how many are remembered per query.
        let max_names = capacity(self.members.len());
        let is_acknowledgement = payload.is_none();
        let is_accepted =
            self.outbound_queries.record_response(query, from, is_acknowledgement, now, max_names);
        if is_accepted {
            actions.notices.push(Notice::QueryResponse {
                query,
                from: from.clone(),
                payload: payload.map(<[u8]>::to_vec),
            });
        }
    }

    /// Forwards a relayed response, but only to a member.
    fn relay(&mut self, relay: &message::Relay<'_>, actions: &mut Actions) {
        if relay.inner.is_empty() || !self.members.has_address(relay.address) {
            tracing::trace!(
                node = relay.node,
                to = %relay.address,
                "dropping a relay that is empty or addressed to a non-member"
            );
            return;
        }
        send_message(relay.address, relay.inner, actions);
    }
}

/// Sends an encoded serf message to one node, prefixed with memberlist's type byte.
fn send_message(to: SocketAddr, message: &[u8], actions: &mut Actions) {
    actions.send(to, NO_CHECKSUM, |out| {
        out.push(USER);
        out.extend_from_slice(message);
    });
}
