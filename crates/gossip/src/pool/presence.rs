//! Checks whether the members that would block a merge of two pools are really alive.
//!
//! A stopped agent is listed as alive for a while, so it is pinged before a join is rejected
//! because of it.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;

use super::config::is_allowed;
use super::outgoing::ping;
use super::shared::Shared;
use crate::admission::Candidate;
use crate::serf::{Tags, meta};
use crate::swim::{Input, State};
use crate::wire::NodeState;

/// Maximum number of members pinged per exchange. Any others are assumed to be alive.
const ASKED_MAX: usize = 16;
/// A member that does not ack within this time is considered gone.
const SILENCE: Duration = Duration::from_secs(1);

/// Decodes the tags of each node, in order. Malformed tags become empty.
pub(super) fn tags_of(nodes: &[NodeState<'_>]) -> Vec<Tags> {
    let tags = nodes.iter().map(|node| meta::decode(node.meta));
    tags.map(Result::unwrap_or_default).collect()
}

/// Converts the nodes of a push/pull to admission candidates. Port 0 is replaced by `port`.
pub(super) fn candidates<'a>(
    nodes: &[NodeState<'a>],
    tags: &'a [Tags],
    port: u16,
) -> Vec<Candidate<'a>> {
    let both = nodes.iter().zip(tags);
    both.filter_map(|(node, tags)| candidate(node, tags, port))
        .collect()
}

/// Returns the names of the nodes that would block the merge but do not respond to a ping.
pub(super) async fn absent(shared: &Shared, nodes: &[NodeState<'_>]) -> Vec<String> {
    let obstacles: Vec<_> = {
        let tags = tags_of(nodes);
        let candidates = candidates(nodes, &tags, shared.address.port());
        let obstacles = shared.admission.obstacles(&candidates);
        let obstacles = obstacles.iter().filter_map(|place| candidates.get(*place));
        let obstacles = obstacles.map(|it| (it.name.to_owned(), it.address));
        obstacles.take(ASKED_MAX).collect()
    };
    let mut asked = Vec::with_capacity(obstacles.len());
    for (name, address) in obstacles {
        asked.push(is_absent(shared, name, address));
    }
    let absent: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    if !absent.is_empty() {
        tracing::debug!("listed as alive but not responding: {absent:?}");
    }
    absent
}

/// Returns `name` if no node of that name answers at `address`.
async fn is_absent(shared: &Shared, name: String, address: SocketAddr) -> Option<String> {
    // A node outside the allowed networks cannot be pinged, so assume that it is alive.
    if !is_allowed(&shared.allowed, address.ip()) {
        return None;
    }
    let _place = shared.outgoing.try_acquire().ok()?;
    (!answers(shared, &name, address).await).then_some(name)
}

/// Whether a node of this name answers a ping at `address`.
pub(super) async fn answers(shared: &Shared, name: &str, address: SocketAddr) -> bool {
    let answer = ping(shared, address, name, 0, SILENCE).await;
    matches!(answer, Some(Input::StreamAck { .. }))
}

fn candidate<'a>(node: &NodeState<'a>, tags: &'a Tags, port: u16) -> Option<Candidate<'a>> {
    let mut address = node.address;
    if address.port() == 0 {
        address.set_port(port);
    }
    Some(Candidate {
        name: node.name,
        address,
        tags,
        state: State::from_repr(node.state)?,
    })
}
