//! Metrics that are computed at scrape time.

use std::fmt;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

/// A gauge or counter, and the function that computes it.
#[derive(derive_more::Debug)]
pub(super) struct ComputedMetric<F> {
    pub(super) kind: MetricType,
    #[debug(skip)]
    pub(super) read: F,
}

impl<F: Fn() -> f64> EncodeMetric for ComputedMetric<F> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let value = (self.read)();
        match self.kind {
            MetricType::Counter => encoder.encode_counter::<NoLabelSet, f64, f64>(&value, None),
            _ => encoder.encode_gauge(&value),
        }
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }
}

/// Computed gauges that share a name and differ by the value of one label.
#[derive(derive_more::Debug)]
pub(super) struct GaugeFamily<F> {
    pub(super) label: &'static str,
    #[debug(skip)]
    pub(super) read: F,
}

impl<F, const N: usize> EncodeMetric for GaugeFamily<F>
where
    F: Fn() -> [(&'static str, f64); N],
{
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (label_value, reading) in (self.read)() {
            let labels = [(self.label, label_value)];
            encoder.encode_family(&labels)?.encode_gauge(&reading)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}
