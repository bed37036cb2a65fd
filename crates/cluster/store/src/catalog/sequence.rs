//! A persistent list: clones share all nodes, and a change copies only the path to the element.
//!
//! The list is a balanced tree with the elements in its leaves. Lookup, insertion and removal by
//! position are O(log n). The persistent vectors of existing crates split and rejoin for every
//! insertion in the middle, which is a hundred times slower.
//!
//! **Invariant**: all leaves have the same depth. No node has more than [`WIDTH`] entries, and only
//! the root has fewer than a quarter of that.

use std::fmt;
use std::iter::FusedIterator;
use std::ops::{Index, Range};
use std::sync::Arc;

use smart_default::SmartDefault;

/// Maximum number of elements in a leaf, and of children in a branch.
const WIDTH: usize = 32;
/// Minimum number of entries of a node other than the root.
const MIN_WIDTH: usize = WIDTH / 4;

/// A persistent list of `T`, which should be cheap to clone.
#[derive(Clone, SmartDefault)]
pub struct Sequence<T> {
    #[default(Node::Leaf(Arc::new([])))]
    root: Node<T>,
    length: usize,
}

#[derive(Clone)]
enum Node<T> {
    Leaf(Arc<[T]>),
    Branch(Arc<[Child<T>]>),
}

#[derive(Clone)]
struct Child<T> {
    /// The number of elements in this child and its preceding siblings.
    end: usize,
    node: Node<T>,
}

impl<T> Sequence<T> {
    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Returns whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Returns the element at `position`.
    pub fn get(&self, position: usize) -> Option<&T> {
        let (leaf, offset) = self.leaf_at(position);
        leaf.get(offset)
    }

    /// Iterates over the elements in order. Does not allocate.
    pub fn iter(&self) -> Iter<'_, T> {
        Iter { sequence: self, next: 0, leaf: [].iter() }
    }

    /// Returns the leaf that holds `position` and the offset within it. If out of range, the offset
    /// is past the leaf's end.
    fn leaf_at(&self, mut position: usize) -> (&[T], usize) {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return (leaf, position),
                Node::Branch(children) => {
                    // `end` is cumulative, so a binary search finds the child.
                    let child_index = children.partition_point(|child| child.end <= position);
                    let Some(child) = children.get(child_index) else {
                        return (&[], position);
                    };
                    position -= child_start(children, child_index);
                    node = &child.node;
                }
            }
        }
    }
}

impl<T: Clone> Sequence<T> {
    /// Inserts `element` at `position`, shifting later elements.
    ///
    /// # Panics
    /// If `position` is past the end.
    pub(super) fn insert(&mut self, position: usize, element: T) {
        assert!(position <= self.length, "position is out of range");
        self.length += 1;
        self.root = build_root(self.root.insert(position, element));
    }

    /// Removes the element at `position`.
    ///
    /// # Panics
    /// If `position` is out of range.
    pub(super) fn remove(&mut self, position: usize) {
        assert!(position < self.length, "position is out of range");
        self.length -= 1;
        self.root = self.root.remove(position);
        // Collapse a root that has only one child.
        if let Node::Branch(children) = &self.root
            && let [only] = &**children
        {
            self.root = only.node.clone();
        }
    }

    /// Replaces the element at `position`.
    ///
    /// # Panics
    /// If `position` is out of range.
    pub(super) fn set(&mut self, position: usize, element: T) {
        assert!(position < self.length, "position is out of range");
        self.root = self.root.set(position, element);
    }
}

impl<T: Clone> Node<T> {
    fn len(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.len(),
            Self::Branch(children) => children.last().map_or(0, |child| child.end),
        }
    }

    /// Returns the number of elements of a leaf, or of children of a branch.
    fn width(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.len(),
            Self::Branch(children) => children.len(),
        }
    }

    /// Returns the nodes that replace this one: a copy with the element inserted, or its two halves
    /// if it grew too wide.
    fn insert(&self, position: usize, element: T) -> Vec<Self> {
        match self {
            Self::Leaf(leaf) => {
                let (before, after) = leaf.split_at(position);
                leaves(before.iter().cloned().chain([element]).chain(after.iter().cloned()))
            }
            Self::Branch(children) => {
                let last = children.len() - 1;
                // Compare with `<` rather than `<=`: a position on a boundary then appends to the
                // earlier child, so that inserting at the very end works.
                let child_index = children.partition_point(|child| child.end < position).min(last);
                let offset = position - child_start(children, child_index);
                let new_children = children[child_index].node.insert(offset, element);
                branches(splice(children, child_index..child_index + 1, new_children))
            }
        }
    }

    fn remove(&self, position: usize) -> Self {
        match self {
            Self::Leaf(leaf) => {
                let before = &leaf[..position];
                let after = &leaf[position + 1..];
                Self::Leaf(before.iter().chain(after).cloned().collect())
            }
            Self::Branch(children) => {
                let child_index = children.partition_point(|child| child.end <= position);
                let offset = position - child_start(children, child_index);
                let new_child = children[child_index].node.remove(offset);
                // Merge an underfull child with a sibling to keep the minimum width.
                let nodes = if new_child.width() >= MIN_WIDTH || children.len() == 1 {
                    splice(children, child_index..child_index + 1, vec![new_child])
                } else if child_index > 0 {
                    let joined = children[child_index - 1].node.join(&new_child);
                    splice(children, child_index - 1..child_index + 1, joined)
                } else {
                    // The first child has no earlier sibling, so it joins the second.
                    let joined = new_child.join(&children[1].node);
                    splice(children, 0..2, joined)
                };
                // The branch has not gained children, so it need not be split.
                Self::Branch(with_offsets(nodes))
            }
        }
    }

    fn set(&self, position: usize, element: T) -> Self {
        match self {
            Self::Leaf(leaf) => {
                let before = &leaf[..position];
                let after = &leaf[position + 1..];
                let elements = before.iter().cloned().chain([element]).chain(after.iter().cloned());
                Self::Leaf(elements.collect())
            }
            Self::Branch(children) => {
                let child_index = children.partition_point(|child| child.end <= position);
                let offset = position - child_start(children, child_index);
                let changed = vec![children[child_index].node.set(offset, element)];
                let nodes = splice(children, child_index..child_index + 1, changed);
                Self::Branch(with_offsets(nodes))
            }
        }
    }

    /// Merges two siblings into one node, or into two of about equal width.
    fn join(&self, next: &Self) -> Vec<Self> {
        match (self, next) {
            (Self::Leaf(left), Self::Leaf(right)) => leaves(left.iter().chain(&**right).cloned()),
            (Self::Branch(left), Self::Branch(right)) => {
                let children = left.iter().chain(&**right);
                branches(children.map(|child| child.node.clone()).collect())
            }
            _ => unreachable!("siblings have the same depth"),
        }
    }
}

/// Returns the number of elements before the given child.
fn child_start<T>(children: &[Child<T>], child_index: usize) -> usize {
    children[..child_index].last().map_or(0, |child| child.end)
}

/// Returns the nodes of `children` with those in `range` replaced.
fn splice<T: Clone>(
    children: &[Child<T>],
    range: Range<usize>,
    replacement: Vec<Node<T>>,
) -> Vec<Node<T>> {
    let mut nodes = Vec::with_capacity(children.len() + replacement.len());
    let node = |child: &Child<T>| child.node.clone();
    nodes.extend(children[..range.start].iter().map(node));
    nodes.extend(replacement);
    nodes.extend(children[range.end..].iter().map(node));
    nodes
}

/// Pairs each node with the cumulative number of elements up to its end.
fn with_offsets<T: Clone>(nodes: Vec<Node<T>>) -> Arc<[Child<T>]> {
    let mut end = 0;
    let to_child = |node: Node<T>| {
        end += node.len();
        Child { end, node }
    };
    nodes.into_iter().map(to_child).collect()
}

/// Packs `elements` into as few leaves as possible, of about equal width.
fn leaves<T: Clone>(elements: impl Iterator<Item = T>) -> Vec<Node<T>> {
    let elements: Arc<[T]> = elements.collect();
    if elements.len() <= WIDTH {
        return vec![Node::Leaf(elements)];
    }
    let leaf = |part: Range<usize>| Node::Leaf(elements[part].into());
    split_evenly(elements.len()).map(leaf).collect()
}

/// Packs `nodes` into as few branches as possible, of about equal width.
fn branches<T: Clone>(nodes: Vec<Node<T>>) -> Vec<Node<T>> {
    if nodes.len() <= WIDTH {
        return vec![Node::Branch(with_offsets(nodes))];
    }
    let branch = |part: Range<usize>| Node::Branch(with_offsets(nodes[part].to_vec()));
    split_evenly(nodes.len()).map(branch).collect()
}

/// Splits `length` into as few ranges as possible, of about equal length and none longer than
/// [`WIDTH`].
fn split_evenly(length: usize) -> impl Iterator<Item = Range<usize>> {
    let count = length.div_ceil(WIDTH);
    (0..count).map(move |part| part * length / count..(part + 1) * length / count)
}

/// Builds a single root above `nodes`, adding as many levels as needed.
fn build_root<T: Clone>(mut nodes: Vec<Node<T>>) -> Node<T> {
    while nodes.len() > 1 {
        nodes = branches(nodes);
    }
    nodes.pop().unwrap_or_else(|| Node::Leaf(Arc::new([])))
}

impl<T: Clone> FromIterator<T> for Sequence<T> {
    fn from_iter<I: IntoIterator<Item = T>>(elements: I) -> Self {
        let root = build_root(leaves(elements.into_iter()));
        let length = root.len();
        Self { root, length }
    }
}

impl<T> Index<usize> for Sequence<T> {
    type Output = T;
    fn index(&self, position: usize) -> &T {
        self.get(position).expect("position is in range")
    }
}

impl<T: fmt::Debug> fmt::Debug for Sequence<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self).finish()
    }
}

/// Elements of a [`Sequence`], in order.
#[derive(Debug)]
pub struct Iter<'a, T> {
    sequence: &'a Sequence<T>,
    /// The position of the next element.
    next: usize,
    /// The remaining elements of the current leaf.
    leaf: std::slice::Iter<'a, T>,
}

impl<'a, T> Iterator for Iter<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        // Descend from the root only once per leaf.
        if self.leaf.as_slice().is_empty() {
            let (leaf, offset) = self.sequence.leaf_at(self.next);
            self.leaf = leaf.get(offset..)?.iter();
        }
        let element = self.leaf.next()?;
        self.next += 1;
        Some(element)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let remaining = self.sequence.length - self.next;
        (remaining, Some(remaining))
    }
}

impl<T> ExactSizeIterator for Iter<'_, T> {}
impl<T> FusedIterator for Iter<'_, T> {}

impl<'a, T> IntoIterator for &'a Sequence<T> {
    type Item = &'a T;
    type IntoIter = Iter<'a, T>;
    fn into_iter(self) -> Iter<'a, T> {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Checks the widths and returns the depth.
    fn depth(node: &Node<u32>, is_root: bool) -> usize {
        assert!(node.width() <= WIDTH);
        assert!(is_root || node.width() >= MIN_WIDTH);
        match node {
            Node::Leaf(_) => 1,
            Node::Branch(children) => {
                assert!(children.len() > 1);
                let depths: Vec<_> =
                    children.iter().map(|child| depth(&child.node, false)).collect();
                assert!(depths.iter().all(|depth| *depth == depths[0]));
                depths[0] + 1
            }
        }
    }

    /// Asserts that `sequence` is balanced and has the same elements as `model`.
    fn check(sequence: &Sequence<u32>, model: &[u32]) {
        // A balanced tree of six levels has at least 2 * 8^5 elements, far more than any here.
        assert!(depth(&sequence.root, true) < 6);
        assert_eq!(sequence.len(), model.len());
        assert_eq!(sequence.iter().len(), model.len());
        assert!(sequence.iter().eq(model));
        for (position, element) in model.iter().enumerate() {
            assert_eq!(&sequence[position], element);
        }
        assert_eq!(sequence.get(model.len()), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn behaves_like_a_vec(
            length in prop_oneof![0..100_u32, 0..4_000_u32],
            // Each change is (position and value, kind, repetitions). Kinds 0 and 1 insert, 2
            // replaces, and 3 and 4 remove.
            changes in vec((any::<u32>(), 0..5_u8, 1..60_usize), 0..60),
        ) {
            let mut model: Vec<u32> = (0..length).collect();
            let mut sequence: Sequence<u32> = model.iter().copied().collect();
            check(&sequence, &model);
            for (number, kind, times) in changes {
                let before = sequence.clone();
                let old = model.clone();
                for _ in 0..times {
                    let position = number as usize % (model.len() + 1);
                    match kind {
                        0 | 1 => {
                            model.insert(position, number);
                            sequence.insert(position, number);
                        }
                        2 if position < model.len() => {
                            model[position] = number;
                            sequence.set(position, number);
                        }
                        _ if position < model.len() => {
                            model.remove(position);
                            sequence.remove(position);
                        }
                        _ => {}
                    }
                }
                check(&sequence, &model);
                // The earlier clone is not affected by the changes.
                check(&before, &old);
            }
        }
    }

    #[test]
    fn can_be_emptied_and_refilled() {
        let mut sequence: Sequence<u32> = (0..2_000).collect();

        while !sequence.is_empty() {
            sequence.remove(sequence.len() / 2);
        }
        check(&sequence, &[]);

        for number in 0..2_000 {
            sequence.insert(sequence.len(), number);
        }
        check(&sequence, &(0..2_000).collect::<Vec<_>>());
    }
}
