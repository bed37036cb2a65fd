//! The type bytes that begin the records of Consul's snapshots and the commands of its log. A record
//! and the command that writes it have the same type.
//!
//! `left_out` names the types that herald has no table for.

pub(crate) const REGISTER: u8 = 0;
pub(crate) const DEREGISTER: u8 = 1;
pub(crate) const KEY: u8 = 2;
pub(crate) const SESSION: u8 = 3;
/// A token in the API from before Consul 1.4.
pub(crate) const LEGACY_TOKEN: u8 = 4;
/// A deleted key.
pub(crate) const TOMBSTONE: u8 = 5;
/// The estimates of the round-trip times between nodes.
pub(crate) const ROUND_TRIPS: u8 = 6;
pub(crate) const QUERY: u8 = 7;
pub(crate) const TRANSACTION: u8 = 8;
pub(crate) const AUTOPILOT: u8 = 9;
pub(crate) const ACL_BOOTSTRAP: u8 = 11;
/// In a snapshot, a root of the Connect CA. In the log, any change of that CA.
pub(crate) const CA: u8 = 13;
pub(crate) const CA_PROVIDER: u8 = 14;
pub(crate) const CA_SETTINGS: u8 = 15;
pub(crate) const TABLE_INDEX: u8 = 16;
pub(crate) const TOKEN: u8 = 17;
pub(crate) const DELETE_TOKEN: u8 = 18;
pub(crate) const POLICY: u8 = 19;
pub(crate) const DELETE_POLICY: u8 = 20;
/// A command that changes nothing. Consul writes it only to obtain an index for a leaf certificate.
pub(crate) const CA_LEAF: u8 = 21;
pub(crate) const ROLE: u8 = 23;
pub(crate) const DELETE_ROLE: u8 = 24;
pub(crate) const BINDING_RULE: u8 = 25;
pub(crate) const DELETE_BINDING_RULE: u8 = 26;
pub(crate) const AUTH_METHOD: u8 = 27;
pub(crate) const DELETE_AUTH_METHOD: u8 = 28;
/// The parts of large commands that were incomplete when the snapshot was taken.
pub(crate) const PARTS: u8 = 29;

/// If this bit of a type byte is set, a server that does not know the type may ignore the command.
/// No record of a snapshot has this bit.
pub(crate) const MAY_IGNORE: u8 = 0x80;
