//! The suspicion timeout, which shrinks as more nodes independently confirm the suspicion.
//!
//! If no other node confirms a suspicion, the accuser itself is probably at fault, so the timeout
//! is six times as long as with all confirmations. This is one of SWIM's Lifeguard extensions.

use std::time::Duration;

use super::{Name, SwimConfig};
use crate::actions::Time;

/// The bounds of the suspicion timeout for a given pool size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuspicionBounds {
    /// Number of confirmations that shorten the timeout; 0 if the pool is too small to provide
    /// them.
    pub confirmations: u32,
    /// The timeout with all confirmations.
    pub min: Duration,
    /// The timeout without any confirmation.
    pub max: Duration,
}

impl SuspicionBounds {
    /// Computes the bounds for a pool of `nodes`, including known dead ones.
    pub fn new(config: &SwimConfig, nodes: usize) -> Self {
        // As in memberlist, a suspicion needs two confirmations fewer than the multiplier.
        let wanted = config.suspicion_multiplier.saturating_sub(2);
        // Two nodes cannot confirm: this node and the suspect.
        let others = u32::try_from(nodes.saturating_sub(2)).unwrap_or(u32::MAX);
        let confirmations = if others < wanted { 0 } else { wanted };

        let pool_size = f64::from(u32::try_from(nodes.max(1)).unwrap_or(u32::MAX));
        // Truncate the scale to three decimals as peers do, so that all agree on the deadline.
        let scale = (pool_size.log10().max(1.0) * 1_000.0).floor() / 1_000.0;
        let min = (config.probe_interval * config.suspicion_multiplier).mul_f64(scale);
        let max = if confirmations == 0 {
            min
        } else {
            min.saturating_mul(config.suspicion_max_multiplier.max(1))
        };
        Self { confirmations, min, max }
    }

    /// Returns the timeout after `confirmed` confirmations.
    pub fn timeout(&self, confirmed: u32) -> Duration {
        if confirmed == 0 {
            return self.max;
        }

        // The decay is logarithmic, so the first confirmation shortens the timeout the most.
        let log_confirmed = f64::from(confirmed.saturating_add(1)).ln();
        let log_wanted = f64::from(self.confirmations.saturating_add(1)).ln();
        let fraction = (log_confirmed / log_wanted).clamp(0.0, 1.0);
        let reduction = self.max.saturating_sub(self.min).mul_f64(fraction);

        let millis = self.max.saturating_sub(reduction).as_millis();
        let timeout = Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX));
        timeout.max(self.min)
    }
}

/// A running suspicion of one node.
#[derive(Clone, Debug)]
pub(super) struct Suspicion {
    started: Time,
    bounds: SuspicionBounds,
    /// The first accuser, then the nodes that confirmed: at most `bounds.confirmations` more.
    accusers: Vec<Name>,
}

impl Suspicion {
    /// Starts a suspicion raised by `from`.
    pub(super) fn new(now: Time, from: Name, bounds: SuspicionBounds) -> Self {
        Self { started: now, bounds, accusers: vec![from] }
    }

    /// Records a confirmation and returns whether it counts. It counts if `from` is a new accuser
    /// and the suspicion does not have all its confirmations yet.
    pub(super) fn confirm(&mut self, from: &str) -> bool {
        let is_complete = self.confirmed() >= self.bounds.confirmations;
        if is_complete || self.accusers.iter().any(|accuser| **accuser == *from) {
            return false;
        }
        self.accusers.push(from.into());
        true
    }

    /// Returns when the suspect is declared dead.
    pub(super) fn deadline(&self) -> Time {
        self.started + self.bounds.timeout(self.confirmed())
    }

    /// Extends the deadline by `time`.
    pub(super) fn postpone(&mut self, time: Duration) {
        self.started += time;
    }

    /// Returns the number of confirmations. The first accuser does not count as one.
    fn confirmed(&self) -> u32 {
        u32::try_from(self.accusers.len().saturating_sub(1)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_pools_do_not_wait_for_confirmations() {
        let timeout = Duration::from_secs(4);
        let expected = SuspicionBounds { confirmations: 0, min: timeout, max: timeout };
        for nodes in 0..=3 {
            assert_eq!(SuspicionBounds::new(&SwimConfig::lan(), nodes), expected, "{nodes} nodes");
        }
    }

    #[test]
    fn bounds_scale_with_log_of_pool_size() {
        // The minimum is 4 s times the base-10 logarithm of the pool size, but at least 4 s.
        for (nodes, min_seconds) in [(4, 4.0), (10, 4.0), (20, 5.204), (100, 8.0), (1_000, 12.0)] {
            let bounds = SuspicionBounds::new(&SwimConfig::lan(), nodes);
            assert_eq!(bounds.confirmations, 2);
            assert!(
                (bounds.min.as_secs_f64() - min_seconds).abs() < 0.005,
                "{nodes} nodes: {bounds:?}"
            );
            assert_eq!(bounds.max, bounds.min * 6);
        }
    }

    #[test]
    fn each_confirmation_shortens_the_wait() {
        let bounds = SuspicionBounds::new(&SwimConfig::lan(), 9);
        let waits: Vec<_> = (0..=3).map(|confirmed| bounds.timeout(confirmed)).collect();
        // The first confirmation removes ln 2 / ln 3 of the 20 s between the bounds, and the second
        // removes the rest.
        assert_eq!(waits, [24_000, 11_381, 4_000, 4_000].map(Duration::from_millis));
    }

    #[test]
    fn only_new_accusers_count_as_confirmations() {
        let bounds = SuspicionBounds::new(&SwimConfig::lan(), 9);
        let mut suspicion = Suspicion::new(Duration::ZERO, "a".into(), bounds);

        assert!(!suspicion.confirm("a"));
        assert_eq!(suspicion.deadline(), Duration::from_secs(24));

        assert!(suspicion.confirm("b"));
        assert!(!suspicion.confirm("b"));
        assert!(suspicion.confirm("c"));
        // The suspicion already has the two confirmations that it needs.
        assert!(!suspicion.confirm("d"));
        assert_eq!(suspicion.deadline(), Duration::from_secs(4));
    }
}
