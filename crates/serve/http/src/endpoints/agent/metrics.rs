//! `/v1/agent/metrics`: the agent's metrics as JSON or Prometheus text.
//!
//! Metrics accumulate from the agent's start, so the JSON covers its whole uptime. Durations are
//! stored only as histogram buckets, so their minimum and maximum are reported as bucket bounds.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use herald_runtime::clock;
use herald_runtime::metrics::{Family, Kind, Sample};

use crate::blocking::run_blocking;
use crate::error::{ApiError, ApiResult};
use crate::extract::LocalCall;
use crate::json::Json;
use crate::query::quote_truncated;
use crate::routes::Routes;

/// Media type of Prometheus text.
const PROMETHEUS_TEXT: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
/// Media type of `OpenMetrics` text.
const OPEN_METRICS_TEXT: HeaderValue =
    HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes.read("/v1/agent/metrics", metrics)
}

/// `GET /v1/agent/metrics`: Returns the agent's metrics.
///
/// - `format`: `prometheus` returns the Prometheus text format instead of JSON.
///
/// Answer: object.
///
/// # Errors
/// 400: the format is unknown. 415: Prometheus output is disabled
/// (`telemetry.prometheus_retention_time` is 0).
async fn metrics(LocalCall(call): LocalCall, headers: HeaderMap) -> ApiResult<Response> {
    call.authorize_agent(herald_acl::Access::Read).await?;
    let app = &call.app;

    let wants_open_metrics = accepts_open_metrics(&headers);
    // Without `?format`, the `Accept` header of a Prometheus scrape selects the text format.
    let as_text = match call.query.get_non_empty("format") {
        None => wants_open_metrics,
        Some("prometheus") => true,
        Some(other) => {
            let other = quote_truncated(other);
            let text = format!("unknown format {other}, expected prometheus or no format");
            return Err(ApiError::bad_request(text));
        }
    };
    if as_text && app.prometheus_retention.is_zero() {
        let text = "Prometheus is not enabled since its retention time is not positive";
        return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }

    // Some metrics are read from system files, so collect them on a blocking thread.
    let registry = app.metrics.clone();
    if !as_text {
        let summarize = move || Summary::new(&registry.families(), registry.age());
        return Ok(Json(run_blocking(summarize).await?).into_response());
    }
    // The console and `herald debug` read this format too, but only scrapers send the header.
    if headers.contains_key("x-prometheus-scrape-timeout-seconds") {
        app.control.record_scrape();
    }
    let render = move || {
        if wants_open_metrics {
            (OPEN_METRICS_TEXT, registry.to_openmetrics())
        } else {
            (PROMETHEUS_TEXT, registry.to_prometheus())
        }
    };
    let (media_type, text) = run_blocking(render).await?;
    Ok(([(CONTENT_TYPE, media_type)], text).into_response())
}

/// Returns whether the `Accept` header requests `OpenMetrics`.
fn accepts_open_metrics(headers: &HeaderMap) -> bool {
    headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(is_open_metrics)
}

/// Returns whether a media type, which may have parameters, is that of `OpenMetrics`.
fn is_open_metrics(media_type: &str) -> bool {
    let name = media_type.split(';').next().unwrap_or_default().trim();
    name.eq_ignore_ascii_case("application/openmetrics-text")
}

/// The labels of one metric.
type Labels = BTreeMap<String, String>;

#[derive(Debug, Serialize, Default)]
#[serde(rename_all = "PascalCase")]
struct Summary {
    timestamp: String,
    gauges: Vec<Gauge>,
    /// Individual data points. Always empty, since herald records none.
    points: [(); 0],
    counters: Vec<SampleSum>,
    samples: Vec<SampleSum>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Gauge {
    name: String,
    value: f64,
    labels: Labels,
}

/// Aggregate statistics of a counter or histogram.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct SampleSum {
    name: String,
    /// Number of observations, or 0 if only their sum is known.
    count: u64,
    /// `Sum` per second.
    rate: f64,
    sum: f64,
    /// Lower bound of the observed values, or 0 if unknown.
    min: f64,
    /// Upper bound of the observed values, or 0 if unknown.
    max: f64,
    mean: f64,
    stddev: f64,
    labels: Labels,
}

impl Summary {
    fn new(families: &[Family], age: Duration) -> Self {
        // Avoid dividing by zero when computing rates.
        let uptime_seconds = age.as_secs_f64().max(f64::MIN_POSITIVE);
        let mut summary = Self {
            timestamp: clock::Utc::new(clock::since_epoch()).to_go_string(),
            ..Self::default()
        };
        for family in families {
            let samples = family.samples.iter();
            match family.kind {
                Kind::Counter => {
                    let summarize =
                        |sample| SampleSum::from_counter(family, sample, uptime_seconds);
                    summary.counters.extend(samples.map(summarize));
                }
                Kind::Histogram => {
                    summary.samples.extend(SampleSum::from_histogram(family, uptime_seconds));
                }
                // Consul's JSON has no other kinds, so the rest are reported as gauges.
                Kind::Gauge | Kind::Info | Kind::Unknown => {
                    summary.gauges.extend(samples.map(|sample| Gauge {
                        name: format!("{}{}", family.name, sample.suffix),
                        value: sample.value,
                        labels: sample.labels.iter().cloned().collect(),
                    }));
                }
            }
        }
        summary
    }
}

impl SampleSum {
    /// Summarises a counter over `uptime_seconds`. Each increment is treated as one observation
    /// with the value 1. For a counter whose name ends in `_seconds`, the number of observations is
    /// unknown.
    fn from_counter(family: &Family, sample: &Sample, uptime_seconds: f64) -> Self {
        let counts_events = !family.name.ends_with("_seconds");
        let events = if counts_events { sample.value } else { 0.0 };
        // Once there is an observation, the minimum, maximum and mean are all 1.
        let event_value = if events > 0.0 { 1.0 } else { 0.0 };
        Self {
            name: family.name.clone(),
            count: to_count(events),
            rate: sample.value / uptime_seconds,
            sum: sample.value,
            min: event_value,
            max: event_value,
            mean: event_value,
            stddev: 0.0,
            labels: sample.labels.iter().cloned().collect(),
        }
    }

    /// Summarises a histogram, with one entry per label set.
    fn from_histogram(family: &Family, uptime_seconds: f64) -> Vec<Self> {
        let mut summaries = Vec::new();
        // Each label set has one `_sum`, one `_count` and several `_bucket` samples.
        for sum in samples_with_suffix(family, "_sum") {
            let count = samples_with_suffix(family, "_count")
                .find(|sample| sample.labels == sum.labels)
                .map_or(0.0, |sample| sample.value);
            let buckets = samples_with_suffix(family, "_bucket")
                .filter(|bucket| is_bucket_of(bucket, &sum.labels));
            let Bounds { min, max } = value_bounds(buckets, count, sum.value);
            summaries.push(Self {
                name: family.name.clone(),
                count: to_count(count),
                rate: sum.value / uptime_seconds,
                sum: sum.value,
                min,
                max,
                mean: if count > 0.0 { sum.value / count } else { 0.0 },
                stddev: 0.0,
                labels: sum.labels.iter().cloned().collect(),
            });
        }
        summaries
    }
}

fn samples_with_suffix<'a>(
    family: &'a Family,
    suffix: &'static str,
) -> impl Iterator<Item = &'a Sample> {
    family.samples.iter().filter(move |sample| sample.suffix == suffix)
}

/// Returns whether `bucket` belongs to the histogram with these labels. A bucket has one more
/// label, `le` (less than or equal), which is its upper bound and is ignored here.
fn is_bucket_of(bucket: &Sample, labels: &[(String, String)]) -> bool {
    let other_labels = bucket.labels.iter().filter(|(name, _)| name != "le");
    other_labels.eq(labels)
}

/// A lower and an upper bound of the values in a histogram.
struct Bounds {
    min: f64,
    max: f64,
}

/// Returns lower and upper bounds for `count` non-negative values that add up to `sum`. The buckets
/// are in ascending order and cumulative: each has the number of values at or below its bound.
fn value_bounds<'a>(buckets: impl Iterator<Item = &'a Sample>, count: f64, sum: f64) -> Bounds {
    // With at most one value, the sum is both the minimum and the maximum.
    if count <= 1.0 {
        return Bounds { min: sum, max: sum };
    }

    let mut min = 0.0;
    let mut max = sum;
    for bucket in buckets {
        let label = bucket.labels.iter().find(|(name, _)| name == "le");
        let Some(bound) = label.and_then(|(_, text)| text.parse::<f64>().ok()) else {
            continue;
        };
        // No value is at or below this bound.
        if bucket.value <= 0.0 {
            min = bound;
        }
        // This is the first bucket that holds every value, so its bound is an upper bound. The sum
        // is also one, since no value is negative.
        if bucket.value >= count {
            max = bound.min(sum);
            break;
        }
    }
    Bounds { min, max }
}

/// Converts a count that was exported as a float back to an integer.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "counts are non-negative integers, and the cast saturates otherwise"
)]
fn to_count(value: f64) -> u64 {
    value as u64
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;
    use prometheus_client::metrics::histogram::Histogram;

    use herald_runtime::metrics::Metrics;

    use super::*;

    #[test]
    fn summary_reports_counters_histograms_and_gauges() {
        let metrics = Metrics::new();
        let shed: Counter = metrics.register("shed", "Shed", Counter::default());
        shed.inc_by(4);
        let once = metrics.register("once", "Once", Histogram::new([1.0, 10.0]));
        once.observe(2.0);
        let time = metrics.register("time", "Time", Histogram::new([1.0, 5.0, 10.0]));
        time.observe(3.5);
        time.observe(4.5);
        metrics.register_standard_counter("process_cpu_seconds", "Time", || 8.0);
        metrics.register_gauge_family_fn("checks", "Checks", "status", || [("passing", 2.0)]);

        // The registry is two seconds old, so each rate is half of the sum.
        let summary = Summary::new(&metrics.families(), Duration::from_secs(2));
        let json = serde_json::to_value(&summary).unwrap();

        assert_eq!(
            json["Counters"],
            serde_json::json!([
                {"Name": "herald_shed", "Count": 4, "Rate": 2.0, "Sum": 4.0, "Min": 1.0, "Max": 1.0,
                 "Mean": 1.0, "Stddev": 0.0, "Labels": {}},
                {"Name": "process_cpu_seconds", "Count": 0, "Rate": 4.0, "Sum": 8.0, "Min": 0.0,
                 "Max": 0.0, "Mean": 0.0, "Stddev": 0.0, "Labels": {}},
            ])
        );
        // `time` has several values, so its minimum and maximum are the bounds of their bucket, 1
        // and 5.
        assert_eq!(
            json["Samples"],
            serde_json::json!([
                {"Name": "herald_once", "Count": 1, "Rate": 1.0, "Sum": 2.0, "Min": 2.0,
                 "Max": 2.0, "Mean": 2.0, "Stddev": 0.0, "Labels": {}},
                {"Name": "herald_time", "Count": 2, "Rate": 4.0, "Sum": 8.0, "Min": 1.0,
                 "Max": 5.0, "Mean": 4.0, "Stddev": 0.0, "Labels": {}},
            ])
        );
        assert_eq!(
            json["Gauges"],
            serde_json::json!([
                {"Name": "herald_checks", "Value": 2.0, "Labels": {"status": "passing"}},
            ])
        );
        assert_eq!(json["Points"], serde_json::json!([]));
    }

    #[test]
    fn open_metrics_is_selected_by_accept_header() {
        let accepts = |value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, HeaderValue::from_static(value));
            accepts_open_metrics(&headers)
        };
        assert!(accepts("application/openmetrics-text;version=1.0.0;q=0.5"));
        assert!(accepts("text/plain;q=0.3, application/OpenMetrics-text"));
        assert!(!accepts("text/plain;version=0.0.4, */*;q=0.1"));
    }
}
