//! Medians of rounds and quantiles of latencies.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Latencies, stored as whole microseconds so that millions of them take little memory.
#[derive(Default)]
pub(crate) struct Latencies(Vec<u32>);

impl Latencies {
    pub(crate) fn push(&mut self, latency: Duration) {
        self.0.push(latency.as_micros() as u32);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.0.extend(&other.0);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns a quantile in milliseconds, or NaN without latencies.
    pub(crate) fn quantile(&self, quantile: f64) -> f64 {
        let Some(last) = self.0.len().checked_sub(1) else {
            return f64::NAN;
        };
        let rank = (last as f64 * quantile).round() as usize;
        let mut latencies = self.0.clone();
        let (_, micros, _) = latencies.select_nth_unstable(rank);
        f64::from(*micros) / 1e3
    }

    pub(crate) fn count_above(&self, limit: Duration) -> usize {
        let is_above = |micros: &&u32| u128::from(**micros) > limit.as_micros();
        self.0.iter().filter(is_above).count()
    }
}

/// Shows p50, p99 and the maximum.
impl fmt::Display for Latencies {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return formatter.write_str("none");
        }
        let p50 = self.quantile(0.5);
        let p99 = self.quantile(0.99);
        let max = self.quantile(1.0);
        write!(formatter, "{p50:.3}, {p99:.3}, {max:.1} ms")
    }
}

/// The results of one of the programs being compared, one result for each round.
pub(crate) struct Samples<T>(pub(crate) Vec<T>);

impl Samples<f64> {
    /// Returns the 95 % confidence interval of the median, from the order statistics. There must be
    /// at least one sample.
    pub(crate) fn confidence_interval(&self) -> RangeInclusive<f64> {
        let mut values = self.0.clone();
        values.sort_by(f64::total_cmp);
        // The number of samples below the true median is binomial, with a deviation of √n / 2.
        // 95 % of a normal distribution lie within 1.96 deviations of its mean.
        let count = values.len() as f64;
        // With few samples the difference is negative. The cast then yields 0, so that the interval
        // spans all samples.
        let rank = ((count - 1.96 * count.sqrt()) / 2.0) as usize;
        values[rank]..=values[values.len() - 1 - rank]
    }
}

impl<T> Samples<T> {
    /// Returns the median of a metric, or NaN without samples.
    pub(crate) fn median(&self, metric: impl Fn(&T) -> f64) -> f64 {
        let mut values: Vec<f64> = self.0.iter().map(metric).collect();
        values.sort_by(f64::total_cmp);
        match values.len() {
            0 => f64::NAN,
            // The two indexes are equal if the count is odd.
            count => values[(count - 1) / 2].midpoint(values[count / 2]),
        }
    }

    pub(crate) fn sum(&self, metric: impl Fn(&T) -> usize) -> usize {
        self.0.iter().map(metric).sum()
    }

    /// Shows the median of a duration, and its range.
    pub(crate) fn median_and_range(&self, metric: impl Fn(&T) -> Duration) -> String {
        let durations = || self.0.iter().map(&metric);
        let min = durations().min().unwrap_or_default().as_secs_f64();
        let max = durations().max().unwrap_or_default().as_secs_f64();
        let median = self.median(|sample| metric(sample).as_secs_f64());
        format!("{median:.2} s ({min:.2} to {max:.2})")
    }

    /// Pools the latencies of all rounds.
    pub(crate) fn latencies(&self, metric: impl Fn(&T) -> &Latencies) -> Latencies {
        let mut all = Latencies::default();
        for sample in &self.0 {
            all.merge(metric(sample));
        }
        all
    }
}

/// Divides a CPU time among `count` operations, in microseconds.
pub(crate) fn micros_each(cpu: Duration, count: usize) -> f64 {
    cpu.as_secs_f64() * 1e6 / count as f64
}

pub(crate) fn per_second(count: usize, elapsed: Duration) -> f64 {
    count as f64 / elapsed.as_secs_f64()
}

/// Returns `cpu` as a percentage of one core over `elapsed`.
pub(crate) fn percent_of_core(cpu: Duration, elapsed: Duration) -> f64 {
    100.0 * cpu.div_duration_f64(elapsed)
}
