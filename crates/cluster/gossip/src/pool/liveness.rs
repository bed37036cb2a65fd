//! Checks whether the members that would block a merge of two gossip pools are really alive. A
//! member blocks a merge if the admission rules reject it, for example for a duplicate node ID.
//!
//! A stopped agent is listed as alive for a while, so a blocking member is pinged before the join
//! is rejected. A ping is not enough for a Consul server that a herald server has just replaced
//! under the same name: the list still has the Consul server's tags, but the herald server acks the
//! ping. So the current tags of a blocking Consul server are fetched as well.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use herald_runtime::listen::Endpoint;
use herald_runtime::net::UdpSocket;

use super::config::is_allowed;
use super::outgoing::{dial_and_exchange, ping};
use super::shared::Shared;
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
/// Number of UDP pings that are sent within [`PING_TIMEOUT`].
const UDP_PING_ATTEMPTS: u32 = 4;

/// A node that would block the merge if it is really alive.
struct Blocker {
    name: String,
    address: SocketAddr,
    /// Whether the node is listed as a server that does not run herald.
    is_consul_server: bool,
}

/// Decodes the tags of each node, in order. Malformed tags become empty.
pub(super) fn decode_tags(nodes: &[PushPullNode<'_>]) -> Vec<Tags> {
    nodes.iter().map(|node| meta::decode(node.meta).unwrap_or_default()).collect()
}

/// Converts the nodes of a push/pull to candidates for the admission rules. A node that reports
/// port 0 gets `default_port` instead. `tags` is the result of [`decode_tags`] for the same nodes.
pub(super) fn candidates<'a>(
    nodes: &[PushPullNode<'a>],
    tags: &'a [Tags],
    default_port: u16,
) -> Vec<Candidate<'a>> {
    nodes.iter().zip(tags).filter_map(|(node, tags)| candidate(node, tags, default_port)).collect()
}

/// Returns the names of the nodes that would block the merge but are gone: they do not respond to a
/// ping, or they are Consul servers that herald has replaced.
pub(super) async fn unresponsive_blockers(
    shared: &Shared,
    nodes: &[PushPullNode<'_>],
) -> Vec<String> {
    let blockers = find_blockers(shared, nodes);
    let mut checks = Vec::with_capacity(blockers.len());
    for blocker in &blockers {
        checks.push(is_gone(shared, blocker));
    }
    let results = join_all(checks).await;

    let mut unresponsive = Vec::new();
    for (blocker, gone) in blockers.into_iter().zip(results) {
        if gone {
            unresponsive.push(blocker.name);
        }
    }
    if !unresponsive.is_empty() {
        tracing::debug!("listed as alive but not responding: {unresponsive:?}");
    }
    unresponsive
}

/// Returns the first [`MAX_PINGS`] of the nodes that would block the merge.
fn find_blockers(shared: &Shared, nodes: &[PushPullNode<'_>]) -> Vec<Blocker> {
    let tags = decode_tags(nodes);
    let candidates = candidates(nodes, &tags, shared.address.port());
    let indexes = shared.admission.merge_blockers(&candidates);
    indexes
        .iter()
        .filter_map(|index| candidates.get(*index))
        .take(MAX_PINGS)
        .map(|candidate| Blocker {
            name: candidate.name.to_owned(),
            address: candidate.address,
            is_consul_server: is_non_herald_server(candidate.tags),
        })
        .collect()
}

/// Whether `blocker` does not respond to a ping, or is listed as a Consul server but now runs
/// herald.
async fn is_gone(shared: &Shared, blocker: &Blocker) -> bool {
    // A node outside the allowed networks cannot be pinged, so assume that it is alive.
    if !is_allowed(&shared.allowed_networks, blocker.address.ip()) {
        return false;
    }
    // If too many streams are open, skip the ping and assume that the node is alive.
    let Ok(_permit) = shared.outbound_permits.try_acquire() else {
        return false;
    };

    if !responds_to_ping(shared, &blocker.name, blocker.address).await {
        return true;
    }
    if !blocker.is_consul_server {
        return false;
    }
    let current_tags = fetch_tags(shared, &blocker.name, blocker.address).await;
    current_tags.is_some_and(|tags| is_herald(&tags))
}

/// Fetches the tags that the node at `address` reports for itself, without revealing this node.
async fn fetch_tags(shared: &Shared, name: &str, address: SocketAddr) -> Option<Tags> {
    let request = shared.inspection_request().await?;
    let exchange = dial_and_exchange(shared, address, &request);
    let Ok(Ok(response)) = timeout(PING_TIMEOUT, exchange).await else {
        return None;
    };
    let Ok(StreamMessage::PushPull(state)) = StreamMessage::decode(&response) else {
        return None;
    };
    let node = state.nodes.iter().find(|node| node.name == name)?;
    meta::decode(node.meta).ok()
}

/// Whether a node of this name answers a ping at `address`.
pub(super) async fn responds_to_ping(shared: &Shared, name: &str, address: SocketAddr) -> bool {
    // The ping has its own stream, so any sequence number will do.
    let sequence = 0;
    let response = ping(shared, address, name, sequence, PING_TIMEOUT).await;
    matches!(response, Some(Input::StreamAck { .. }))
}

/// Like [`responds_to_ping`], over UDP.
pub(super) async fn responds_to_udp_ping(shared: &Shared, name: &str, address: SocketAddr) -> bool {
    let mut payload = Vec::new();
    // Without a source, the ack goes to the address that the ping came from.
    Message::Ping(Ping { sequence: 0, node: name, source: None }).encode(&mut payload);
    let checksum = false;
    let mut datagram = Vec::new();
    shared.stream_codec.packet_codec().seal(&payload, checksum, &mut datagram);

    let source = source_ip(shared.address.ip(), address);
    let exchange = async || {
        let socket = UdpSocket::bind(Endpoint::exact(SocketAddr::new(source, 0)), |_| {})?;
        socket.try_send_to(&datagram, address)?;
        // Only a member that has understood the ping responds at all, so the content of the
        // response does not matter, and a buffer of one byte is enough.
        socket.recv_from(&mut [0; 1]).await
    };
    for _ in 0..UDP_PING_ATTEMPTS {
        if let Ok(Ok(_)) = timeout(PING_TIMEOUT / UDP_PING_ATTEMPTS, exchange()).await {
            return true;
        }
    }
    false
}

/// Returns the address to send from, if the pool is bound to `bound` and the packet goes to `to`.
fn source_ip(bound: IpAddr, to: SocketAddr) -> IpAddr {
    if !bound.is_unspecified() {
        return bound;
    }
    // A wildcard covers both families, so the member's family decides.
    match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// Converts one node to a candidate for the admission rules. If it reports port 0, it gets
/// `default_port` instead.
fn candidate<'a>(
    node: &PushPullNode<'a>,
    tags: &'a Tags,
    default_port: u16,
) -> Option<Candidate<'a>> {
    let mut address = node.address;
    if address.port() == 0 {
        address.set_port(default_port);
    }
    Some(Candidate {
        name: node.name,
        address,
        tags,
        // Skip a node whose state is unknown to this version.
        state: SwimState::from_repr(node.state)?,
    })
}
