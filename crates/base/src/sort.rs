//! Stable sorting for code that is not hot.
//!
//! The standard library compiles its sort, 5 kB, once for each call site. These methods share one
//! copy, at the price of an allocation and an indirect call for each comparison.

use std::cmp::Ordering;

/// The sorting methods of a slice.
pub trait OrderSlice<T> {
    /// Like [`slice::sort_by`].
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_key`].
    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|left, right| key(left).cmp(&key(right)));
    }

    /// Like [`slice::sort`].
    fn order(&mut self)
    where
        T: Ord,
    {
        self.order_by(T::cmp);
    }
}

impl<T> OrderSlice<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = sorting_swaps(self.len(), &mut |left, right| {
            compare(&self[left], &self[right])
        });
        for (position, other) in swaps.into_iter().enumerate() {
            self.swap(position, other);
        }
    }
}

/// The sorting methods of an iterator.
pub trait OrderIterator: Iterator + Sized {
    /// Returns the items in the order of their keys.
    fn ordered_by_key<K: Ord>(
        self,
        key: impl FnMut(&Self::Item) -> K,
    ) -> std::vec::IntoIter<Self::Item> {
        let mut items: Vec<_> = self.collect();
        items.order_by_key(key);
        items.into_iter()
    }

    /// Returns the items in order.
    fn ordered(self) -> std::vec::IntoIter<Self::Item>
    where
        Self::Item: Ord,
    {
        let mut items: Vec<_> = self.collect();
        items.order();
        items.into_iter()
    }

    /// Like [`Iterator::collect`] into a `BTreeMap`, which would compile another sort for each call site.
    /// Of equal keys, the first key and the last value stay.
    fn collect_map<M: Default + Extend<Self::Item>>(self) -> M {
        let mut map = M::default();
        map.extend(self);
        map
    }
}

impl<I: Iterator> OrderIterator for I {}

/// Returns the position with which each position, in turn, must be swapped to sort `length` items.
#[inline(never)]
fn sorting_swaps(length: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut sources: Vec<_> = (0..length).collect();
    sources.sort_by(|left, right| compare(*left, *right));
    for position in 0..length {
        // An item from an earlier position has been swapped away; follow it to where it is now.
        while sources[position] < position {
            sources[position] = sources[sources[position]];
        }
    }
    sources
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_equals_that_of_the_stable_sort() {
        for length in 0..200 {
            let mut items: Vec<_> = (0..length)
                .map(|it| ((it * it + length) * 7_919 % 23, it))
                .collect();
            let actual: Vec<_> = items.iter().copied().ordered_by_key(|it| it.0).collect();
            items.sort_by_key(|it| it.0);
            assert_eq!(actual, items);
        }
    }
}
