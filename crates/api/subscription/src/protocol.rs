//! The messages of a subscription, in the store's binary encoding.
//!
//! Fields are only appended, and numbers are never reused. An agent that receives something of a
//! later release falls back to blocking queries.

use std::sync::Arc;
use std::time::Duration;

use herald_acl::Permissions;
use herald_acl::object::Digest;
use herald_store::catalog::state::AddressOwner;
use herald_store::delta::ServiceDelta;
use herald_store::partial::CatalogKey;
use herald_store::stored::{Decoder, Encoder, Stored, StoredError, numbered, record};
use herald_types::{Index, Node};

/// The shortest interval between heartbeats. It is well below the age at which a DNS answer counts
/// as stale. A server without a leader always uses it.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The longest interval between heartbeats. A server reports at once that it has lost its leader,
/// whatever the interval.
pub const IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(600);
/// A server that has not heard from the leader for longer than this counts as having no leader.
pub const MAX_LAST_CONTACT: Duration = Duration::from_secs(5);
/// Maximum length of a token or a watched name, in bytes.
pub const MAX_NAME_BYTES: usize = 2_048;

/// Identifies a channel on one connection. A channel that is opened again gets a new ID.
pub(crate) type ChannelId = u64;

/// Identifies a watch on one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct WatchId {
    pub(crate) channel: ChannelId,
    /// Never reused within a channel, so that a late update cannot reach a newer watch.
    pub(crate) number: u64,
}

/// A message from an agent. A request for a channel that is not open is ignored.
pub(crate) enum Request {
    /// Opens a channel with a token, which is `None` for the anonymous one. The position is the
    /// newest that the channel has reached before.
    Open(ChannelId, Option<Arc<str>>, Option<Position>),
    /// Closes a channel with all its watches.
    Close(ChannelId),
    /// Sets how often a channel needs a heartbeat.
    Heartbeat(ChannelId, Duration),
    /// Watches a name that the agent has as of an index. With index 0, it has nothing.
    Watch(WatchId, CatalogKey, Index),
    Unwatch(WatchId),
}

/// A message from a server.
#[derive(Debug)]
pub(crate) enum Message {
    Update(WatchId, Update),
    Commit(Commit),
    Opened(ChannelId, Grant),
    Closed(ChannelId, CloseReason),
}

/// The state up to which a channel is current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Identifies the cluster. The indexes of different clusters are unrelated.
    pub(crate) cluster: u64,
    /// Equal for all tokens that may read the same nodes and services.
    pub(crate) audience: u128,
    pub(crate) index: Index,
}

/// A server's acceptance of a channel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    /// The position from which the channel continues: the requested one, or else one with index 0.
    pub(crate) position: Position,
    /// The [`fingerprint`] of the token's permissions.
    pub(crate) fingerprint: u128,
}

/// Why a server has closed a channel, or has not opened it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The token or its permissions have changed.
    PermissionsChanged,
    /// The token is not valid.
    Refused,
    /// The server cannot tell at the moment whether the token is valid.
    Unavailable,
}

/// The end of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Commit {
    /// The query index of the state from which the batch was read.
    pub(crate) index: Index,
    pub(crate) contact: Contact,
    /// The next commit is sent within this time.
    pub(crate) next_within: Duration,
}

/// How current a server's state is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contact {
    /// Whether the server knows a leader, and has heard from it within [`MAX_LAST_CONTACT`].
    pub has_leader: bool,
    /// Time since the server last heard from a leader; zero on the leader.
    pub last_contact: Duration,
}

/// What has become of a watched name.
#[derive(Clone, Debug)]
pub enum Update {
    /// The agent already has the current version.
    Unchanged,
    /// The instances of a service. A service without instances does not exist.
    Service(ServiceUpdate),
    /// A node, or `None` if it does not exist.
    Node(Option<Arc<Node>>),
    /// The owner of an address, or `None` if it has none.
    Owner(Option<AddressOwner>),
}

/// The changed instances of a service.
#[derive(Clone, Debug, Default)]
pub struct ServiceUpdate {
    /// The instances.
    pub delta: ServiceDelta,
    /// The index that a read of the service's health reports. `None` if the token may not learn
    /// whether the service exists.
    pub index: Option<Index>,
    /// Whether the token's rules could hide instances.
    pub is_filtered: bool,
}

/// Returns a hash that changes with a token, its roles and its policies.
pub fn fingerprint(permissions: &Permissions) -> u128 {
    short_hash(&permissions.fingerprint)
}

/// Returns the first half of the SHA-256 digest of `bytes`.
pub(crate) fn short_hash(bytes: &[u8]) -> u128 {
    let digest = Digest::of_bytes(bytes);
    u128::from_le_bytes(*digest.as_bytes().first_chunk().expect("a digest has 32 bytes"))
}

/// Encodes a message, or a part of one.
pub fn encode(value: &impl Stored) -> Vec<u8> {
    let mut out = Encoder::default();
    value.encode(&mut out);
    out.into_bytes()
}

/// Decodes what [`encode`] has returned.
///
/// # Errors
/// [`StoredError`].
pub fn decode<T: Stored>(bytes: &[u8]) -> Result<T, StoredError> {
    let mut from = Decoder::new(bytes, 0);
    let value = T::decode(&mut from)?;
    if !from.is_empty() {
        return Err(from.malformed("bytes after the end of a message"));
    }
    Ok(value)
}

/// Encodes a [`Message::Update`] without its update, which many watches share.
pub(crate) fn encode_update_head(watch: WatchId) -> Vec<u8> {
    let variant: u16 = 0;
    encode(&(variant, watch))
}

numbered!(
    Request, "kind of request":
    0 = Open(channel, token, position), 1 = Close(channel), 2 = Heartbeat(channel, interval),
    3 = Watch(watch, key, since), 4 = Unwatch(watch)
);
numbered!(
    Message, "kind of message":
    0 = Update(watch, update), 1 = Commit(commit), 2 = Opened(channel, grant),
    3 = Closed(channel, reason)
);
numbered!(
    Update, "kind of update": 0 = Unchanged, 1 = Service(update), 2 = Node(node), 3 = Owner(owner)
);
numbered!(CloseReason, "reason": 0 = PermissionsChanged, 1 = Refused, 2 = Unavailable);

record!(WatchId, "bytes after the ID of a watch" {
    channel: required,
    number: required,
});

record!(Position, "bytes after the last field of a position" {
    cluster: required,
    index: required,
    audience: field,
});

record!(Grant, "bytes after the last field of a grant" {
    position: required,
    fingerprint: required,
});

record!(Commit, "bytes after the last field of a commit" {
    index: required,
    contact: required,
    next_within: required,
});

record!(Contact, "bytes after the last field of a contact" {
    has_leader: required,
    last_contact: field,
});

record!(ServiceUpdate, "bytes after the last field of a service's update" {
    delta: required,
    index: field,
    is_filtered: field,
});

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const WATCH: WatchId = WatchId { channel: 1, number: 2 };

    #[test]
    fn head_and_update_make_a_message() {
        let parts = [encode_update_head(WATCH), encode(&Update::Node(None))];

        assert_eq!(parts.concat(), encode(&Message::Update(WATCH, Update::Node(None))));
    }

    #[test]
    fn encoding_of_a_watch_and_a_heartbeat_is_stable() {
        let watch = Request::Watch(WATCH, CatalogKey::Service("db".parse().unwrap()), Index(7));
        let contact = Contact { has_leader: true, last_contact: Duration::ZERO };
        let commit = Commit { index: Index(7), contact, next_within: HEARTBEAT_INTERVAL };

        assert_eq!(encode(&watch), [3, 2, 1, 2, 0, 2, b'd', b'b', 7]);
        assert_eq!(encode(&Message::Commit(commit)), [1, 5, 7, 1, 1, 2, 0]);
    }

    #[test]
    fn longest_token_fits_into_a_request() {
        let position = Position { cluster: u64::MAX, audience: 1, index: Index(u64::MAX) };
        let token = "x".repeat(MAX_NAME_BYTES);

        let request = encode(&Request::Open(u64::MAX, Some(token.into()), Some(position)));

        assert!(request.len() < herald_rpc::MAX_AGENT_MESSAGE_BYTES);
    }

    proptest! {
        #[test]
        fn no_input_causes_a_panic(bytes in prop::collection::vec(0..6_u8, 0..40)) {
            drop(decode::<Request>(&bytes));
            drop(decode::<Message>(&bytes));
        }
    }
}
