//! The `metrics!` macro, which declares a component's counters and gauges in one table.

use std::ops::Deref;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

/// Declares a struct of metrics, and a `new(&Metrics)` that registers them in this order.
///
/// A row is `field: Type = "name", "help";`. Label names in brackets after the type make the field
/// a [`Labelled`]. A type without a default takes its initial value after the help text.
#[macro_export]
macro_rules! metrics {
    ($(#[$doc:meta])* $vis:vis struct $set:ident {$(
        $field_vis:vis $field:ident: $kind:ty $([$($label:ident),+])?
            = $name:literal, $help:literal $(, $initial:expr)?;
    )*}) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        $vis struct $set {
            $(#[doc = $help] $field_vis $field: $crate::metrics!(@type $kind $($(, $label)+)?),)*
        }

        impl $set {
            /// Registers the metrics. Clones share the same values.
            $vis fn new(metrics: &$crate::metrics::Metrics) -> Self {
                Self {$($field: {
                    let metric = metrics.register($name, $help, $crate::metrics!(@initial $($initial)?));
                    $(let metric = $crate::metrics::Labelled::new(&[$(stringify!($label)),+], metric);)?
                    metric
                },)*}
            }
        }
    };
    // Internal rules: `@type` yields a field's type, and `@initial` its initial value.
    (@type $kind:ty) => { $kind };
    (@type $kind:ty $(, $label:ident)+) => {
        $crate::metrics::Labelled<$kind, { [$(stringify!($label)),+].len() }>
    };
    (@initial) => { Default::default() };
    (@initial $initial:expr) => { $initial };
}
pub use metrics;

/// The name or the value of a label.
type LabelStr = &'static str;

/// Metrics of one name that differ by the values of `N` labels.
#[derive(Clone, Debug)]
pub struct Labelled<M, const N: usize> {
    names: &'static [LabelStr; N],
    family: Family<[(LabelStr, LabelStr); N], M>,
}

impl<M, const N: usize> Labelled<M, N> {
    /// Wraps `family`, whose labels have these `names`.
    pub fn new(
        names: &'static [LabelStr; N],
        family: Family<[(LabelStr, LabelStr); N], M>,
    ) -> Self {
        Self { names, family }
    }

    /// Finds or creates the metric with these label values. The returned guard holds the family's
    /// lock.
    pub fn with(&self, values: [LabelStr; N]) -> impl Deref<Target = M> {
        let labels = std::array::from_fn(|index| (self.names[index], values[index]));
        self.family.get_or_create(&labels)
    }
}

/// Sets a gauge to `count`, saturating at `i64::MAX`.
pub fn set_count(gauge: &Gauge, count: impl TryInto<i64>) {
    gauge.set(count.try_into().unwrap_or(i64::MAX));
}

/// Increments a gauge, and decrements it on drop.
#[derive(Debug)]
pub struct GaugeGuard(Gauge);

impl GaugeGuard {
    /// Increments `gauge` until the guard is dropped.
    pub fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}
