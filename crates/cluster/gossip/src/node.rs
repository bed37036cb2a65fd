//! A node's name, tags and state, shared by all gossip layers.

use std::collections::BTreeMap;
use std::sync::Arc;

/// A node's name in the pool, 1 to 255 bytes.
pub type Name = Arc<str>;

/// Tags of a member.
pub type Tags = BTreeMap<String, String>;

/// The SWIM state of a node as seen locally. The discriminants are the wire values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::FromRepr)]
#[repr(u8)]
pub enum SwimState {
    /// The node responds, or nobody has reported otherwise.
    Alive = 0,
    /// The node has failed a probe.
    Suspect = 1,
    /// The node did not refute a suspicion in time.
    Dead = 2,
    /// The node announced its own departure.
    Left = 3,
}
