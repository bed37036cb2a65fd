//! Checks that the reads and writes of one key are linearizable.
//!
//! Every write has a value of its own, and a key's `ModifyIndex` says in which order the writes took
//! effect. So no search for an order is needed: it is enough to check that this order is consistent
//! with real time. That finds a violation at the moment at which it happens.

use std::collections::BTreeMap;

use crate::report::{Property, Violation};

/// One state of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    /// The key's `ModifyIndex`, or 0 before the first write.
    pub(crate) index: u64,
    /// The number of the write, or 0 before the first write.
    pub(crate) value: u64,
}

impl Version {
    /// The state of a key that does not exist.
    pub(crate) const MISSING: Self = Self { index: 0, value: 0 };
}

/// What was known when an operation started: the lowest index that the key could have had.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Floor(u64);

/// The operations on one key.
#[derive(Debug, Default)]
pub(crate) struct Register {
    /// The key's index is at least this, by the operations that have completed.
    floor: u64,
    /// The writes that have started. The value of each is its position plus one.
    writes: Vec<Write>,
    /// The value at each index that has been observed.
    values: BTreeMap<u64, u64>,
}

#[derive(Debug)]
struct Write {
    floor: Floor,
    /// For a check-and-set, the index that it requires.
    expected: Option<u64>,
    is_rejected: bool,
    /// The index at which it took effect, once that is known.
    index: Option<u64>,
}

impl Register {
    /// Returns the highest index that has been observed.
    pub(crate) fn latest_index(&self) -> u64 {
        self.values.keys().next_back().copied().unwrap_or(0)
    }

    /// Records the start of a read.
    pub(crate) fn begin_read(&self) -> Floor {
        Floor(self.floor)
    }

    /// Records the result of a read that must be linearizable.
    pub(crate) fn end_read(&mut self, floor: Floor, version: Version) -> Result<(), Violation> {
        if version.index < floor.0 {
            return Err(violation(format!(
                "a read returned index {}, although the key had reached {} before it started",
                version.index, floor.0
            )));
        }
        self.observe(version)
    }

    /// Records the start of a write, and returns the value to write. With `expected`, the write is
    /// a check-and-set.
    pub(crate) fn begin_write(&mut self, expected: Option<u64>) -> u64 {
        let floor = Floor(self.floor);
        self.writes.push(Write { floor, expected, is_rejected: false, index: None });
        self.writes.len() as u64
    }

    /// Records that a write has been acknowledged, at `index` if the response tells it.
    pub(crate) fn end_write(&mut self, value: u64, index: Option<u64>) -> Result<(), Violation> {
        let write = self.write(value)?;
        let Floor(floor) = write.floor;
        if let Some(expected) = write.expected
            && expected < floor
        {
            return Err(violation(format!(
                "a check-and-set of index {expected} succeeded after the key had reached {floor}"
            )));
        }
        self.floor = self.floor.max(floor + 1);
        match index {
            Some(index) => self.observe(Version { index, value }),
            None => Ok(()),
        }
    }

    /// Records that a check-and-set has been rejected.
    pub(crate) fn reject_write(&mut self, value: u64) -> Result<(), Violation> {
        let write = self.write(value)?;
        write.is_rejected = true;
        match write.index {
            Some(index) => Err(rejected_but_applied(value, index)),
            None => Ok(()),
        }
    }

    /// Records a version that any read has returned, even a stale one. It was committed, so all
    /// operations that start later must take it into account.
    pub(crate) fn observe(&mut self, version: Version) -> Result<(), Violation> {
        if version == Version::MISSING {
            return Ok(());
        }
        let Version { index, value } = version;
        let other = *self.values.entry(index).or_insert(value);
        if other != value {
            return Err(violation(format!("writes {other} and {value} both have index {index}")));
        }

        let write = self.write(value)?;
        if write.is_rejected {
            return Err(rejected_but_applied(value, index));
        }
        let first = *write.index.get_or_insert(index);
        if first != index {
            return Err(violation(format!("write {value} took effect at {first} and at {index}")));
        }
        let Floor(floor) = write.floor;
        if index <= floor {
            return Err(violation(format!(
                "write {value} has index {index}, but started after the key had reached {floor}"
            )));
        }
        self.floor = self.floor.max(index);
        self.check_predecessors(index)
    }

    /// Checks that no version lies between a check-and-set and the index that it required. Only the
    /// new version at `index` and its successor can be affected.
    fn check_predecessors(&self, index: u64) -> Result<(), Violation> {
        for (index, value) in self.values.range(index..).take(2) {
            let position = usize::try_from(*value - 1).expect("it is a position");
            if let Some(expected) = self.writes[position].expected
                && let Some((previous, _)) = self.values.range(..index).next_back()
                && *previous != expected
            {
                return Err(violation(format!(
                    "a check-and-set of index {expected} took effect at {index}, after {previous}"
                )));
            }
        }
        Ok(())
    }

    fn write(&mut self, value: u64) -> Result<&mut Write, Violation> {
        let position = usize::try_from(value).ok().and_then(|value| value.checked_sub(1));
        let write = position.and_then(|position| self.writes.get_mut(position));
        write.ok_or_else(|| violation(format!("the value {value} was never written")))
    }
}

fn rejected_but_applied(value: u64, index: u64) -> Violation {
    violation(format!("write {value} was rejected, but took effect at index {index}"))
}

fn violation(details: String) -> Violation {
    Property::Linearizable.violated(details)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a key whose first write has been acknowledged at index 10.
    fn written() -> Register {
        let mut register = Register::default();
        let value = register.begin_write(None);
        register.end_write(value, Some(10)).unwrap();
        register
    }

    const FIRST: Version = Version { index: 10, value: 1 };

    #[test]
    fn read_that_overlaps_a_write_may_return_either_version() {
        let mut register = written();
        let early = register.begin_read();
        let late = register.begin_read();
        let value = register.begin_write(Some(10));

        register.end_read(early, Version { index: 11, value }).unwrap();
        register.end_write(value, None).unwrap();
        register.end_read(late, FIRST).unwrap();
    }

    #[test]
    fn read_must_see_an_acknowledged_write() {
        for index in [Some(11), None] {
            let mut register = written();
            let value = register.begin_write(None);
            register.end_write(value, index).unwrap();

            let floor = register.begin_read();
            register.end_read(floor, FIRST).unwrap_err();
            register.end_read(floor, Version::MISSING).unwrap_err();
        }
    }

    #[test]
    fn read_must_see_what_an_earlier_read_has_seen() {
        let mut register = written();
        let value = register.begin_write(None);
        register.observe(Version { index: 11, value }).unwrap();

        register.end_read(register.begin_read(), FIRST).unwrap_err();
    }

    #[test]
    fn impossible_versions_are_violations() {
        let never_written = Version { index: 11, value: 3 };
        let applied_twice = Version { index: 11, value: 1 };
        let at_a_taken_index = Version { index: 10, value: 2 };
        let before_an_earlier_write = Version { index: 9, value: 2 };
        for version in [never_written, applied_twice, at_a_taken_index, before_an_earlier_write] {
            let mut register = written();
            register.begin_write(None);
            assert!(register.observe(version).is_err(), "{version:?}");
        }
    }

    #[test]
    fn rejected_write_must_not_take_effect() {
        let mut register = written();
        let seen_later = register.begin_write(Some(10));
        register.reject_write(seen_later).unwrap();
        register.observe(Version { index: 11, value: seen_later }).unwrap_err();

        let mut register = written();
        let seen_before = register.begin_write(Some(10));
        register.observe(Version { index: 11, value: seen_before }).unwrap();
        register.reject_write(seen_before).unwrap_err();
    }

    #[test]
    fn only_one_check_and_set_of_an_index_succeeds() {
        for [first_index, second_index] in [[11, 12], [12, 11]] {
            let mut register = written();
            let first = register.begin_write(Some(10));
            let second = register.begin_write(Some(10));

            register.end_write(first, Some(first_index)).unwrap();
            register.end_write(second, Some(second_index)).unwrap_err();
        }
    }

    #[test]
    fn check_and_set_of_an_outdated_index_must_fail() {
        let mut register = written();
        let value = register.begin_write(Some(0));
        register.end_write(value, None).unwrap_err();
    }
}
