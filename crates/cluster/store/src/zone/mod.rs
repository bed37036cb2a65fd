//! The DNS zone that secondary name servers transfer: its serial, its settings, and a journal of
//! recent changes.
//!
//! The zone's table is empty until a leader publishes the zone. After that, each command that
//! changes a node, or an instance that appears in the zone, increments the serial. The journal has
//! one entry per such command, with the previous state of the changed nodes and instances. It is
//! used for incremental transfers.
//!
//! **Invariant**: a serial denotes the same zone content on all servers, because both depend only
//! on the Raft log.
//!
//! **Invariant**: the journal ends at the current serial and has no gaps. Snapshots do not include
//! it.

mod revision;
mod settings;

use std::sync::Arc;

use imbl::Vector;

use self::revision::PreviousState;
pub use self::revision::Revision;
pub use self::settings::Settings;
use super::catalog::{Catalog, DirtySet};
use super::change::ApplyContext;
use super::stored::{Decoder, Encoder, Stored, StoredError, record};
use super::table::{Table, Value};
use herald_types::{NameRules, Timestamp, Visibility};

/// The number that identifies this table among the tables, and its operation in the Raft log.
pub const KIND: u16 = 25;
/// Maximum age of a command in the journal, in milliseconds.
const MAX_JOURNAL_AGE_MILLIS: u64 = 10 * 60 * 1_000;
/// Maximum number of nodes and instances in the journal.
const MAX_JOURNALED_STATES: usize = 65_536;

/// The name of the only row of [`Versions`].
const SINGLE_ROW: &str = "";

/// A table with a single row, whose name is empty.
pub type Versions = Table<KIND, Version>;

/// The published zone.
#[derive(Clone, Debug, Default)]
pub struct Zone {
    pub(super) version: Versions,
    /// The timestamp and changes of each command that led to the current serial, oldest first.
    journal: Vector<(Timestamp, Arc<[PreviousState]>)>,
    /// The total number of nodes and instances in all journal entries.
    journaled_states: usize,
}

/// The zone's serial, and the settings that its records are built with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The serial of the SOA record.
    pub serial: Serial,
    /// The leader's settings.
    pub settings: Arc<Settings>,
}

/// A serial number, which wraps around (RFC 1982).
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub struct Serial(pub u32);

impl Serial {
    /// Returns the next serial.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.wrapping_add(1))
    }

    /// Returns whether this serial is ahead of `other` by less than half the range (RFC 1982 §3.2).
    pub fn is_after(self, other: Self) -> bool {
        self.0.wrapping_sub(other.0).cast_signed() > 0
    }

    /// Returns the later of two serials.
    #[must_use]
    pub fn later(self, other: Self) -> Self {
        if other.is_after(self) { other } else { self }
    }
}

impl Zone {
    /// Returns the serial and settings, or `None` until a leader has published the zone.
    pub fn version(&self) -> Option<&Version> {
        self.version.get(SINGLE_ROW).map(|row| &row.value)
    }

    /// Returns the changes since `serial`, or `None` if the journal does not reach back that far.
    pub fn since(&self, serial: Serial) -> Option<Revision> {
        // Each journal entry corresponds to one serial. If `serial` is ahead of the current one,
        // the subtraction wraps and the count exceeds the journal's length.
        let current = self.version()?.serial;
        let serials_behind = usize::try_from(current.0.wrapping_sub(serial.0)).ok()?;
        let first_position = self.journal.len().checked_sub(serials_behind)?;

        let commands = self.journal.skip(first_position);
        let previous_states = commands.iter().flat_map(|(_, states)| states.iter());
        Some(Revision::from_journal(previous_states))
    }

    /// Resets the zone to `version`. If the serial of `version` is not later than the current one,
    /// the current serial is incremented instead.
    ///
    /// Clears the journal to force a full transfer, because a secondary's serial may stand for
    /// different zone content, as after a restore from a snapshot.
    pub(super) fn publish(&mut self, mut version: Version, ctx: &mut ApplyContext<'_>) {
        // The serial must advance, or secondaries would not transfer the zone.
        if let Some(current) = self.version() {
            version.serial = current.serial.next().later(version.serial);
        }
        self.version.put(SINGLE_ROW, version, ctx);
        self.journal = Vector::new();
        self.journaled_states = 0;
    }

    /// Makes this restored zone continue `previous`, the zone that the restore replaces. It takes
    /// the settings of `previous`, and a serial that is later than the serials of both zones.
    pub(super) fn resume_after(&mut self, previous: &Self, ctx: &mut ApplyContext<'_>) {
        if let Some(mut version) = previous.version().cloned() {
            version.serial = version.serial.next();
            self.publish(version, ctx);
        }
    }

    /// Increments the serial if any of the dirty entries (the nodes and instances that the command
    /// touched) differs between the zones of `old` and `new`.
    pub(super) fn revise(
        &mut self,
        old: &Catalog,
        new: &Catalog,
        dirty: &DirtySet,
        time: Timestamp,
        ctx: &mut ApplyContext<'_>,
    ) {
        let Some(mut version) = self.version().cloned() else {
            return;
        };
        let changed = PreviousState::diff(old, new, dirty, &version.settings);
        // Dirty entries often leave the records unchanged, and secondaries need no transfer then.
        if changed.is_empty() {
            return;
        }

        version.serial = version.serial.next();
        self.version.put(SINGLE_ROW, version, ctx);
        self.journaled_states += changed.len();
        self.journal.push_back((time, changed.into()));
        self.trim_journal(time);
    }

    /// Drops the oldest commands until the journal is within its limits of size and age.
    ///
    /// `now` is the timestamp of the latest command, since applying a command must be deterministic
    /// and so must not read a clock.
    fn trim_journal(&mut self, now: Timestamp) {
        while let Some((oldest_time, oldest)) = self.journal.front() {
            let age_millis = now.0.saturating_sub(oldest_time.0);
            if self.journaled_states <= MAX_JOURNALED_STATES && age_millis <= MAX_JOURNAL_AGE_MILLIS
            {
                break;
            }
            self.journaled_states -= oldest.len();
            self.journal.pop_front();
        }
    }
}

impl Value for Version {}

impl Stored for Version {
    fn encode(&self, out: &mut Encoder) {
        self.serial.0.encode(out);
        self.settings.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        Ok(Self {
            serial: Serial(Stored::decode(from)?),
            settings: Arc::new(Stored::decode(from)?),
        })
    }
}
record!(Visibility, "bytes after the visible names of a zone" {
    services: required,
    nodes: required,
});
record!(NameRules<bool>, "bytes after the rules for names" {
    exact: required,
    prefixes: required,
});

#[cfg(test)]
mod tests;
