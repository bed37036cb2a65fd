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
    /// It answers, or no node says otherwise.
    Alive = 0,
    /// It has failed a probe.
    Suspect = 1,
    /// It has not refuted a suspicion in time.
    Dead = 2,
    /// Has said itself that it goes.
    Left = 3,
}
