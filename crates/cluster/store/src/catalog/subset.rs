//! The instances that one DNS name selects, in the order that answers need. They are also called
//! the members of the subset. An instance's family says whether it has an IPv4 address, an IPv6
//! address, both (dual-stack), or a host name.
//!
//! **Invariant**: instances on unreachable nodes are only returned if no other instance can answer.
//! A node is unreachable if the servers cannot reach it but gossip has not declared it dead.
//!
//! **Invariant**: `counts`, `repeats` and `dual_stack` always match what a scan of `instances`
//! would find. They are updated incrementally, so that one change among 10,000 instances stays
//! cheap.

use std::net::{IpAddr, Ipv6Addr};
use std::ops::Range;
use std::sync::Arc;

use imbl::OrdMap;
use itertools::Itertools as _;

use super::sequence::Sequence;
use super::view::{Eligibility, Exclusion, Family, InstanceView};

/// The instances that one DNS name selects.
#[derive(Clone, Debug, Default)]
pub struct Subset {
    reachable: Eligible,
    /// Instances on unreachable nodes, or `None` if there are none.
    unreachable: Option<Box<Eligible>>,
    /// The number of instances excluded because a check is critical.
    pub critical: usize,
    /// The number of instances excluded because they or their node are in maintenance. These are
    /// not counted as critical.
    pub maintenance: usize,
    /// The number of instances excluded because they cannot be encoded.
    pub unencodable: usize,
}

/// A group of instances that are healthy enough to appear in answers: those on reachable nodes, or
/// those on unreachable ones. They are sorted by address family, warning state, address, port, node
/// and ID, so that instances with equal records are adjacent.
#[derive(Clone, Debug, Default)]
pub struct Eligible {
    instances: Sequence<Arc<InstanceView>>,
    /// Member counts for each of the four families, without and with a warning. Indexed by
    /// [`range_index`], which follows the order of `instances`.
    counts: [usize; 8],
    /// The number of members that repeat the address of an earlier member, indexed by
    /// `Family as usize`.
    repeats: [usize; 4],
    /// The number of dual-stack members for each IPv6 address. This needs a map, because these
    /// members are sorted by their IPv4 address.
    dual_stack: OrdMap<Ipv6Addr, u32>,
}

impl Subset {
    /// Returns all eligible instances if none is on an unreachable node, which is nearly always the
    /// case.
    #[inline]
    pub fn if_all_reachable(&self) -> Option<&Eligible> {
        self.unreachable.is_none().then_some(&self.reachable)
    }

    /// Returns the instances on reachable nodes. Falls back to the instances on unreachable nodes
    /// if only that group satisfies `can_answer`.
    pub fn eligible_for(&self, can_answer: impl Fn(&Eligible) -> bool) -> &Eligible {
        match &self.unreachable {
            Some(unreachable) if !can_answer(&self.reachable) && can_answer(unreachable) => {
                unreachable
            }
            _ => &self.reachable,
        }
    }

    /// Returns the group of instances to answer with, regardless of the query type. With
    /// `only_passing`, instances with a warning are ignored when choosing between the reachable and
    /// the unreachable group.
    pub fn eligible(&self, only_passing: bool) -> &Eligible {
        self.eligible_for(|group| group.has(|view| !(only_passing && view.warning)))
    }

    /// Returns whether any eligible instance satisfies `matches`, including those on unreachable
    /// nodes.
    pub fn has(&self, matches: impl Fn(&InstanceView) -> bool) -> bool {
        let unreachable = self.unreachable.as_ref();
        self.reachable.has(&matches) || unreachable.is_some_and(|group| group.has(&matches))
    }

    /// Iterates over the eligible instances, including those on unreachable nodes.
    pub fn views(&self) -> impl Iterator<Item = &Arc<InstanceView>> {
        let groups = [Some(&self.reachable), self.unreachable.as_deref()];
        groups.into_iter().flatten().flat_map(|group| group.instances.iter())
    }

    /// Finds an instance on a reachable node by the address that it is sorted by: its IPv4 address,
    /// or its IPv6 address if it has no other.
    pub(super) fn with_address(&self, ip: IpAddr) -> Option<&Arc<InstanceView>> {
        let group = &self.reachable;
        let sorts_before = |view: &InstanceView| {
            let sort_address = view.v4.map(IpAddr::V4).or(view.v6.map(IpAddr::V6));
            sort_address < Some(ip)
        };

        // Addresses are in order only within the range of one family and warning state.
        for family in [Family::V4, Family::Both, Family::V6] {
            for warning in [false, true] {
                let position = group.partition_point(group.range(family, warning), sorts_before);
                if let Some(view) = group.instances.get(position)
                    && view.has_address(ip)
                {
                    return Some(view);
                }
            }
        }
        None
    }

    /// Returns the number of instances that are excluded from answers.
    pub fn excluded(&self) -> usize {
        self.critical + self.maintenance + self.unencodable
    }

    /// Returns the number of all instances, eligible or not.
    pub fn registered(&self) -> usize {
        let unreachable = self.unreachable.as_ref().map_or(0, |group| group.instances.len());
        self.reachable.instances.len() + unreachable + self.excluded()
    }

    /// Builds a subset from its members, in any order. A member is the view of an instance, or the
    /// reason why the instance is excluded from answers.
    pub(super) fn build(members: Vec<Eligibility>) -> Self {
        let mut subset = Self::default();
        let mut reachable = Vec::with_capacity(members.len());
        let mut unreachable = Vec::new();
        for member in members {
            match member {
                Ok(view) if view.unreachable => unreachable.push(view),
                Ok(view) => reachable.push(view),
                Err(exclusion) => *subset.count_of(exclusion) += 1,
            }
        }

        subset.reachable = Eligible::build(reachable);
        if !unreachable.is_empty() {
            subset.unreachable = Some(Box::new(Eligible::build(unreachable)));
        }
        subset
    }

    /// Builds a subset that answers with all `views`, even those on unreachable nodes. The subset
    /// must not be changed afterwards, because changes look for an unreachable instance in the
    /// unreachable group.
    pub(super) fn ungrouped(views: Vec<Arc<InstanceView>>) -> Self {
        Self { reachable: Eligible::build(views), ..Self::default() }
    }

    /// Adds a member.
    pub(super) fn insert(&mut self, member: Eligibility) {
        match member {
            Ok(view) if view.unreachable => self.unreachable.get_or_insert_default().insert(view),
            Ok(view) => self.reachable.insert(view),
            Err(exclusion) => *self.count_of(exclusion) += 1,
        }
    }

    /// Removes a member. Returns `None` if it is not in the subset.
    pub(super) fn remove(&mut self, member: &Eligibility) -> Option<()> {
        match member {
            Ok(view) => {
                self.group_of(view)?.remove(view)?;
                // Drop an empty group, which restores the fast path of `if_all_reachable`.
                self.unreachable.take_if(|group| group.instances.is_empty());
            }
            Err(exclusion) => {
                let count = self.count_of(*exclusion);
                *count = count.checked_sub(1)?;
            }
        }
        Some(())
    }

    /// Replaces the member with the same sort position. Returns `None` if there is none.
    pub(super) fn update_in_place(&mut self, view: &Arc<InstanceView>) -> Option<()> {
        let group = self.group_of(view)?;
        let position = group.search(view).ok()?;
        group.instances.set(position, Arc::clone(view));
        Some(())
    }

    /// Returns the group in which `view` belongs, or `None` if that group does not exist.
    fn group_of(&mut self, view: &InstanceView) -> Option<&mut Eligible> {
        if view.unreachable { self.unreachable.as_deref_mut() } else { Some(&mut self.reachable) }
    }

    fn count_of(&mut self, exclusion: Exclusion) -> &mut usize {
        match exclusion {
            Exclusion::Critical => &mut self.critical,
            Exclusion::Maintenance => &mut self.maintenance,
            Exclusion::Unencodable => &mut self.unencodable,
        }
    }
}

impl Eligible {
    /// Returns the instances in order.
    pub fn instances(&self) -> &Sequence<Arc<InstanceView>> {
        &self.instances
    }

    /// Returns the positions of the instances of one family that have a warning, or of those that
    /// are passing if `warning` is false.
    pub fn range(&self, family: Family, warning: bool) -> Range<usize> {
        let index = range_index(family, warning);
        let start: usize = self.counts[..index].iter().sum();
        start..start + self.counts[index]
    }

    /// Returns how many instances repeat the address, and so possibly a record, of another
    /// instance. 0 means that answers need no deduplication. The count is exact, except that all
    /// dual-stack instances are counted if there are also single-stack ones.
    ///
    /// Equal addresses are adjacent within an [`Eligible::range`], but passing and warning
    /// instances are in separate ranges, as are dual-stack and single-stack ones. Duplicates across
    /// ranges are counted too.
    pub fn duplicates(&self) -> usize {
        let dual_stack_count = self.range_of(Family::Both).len();
        let single_stack_count = self.range_of(Family::V4).len() + self.range_of(Family::V6).len();
        // Dual-stack instances are not compared with single-stack ones, so assume that they
        // collide.
        let cross_family = if single_stack_count > 0 { dual_stack_count } else { 0 };
        let repeats: usize = self.repeats.iter().sum();
        // `repeats` compares dual-stack instances by IPv4 address only.
        let repeated_v6 = dual_stack_count - self.dual_stack.len();
        repeats + repeated_v6 + cross_family
    }

    /// Returns whether any instance satisfies `matches`.
    pub fn has(&self, matches: impl Fn(&InstanceView) -> bool) -> bool {
        self.instances.iter().any(|view| matches(view))
    }

    fn build(mut views: Vec<Arc<InstanceView>>) -> Self {
        let mut group = Self::default();
        views.sort_unstable_by(|left, right| left.compare(right));
        for view in &views {
            group.add_to_counts(view);
        }
        group.instances = views.into_iter().collect();
        // Count the repeats last, because `count_repeats` reads the ranges and the sorted
        // instances.
        for family in [Family::V4, Family::Both, Family::V6, Family::Host] {
            group.repeats[family as usize] = group.count_repeats(family);
        }
        group
    }

    fn insert(&mut self, view: Arc<InstanceView>) {
        let position = self.search(&view).unwrap_or_else(|position| position);
        // Look for the address before inserting, or the view would find itself.
        if self.has_address(&view, position) {
            self.repeats[view.family() as usize] += 1;
        }
        self.add_to_counts(&view);
        self.instances.insert(position, view);
    }

    /// Removes `view`. Returns `None` if it is not in this group.
    fn remove(&mut self, view: &Arc<InstanceView>) -> Option<()> {
        let position = self.search(view).ok()?;
        self.instances.remove(position);
        self.remove_from_counts(view);
        // Look for the address after removing: it was a repeat only if another member still has it.
        if self.has_address(view, position) {
            self.repeats[view.family() as usize] -= 1;
        }
        Some(())
    }

    /// Returns the positions of all instances of one family, passing or with a warning.
    fn range_of(&self, family: Family) -> Range<usize> {
        self.range(family, false).start..self.range(family, true).end
    }

    /// Finds the position of `view`, or the position at which to insert it, like a slice's
    /// `binary_search`.
    fn search(&self, view: &InstanceView) -> Result<usize, usize> {
        let range = self.range(view.family(), view.warning);
        let position = self.partition_point(range.clone(), |other| other.compare(view).is_lt());
        let candidate = self.instances.get(position);
        let is_equal = candidate.is_some_and(|other| other.compare(view).is_eq());
        let is_found = range.contains(&position) && is_equal;
        if is_found { Ok(position) } else { Err(position) }
    }

    /// Returns whether a member of the same family has the address of `view`, which sorts at
    /// `position`. Such a member is either adjacent to `position` or in the family's range for the
    /// opposite warning state.
    fn has_address(&self, view: &InstanceView, position: usize) -> bool {
        let has_address_at = |range: &Range<usize>, position: usize| {
            let candidate = self.instances.get(position);
            range.contains(&position)
                && candidate.is_some_and(|member| member.compare_record(view).is_eq())
        };

        let same_range = self.range(view.family(), view.warning);
        if position > 0 && has_address_at(&same_range, position - 1) {
            return true;
        }
        if has_address_at(&same_range, position) {
            return true;
        }

        let opposite_range = self.range(view.family(), !view.warning);
        let sorts_before = |member: &InstanceView| member.compare_record(view).is_lt();
        let opposite_position = self.partition_point(opposite_range.clone(), sorts_before);
        has_address_at(&opposite_range, opposite_position)
    }

    /// Returns the first position in `range` for which `before` is false.
    fn partition_point(
        &self,
        range: Range<usize>,
        before: impl Fn(&InstanceView) -> bool,
    ) -> usize {
        let Range { mut start, mut end } = range;
        while start < end {
            let middle = start.midpoint(end);
            if self.instances.get(middle).is_some_and(|view| before(view)) {
                start = middle + 1;
            } else {
                end = middle;
            }
        }
        start
    }

    /// Counts the members of `family` that repeat an earlier address, by merging its passing and
    /// warning ranges.
    fn count_repeats(&self, family: Family) -> usize {
        let in_range = |warning| {
            let range = self.range(family, warning);
            range.filter_map(|position| self.instances.get(position))
        };
        let passing = in_range(false);
        let with_warning = in_range(true);
        passing
            .merge_by(with_warning, |left, right| left.compare_record(right).is_le())
            .tuple_windows()
            .filter(|(previous, next)| previous.compare_record(next).is_eq())
            .count()
    }

    fn add_to_counts(&mut self, view: &InstanceView) {
        self.counts[range_index(view.family(), view.warning)] += 1;
        if let Some(v6) = dual_stack_address(view) {
            *self.dual_stack.entry(v6).or_insert(0) += 1;
        }
    }

    fn remove_from_counts(&mut self, view: &InstanceView) {
        self.counts[range_index(view.family(), view.warning)] -= 1;
        let Some(v6) = dual_stack_address(view) else {
            return;
        };
        match self.dual_stack.get_mut(&v6) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.dual_stack.remove(&v6);
            }
        }
    }
}

/// Returns the IPv6 address of `view` if the instance is dual-stack.
fn dual_stack_address(view: &InstanceView) -> Option<Ipv6Addr> {
    if view.family() == Family::Both { view.v6 } else { None }
}

/// Returns the rank, 0 to 7, of a family and warning state in the order of instances.
fn range_index(family: Family, warning: bool) -> usize {
    2 * family as usize + usize::from(warning)
}
