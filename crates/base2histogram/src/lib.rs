//! Histograms of `u64` values, which `openraft` uses for batch sizes and latencies.
//!
//! This crate replaces the upstream crate of the same name. Upstream version 0.2.3 builds 27 MB of
//! lookup tables when the first histogram is created, which is more memory than the rest of an idle
//! server uses. The replacement needs no tables, and implements only the interface that `openraft`
//! uses. Remove it once an upstream release no longer builds the tables.
//!
//! The range between two consecutive powers of two is split into four buckets, so a reported
//! percentile is at most 25% below the true value.

use std::fmt;
use std::marker::PhantomData;

/// Number of bits after a value's leading one that select its bucket.
const DETAIL_BITS: u32 = 2;
/// Number of buckets per power of two. Each value below this number has a bucket of its own.
const EXACT: u64 = 1 << DETAIL_BITS;

/// A histogram with logarithmic buckets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    /// The count per bucket, up to the highest bucket used.
    counts: Vec<u64>,
    /// Unused. The type parameter exists only to match the upstream interface.
    slots: PhantomData<T>,
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    pub fn new() -> Self {
        Self {
            counts: Vec::new(),
            slots: PhantomData,
        }
    }

    /// Records a value once.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records a value `count` times.
    pub fn record_n(&mut self, value: u64, count: u64) {
        let bucket = bucket(value);
        if self.counts.len() <= bucket {
            self.counts.resize(bucket + 1, 0);
        }
        if let Some(counted) = self.counts.get_mut(bucket) {
            *counted = counted.saturating_add(count);
        }
    }

    /// Returns the sample count and percentiles.
    pub fn percentile_stats(&self) -> PercentileStats {
        let samples = self.samples();
        let at_permille = |permille| self.quantile(samples, permille);
        PercentileStats {
            samples,
            p0_1: at_permille(1),
            p1: at_permille(10),
            p5: at_permille(50),
            p10: at_permille(100),
            p50: at_permille(500),
            p90: at_permille(900),
            p99: at_permille(990),
            p99_9: at_permille(999),
        }
    }

    fn samples(&self) -> u64 {
        self.counts.iter().copied().fold(0, u64::saturating_add)
    }

    /// Returns the lower bound of the bucket that contains the `permille` quantile, or 0 without
    /// samples.
    fn quantile(&self, samples: u64, permille: u64) -> u64 {
        let target_rank = (u128::from(samples) * u128::from(permille)).div_ceil(1_000);
        let mut seen = 0;
        let reached = self.counts.iter().position(|count| {
            seen += u128::from(*count);
            seen >= target_rank.max(1)
        });
        reached.map_or(0, lower_bound)
    }
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the bucket index of a value.
fn bucket(value: u64) -> usize {
    let index = match value.checked_ilog2() {
        Some(power) if value >= EXACT => {
            let detail = (value >> (power - DETAIL_BITS)) & (EXACT - 1);
            u64::from(power - DETAIL_BITS + 1) * EXACT + detail
        }
        _ => value,
    };
    usize::try_from(index).unwrap_or(usize::MAX)
}

/// Returns the smallest value in a bucket.
fn lower_bound(bucket: usize) -> u64 {
    let bucket = u64::try_from(bucket).unwrap_or(u64::MAX);
    match (bucket / EXACT).checked_sub(1) {
        Some(power) => (EXACT + bucket % EXACT) << power,
        None => bucket,
    }
}

/// Percentiles, each rounded down to the start of its bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "each field is named after its percentile")]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} values, half of them above {}, 1 % above {}",
            self.samples, self.p50, self.p99
        )
    }
}

/// A text chart with one line per histogram, showing the count for each power of two.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart<T = ()> {
    rows: Vec<(String, Histogram<T>)>,
}

impl<T> AsciiChart<T> {
    /// Creates an empty chart.
    pub fn new() -> Self {
        Self { rows: Vec::new() }
    }

    /// Adds a line.
    #[must_use]
    pub fn add(mut self, name: &str, histogram: Histogram<T>) -> Self {
        self.rows.push((name.to_owned(), histogram));
        self
    }
}

impl<T> fmt::Display for AsciiChart<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.rows.iter().map(|(name, _)| name.chars().count()).max();
        for (name, histogram) in &self.rows {
            write!(formatter, "{name:>width$}:", width = width.unwrap_or(0))?;
            for buckets in histogram.counts.chunks(1 << DETAIL_BITS) {
                write!(formatter, " {}", buckets.iter().sum::<u64>())?;
            }
            writeln!(formatter)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_lower_bound_is_within_a_quarter_of_the_value() {
        let powers = (0..64).map(|power| 1_u64 << power);
        let values = powers.flat_map(|power| [power - 1, power, power + power / 3]);
        for value in (0..1_000).chain(values).chain([u64::MAX]) {
            let begin = lower_bound(bucket(value));
            assert!(
                begin <= value && value - begin <= value / 4,
                "{value}: {begin}"
            );
            assert_eq!(bucket(begin), bucket(value));
        }
        assert!(bucket(u64::MAX) < 256);
    }

    #[test]
    fn percentiles_are_at_most_25_percent_too_low() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.percentile_stats(), PercentileStats::default());
        for value in 1..=1_000 {
            histogram.record(value);
        }
        let stats = histogram.percentile_stats();
        assert_eq!(stats.samples, 1_000);
        for (found, exact) in [
            (stats.p0_1, 1),
            (stats.p1, 10),
            (stats.p50, 500),
            (stats.p99, 990),
            (stats.p99_9, 999),
        ] {
            assert!(
                found <= exact && found >= exact * 3 / 4,
                "{found}, not {exact}"
            );
        }
        histogram.record_n(1 << 40, 9_000);
        let text = histogram.percentile_stats().to_string();
        assert_eq!(
            text,
            "10000 values, half of them above 1099511627776, 1 % above 1099511627776"
        );
    }

    #[test]
    fn a_chart_has_a_line_for_each_histogram() {
        let mut histogram = Histogram::<()>::new();
        histogram.record_n(1, 3);
        histogram.record_n(5, 2);
        let chart = AsciiChart::new()
            .add("delay", histogram)
            .add("none", Histogram::new());
        // The first group of buckets holds the values 0 to 3, and the second 4 to 7.
        assert_eq!(chart.to_string(), "delay: 3 2\n none:\n");
    }
}
