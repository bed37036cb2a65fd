//! Decides when an agent's code takes a rare branch. See
//! [`rare_branch`](herald_runtime::simulation::rare_branch).

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::pick;

/// The rare branches of one machine during one fault.
pub(crate) struct RareBranches {
    random: SmallRng,
    branches: BTreeMap<&'static str, Branch>,
}

struct Branch {
    probability: f64,
    taken: u64,
}

impl RareBranches {
    pub(crate) fn new(seed: u64) -> Self {
        Self { random: SmallRng::seed_from_u64(seed), branches: BTreeMap::new() }
    }

    pub(super) fn takes(&mut self, name: &'static str) -> bool {
        // Some branches stay off, because one that fails a request hides those behind it.
        let draw = || Branch { probability: pick(&mut self.random, &[0.0, 0.05, 0.4]), taken: 0 };
        let branch = self.branches.entry(name).or_insert_with(draw);
        let is_taken = self.random.random_bool(branch.probability);
        branch.taken += u64::from(is_taken);
        is_taken
    }

    /// Returns how often each branch that the code has come to was taken.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.branches.iter().map(|(name, branch)| (*name, branch.taken)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn branch_is_off_for_some_seeds_and_never_always_taken() {
        let taken_of_100 = |seed| {
            let mut branches = RareBranches::new(seed);
            for _ in 0..100 {
                branches.takes("full");
            }
            branches.counts()["full"]
        };
        let counts: Vec<_> = (0..20).map(taken_of_100).collect();
        assert!(counts.contains(&0));
        assert!((20..100).contains(counts.iter().max().unwrap()));
    }
}
