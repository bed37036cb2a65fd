//! A table with one value for each name. It brings indexes, wake-ups and its section of a snapshot.
//!
//! A removed name leaves no tombstone. The table keeps only the index of its last removal, which then
//! counts for every missing name and every prefix. So no index goes back, and memory stays bounded.
//! A removal still wakes only the long polls of that name and of its prefixes.

use std::io;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use smart_default::SmartDefault;

use super::change::{At, Names};
use super::stored::{Decoder, Record, Stored, StoredError};
use crate::types::Index;

/// Values by name. `NUMBER` names the table in scopes and snapshots, and is never used twice.
#[derive(Clone, Debug, SmartDefault)]
pub struct Table<const NUMBER: u16, V> {
    pub(super) rows: OrdMap<Arc<str>, Arc<Row<V>>>,
    /// Index of the last change.
    pub(super) changed: Index,
    /// Index of the last removal.
    pub(super) removed: Index,
}

/// A value of a [`Table`].
#[derive(Clone, Debug)]
pub struct Row<V> {
    /// The value.
    pub value: V,
    /// Index that last changed it.
    pub modify_index: Index,
}

impl<const NUMBER: u16, V> Table<NUMBER, V> {
    /// Names one row, for a long poll.
    pub fn one(name: &str) -> Names {
        Names {
            table: NUMBER,
            text: Bytes::copy_from_slice(name.as_bytes()),
            is_prefix: false,
        }
    }

    /// Names all rows with a prefix, for a long poll.
    pub fn below(prefix: &str) -> Names {
        Names {
            is_prefix: true,
            ..Self::one(prefix)
        }
    }

    /// Finds a row.
    pub fn get(&self, name: &str) -> Option<&Row<V>> {
        self.rows.get(name).map(AsRef::as_ref)
    }

    /// Lists the rows whose names begin with `prefix`, in order.
    pub fn list<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a Row<V>)> {
        let rows = self.rows.range::<_, str>((Included(prefix), Unbounded));
        rows.map(|(name, row)| (&**name, &**row))
            .take_while(move |(name, _)| name.starts_with(prefix))
    }

    /// Adds or replaces a row.
    pub(super) fn put(&mut self, name: &str, value: V, at: &mut At<'_>) {
        self.restore(name, value, at.index);
        self.note(name, at);
    }

    /// Removes a row, if it is there.
    pub(super) fn remove(&mut self, name: &str, at: &mut At<'_>) {
        if self.rows.remove(name).is_some() {
            self.removed = at.index;
            self.note(name, at);
        }
    }

    /// Adds a row of a snapshot.
    pub(super) fn restore(&mut self, name: &str, value: V, modify_index: Index) {
        let row = Row {
            value,
            modify_index,
        };
        self.rows.insert(name.into(), Arc::new(row));
    }

    fn note(&mut self, name: &str, at: &mut At<'_>) {
        self.changed = at.index;
        at.changed.push(Self::one(name));
    }
}

/// Takes one entry of a snapshot, as a function that writes its fields.
pub(super) type EntrySink<'a> = dyn FnMut(&dyn Fn(&mut Record<'_>)) -> io::Result<()> + 'a;

/// A [`Table`] with any number and value.
pub(super) trait AnyTable {
    fn number(&self) -> u16;

    /// Gives the last index that changed `names`; 0 if they are those of another table.
    fn index_of(&self, names: &Names) -> Index;

    /// Writes the entries of its section. An unused table has none, so older releases read the snapshot.
    fn save(&self, out: &mut EntrySink<'_>) -> io::Result<()>;

    /// Reads the next entry of its section.
    fn load(&mut self, entry: &mut Decoder<'_>) -> Result<(), StoredError>;
}

impl<const NUMBER: u16, V: Stored> AnyTable for Table<NUMBER, V> {
    fn number(&self) -> u16 {
        NUMBER
    }

    fn index_of(&self, names: &Names) -> Index {
        match str::from_utf8(&names.text)
            .ok()
            .filter(|_| names.table == NUMBER)
        {
            None => Index::ZERO,
            Some("") if names.is_prefix => self.changed,
            Some(prefix) if names.is_prefix => self
                .list(prefix)
                .map(|(_, row)| row.modify_index)
                .fold(self.removed, Index::max),
            Some(name) => self.get(name).map_or(self.removed, |row| row.modify_index),
        }
    }

    fn save(&self, out: &mut EntrySink<'_>) -> io::Result<()> {
        if self.changed != Index::ZERO {
            out(&|fields| fields.required(&(self.changed, self.removed)))?;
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
            if self.changed == Index::ZERO {
                (self.changed, self.removed) = fields.required()?;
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
    use crate::store::stored::Encoder;

    type Numbers = Table<16, u64>;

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
        changed.into_iter().flat_map(Names::enclosing).collect()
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
