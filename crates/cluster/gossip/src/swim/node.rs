//! A member as the membership protocol knows it.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::node::Name;
use crate::wire::{Alive, Message, Ping, PingSource, Versions};

/// A node's description of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node's name.
    pub name: Name,
    /// The node's UDP and TCP address.
    pub address: SocketAddr,
    /// Opaque metadata from the layer above.
    pub meta: Arc<[u8]>,
    /// The protocol versions that the node supports.
    pub versions: Versions,
}

impl Node {
    /// Builds the alive message for this node.
    pub(super) fn alive(&self, incarnation: u32) -> Alive<'_> {
        Alive {
            incarnation,
            node: &self.name,
            address: self.address,
            meta: &self.meta,
            versions: self.versions,
        }
    }

    /// Returns this node as the reply address of a ping.
    pub(super) fn source(&self) -> PingSource<'_> {
        PingSource { address: self.address, node: &self.name }
    }

    /// Builds a ping from this node to `node`.
    pub(super) fn ping<'a>(&'a self, node: &'a str, sequence: u32) -> Message<'a> {
        Message::Ping(Ping { sequence, node, source: Some(self.source()) })
    }
}

/// The destination of a packet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recipient {
    pub(super) address: SocketAddr,
    /// Whether the packet may carry broadcasts, which only members receive. Any other address may
    /// be forged, so it gets only the message itself. An attacker thus cannot use this node to
    /// amplify a flood.
    pub(super) is_member: bool,
}

impl Recipient {
    /// Returns a recipient whose packets also carry broadcasts.
    pub(super) fn member(address: SocketAddr) -> Self {
        Self { address, is_member: true }
    }

    /// Returns a recipient that gets only the message itself, without broadcasts.
    pub(super) fn bare(address: SocketAddr) -> Self {
        Self { address, is_member: false }
    }
}
