//! A generic table with one value per name. It provides query indexes, watcher wake-ups and a
//! snapshot section.
//!
//! Recent removals are recorded by name, as tombstones. Older ones are folded into a single index,
//! which applies to every missing name and every prefix. Indexes therefore never go backwards, and
//! memory stays bounded. A removal wakes only the blocking queries on that name and its prefixes.

use std::io;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use imbl::OrdMap;
use smart_default::SmartDefault;

use herald_types::Index;

use super::change::{At, Names};
use super::stored::{Decoder, Record, Stored, StoredError};

/// Bytes of memory that a row uses besides its name and its value's [`Value::heap_octets`].
const ROW_OCTETS: u64 = 192;

/// Values by name. `NUMBER` identifies the table in scopes and snapshots, and is never reused.
#[derive(Clone, Debug, SmartDefault)]
pub struct Table<const NUMBER: u16, V, const TOMBSTONES_MAX: usize = 0> {
    rows: OrdMap<Arc<str>, Arc<Row<V>>>,
    tombstones: OrdMap<Arc<str>, Index>,
    /// Index of the last change.
    pub(super) changed: Index,
    /// Index of the last removal that has no tombstone.
    pub(super) removed: Index,
    octets: u64,
}

/// A row of a [`Table`].
#[derive(Clone, Debug, Default)]
pub struct Row<V> {
    /// The value.
    pub value: V,
    /// Index that last changed it.
    pub modify_index: Index,
}

/// A type that a [`Table`] can hold.
pub trait Value {
    /// Returns the bytes that the value's strings and lists occupy on the heap.
    fn heap_octets(&self) -> usize {
        0
    }
}

impl Value for () {}
impl Value for Duration {}

/// Estimates the memory of a row from the size of its name and value. The estimate is the same on
/// all servers.
pub(super) fn row_octets(octets: usize) -> u64 {
    ROW_OCTETS + octets as u64
}

impl<const NUMBER: u16, V: Value, const TOMBSTONES_MAX: usize> Table<NUMBER, V, TOMBSTONES_MAX> {
    /// Returns the scope of one row, for a blocking query.
    pub fn one(name: &str) -> Names {
        Names {
            table: NUMBER,
            text: Bytes::copy_from_slice(name.as_bytes()),
            is_prefix: false,
        }
    }

    /// Returns the scope of all rows with a prefix, for a blocking query.
    pub fn below(prefix: &str) -> Names {
        Names {
            is_prefix: true,
            ..Self::one(prefix)
        }
    }

    /// Returns the row with the given name.
    pub fn get(&self, name: &str) -> Option<&Row<V>> {
        self.rows.get(name).map(AsRef::as_ref)
    }

    /// Iterates in order over the rows whose names start with `prefix`.
    pub fn list<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a Row<V>)> {
        range(&self.rows, prefix).map(|(name, row)| (name, &**row))
    }

    /// Returns the number of rows.
    pub fn count(&self) -> usize {
        self.rows.len()
    }

    /// Estimates the memory of the rows, in octets.
    pub fn octets(&self) -> u64 {
        self.octets
    }

    /// Adds or replaces a row.
    pub(super) fn put(&mut self, name: &str, value: V, at: &mut At<'_>) {
        // The new row's index supersedes its tombstone. Check first, because `remove` copies tree
        // nodes even on a miss.
        if self.tombstones.contains_key(name) {
            self.tombstones.remove(name);
        }
        self.restore(name, value, at.index);
        self.note(name, at);
    }

    /// Removes a row, if it is there.
    pub(super) fn remove(&mut self, name: &str, at: &mut At<'_>) {
        let Some((name, row)) = self.rows.remove_with_key(name) else {
            return;
        };
        self.octets -= row_octets(name.len() + row.value.heap_octets());
        self.note(&name, at);
        self.tombstones.insert(name, at.index);
        if self.tombstones.len() > TOMBSTONES_MAX {
            self.forget_older_half();
        }
    }

    /// Inserts a row without recording a change, as when loading a snapshot.
    pub(super) fn restore(&mut self, name: &str, value: V, modify_index: Index) {
        self.octets += row_octets(name.len() + value.heap_octets());
        let row = Row {
            value,
            modify_index,
        };
        if let Some(old) = self.rows.insert(name.into(), Arc::new(row)) {
            self.octets -= row_octets(name.len() + old.value.heap_octets());
        }
    }

    /// Drops the older half of the tombstones. Pruning is done in bulk because each pass may raise
    /// the index of all missing names and prefixes.
    fn forget_older_half(&mut self) {
        let mut indexes: Vec<_> = self.tombstones.values().copied().collect();
        self.removed = *indexes.select_nth_unstable(TOMBSTONES_MAX / 2).1;
        let all = std::mem::take(&mut self.tombstones).into_iter();
        self.tombstones = all.filter(|(_, index)| *index > self.removed).collect();
    }

    fn note(&mut self, name: &str, at: &mut At<'_>) {
        self.changed = at.index;
        at.changed.push(Self::one(name));
    }
}

/// Iterates over the entries with a prefix. Both bounds are found first, so the scan need not
/// compare names.
fn range<'a, V>(
    map: &'a OrdMap<Arc<str>, V>,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, &'a V)> {
    let end = successor(prefix);
    let end = end.as_deref().map_or(Unbounded, Excluded);
    let rows = map.range::<_, str>((Included(prefix), end));
    rows.map(|(name, value)| (&**name, value))
}

/// Returns the first string that sorts after all strings with `prefix`, if there is one.
fn successor(prefix: &str) -> Option<String> {
    let mut text = prefix.trim_end_matches(char::MAX).to_owned();
    let last = text.pop()?;
    text.extend((last..=char::MAX).nth(1));
    Some(text)
}

/// Receives one snapshot entry, in the form of a function that writes its fields.
pub(super) type EntrySink<'a> = dyn FnMut(&dyn Fn(&mut Record<'_>)) -> io::Result<()> + 'a;

/// A type-erased [`Table`].
pub(super) trait AnyTable {
    fn number(&self) -> u16;

    /// Returns the last index that changed `names`, or 0 if they belong to another table.
    fn index_of(&self, names: &Names) -> Index;

    /// Writes the table's snapshot entries. An unused table writes none, so that older releases can
    /// read the snapshot.
    fn save(&self, out: &mut EntrySink<'_>) -> io::Result<()>;

    /// Reads the next entry of the table's snapshot section.
    fn load(&mut self, entry: &mut Decoder<'_>) -> Result<(), StoredError>;
}

impl<const NUMBER: u16, V: Value + Stored, const TOMBSTONES_MAX: usize> AnyTable
    for Table<NUMBER, V, TOMBSTONES_MAX>
{
    fn number(&self) -> u16 {
        NUMBER
    }

    fn index_of(&self, names: &Names) -> Index {
        if names.table != NUMBER {
            return Index::ZERO;
        }
        let text = str::from_utf8(&names.text).unwrap_or_default();
        if !names.is_prefix {
            let removed = || self.tombstones.get(text).copied().unwrap_or(self.removed);
            return self.get(text).map_or_else(removed, |row| row.modify_index);
        }
        if text.is_empty() {
            return self.changed;
        }
        let removals = range(&self.tombstones, text).map(|(_, index)| *index);
        let changes = self.list(text).map(|(_, row)| row.modify_index);
        changes.chain(removals).fold(self.removed, Index::max)
    }

    fn save(&self, out: &mut EntrySink<'_>) -> io::Result<()> {
        if self.changed != Index::ZERO {
            let tombstones: Vec<_> = self.tombstones.clone().into_iter().collect();
            out(&|fields| {
                fields.required(&(self.changed, self.removed));
                fields.field(&tombstones);
            })?;
        }
        self.rows.iter().try_for_each(|(name, row)| {
            out(&|fields| {
                fields.required(name);
                fields.required(&row.value);
                fields.required(&row.modify_index);
            })
        })
    }

    fn load(&mut self, entry: &mut Decoder<'_>) -> Result<(), StoredError> {
        entry.record("octets after the last field of a row", |fields| {
            // The first entry of a section holds the indexes and tombstones; the rest are rows.
            if self.changed == Index::ZERO {
                (self.changed, self.removed) = fields.required()?;
                self.tombstones = fields.field::<Vec<(Arc<str>, Index)>>()?.into();
            } else {
                self.restore(fields.text()?, fields.required()?, fields.required()?);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::Encoder;

    type Numbers = Table<16, u64>;

    impl Value for u64 {}

    /// Puts `a/1`, `a/2`, `b` and `a` at the indexes 1 to 4.
    fn filled() -> Numbers {
        let (mut table, changed) = (Numbers::default(), &mut Vec::new());
        for (number, name) in (1..).zip(["a/1", "a/2", "b", "a"]) {
            let index = Index(number);
            table.put(name, number, &mut At { index, changed });
        }
        table
    }

    fn remove(table: &mut Numbers, name: &str) -> Vec<Names> {
        let mut changed = Vec::new();
        table.remove(
            name,
            &mut At {
                index: Index(9),
                changed: &mut changed,
            },
        );
        let shapes = [(15, 1), (16, 0), (16, 1), (16, 2), (16, 3), (16, 4)];
        changed
            .iter()
            .flat_map(|it| it.enclosing(&shapes))
            .collect()
    }

    #[test]
    fn a_name_and_a_prefix_have_their_own_indexes() {
        let names = [
            Numbers::one("a/"),
            Numbers::one("a/1"),
            Numbers::below("a/"),
            Numbers::below("b"),
            Numbers::below(""),
            Table::<17, u64>::below(""),
        ];
        assert_eq!(
            names.map(|names| filled().index_of(&names).0),
            [0, 1, 2, 3, 4, 0]
        );
    }

    #[test]
    fn a_removal_raises_the_index_and_wakes_the_name_and_its_prefixes_alone() {
        let mut table = filled();
        assert_eq!(remove(&mut table, "none"), []);
        let mut expected = ["", "a", "a/", "a/2"].map(Numbers::below).to_vec();
        expected.push(Numbers::one("a/2"));
        assert_eq!(remove(&mut table, "a/2"), expected);
        assert!(
            expected
                .iter()
                .all(|names| table.index_of(names) == Index(9))
        );
        assert_eq!(table.index_of(&Numbers::one("a/1")), Index(1));
    }

    #[test]
    fn a_removal_moves_no_other_index_until_its_tombstone_is_dropped() {
        type Remembering = Table<16, u64, 4>;
        let (mut table, changed) = (Remembering::default(), &mut Vec::new());
        let mut seen = Vec::new();
        for number in 1..=8 {
            let (name, index) = (format!("a/{number}"), Index(number));
            table.put(&name, 0, &mut At { index, changed });
            table.remove(&name, &mut At { index, changed });
            assert_eq!(table.index_of(&Remembering::below("a/")), index);
            seen.push(table.index_of(&Remembering::below("b")).0);
        }
        assert_eq!(seen, [0, 0, 0, 0, 3, 3, 3, 6]);
        assert_eq!(table.index_of(&Remembering::one("a/1")), Index(6));
        assert_eq!((table.tombstones.len(), table.octets()), (2, 0));
    }

    proptest::proptest! {
        #[test]
        fn a_list_has_exactly_the_names_with_its_prefix(
            names in proptest::collection::btree_set("[ab\u{7f}\u{d7ff}\u{e000}\u{10ffff}]{1,4}", 0..200),
            prefix in "[ab\u{7f}\u{d7ff}\u{10ffff}]{0,3}",
        ) {
            let mut table = Numbers::default();
            for name in &names {
                table.restore(name, 0, Index(1));
            }
            let expected = names.iter().filter(|name| name.starts_with(&prefix));
            assert!(table.list(&prefix).map(|(name, _)| name).eq(expected));
        }
    }

    #[test]
    fn a_table_comes_back_from_its_entries_and_an_unused_one_has_none() {
        let save = |table: &Numbers| {
            let mut out = Encoder::default();
            table
                .save(&mut |fill| {
                    out.record(fill);
                    Ok(())
                })
                .unwrap();
            out.into_octets()
        };
        assert!(save(&Numbers::default()).is_empty());
        let (mut table, mut loaded) = (filled(), Numbers::default());
        remove(&mut table, "b");
        let octets = save(&table);
        let mut from = Decoder::new(&octets, 0);
        while !from.is_empty() {
            loaded.load(&mut from).unwrap();
        }
        assert_eq!(format!("{loaded:?}"), format!("{table:?}"));
    }
}
