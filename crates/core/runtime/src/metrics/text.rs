//! Parses the `OpenMetrics` text that the `prometheus_client` encoder writes, and converts it to
//! the Prometheus 0.0.4 format.
//!
//! The input always comes from that encoder, so each family is `# HELP`, `# TYPE`, optionally
//! `# UNIT`, then its samples. Malformed lines are skipped.

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Kind {
    /// Only increases.
    Counter,
    /// Goes up and down.
    Gauge,
    /// Durations or sizes in buckets, with their sum and count.
    Histogram,
    /// Always 1; the information is in the labels.
    Info,
    /// Any other type.
    Unknown,
}

/// All samples of one metric name.
#[derive(Clone, Debug, PartialEq)]
pub struct Family {
    /// The name, without the suffixes of its samples.
    pub name: String,
    /// The metric type.
    pub kind: Kind,
    /// The samples, in output order.
    pub samples: Vec<Sample>,
}

/// One sample of a metric.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The suffix after the family name: empty, or for example `_total`, `_bucket`, `_sum`.
    pub suffix: String,
    /// The labels, in output order.
    pub labels: Vec<(String, String)>,
    /// The value.
    pub value: f64,
}

/// Parses all metric families.
pub(super) fn parse(text: &str) -> Vec<Family> {
    let mut families: Vec<Family> = Vec::new();
    for line in text.lines() {
        if let Some((name, kind)) = parse_type_line(line) {
            families.push(Family { name: name.to_owned(), kind, samples: Vec::new() });
        } else if !line.starts_with('#')
            && let Some(family) = families.last_mut()
        {
            // A sample belongs to the most recent `# TYPE` line.
            family.samples.extend(parse_sample(&family.name, line));
        }
    }
    families
}

/// Converts to Prometheus text 0.0.4. In that format, a family's name includes the suffix of its
/// samples (such as `_total`), and there are no info metrics or units.
pub(super) fn to_prometheus(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        // The suffix on a `# HELP` line depends on the type, which is on the next line.
        if let Some(name_and_help) = line.strip_prefix("# HELP ")
            && let Some(next_line) = lines.peek()
            && let Some((name, kind)) = parse_type_line(next_line)
        {
            let suffix = prometheus_suffix(kind);
            let help = name_and_help.strip_prefix(name).unwrap_or_default();
            output.extend(["# HELP ", name, suffix, help, "\n"]);
        } else if line.starts_with("# TYPE ") && line.ends_with(" summary") {
            // The timers with Consul's names are summaries. `Kind` has no such type, so the next
            // branch would declare them untyped.
            output.extend([line, "\n"]);
        } else if let Some((name, kind)) = parse_type_line(line) {
            let suffix = prometheus_suffix(kind);
            output.extend(["# TYPE ", name, suffix, " ", prometheus_type(kind), "\n"]);
        } else if !line.starts_with('#') {
            // Copy the samples. The remaining comments, `# UNIT` and `# EOF`, exist only in
            // OpenMetrics and are dropped.
            output.extend([line, "\n"]);
        }
    }
    output
}

fn prometheus_suffix(kind: Kind) -> &'static str {
    match kind {
        Kind::Counter => "_total",
        Kind::Info => "_info",
        Kind::Gauge | Kind::Histogram | Kind::Unknown => "",
    }
}

fn prometheus_type(kind: Kind) -> &'static str {
    match kind {
        Kind::Counter => "counter",
        Kind::Gauge | Kind::Info => "gauge",
        Kind::Histogram => "histogram",
        Kind::Unknown => "untyped",
    }
}

/// Parses the name and type from a `# TYPE` line.
fn parse_type_line(line: &str) -> Option<(&str, Kind)> {
    let (name, kind) = line.strip_prefix("# TYPE ")?.split_once(' ')?;
    Some((name, kind.parse().unwrap_or(Kind::Unknown)))
}

/// Parses `name_suffix{label="value"} 1`.
fn parse_sample(family: &str, line: &str) -> Option<Sample> {
    let after_name = line.strip_prefix(family)?;
    let suffix_end = after_name.find(['{', ' '])?;
    let (suffix, after_suffix) = after_name.split_at(suffix_end);
    let (labels, after_labels) = match after_suffix.strip_prefix('{') {
        Some(label_list) => parse_labels(label_list)?,
        None => (Vec::new(), after_suffix),
    };
    let value = after_labels.trim().parse().ok()?;
    Some(Sample { suffix: suffix.to_owned(), labels, value })
}

/// Labels and their values.
type Labels = Vec<(String, String)>;

/// Parses labels up to the `}`. Also returns the remaining input.
fn parse_labels(mut rest: &str) -> Option<(Labels, &str)> {
    let mut labels = Vec::new();
    loop {
        if let Some(end) = rest.strip_prefix('}') {
            return Some((labels, end));
        }
        let (name, quoted) = rest.split_once("=\"")?;
        // A value may contain `,` and `}`, so the list cannot simply be split.
        let (value, after) = parse_label_value(quoted)?;
        labels.push((name.to_owned(), value));
        rest = after.strip_prefix(',').unwrap_or(after);
    }
}

/// Parses a label value up to its closing quote. Also returns the remaining input.
fn parse_label_value(quoted: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = quoted.char_indices();
    while let Some((offset, ch)) = chars.next() {
        match ch {
            '"' => return Some((value, quoted.get(offset + 1..)?)),
            '\\' => {
                let (_, escaped) = chars.next()?;
                value.push(if escaped == 'n' { '\n' } else { escaped });
            }
            other => value.push(other),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
# HELP h_shed Queries shed.
# TYPE h_shed counter
h_shed_total{transport=\"udp\",why=\"a \\\"b\\\"\\\\\\n\"} 12
# HELP h_open Open.
# TYPE h_open gauge
h_open 3
# HELP h_build Build.
# TYPE h_build info
h_build_info{version=\"1\"} 1
# HELP h_time Time.
# TYPE h_time histogram
h_time_sum 0.5
h_time_count 2
h_time_bucket{le=\"+Inf\"} 2
# EOF
";

    #[test]
    fn parses_families_with_labels() {
        let families = parse(TEXT);
        let kinds: Vec<_> =
            families.iter().map(|family| (family.name.as_str(), family.kind)).collect();
        assert_eq!(
            kinds,
            [
                ("h_shed", Kind::Counter),
                ("h_open", Kind::Gauge),
                ("h_build", Kind::Info),
                ("h_time", Kind::Histogram)
            ]
        );
        let shed = &families[0].samples[0];
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(shed.labels, [pair("transport", "udp"), pair("why", "a \"b\"\\\n")]);
        assert_eq!((shed.suffix.as_str(), shed.value), ("_total", 12.0));
        // The histogram has a sum, a count and one bucket.
        assert_eq!(families[3].samples.len(), 3);
    }

    #[test]
    fn prometheus_format_names_families_like_their_samples() {
        assert_eq!(
            to_prometheus(TEXT),
            "\
# HELP h_shed_total Queries shed.
# TYPE h_shed_total counter
h_shed_total{transport=\"udp\",why=\"a \\\"b\\\"\\\\\\n\"} 12
# HELP h_open Open.
# TYPE h_open gauge
h_open 3
# HELP h_build_info Build.
# TYPE h_build_info gauge
h_build_info{version=\"1\"} 1
# HELP h_time Time.
# TYPE h_time histogram
h_time_sum 0.5
h_time_count 2
h_time_bucket{le=\"+Inf\"} 2
"
        );
    }

    #[test]
    fn malformed_line_is_skipped() {
        // Of the three samples, the first lacks a closing quote and the last has another name.
        let families = parse("# TYPE a gauge\na{x=\"1} 2\na 1\nb 2\n");
        assert_eq!(families[0].samples.len(), 1);
    }
}
