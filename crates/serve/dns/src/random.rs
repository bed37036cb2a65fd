//! A fast random number generator. It is for load balancing only, and is not cryptographically
//! secure.

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// A generator that is never shared, so it needs no lock or atomic.
#[derive(Clone, Debug)]
pub(crate) struct Random(SmallRng);

impl Default for Random {
    fn default() -> Self {
        Self::new()
    }
}

impl Random {
    /// Creates a randomly seeded generator.
    pub(crate) fn new() -> Self {
        Self::from_seed(rand::random())
    }

    /// Creates a generator with a fixed seed, for tests.
    pub(crate) fn from_seed(seed: u64) -> Self {
        Self(SmallRng::seed_from_u64(seed))
    }

    /// Returns 64 random bits.
    #[inline]
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number below `end`, or 0 if `end` is 0. The bias is below `end` / 2^64.
    #[inline]
    pub(crate) fn below(&mut self, end: usize) -> usize {
        let end = u64::try_from(end).unwrap_or(u64::MAX);
        // Multiplying and then shifting maps the bits to the range without a division.
        let product = u128::from(self.next_u64()) * u128::from(end);
        usize::try_from(product >> 64).unwrap_or(0)
    }

    /// Returns a number strictly between 0 and 1.
    #[inline]
    pub(crate) fn fraction(&mut self) -> f64 {
        let bits = u32::try_from(self.next_u64() >> 32).unwrap_or(0);
        // Adding 0.5 excludes 0, whose logarithm the weighted shuffle could not use.
        // The divisor is 2^32.
        (f64::from(bits) + 0.5) / 4_294_967_296.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn below_is_roughly_uniform() {
        let mut random = Random::from_seed(1);
        let mut counts = [0; 7];
        for _ in 0..70_000 {
            counts[random.below(7)] += 1;
        }
        assert!(counts.iter().all(|count| (9_500..10_500).contains(count)), "{counts:?}");
        assert_eq!(random.below(0), 0);
        assert_eq!(random.below(1), 0);
    }
}
