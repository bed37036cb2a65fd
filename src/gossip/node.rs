//! Name, tags and state of a node, which all layers of a pool speak of.

use std::collections::BTreeMap;
use std::sync::Arc;

/// A node's name in the pool, 1 to 255 octets.
pub type Name = Arc<str>;

/// Tags of a member.
pub type Tags = BTreeMap<String, String>;

/// State of a node as this one sees it; the numbers are those of the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::FromRepr)]
#[repr(u8)]
pub enum State {
    /// Answers, or nobody says otherwise.
    Alive = 0,
    /// Somebody had no answer from it.
    Suspect = 1,
    /// Nobody had an answer from it for long enough.
    Dead = 2,
    /// Has said itself that it goes.
    Left = 3,
}
