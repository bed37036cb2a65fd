//! Selects the instances of a DNS answer from the eligible ones, which are those that may appear in
//! answers. The selection is a uniform shuffle, drawn lazily without replacement, so that its cost
//! depends on the size of the answer and not on the size of the service.
//!
//! Duplicate records are drawn only once: drawing an instance removes all instances that would
//! produce the same record. The instances are sorted, so these duplicates are adjacent. They form a
//! *run*, which is removed as one interval.
//!
//! A position is an instance's place among all eligible instances. An index is its place among the
//! instances that one selection draws from.
//!
//! This file is long because the ways of drawing share one scratch space.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use herald_store::catalog::index::{Eligible, Family, InstanceView, Sequence, Target};

use crate::random::Random;

/// Maximum number of draws for which [`DrawMethod::Few`] is used.
const MAX_FEW_DRAWS: usize = 128;
/// Minimum number of draws for which [`DrawMethod::Listed`] is used.
const MIN_LISTED_DRAWS: usize = 8;
/// Maximum ratio of instances to draws for which [`DrawMethod::Listed`] is used.
const MAX_LISTED_RATIO: usize = 16;
/// Maximum number of ranges that a selection draws from: one per address family.
const MAX_SPANS: usize = 4;

/// Hash namespace of node names, which keeps them apart from equal host names.
const NODE_NAMES: u8 = 0;
/// Hash namespace of host names.
const HOST_NAMES: u8 = 1;
/// The initial state of a 128-bit FNV hash.
const FNV_OFFSET_BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
/// The multiplier of a 128-bit FNV hash.
const FNV_PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;

/// The kind of record that each instance produces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// A.
    V4,
    /// AAAA.
    V6,
    /// One address of either family.
    Any,
    /// SRV.
    Target,
    /// CNAME.
    Host,
}

impl RecordKind {
    /// Returns whether an instance can produce this kind of record.
    pub(crate) fn is_produced_by(self, instance: &InstanceView) -> bool {
        match self {
            Self::V4 => instance.v4.is_some(),
            Self::V6 => instance.v6.is_some(),
            Self::Any => instance.family() != Family::Host,
            Self::Target => true,
            Self::Host => instance.family() == Family::Host,
        }
    }
}

/// Ranges of positions among the eligible instances, ascending and non-overlapping.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spans {
    list: [Range<usize>; MAX_SPANS],
    total: usize,
}

impl Spans {
    /// Returns the ranges of the instances that can produce records of `kind`.
    pub(crate) fn for_kind(eligible: &Eligible, kind: RecordKind, only_passing: bool) -> Self {
        let mut spans = Self::default();
        let families: &[Family] = match kind {
            RecordKind::V4 => &[Family::V4, Family::Both],
            RecordKind::V6 => &[Family::Both, Family::V6],
            RecordKind::Any => &[Family::V4, Family::Both, Family::V6],
            RecordKind::Host => &[Family::Host],
            // Without `only_passing` every instance has an SRV record, so one range covers them
            // all.
            RecordKind::Target if !only_passing => {
                spans.add(0, 0..eligible.instances().len());
                return spans;
            }
            RecordKind::Target => &[Family::V4, Family::Both, Family::V6, Family::Host],
        };
        for (slot, family) in families.iter().enumerate() {
            // Within a family, passing instances directly precede those in warning state.
            // The second argument of `range` selects the instances in warning state.
            let passing = eligible.range(*family, false);
            let end = if only_passing { passing.end } else { eligible.range(*family, true).end };
            spans.add(slot, passing.start..end);
        }
        spans
    }

    fn add(&mut self, slot: usize, range: Range<usize>) {
        self.total += range.len();
        if let Some(entry) = self.list.get_mut(slot) {
            *entry = range;
        }
    }

    /// Returns the number of positions.
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    /// Iterates over all positions.
    pub(crate) fn positions(&self) -> impl Iterator<Item = usize> {
        self.list.iter().flat_map(Clone::clone)
    }

    /// Returns the position at `index`, counting through the ranges in order.
    fn position(&self, mut index: usize) -> Option<usize> {
        for range in &self.list {
            match index.checked_sub(range.len()) {
                None => return Some(range.start + index),
                Some(rest) => index = rest,
            }
        }
        None
    }
}

/// The identity of a record: equal records have equal keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Key {
    Address(IpAddr),
    Endpoint(IpAddr, u16),
    /// A target that is a name: the 128-bit hash of the name, and the port.
    HashedName(u128, u16),
}

/// Buffers that selections reuse, so that the steady state does not allocate.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    /// Start and length of drawn intervals, in ascending order.
    drawn: Vec<(usize, usize)>,
    /// Records drawn so far, if there may be duplicates.
    seen: Vec<Key>,
    /// Replaces `seen` when there are many draws.
    seen_many: HashSet<Key>,
    /// Indexes not drawn yet.
    undrawn: Vec<usize>,
    /// The entries of a shuffle that have moved from their original index.
    moved: HashMap<usize, usize>,
    /// The shuffled runs, each as its sort key and first index. A run is a range of adjacent
    /// instances that produce the same record.
    runs: Vec<(f64, usize)>,
    /// The positions to select from, if only some of those in the spans qualify.
    listed: Vec<usize>,
}

impl Scratch {
    /// Restricts the next selection to the positions in `spans` whose instance passes `filter`, and
    /// returns their number.
    pub(crate) fn list(
        &mut self,
        eligible: &Eligible,
        spans: &Spans,
        filter: impl Fn(&InstanceView) -> bool,
    ) -> usize {
        let instances = eligible.instances();
        self.listed.clear();
        let passes = |position: &usize| instances.get(*position).is_some_and(|view| filter(view));
        self.listed.extend(spans.positions().filter(passes));
        self.listed.len()
    }
}

/// Where a selection finds the positions to draw from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DrawFrom {
    /// All positions in its [`Spans`].
    Spans,
    /// The positions that [`Scratch::list`] has stored.
    List,
}

/// The algorithm used to draw the shuffle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DrawMethod {
    /// Few draws: pick an index among those not drawn, and map it past the drawn intervals.
    Few,
    /// About as many draws as instances, and no duplicates: draw from a list of all indexes.
    Listed,
    /// Many draws and no duplicates: a Fisher-Yates shuffle that stores only the moved entries.
    Many,
    /// Many draws with duplicates: shuffle the runs of equal records, weighted by their lengths.
    Runs,
    /// No shuffle: yield the listed positions in order.
    InOrder,
}

impl DrawMethod {
    /// Chooses the cheapest method for `draws` draws from `total` instances. All give the same
    /// distribution.
    #[inline]
    fn cheapest(draws: usize, total: usize, may_repeat: bool) -> Self {
        if !may_repeat && draws >= MIN_LISTED_DRAWS && total / MAX_LISTED_RATIO <= draws {
            Self::Listed
        } else if draws <= MAX_FEW_DRAWS {
            Self::Few
        } else if may_repeat {
            Self::Runs
        } else {
            Self::Many
        }
    }
}

/// A selection in progress. Yields eligible instances with their positions.
pub(crate) struct Selection<'v, 't> {
    instances: &'v Sequence<Arc<InstanceView>>,
    spans: Spans,
    draw_from: DrawFrom,
    kind: RecordKind,
    /// Whether two instances may produce the same record.
    may_repeat: bool,
    scratch: &'t mut Scratch,
    random: &'t mut Random,
    method: DrawMethod,
    /// The number of indexes to draw from.
    total: usize,
    /// The number of indexes that are not drawn yet or, for [`DrawMethod::Runs`], the number of
    /// runs.
    remaining: usize,
}

impl<'v, 't> Selection<'v, 't> {
    /// Starts a selection from `spans`, or from the positions listed in `scratch`. `capacity` is
    /// the number of records that the caller expects to take at most. It only affects the choice of
    /// algorithm.
    pub(crate) fn new(
        eligible: &'v Eligible,
        kind: RecordKind,
        spans: Spans,
        draw_from: DrawFrom,
        capacity: usize,
        scratch: &'t mut Scratch,
        random: &'t mut Random,
    ) -> Self {
        let total = match draw_from {
            DrawFrom::Spans => spans.total(),
            DrawFrom::List => scratch.listed.len(),
        };
        let may_repeat = total > 1 && eligible.duplicates() > 0;
        let method = DrawMethod::cheapest(capacity.min(total), total, may_repeat);

        scratch.drawn.clear();
        scratch.seen.clear();
        let mut selection = Self {
            instances: eligible.instances(),
            spans,
            draw_from,
            kind,
            may_repeat,
            scratch,
            random,
            method,
            total,
            remaining: total,
        };
        match method {
            DrawMethod::Few | DrawMethod::InOrder => {}
            DrawMethod::Listed => {
                selection.scratch.undrawn.clear();
                selection.scratch.undrawn.extend(0..total);
            }
            DrawMethod::Many => selection.scratch.moved.clear(),
            DrawMethod::Runs => selection.shuffle_runs(),
        }
        selection
    }

    /// Starts a selection that preserves the order of `positions`.
    #[cold]
    pub(crate) fn in_order(
        eligible: &'v Eligible,
        kind: RecordKind,
        positions: &[usize],
        scratch: &'t mut Scratch,
        random: &'t mut Random,
    ) -> Self {
        let instances = eligible.instances();
        let produces_record = |position: &usize| {
            instances.get(*position).is_some_and(|view| kind.is_produced_by(view))
        };
        scratch.listed = positions.iter().copied().filter(produces_record).collect();
        scratch.seen_many.clear();
        // With a capacity of 0, `new` chooses `DrawMethod::Few`, and so prepares no shuffle.
        Self {
            method: DrawMethod::InOrder,
            ..Self::new(eligible, kind, Spans::default(), DrawFrom::List, 0, scratch, random)
        }
    }

    /// Returns whether there is anything left to draw.
    pub(crate) fn has_remaining(&self) -> bool {
        self.remaining > 0
    }

    /// Maps a drawn index, which is below `total`, to a position among the eligible instances.
    fn position_of(&self, index: usize) -> Option<usize> {
        match self.draw_from {
            DrawFrom::Spans => self.spans.position(index),
            DrawFrom::List => self.scratch.listed.get(index).copied(),
        }
    }

    fn instance(&self, index: usize) -> Option<&'v InstanceView> {
        let position = self.position_of(index)?;
        self.instances.get(position).map(|view| &**view)
    }

    /// Draws the next index, or returns `None` if none is left.
    fn draw(&mut self) -> Option<usize> {
        if self.remaining == 0 {
            return None;
        }
        match self.method {
            DrawMethod::Few => self.draw_few(),
            DrawMethod::Listed => {
                // `undrawn` holds exactly `remaining` indexes.
                let chosen = self.random.below(self.remaining);
                self.remaining -= 1;
                Some(self.scratch.undrawn.swap_remove(chosen))
            }
            DrawMethod::Many => Some(self.draw_many()),
            DrawMethod::InOrder => {
                let index = self.total - self.remaining;
                self.remaining -= 1;
                Some(index)
            }
            DrawMethod::Runs => {
                self.remaining -= 1;
                let run = self.scratch.runs.get(self.remaining);
                run.map(|(_, start)| *start)
            }
        }
    }

    /// Draws an index by [`DrawMethod::Few`], and removes its whole run.
    fn draw_few(&mut self) -> Option<usize> {
        let mut index = self.random.below(self.remaining);
        let mut intervals_below = 0;
        // The random value is a rank among the undrawn indexes. Convert it to an index by skipping
        // each drawn interval that starts at or below it.
        for (start, length) in &self.scratch.drawn {
            if index < *start {
                break;
            }
            index += length;
            intervals_below += 1;
        }

        let run = if self.may_repeat { self.run(index)? } else { index..index + 1 };
        self.remaining -= run.len();
        // After the last draw the list is never read again.
        if self.remaining > 0 {
            self.scratch.drawn.insert(intervals_below, (run.start, run.len()));
        }
        Some(index)
    }

    /// Draws an index by [`DrawMethod::Many`].
    fn draw_many(&mut self) -> usize {
        let moved = &mut self.scratch.moved;
        let first = self.total - self.remaining;
        let chosen = first + self.random.below(self.remaining);
        // Swap the values at `first` and `chosen`, as a Fisher-Yates shuffle does, and return the
        // one that was at `chosen`. `moved` stands for the array: where it has no entry, the value
        // equals the index.
        let current = moved.remove(&first).unwrap_or(first);
        self.remaining -= 1;
        if chosen == first {
            return current;
        }
        moved.insert(chosen, current).unwrap_or(chosen)
    }

    /// Orders the runs as their first members would appear in a shuffle of all instances: a run
    /// twice as long comes first twice as often (Efraimidis and Spirakis, 2006).
    fn shuffle_runs(&mut self) {
        self.scratch.runs.clear();
        self.scratch.seen_many.clear();
        let mut start = 0;
        while start < self.total {
            let following = self.total - start - 1;
            let length = 1 + self.count_equal_neighbours(start, following, |step| start + step);
            let weight = f64::from(u32::try_from(length).unwrap_or(u32::MAX));
            let key = self.random.fraction().ln() / weight;
            self.scratch.runs.push((key, start));
            start += length;
        }

        // Runs are drawn from the end of the list, so the run with the greatest key is drawn first.
        self.scratch.runs.sort_unstable_by(|left, right| {
            left.0.partial_cmp(&right.0).unwrap_or(Ordering::Equal)
        });
        self.remaining = self.scratch.runs.len();
    }

    /// Returns the range around `index` whose instances produce the same record.
    fn run(&self, index: usize) -> Option<Range<usize>> {
        self.instance(index)?;
        let preceding = index;
        let following = self.total - index - 1;
        let before = self.count_equal_neighbours(index, preceding, |step| index - step);
        let after = self.count_equal_neighbours(index, following, |step| index + step);
        Some(index - before..index + after + 1)
    }

    /// Counts the neighbours of `index` that produce the same record, up to `limit`, by
    /// exponential and then binary search. `index_at` maps a distance to an index.
    fn count_equal_neighbours(
        &self,
        index: usize,
        limit: usize,
        index_at: impl Fn(usize) -> usize,
    ) -> usize {
        let Some(instance) = self.instance(index) else {
            return 0;
        };
        let is_equal_at = |step: usize| {
            let other = self.instance(index_at(step));
            other.is_some_and(|other| is_same_run(self.kind, instance, other))
        };

        // Most runs are short, so doubling finds a bound sooner than bisecting the whole range.
        let mut low = 0;
        let mut step = 1;
        while step <= limit && is_equal_at(step) {
            low = step;
            step *= 2;
        }

        // The neighbour at distance `low` is in the run, and the one at `high` is not.
        let mut high = step.min(limit + 1);
        while low + 1 < high {
            let middle = low.midpoint(high);
            if is_equal_at(middle) {
                low = middle;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns whether the record of `instance` has not been drawn yet, and remembers it as drawn.
    /// Removing runs is not enough: two duplicates are in different runs if one is passing and the
    /// other warning.
    fn is_new(&mut self, instance: &InstanceView) -> bool {
        let Some(key) = key(self.kind, instance) else {
            return true;
        };
        // For few draws, a linear search is cheaper than hashing.
        if self.method != DrawMethod::Few {
            return self.scratch.seen_many.insert(key);
        }
        let is_new = !self.scratch.seen.contains(&key);
        if is_new {
            self.scratch.seen.push(key);
        }
        is_new
    }
}

impl<'v> Iterator for Selection<'v, '_> {
    type Item = (usize, &'v InstanceView);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let index = self.draw()?;
            let position = self.position_of(index)?;
            let instance = self.instances.get(position)?;
            if !self.may_repeat || self.is_new(instance) {
                return Some((position, instance));
            }
        }
    }
}

/// Returns whether `instance`, `other` and all instances that are sorted between them produce the
/// same record.
fn is_same_run(kind: RecordKind, instance: &InstanceView, other: &InstanceView) -> bool {
    // A run ends where the family or health changes, because the instances are grouped by those.
    let same_group = instance.family() == other.family()
        && instance.warning == other.warning
        && instance.v4 == other.v4;
    if !same_group {
        return false;
    }
    match kind {
        RecordKind::V4 => true,
        RecordKind::V6 => instance.v6 == other.v6,
        RecordKind::Any | RecordKind::Host | RecordKind::Target => {
            instance.v6 == other.v6 && key(kind, instance) == key(kind, other)
        }
    }
}

/// Returns the identity of the record of `kind` that `instance` produces, if it produces one.
fn key(kind: RecordKind, instance: &InstanceView) -> Option<Key> {
    match kind {
        RecordKind::V4 => instance.v4.map(|ip| Key::Address(ip.into())),
        RecordKind::V6 => instance.v6.map(|ip| Key::Address(ip.into())),
        RecordKind::Any => instance.any().map(Key::Address),
        // A CNAME has no port.
        RecordKind::Host => instance.host().map(|host| Key::HashedName(hash(HOST_NAMES, host), 0)),
        RecordKind::Target => Some(match &instance.target {
            Target::V4(ip) => Key::Endpoint((*ip).into(), instance.port),
            Target::V6(ip) => Key::Endpoint((*ip).into(), instance.port),
            Target::Node => {
                let name = instance.node.name.as_str().as_bytes();
                Key::HashedName(hash(NODE_NAMES, name), instance.port)
            }
            Target::Host(host) => Key::HashedName(hash(HOST_NAMES, host), instance.port),
        }),
    }
}

/// A case-insensitive 128-bit FNV-1a hash.
fn hash(namespace: u8, name: &[u8]) -> u128 {
    let mut state = FNV_OFFSET_BASIS;
    for byte in [namespace].iter().chain(name) {
        state ^= u128::from(byte.to_ascii_lowercase());
        state = state.wrapping_mul(FNV_PRIME);
    }
    state
}

#[cfg(test)]
mod tests;
