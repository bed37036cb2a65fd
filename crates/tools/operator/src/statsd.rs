//! Pushes the metrics to `StatsD` and `DogStatsD` over UDP.
//!
//! The metrics are read at an interval, so no request pays for sending them. A gauge is sent as it
//! is, and a counter as its increase. A histogram is sent as one value, the mean of its N new
//! values, with the sample rate 1/N, so that the receiver counts N values.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::time::Duration;

use cadence::{
    BufferedUdpMetricSink, Counted as _, Gauged as _, Metric, MetricBuilder, StatsdClient,
    Timed as _,
};

use herald_document::{Field, keys};
use herald_runtime::metrics::{Family, Kind, Metrics};
use herald_runtime::retry::FailureLog;
use herald_runtime::task::{Tasks, spawn_blocking};

keys! {
    /// The receivers of metrics.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// `host:port` of a `StatsD` server, to which the agent sends its metrics over UDP. The values
        /// of a metric's labels are appended to its name.
        address: Option<String> => key_with("telemetry.statsd_address", address),
        /// `host:port` of a `DogStatsD` server, which gets the labels as tags.
        dogstatsd_address: Option<String> => key_with("telemetry.dogstatsd_addr", address),
        /// Tags that the agent adds to every metric for `DogStatsD`, such as `env:prod`.
        tags: Vec<String> => key("telemetry.dogstatsd_tags"),
        /// Time between two transmissions to `StatsD` and `DogStatsD`.
        interval: Duration = Duration::from_secs(10)
            => duration_within("telemetry.statsd_interval", Duration::from_millis(100)..=Duration::from_secs(3_600)),
    }
}

/// The address of a receiver is malformed.
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not of the form host:port")]
struct InvalidAddress {
    text: String,
}

#[expect(clippy::option_option, reason = "a key's reader returns None to leave the default")]
fn address(field: &mut Field<'_>) -> Option<Option<String>> {
    field.non_empty()?.parse("a string", |text| match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
            Ok(Some(text.to_owned()))
        }
        _ => Err(InvalidAddress { text: text.to_owned() }),
    })
}

/// One receiver.
struct Sink {
    address: String,
    /// The tags to add to every metric, or `None` for plain `StatsD`, which does not support tags.
    tags: Option<Vec<String>>,
    /// The values of counters and histograms at the last transmission, by name and labels.
    totals: HashMap<String, f64>,
    failure_log: FailureLog,
}

/// Starts to push `metrics` to the configured receivers.
pub fn start(config: &Config, metrics: &Metrics, tasks: &Tasks) {
    if let Some(address) = &config.address {
        let sink = Sink::new(address.clone(), None);
        tasks.spawn_named("statsd", sink.push_periodically(metrics.clone(), config.interval));
    }
    if let Some(address) = &config.dogstatsd_address {
        let sink = Sink::new(address.clone(), Some(config.tags.clone()));
        tasks.spawn_named("dogstatsd", sink.push_periodically(metrics.clone(), config.interval));
    }
}

impl Sink {
    fn new(address: String, tags: Option<Vec<String>>) -> Self {
        Self { address, tags, totals: HashMap::new(), failure_log: FailureLog::default() }
    }

    async fn push_periodically(self, metrics: Metrics, interval: Duration) {
        let mut sink = self;
        loop {
            tokio::time::sleep(interval).await;

            // Some metrics are read from files, and the address may need a lookup, so the sink
            // moves to a thread that may block, and back.
            let metrics = metrics.clone();
            let pushed = spawn_blocking(move || {
                sink.push(&metrics.families());
                sink
            });
            let Ok(returned) = pushed.await else {
                return;
            };
            sink = returned;
        }
    }

    /// Transmits `families`. A failure is logged once per outage.
    fn push(&mut self, families: &[Family]) {
        match self.transmit(families) {
            Ok(()) => self.failure_log.succeeded(|| {
                tracing::info!("sending metrics to {} again", self.address);
            }),
            Err(error) => self.failure_log.failed(|| {
                tracing::warn!("cannot send metrics to {}: {error}", self.address);
            }),
        }
    }

    fn transmit(&mut self, families: &[Family]) -> io::Result<()> {
        let client = self.connect()?;
        for family in families {
            self.send(&client, family);
        }
        client.flush().map_err(io::Error::other)
    }

    /// Creates a client. The address is looked up each time, since a receiver in a container may
    /// have moved.
    fn connect(&self) -> io::Result<StatsdClient> {
        let target = self.address.to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
        let local: SocketAddr = if target.is_ipv4() {
            (Ipv4Addr::UNSPECIFIED, 0).into()
        } else {
            (Ipv6Addr::UNSPECIFIED, 0).into()
        };
        let socket = UdpSocket::bind(local)?;
        let sink = BufferedUdpMetricSink::from(target, socket).map_err(io::Error::other)?;

        let mut builder = StatsdClient::builder("", sink);
        for tag in self.tags.iter().flatten() {
            builder = builder.with_tag_value(tag);
        }
        Ok(builder.build())
    }

    /// Sends the samples of one metric, except for the buckets of a histogram.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "StatsD counts in whole numbers"
    )]
    fn send(&mut self, client: &StatsdClient, family: &Family) {
        // Timers are in milliseconds.
        let scale = if family.name.ends_with("_seconds") { 1_000.0 } else { 1.0 };
        // The increase of a histogram's `_sum` sample. It is kept for the `_count` sample, which
        // follows it.
        let mut sum = 0.0;
        for sample in family.samples.iter().filter(|sample| sample.suffix != "_bucket") {
            // A receiver that knows no tags gets the values of the labels as part of the name.
            let mut name = family.name.clone();
            let mut labels = sample.labels.as_slice();
            if self.tags.is_none() {
                for (_, value) in labels {
                    name.push('.');
                    name.push_str(value);
                }
                labels = &[];
            }
            // The key of this sample in `totals`.
            let series = format!("{name}{}{labels:?}", sample.suffix);

            match family.kind {
                Kind::Histogram if sample.suffix == "_sum" => {
                    sum = self.record_total(series, sample.value);
                }
                Kind::Histogram => {
                    // This is the `_count` sample.
                    let count = self.record_total(series, sample.value);
                    if count > 0.0 {
                        let mean = sum / count * scale;
                        let timer = client.time_with_tags(&name, mean.round() as u64);
                        emit(timer.with_sampling_rate(1.0 / count), labels);
                    }
                }
                Kind::Counter => {
                    // Round the totals, not their difference, so that no fraction is lost.
                    let count = self.record_total(series, sample.value.floor());
                    if count > 0.0 {
                        emit(client.count_with_tags(&name, count as u64), labels);
                    }
                }
                _ => emit(client.gauge_with_tags(&name, sample.value), labels),
            }
        }
    }

    /// Stores the new total of a series, and returns its increase since the last transmission.
    fn record_total(&mut self, series: String, total: f64) -> f64 {
        let previous = self.totals.insert(series, total).unwrap_or(0.0);
        total - previous
    }
}

/// Sends `metric` with `labels` as its tags.
fn emit<'a, T: Metric + From<String>>(
    mut metric: MetricBuilder<'a, '_, T>,
    labels: &'a [(String, String)],
) {
    for (name, value) in labels {
        metric = metric.with_tag(name, value);
    }
    metric.send();
}

#[cfg(test)]
mod tests {
    use cadence::SpyMetricSink;

    use herald_runtime::metrics::Sample;

    use super::*;

    fn sink(tags: Option<Vec<String>>) -> Sink {
        Sink::new(String::new(), tags)
    }

    /// Returns a family with a sample for each suffix and value.
    fn family(name: &str, kind: Kind, samples: &[(&str, f64)]) -> Family {
        let sample = |&(suffix, value): &(&str, f64)| Sample {
            suffix: suffix.to_owned(),
            labels: Vec::new(),
            value,
        };
        Family { name: name.to_owned(), kind, samples: samples.iter().map(sample).collect() }
    }

    fn counter(total: f64) -> Family {
        family("queries", Kind::Counter, &[("_total", total)])
    }

    fn histogram(name: &str, sum: f64, count: f64) -> Family {
        family(name, Kind::Histogram, &[("_sum", sum), ("_count", count), ("_bucket", count)])
    }

    /// Returns a counter with one series for each value of the label `type`.
    fn labelled_counter() -> Family {
        let mut queries = family("queries", Kind::Counter, &[("_total", 3.0), ("_total", 5.0)]);
        for (sample, value) in queries.samples.iter_mut().zip(["A", "SRV"]) {
            sample.labels.push(("type".to_owned(), value.to_owned()));
        }
        queries
    }

    /// Returns the lines that one transmission of `family` has.
    fn lines(sink: &mut Sink, family: &Family) -> Vec<String> {
        let (sent, spy) = SpyMetricSink::new();
        sink.send(&StatsdClient::from_sink("", spy), family);
        sent.try_iter().map(|line| String::from_utf8(line).unwrap()).collect()
    }

    #[test]
    fn gauge_is_sent_every_time() {
        let mut sink = sink(None);
        let gauge = family("load", Kind::Gauge, &[("", 1.5)]);
        assert_eq!(lines(&mut sink, &gauge), ["load:1.5|g"]);
        assert_eq!(lines(&mut sink, &gauge), ["load:1.5|g"]);
    }

    #[test]
    fn counter_is_sent_as_its_increase_if_it_has_one() {
        let mut sink = sink(None);
        assert_eq!(lines(&mut sink, &counter(5.0)), ["queries:5|c"]);
        assert!(lines(&mut sink, &counter(5.0)).is_empty());
        assert_eq!(lines(&mut sink, &counter(7.0)), ["queries:2|c"]);
    }

    #[test]
    fn fractions_of_a_counter_add_up() {
        let mut sink = sink(None);
        assert!(lines(&mut sink, &counter(0.6)).is_empty());
        assert_eq!(lines(&mut sink, &counter(1.2)), ["queries:1|c"]);
    }

    #[test]
    fn histogram_is_the_mean_of_its_new_values_with_a_rate_that_counts_all() {
        let mut sink = sink(None);
        assert_eq!(lines(&mut sink, &histogram("size", 30.0, 2.0)), ["size:15|ms|@0.5"]);
        assert!(lines(&mut sink, &histogram("size", 30.0, 2.0)).is_empty());
        // The 4 new values add up to 400.
        assert_eq!(lines(&mut sink, &histogram("size", 430.0, 6.0)), ["size:100|ms|@0.25"]);
    }

    #[test]
    fn seconds_are_sent_as_milliseconds() {
        let sent = lines(&mut sink(None), &histogram("wait_seconds", 0.5, 2.0));
        assert_eq!(sent, ["wait_seconds:250|ms|@0.5"]);
    }

    #[test]
    fn labels_are_part_of_the_name_for_statsd_and_tags_for_dogstatsd() {
        let queries = labelled_counter();
        assert_eq!(lines(&mut sink(None), &queries), ["queries.A:3|c", "queries.SRV:5|c"]);
        let tagged = lines(&mut sink(Some(Vec::new())), &queries);
        assert_eq!(tagged, ["queries:3|c|#type:A", "queries:5|c|#type:SRV"]);
    }

    #[test]
    fn increase_during_an_outage_arrives_afterwards_with_the_configured_tags() {
        let mut sink = sink(Some(vec!["env:prod".to_owned()]));
        // The address is empty, so this fails.
        sink.push(&[counter(2.0)]);
        assert!(sink.failure_log.is_failing());

        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        sink.address = receiver.local_addr().unwrap().to_string();
        sink.push(&[counter(3.0)]);

        assert!(!sink.failure_log.is_failing());
        let mut datagram = [0; 512];
        let length = receiver.recv(&mut datagram).unwrap();
        assert_eq!(
            str::from_utf8(&datagram[..length]).unwrap().trim_end(),
            "queries:3|c|#env:prod"
        );
    }
}
