//! A generic table with one value per name. It provides the indexes for blocking queries, the
//! wake-ups of these queries, and a snapshot section. The index of a name or prefix is the last
//! Raft index that changed it.
//!
//! Recent removals are recorded by name, as tombstones. When old tombstones are pruned, only the
//! highest of their indexes is retained, and it becomes the minimum index of every missing name and
//! every prefix. Indexes therefore never go backwards, and memory stays bounded. A removal wakes
//! only the blocking queries on that name and its prefixes.

use std::io;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use imbl::OrdMap;
use smart_default::SmartDefault;

use herald_types::Index;

use super::change::{ApplyContext, NameScope};
use super::stored::{Decoder, Encoder, Record, Stored, StoredError};

/// Bytes of memory that a row uses besides its name and its value's [`Value::heap_bytes`].
const ROW_OVERHEAD_BYTES: u64 = 192;

/// Values by name. `NUMBER` identifies the table in snapshots and in scopes (the names that a
/// blocking query watches), and is never reused. `MAX_TOMBSTONES` is the number of removals that
/// the table remembers by name.
#[derive(Clone, derive_more::Debug, SmartDefault)]
pub struct Table<const NUMBER: u16, V, const MAX_TOMBSTONES: usize = 0> {
    rows: OrdMap<Arc<str>, Arc<Row<V>>>,
    tombstones: OrdMap<Arc<str>, Index>,
    /// Index of the last change.
    pub(super) last_change: Index,
    /// The name that was changed last. It only lets `index_of` skip a scan, so snapshots do not
    /// store it.
    #[debug(skip)]
    last_changed_name: Option<Arc<str>>,
    /// Index of the last removal that has no tombstone.
    pub(super) last_pruned: Index,
    /// The estimated memory of the rows.
    bytes: u64,
}

/// A row of a [`Table`].
#[derive(Clone, Debug, Default)]
pub struct Row<V> {
    /// The value.
    pub value: V,
    /// The index that last changed the value.
    pub modify_index: Index,
}

/// The value of a row that also has a create index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Created<T> {
    /// What was last written.
    pub content: T,
    /// The index of the first write. Updates do not change it.
    pub create_index: Index,
}

/// A type that a [`Table`] can hold.
pub trait Value {
    /// Returns the bytes that the value's strings and lists occupy on the heap.
    fn heap_bytes(&self) -> usize {
        0
    }
}

impl Value for () {}
impl Value for Duration {}

impl<T: Value> Value for Created<T> {
    fn heap_bytes(&self) -> usize {
        self.content.heap_bytes()
    }
}

/// The two values follow each other, without the framing of a record.
impl<T: Stored> Stored for Created<T> {
    fn encode(&self, out: &mut Encoder) {
        self.content.encode(out);
        self.create_index.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        Ok(Self { content: T::decode(from)?, create_index: Index::decode(from)? })
    }
}

/// Estimates the memory of a row from the size of its name and value. The estimate is the same on
/// all servers.
pub(super) fn row_bytes(bytes: usize) -> u64 {
    ROW_OVERHEAD_BYTES + bytes as u64
}

impl<const NUMBER: u16, V: Value, const MAX_TOMBSTONES: usize> Table<NUMBER, V, MAX_TOMBSTONES> {
    /// Returns the scope of one row, for a blocking query.
    pub fn name_scope(name: &str) -> NameScope {
        NameScope { table: NUMBER, name: Bytes::copy_from_slice(name.as_bytes()), is_prefix: false }
    }

    /// Returns the scope of all rows with a prefix, for a blocking query.
    pub fn prefix_scope(prefix: &str) -> NameScope {
        NameScope { is_prefix: true, ..Self::name_scope(prefix) }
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

    /// Estimates the memory of the rows, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds or replaces a row.
    pub(super) fn put(&mut self, name: &str, value: V, ctx: &mut ApplyContext<'_>) {
        // The new row's index supersedes its tombstone. Check first, because `remove` copies tree
        // nodes even if the key is absent.
        if self.tombstones.contains_key(name) {
            self.tombstones.remove(name);
        }
        let name = Arc::from(name);
        self.restore(Arc::clone(&name), value, ctx.index);
        self.record_change(name, ctx);
    }

    /// Removes a row, if it is there.
    pub(super) fn remove(&mut self, name: &str, ctx: &mut ApplyContext<'_>) {
        let Some((name, row)) = self.rows.remove_with_key(name) else {
            return;
        };
        self.bytes -= row_bytes(name.len() + row.value.heap_bytes());
        self.record_change(Arc::clone(&name), ctx);
        self.tombstones.insert(name, ctx.index);
        if self.tombstones.len() > MAX_TOMBSTONES {
            self.prune_tombstones();
        }
    }

    /// Inserts a row without recording a change, as when loading a snapshot.
    pub(super) fn restore(&mut self, name: impl Into<Arc<str>>, value: V, modify_index: Index) {
        let name = name.into();
        let name_bytes = name.len();
        self.bytes += row_bytes(name_bytes + value.heap_bytes());
        let row = Row { value, modify_index };
        if let Some(old) = self.rows.insert(name, Arc::new(row)) {
            self.bytes -= row_bytes(name_bytes + old.value.heap_bytes());
        }
    }

    /// Changes a row, if it is there, without recording a change.
    pub(super) fn amend(&mut self, name: &str, change: impl FnOnce(&mut V))
    where
        V: Clone,
    {
        if let Some(mut row) = self.get(name).cloned() {
            change(&mut row.value);
            self.restore(name, row.value, row.modify_index);
        }
    }

    /// Replaces the index of each row with what `index_of` returns, without recording a change.
    pub(super) fn reindex(&mut self, index_of: impl Fn(&str, &Row<V>) -> Index)
    where
        V: Clone,
    {
        let mut changed = Vec::new();
        for (name, row) in &self.rows {
            let index = index_of(name, row);
            if index != row.modify_index {
                changed.push((Arc::clone(name), index));
            }
        }

        // `get_mut` copies shared tree nodes, so call it only for the rows that change.
        for (name, index) in changed {
            if let Some(row) = self.rows.get_mut(&name) {
                Arc::make_mut(row).modify_index = index;
            }
        }
    }

    /// Returns the row that `names` selects, if that is a single row of this table.
    pub(super) fn row_of(&self, names: &NameScope) -> Option<&Row<V>> {
        if names.table != NUMBER || names.is_prefix {
            return None;
        }
        self.get(str::from_utf8(&names.name).ok()?)
    }

    /// Drops the older half of the tombstones. Pruning is done in bulk because each pass may raise
    /// the index of all missing names and prefixes.
    fn prune_tombstones(&mut self) {
        let mut indexes: Vec<_> = self.tombstones.values().copied().collect();
        // The median removal index becomes the floor for every name without a tombstone.
        let (_, median, _) = indexes.select_nth_unstable(MAX_TOMBSTONES / 2);
        self.last_pruned = *median;

        let all = std::mem::take(&mut self.tombstones).into_iter();
        self.tombstones = all.filter(|(_, index)| *index > self.last_pruned).collect();
    }

    fn record_change(&mut self, name: Arc<str>, ctx: &mut ApplyContext<'_>) {
        ctx.changed.push(Self::name_scope(&name));
        self.last_change = ctx.index;
        self.last_changed_name = Some(name);
    }
}

/// Iterates over the entries with a prefix. Both bounds are found first, so the scan need not
/// compare names.
fn range<'a, V>(
    map: &'a OrdMap<Arc<str>, V>,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, &'a V)> {
    let end = prefix_end(prefix);
    let upper_bound = match &end {
        Some(end) => Excluded(end.as_str()),
        None => Unbounded,
    };
    let rows = map.range::<_, str>((Included(prefix), upper_bound));
    rows.map(|(name, value)| (&**name, value))
}

/// Returns the first string that sorts after all strings with `prefix`, if there is one.
fn prefix_end(prefix: &str) -> Option<String> {
    // `char::MAX` has no successor, so strip it from the end and increment the last remaining
    // character.
    let mut end = prefix.trim_end_matches(char::MAX).to_owned();
    let last_char = end.pop()?;
    // A range of `char` skips the surrogate gap, which adding 1 would not.
    let successor = (last_char..=char::MAX).nth(1)?;
    end.push(successor);
    Some(end)
}

/// Receives one snapshot entry, in the form of a function that writes its fields.
pub(super) type EntrySink<'a> = dyn FnMut(&dyn Fn(&mut Record<'_>)) -> io::Result<()> + 'a;

/// A type-erased [`Table`].
pub(super) trait AnyTable {
    fn number(&self) -> u16;

    /// Returns the last index that changed `names`, or 0 if they belong to another table.
    fn index_of(&self, names: &NameScope) -> Index;

    /// Writes the table's snapshot entries. An unused table writes none, so that older releases can
    /// read the snapshot.
    fn save(&self, out: &mut EntrySink<'_>) -> io::Result<()>;

    /// Reads the next entry of the table's snapshot section.
    fn load(&mut self, entry: &mut Decoder<'_>) -> Result<(), StoredError>;
}

impl<const NUMBER: u16, V: Value + Stored, const MAX_TOMBSTONES: usize> AnyTable
    for Table<NUMBER, V, MAX_TOMBSTONES>
{
    fn number(&self) -> u16 {
        NUMBER
    }

    fn index_of(&self, names: &NameScope) -> Index {
        if names.table != NUMBER {
            return Index::ZERO;
        }
        let name = str::from_utf8(&names.name).unwrap_or_default();
        if !names.is_prefix {
            if let Some(row) = self.get(name) {
                return row.modify_index;
            }
            return self.tombstones.get(name).copied().unwrap_or(self.last_pruned);
        }

        // A prefix that covers the last change needs no scan. That is the usual case for a blocking
        // query that has just been woken. After a snapshot has been loaded, the last changed name
        // is unknown. It then counts as empty, so that only the empty prefix, which covers every
        // name, skips the scan.
        let last_changed_name = self.last_changed_name.as_deref().unwrap_or_default();
        if last_changed_name.starts_with(name) {
            return self.last_change;
        }

        // Removals count too, or deleting the newest row would move the index backwards.
        let removals = range(&self.tombstones, name).map(|(_, index)| *index);
        let changes = self.list(name).map(|(_, row)| row.modify_index);
        changes.chain(removals).fold(self.last_pruned, Index::max)
    }

    fn save(&self, out: &mut EntrySink<'_>) -> io::Result<()> {
        // The first entry holds the indexes and tombstones. A table that was never changed omits
        // it.
        if self.last_change != Index::ZERO {
            let tombstones: Vec<_> = self.tombstones.clone().into_iter().collect();
            out(&|fields| {
                fields.required(&self.last_change);
                fields.required(&self.last_pruned);
                fields.field(&tombstones);
            })?;
        }
        for (name, row) in &self.rows {
            out(&|fields| {
                fields.required(name);
                fields.required(&row.value);
                fields.required(&row.modify_index);
            })?;
        }
        Ok(())
    }

    fn load(&mut self, entry: &mut Decoder<'_>) -> Result<(), StoredError> {
        entry.record("bytes after the last field of a row", |fields| {
            // The first entry of a section holds the indexes and tombstones; the rest are rows.
            // `last_change` is 0 only until that entry has been read.
            if self.last_change == Index::ZERO {
                self.last_change = fields.required()?;
                self.last_pruned = fields.required()?;
                self.tombstones = fields.field::<Vec<(Arc<str>, Index)>>()?.into();
            } else {
                let name = fields.text()?;
                let value = fields.required()?;
                let modify_index = fields.required()?;
                self.restore(name, value, modify_index);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::PrefixShape;
    use crate::stored::Encoder;

    type Numbers = Table<16, u64>;

    /// Returns a table in which `a/1`, `a/2`, `b` and `a` were written at the indexes 1 to 4.
    fn filled() -> Numbers {
        let mut table = Numbers::default();
        let changed = &mut Vec::new();
        for (number, name) in (1..).zip(["a/1", "a/2", "b", "a"]) {
            let index = Index(number);
            table.put(name, number, &mut ApplyContext { index, changed });
        }
        table
    }

    /// Removes `name` at index 9, and returns the scopes that the removal wakes.
    fn remove(table: &mut Numbers, name: &str) -> Vec<NameScope> {
        let mut changed = Vec::new();
        table.remove(name, &mut ApplyContext { index: Index(9), changed: &mut changed });
        // The watched prefixes, as (table number, prefix length). `Numbers` is table 16. Neither
        // table 15 nor a prefix longer than the name may be woken.
        let shapes = [(15, 1), (16, 0), (16, 1), (16, 2), (16, 3), (16, 4)]
            .map(|(table, length)| PrefixShape { table, length });
        changed.iter().flat_map(|scope| scope.enclosing(&shapes)).collect()
    }

    #[test]
    fn names_and_prefixes_have_separate_indexes() {
        let names = [
            Numbers::name_scope("a/"),
            Numbers::name_scope("a/1"),
            Numbers::prefix_scope("a/"),
            Numbers::prefix_scope("b"),
            Numbers::prefix_scope(""),
            Table::<17, u64>::prefix_scope(""),
        ];
        // The first scope is a name that does not exist, and the last belongs to another table.
        assert_eq!(names.map(|names| filled().index_of(&names).0), [0, 1, 2, 3, 4, 0]);
    }

    #[test]
    fn removal_raises_index_and_wakes_only_name_and_prefixes() {
        let mut table = filled();
        assert_eq!(remove(&mut table, "none"), []);
        let mut expected = ["", "a", "a/", "a/2"].map(Numbers::prefix_scope).to_vec();
        expected.push(Numbers::name_scope("a/2"));
        assert_eq!(remove(&mut table, "a/2"), expected);
        assert!(expected.iter().all(|names| table.index_of(names) == Index(9)));
        assert_eq!(table.index_of(&Numbers::name_scope("a/1")), Index(1));
    }

    #[test]
    fn removal_does_not_raise_other_indexes_until_its_tombstone_is_pruned() {
        type WithTombstones = Table<16, u64, 4>;
        let mut table = WithTombstones::default();
        let changed = &mut Vec::new();
        let mut seen = Vec::new();
        for number in 1..=8 {
            let name = format!("a/{number}");
            let index = Index(number);
            table.put(&name, 0, &mut ApplyContext { index, changed });
            table.remove(&name, &mut ApplyContext { index, changed });
            assert_eq!(table.index_of(&WithTombstones::prefix_scope("a/")), index);
            seen.push(table.index_of(&WithTombstones::prefix_scope("b")).0);
        }
        // The limit of 4 tombstones is exceeded at the 5th and the 8th removal. Each pruning raises
        // the index of the unrelated prefix `b` to that of the newest pruned tombstone.
        assert_eq!(seen, [0, 0, 0, 0, 3, 3, 3, 6]);
        assert_eq!(table.index_of(&WithTombstones::name_scope("a/1")), Index(6));
        assert_eq!(table.tombstones.len(), 2);
        assert_eq!(table.bytes(), 0);
    }

    proptest::proptest! {
        // The alphabet includes the characters at which `prefix_end` has edge cases: the last
        // one-byte character, those around the surrogate gap, and `char::MAX`.
        #[test]
        fn list_returns_exactly_the_names_with_prefix(
            names in proptest::collection::btree_set("[ab\u{7f}\u{d7ff}\u{e000}\u{10ffff}]{1,4}", 0..200),
            prefix in "[ab\u{7f}\u{d7ff}\u{10ffff}]{0,3}",
        ) {
            let mut table = Numbers::default();
            for name in &names {
                table.restore(name.as_str(), 0, Index(1));
            }
            let expected = names.iter().filter(|name| name.starts_with(&prefix));
            assert!(table.list(&prefix).map(|(name, _)| name).eq(expected));
        }

        // A server that has loaded a snapshot must report the same indexes as one that has not.
        #[test]
        fn prefix_index_is_the_same_with_and_without_a_scan(
            changes in proptest::collection::vec(("[ab]{1,3}", proptest::bool::ANY), 0..40),
            prefix in "[ab]{0,3}",
        ) {
            type WithTombstones = Table<16, u64, 2>;
            let mut table = WithTombstones::default();
            let scope = WithTombstones::prefix_scope(&prefix);
            for (number, (name, is_put)) in (2..).zip(changes) {
                // Two consecutive changes share an index, as the steps of a transaction do.
                let ctx = &mut ApplyContext { index: Index(number / 2), changed: &mut Vec::new() };
                if is_put {
                    table.put(&name, 0, ctx);
                } else {
                    table.remove(&name, ctx);
                }
                let loaded = WithTombstones { last_changed_name: None, ..table.clone() };
                assert_eq!(table.index_of(&scope), loaded.index_of(&scope));
            }
        }
    }

    fn save(table: &Numbers) -> Vec<u8> {
        let mut out = Encoder::default();
        table
            .save(&mut |fill| {
                out.record(fill);
                Ok(())
            })
            .unwrap();
        out.into_bytes()
    }

    #[test]
    fn table_round_trips_and_unused_table_saves_nothing() {
        assert!(save(&Numbers::default()).is_empty());

        let mut table = filled();
        remove(&mut table, "b");
        let bytes = save(&table);

        let mut loaded = Numbers::default();
        let mut from = Decoder::new(&bytes, 0);
        while !from.is_empty() {
            loaded.load(&mut from).unwrap();
        }
        assert_eq!(format!("{loaded:?}"), format!("{table:?}"));
    }
}
