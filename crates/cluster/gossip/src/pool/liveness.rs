//! Checks whether the members that would block a merge of two gossip pools are really alive. A
//! member blocks a merge if the admission rules reject it, for example for a duplicate node ID.
//!
//! A stopped agent is listed as alive for a while, so it is pinged before a join is rejected
//! because of it. So is a Consul server that herald has just replaced under the same name. That answers
//! the ping, so it is asked what it runs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::config::is_allowed;
use super::outgoing::{dial_and_exchange, ping};
use super::shared::{Command, Shared};
use crate::admission::Candidate;
use crate::serf::{Tags, meta};
use crate::swim::{Input, SwimState};
use crate::tags::{is_herald, is_non_herald_server};
use crate::wire::{Message, Ping, PushPullNode, StreamMessage};

/// Maximum number of members pinged per push/pull (an exchange of member lists). Any others are
/// assumed to be alive.
const MAX_PINGS: usize = 16;
/// A member that does not ack within this time is considered gone.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Decodes the tags of each node, in order. Malformed tags become empty.
pub(super) fn decode_tags(nodes: &[PushPullNode<'_>]) -> Vec<Tags> {
    let tags = nodes.iter().map(|node| meta::decode(node.meta));
    tags.map(Result::unwrap_or_default).collect()
}

/// Converts the nodes of a push/pull to candidates for the admission rules. A node that reports
/// port 0 gets `port` instead.
pub(super) fn candidates<'a>(
    nodes: &[PushPullNode<'a>],
    tags: &'a [Tags],
    port: u16,
) -> Vec<Candidate<'a>> {
    let pairs = nodes.iter().zip(tags);
    pairs.filter_map(|(node, tags)| candidate(node, tags, port)).collect()
}

/// Returns the names of the nodes that would block the merge but do not respond to a ping.
pub(super) async fn unresponsive_blockers(
    shared: &Shared,
    nodes: &[PushPullNode<'_>],
) -> Vec<String> {
    let blockers: Vec<_> = {
        let tags = decode_tags(nodes);
        let candidates = candidates(nodes, &tags, shared.address.port());
        let indexes = shared.admission.merge_blockers(&candidates);
        let blockers = indexes.iter().filter_map(|index| candidates.get(*index));
        let blockers =
            blockers.map(|it| (it.name.to_owned(), it.address, is_non_herald_server(it.tags)));
        blockers.take(MAX_PINGS).collect()
    };
    let mut pings = Vec::with_capacity(blockers.len());
    for (name, address, is_consul_server) in blockers {
        pings.push(name_if_gone(shared, name, address, is_consul_server));
    }
    let unresponsive: Vec<_> = join_all(pings).await.into_iter().flatten().collect();
    if !unresponsive.is_empty() {
        tracing::debug!("listed as alive but not responding: {unresponsive:?}");
    }
    unresponsive
}

/// Returns `name` if no node of that name responds to a ping at `address`, or if it is no longer the
/// Consul server that it is listed as.
async fn name_if_gone(
    shared: &Shared,
    name: String,
    address: SocketAddr,
    is_consul_server: bool,
) -> Option<String> {
    // A node outside the allowed networks cannot be pinged, so assume that it is alive.
    if !is_allowed(&shared.allowed_networks, address.ip()) {
        return None;
    }
    // If too many streams are open, skip the ping and assume that the node is alive.
    let _permit = shared.outbound_permits.try_acquire().ok()?;
    let is_gone = !responds_to_ping(shared, &name, address).await
        || is_consul_server && runs_herald(shared, &name, address).await == Some(true);
    is_gone.then_some(name)
}

/// Asks the node at `address` for its own tags, without revealing this node.
async fn runs_herald(shared: &Shared, name: &str, address: SocketAddr) -> Option<bool> {
    let request =
        shared.call(|reply| Command::LocalState { join: false, offer: false, reply }).await?;
    let response =
        timeout(PING_TIMEOUT, dial_and_exchange(shared, address, &request)).await.ok()?.ok()?;
    let Ok(StreamMessage::PushPull(state)) = StreamMessage::decode(&response) else {
        return None;
    };
    let own = state.nodes.iter().find(|node| node.name == name)?;
    Some(is_herald(&meta::decode(own.meta).ok()?))
}

/// Whether a node of this name answers a ping at `address`.
pub(super) async fn responds_to_ping(shared: &Shared, name: &str, address: SocketAddr) -> bool {
    // The ping has its own stream, so any sequence number will do.
    let response = ping(shared, address, name, 0, PING_TIMEOUT).await;
    matches!(response, Some(Input::StreamAck { .. }))
}

/// Like [`responds_to_ping`], over UDP.
pub(super) async fn responds_to_udp_ping(shared: &Shared, name: &str, address: SocketAddr) -> bool {
    const ATTEMPTS: u32 = 4;
    let (mut payload, mut datagram) = (Vec::new(), Vec::new());
    // Without a source, the ack goes to the address that the ping came from.
    Message::Ping(Ping { sequence: 0, node: name, source: None }).encode(&mut payload);
    shared.streams.packet_codec().seal(&payload, false, &mut datagram);
    // A wildcard covers both families, so the member's family decides.
    let source: IpAddr = match (shared.address.ip(), address) {
        (bound, _) if !bound.is_unspecified() => bound,
        (_, SocketAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
        (_, SocketAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let exchange = async || {
        let socket = UdpSocket::bind((source, 0)).await?;
        socket.send_to(&datagram, address).await?;
        // Only a member that has understood the ping responds at all.
        socket.recv(&mut [0; 1]).await
    };
    for _ in 0..ATTEMPTS {
        if let Ok(Ok(_)) = timeout(PING_TIMEOUT / ATTEMPTS, exchange()).await {
            return true;
        }
    }
    false
}

/// Converts one node to a candidate for the admission rules. If it reports port 0, it gets `port`
/// instead.
fn candidate<'a>(node: &PushPullNode<'a>, tags: &'a Tags, port: u16) -> Option<Candidate<'a>> {
    let mut address = node.address;
    if address.port() == 0 {
        address.set_port(port);
    }
    Some(Candidate {
        name: node.name,
        address,
        tags,
        // Skip a node whose state is unknown to this version.
        state: SwimState::from_repr(node.state)?,
    })
}
