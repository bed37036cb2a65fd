//! Decides whether a channel is opened, and from where it continues.

use herald_store::State;
use herald_types::{Index, RequestContext};

use super::shared::Shared;
use super::updates::Audience;
use crate::protocol::{CloseReason, Position};

/// What a channel waits for in the background.
pub(super) enum ChannelEvent {
    Admitted(Box<Admission>),
    Closed(CloseReason),
    /// The agent may have a newer state than this server.
    Behind,
}

/// A channel that may be opened.
pub(super) struct Admission {
    pub(super) context: RequestContext,
    pub(super) audience: Audience,
    pub(super) position: Position,
}

/// Resolves the token of a new channel, and decides whether it continues from `requested`.
pub(super) async fn admit(
    server: &Shared,
    context: RequestContext,
    requested: Option<Position>,
) -> ChannelEvent {
    let host = &server.host;
    let is_reached = |position: &Position| {
        position.cluster == host.cluster()
            && position.index <= server.reader.peek(State::latest_index)
    };
    // Only the leader's state may replace one that looks newer, or is from another cluster.
    if requested.is_some_and(|position| !is_reached(&position)) && !host.catch_up().await {
        return ChannelEvent::Behind;
    }
    let reached = requested.filter(is_reached);

    let audience = match host.authorize(&context).await {
        Ok(permissions) => Audience::new(permissions),
        Err(reason) => return ChannelEvent::Closed(reason),
    };
    let position = match reached {
        Some(position) if position.audience == audience.id => position,
        _ => Position { cluster: host.cluster(), audience: audience.id, index: Index::ZERO },
    };
    ChannelEvent::Admitted(Box::new(Admission { context, audience, position }))
}
