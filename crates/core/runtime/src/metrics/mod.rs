//! The metrics registry. It is passed to each component, so that many agents can share a process.
//!
//! The registry applies the configured name prefix, and the filter that selects which metrics are
//! exported. The submodule `text` parses and converts the output of the `prometheus_client`
//! encoder. A metric is either updated when an event occurs or computed at scrape time.

mod computed;
mod consul;
pub mod macros;
mod naming;
mod text;

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry};

use crate::clock;

use computed::ComputedMetric;
pub use macros::{GaugeGuard, Labelled, metrics, set_count};
pub use naming::{FilterRule, Naming, NamingError};
pub use text::{Family, Kind, Sample};

/// The metrics of one agent. Clones share them.
#[derive(Clone, Debug)]
pub struct Metrics {
    shared: Arc<Shared>,
}

/// A registered metric, for the reference documentation.
#[cfg(feature = "test-support")]
#[derive(Clone, Debug)]
pub struct Description {
    /// The name, without a suffix such as `_total`.
    pub name: String,
    /// The type.
    pub kind: MetricType,
    /// The help text.
    pub help: String,
}

#[derive(derive_more::Debug)]
#[debug("Shared")]
struct Shared {
    naming: Naming,
    /// The metrics that the filter exports.
    registry: Mutex<Registry>,
    /// The metrics that the filter excludes. Consul's names may still be derived from them.
    hidden: Mutex<Registry>,
    /// The state for the quantiles of the timers that have Consul's names.
    windows: Mutex<consul::Windows>,
    /// The metric sets (structs of related metrics) that `get_or_register` has created, by type.
    sets: Mutex<HashMap<TypeId, Box<dyn Any + Send>>>,
    start: Instant,
    #[cfg(feature = "test-support")]
    descriptions: Mutex<Vec<Description>>,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::with_naming(Naming::default())
    }
}

impl Metrics {
    /// Creates an empty registry with the default prefix and no filter.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty registry with the given prefix and filter.
    pub fn with_naming(naming: Naming) -> Self {
        Self {
            shared: Arc::new(Shared {
                naming,
                registry: Mutex::default(),
                hidden: Mutex::default(),
                windows: Mutex::default(),
                sets: Mutex::default(),
                start: clock::monotonic(),
                #[cfg(feature = "test-support")]
                descriptions: Mutex::default(),
            }),
        }
    }

    /// Registers `metric` under `name` and returns it. The prefix (`herald_` by default) is added
    /// here, and so is the suffix `_total` of a counter. A metric that the filter excludes can
    /// still be updated, but is not exported.
    pub fn register<M: Metric + Clone>(&self, name: &str, help: &str, metric: M) -> M {
        let name = self.shared.naming.full_name(name);
        self.add(name, help, metric.clone());
        metric
    }

    /// Returns the metric set of type `T`, and calls `register` to create it the first time. Use
    /// this if an agent has several instances of a component, which share their metrics and differ
    /// by a label.
    ///
    /// # Panics
    /// Never: each set is stored under its own `TypeId`.
    pub fn get_or_register<T>(&self, register: impl FnOnce(&Self) -> T) -> T
    where
        T: Clone + Send + 'static,
    {
        // Hold the lock during `register`, so that concurrent callers cannot register a set twice.
        let mut sets = self.shared.sets.lock();
        let entry = sets.entry(TypeId::of::<T>());
        let set = entry.or_insert_with(|| Box::new(register(self)));
        set.downcast_ref::<T>().cloned().expect("a set is stored under its own TypeId")
    }

    /// Registers a gauge that `read` computes at scrape time. `read` must not call into this
    /// registry.
    pub fn register_gauge_fn<F>(&self, name: &str, help: &str, read: F)
    where
        F: Fn() -> f64 + Send + Sync + 'static,
    {
        let name = self.shared.naming.full_name(name);
        self.add(name, help, ComputedMetric { kind: MetricType::Gauge, read });
    }

    /// Registers a family of computed gauges that differ by the value of one label.
    pub fn register_gauge_family_fn<F, const N: usize>(
        &self,
        name: &str,
        help: &str,
        label: &'static str,
        read: F,
    ) where
        F: Fn() -> [(&'static str, f64); N] + Send + Sync + 'static,
    {
        let name = self.shared.naming.full_name(name);
        self.add(name, help, computed::GaugeFamily { label, read });
    }

    /// Registers a computed gauge without the prefix, for names that are standard across programs.
    pub fn register_standard_gauge<F>(&self, name: &str, help: &str, read: F)
    where
        F: Fn() -> f64 + Send + Sync + 'static,
    {
        let gauge = ComputedMetric { kind: MetricType::Gauge, read };
        self.add(name.to_owned(), help, gauge);
    }

    /// Registers a computed counter without the prefix. The suffix `_total` is added.
    pub fn register_standard_counter<F>(&self, name: &str, help: &str, read: F)
    where
        F: Fn() -> f64 + Send + Sync + 'static,
    {
        let counter = ComputedMetric { kind: MetricType::Counter, read };
        self.add(name.to_owned(), help, counter);
    }

    /// Registers an info metric with constant labels, such as the build version.
    pub fn register_info<const N: usize>(
        &self,
        name: &str,
        help: &str,
        labels: [(&'static str, &'static str); N],
    ) {
        let name = self.shared.naming.full_name(name);
        self.add(name, help, Info::new(labels));
    }

    /// Returns the time since the registry was created.
    pub fn age(&self) -> Duration {
        clock::monotonic().duration_since(self.shared.start)
    }

    /// Encodes the current metrics as `OpenMetrics` 1.0 text.
    pub fn to_openmetrics(&self) -> String {
        let mut text = encode(&self.shared.registry);
        if self.shared.naming.has_consul_names {
            let derived = self.consul_families(text::parse(&text));
            // The line `# EOF` must stay last, so the derived metrics go before it.
            text.truncate(text.trim_end_matches(END).len());
            for family in derived {
                self.shared.windows.lock().write(&family, &mut text);
            }
            text.push_str(END);
        }
        text
    }

    /// Derives the metrics with Consul's names, and returns those that pass the filter. `exported`
    /// are those of herald's own metrics that pass the filter.
    fn consul_families(&self, exported: Vec<Family>) -> Vec<Family> {
        let naming = &self.shared.naming;
        let exported_count = exported.len();
        // A metric that the filter hides can still be the source of one that it exports.
        let mut sources = exported;
        sources.extend(text::parse(&encode(&self.shared.hidden)));

        let mut derived = consul::derive(&sources, &naming.prefix);
        derived.retain(|family| {
            // With the prefix `consul`, some of herald's own metrics already have Consul's names,
            // and must not be exported twice.
            let name = family.name.replace('.', "_");
            let is_duplicate = sources[..exported_count].iter().any(|own| own.name == name);
            naming.allows(&name) && !is_duplicate
        });
        derived
    }

    /// Encodes the current metrics as Prometheus text 0.0.4, for clients that do not request
    /// `OpenMetrics`.
    pub fn to_prometheus(&self) -> String {
        text::to_prometheus(&self.to_openmetrics())
    }

    /// Returns the current metric families, in registration order.
    pub fn families(&self) -> Vec<Family> {
        let mut families = text::parse(&encode(&self.shared.registry));
        if self.shared.naming.has_consul_names {
            families.extend(self.consul_families(families.clone()));
        }
        families
    }

    /// Describes each metric, including those that have no sample yet.
    #[cfg(feature = "test-support")]
    pub fn descriptions(&self) -> Vec<Description> {
        self.shared.descriptions.lock().clone()
    }

    fn add(&self, name: String, help: &str, metric: impl Metric) {
        #[cfg(feature = "test-support")]
        self.shared.descriptions.lock().push(Description {
            name: name.clone(),
            kind: metric.metric_type(),
            help: help.to_owned(),
        });
        if self.shared.naming.allows(&name) {
            self.shared.registry.lock().register(name, help, metric);
        } else {
            self.shared.hidden.lock().register(name, help, metric);
        }
    }
}

/// The last line of `OpenMetrics` text.
const END: &str = "# EOF\n";

fn encode(registry: &Mutex<Registry>) -> String {
    let mut text = String::new();
    if prometheus_client::encoding::text::encode(&mut text, &registry.lock()).is_err() {
        tracing::error!("failed to encode metrics");
    }
    text
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;

    use super::*;

    #[test]
    fn counters_are_exported() {
        let metrics = Metrics::new();
        let queries: Counter =
            metrics.register("dns_queries", "Queries received", Counter::default());
        queries.inc();
        assert!(metrics.to_openmetrics().contains("herald_dns_queries_total 1"));
    }

    #[test]
    fn computed_metrics_are_read_at_scrape_time() {
        let metrics = Metrics::new();
        metrics.register_gauge_fn("rows", "Rows", || 2.0);
        metrics.register_gauge_family_fn("checks", "Checks", "status", || {
            [("passing", 3.0), ("critical", 0.0)]
        });
        metrics.register_standard_counter("process_cpu_seconds", "Time", || 1.5);

        let text = metrics.to_openmetrics();
        for line in [
            "herald_rows 2.0",
            "herald_checks{status=\"passing\"} 3.0",
            "herald_checks{status=\"critical\"} 0.0",
            "process_cpu_seconds_total 1.5",
        ] {
            assert!(text.lines().any(|exported| exported == line), "{line} in\n{text}");
        }
    }

    #[test]
    fn shared_set_is_registered_once() {
        #[derive(Clone)]
        struct Set(Counter);
        let register =
            |metrics: &Metrics| Set(metrics.register("packets", "Packets", Counter::default()));
        let metrics = Metrics::new();

        metrics.get_or_register(register).0.inc();
        metrics.get_or_register(register).0.inc();

        let text = metrics.to_openmetrics();
        assert_eq!(text.matches("herald_packets_total 2").count(), 1, "{text}");
    }

    #[test]
    fn prefix_and_filter_apply_to_export() {
        let naming = Naming {
            prefix: "consul".to_owned(),
            rules: vec!["-consul.http".parse().unwrap()],
            ..Naming::default()
        };
        let metrics = Metrics::with_naming(naming);
        let hidden: Counter = metrics.register("http_requests", "Requests", Counter::default());
        let shown: Counter = metrics.register("dns_queries", "Queries", Counter::default());

        hidden.inc();
        shown.inc();

        assert_eq!(hidden.get(), 1);
        let text = metrics.to_openmetrics();
        assert!(text.contains("consul_dns_queries_total 1"), "{text}");
        assert!(!text.contains("requests"), "{text}");
    }
}
