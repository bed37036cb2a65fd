//! Standard process metrics and build information. Values are read from `/proc` at scrape time, and
//! are not exported if there is no `/proc`. A value that cannot be read is `NaN`.

use std::fs;
use std::path::Path;

use herald_base::metrics::Metrics;

use super::{REVISION, VERSION};

/// The unit of times in `/proc` (`USER_HZ`), which is the same on all current Linux systems.
const TICKS_PER_SECOND: f64 = 100.0;

const KIB: f64 = 1024.0;

/// Registers all process metrics.
pub(super) fn register(metrics: &Metrics) {
    let build = [("version", VERSION), ("revision", REVISION)];
    metrics.register_info("build", "Version and revision of this build", build);
    if !Path::new("/proc/self/stat").exists() {
        return;
    }
    metrics.register_standard_gauge(
        "process_resident_memory_bytes",
        "Resident memory size in bytes",
        || status_value("VmRSS:") * KIB,
    );
    metrics.register_standard_gauge(
        "process_virtual_memory_bytes",
        "Virtual memory size in bytes",
        || status_value("VmSize:") * KIB,
    );
    metrics.register_standard_gauge("process_open_fds", "Open descriptors", open_descriptors);
    metrics.register_standard_gauge(
        "process_max_fds",
        "Maximum number of open file descriptors",
        max_descriptors,
    );
    metrics.register_standard_gauge("process_threads", "Threads", || status_value("Threads:"));
    metrics.register_standard_counter(
        "process_cpu_seconds",
        "Total user and system CPU time in seconds",
        cpu_seconds,
    );
    let start = start_seconds();
    metrics.register_standard_gauge(
        "process_start_time_seconds",
        "Start time of the process in seconds since the Unix epoch",
        move || start,
    );
}

/// Reads a value from `/proc/self/status`.
fn status_value(key: &str) -> f64 {
    parse_value(&read("/proc/self/status"), key)
}

/// Returns the current soft limit.
fn max_descriptors() -> f64 {
    parse_value(&read("/proc/self/limits"), "Max open files")
}

#[expect(clippy::cast_precision_loss, reason = "only used for display")]
fn open_descriptors() -> f64 {
    // Exclude the descriptor used to read the directory.
    fs::read_dir("/proc/self/fd").map_or(f64::NAN, |open| open.count().saturating_sub(1) as f64)
}

fn cpu_seconds() -> f64 {
    let stat = read("/proc/self/stat");
    (stat_field(&stat, 14) + stat_field(&stat, 15)) / TICKS_PER_SECOND
}

fn start_seconds() -> f64 {
    let since_boot = stat_field(&read("/proc/self/stat"), 22) / TICKS_PER_SECOND;
    parse_value(&read("/proc/stat"), "btime") + since_boot
}

/// Reads a `/proc` file, or returns an empty string.
fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Parses the first number of the line that starts with `key`.
fn parse_value(text: &str, key: &str) -> f64 {
    let rest = text.lines().find_map(|line| line.strip_prefix(key));
    let word = rest.and_then(|rest| rest.split_whitespace().next());
    word.and_then(|word| word.parse().ok()).unwrap_or(f64::NAN)
}

/// Returns a field of `/proc/self/stat` by its number in proc(5), from 3 on. The program name
/// before these may contain spaces and parentheses.
fn stat_field(stat: &str, number: usize) -> f64 {
    let fields = stat.rsplit_once(')').map(|(_, fields)| fields);
    let mut fields = fields.unwrap_or_default().split_whitespace();
    let field = number.checked_sub(3).and_then(|at| fields.nth(at));
    field
        .and_then(|field| field.parse().ok())
        .unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_fields_are_counted_after_the_name() {
        let stat = "7 (a b) c) S 4 5";
        assert!((stat_field(stat, 4) - 4.0).abs() < f64::EPSILON);
        assert!((stat_field(stat, 5) - 5.0).abs() < f64::EPSILON);
        assert!(stat_field(stat, 6).is_nan());
        assert!(stat_field("", 4).is_nan());
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn process_metrics_are_plausible() {
        let metrics = Metrics::new();
        register(&metrics);
        for family in metrics.families() {
            for sample in &family.samples {
                assert!(sample.value >= 0.0, "{} {}", family.name, sample.value);
            }
        }
        assert_eq!(metrics.families().len(), 8);
        assert!(status_value("VmRSS:") * KIB > 100_000.0);
        let now = herald_base::clock::since_epoch().as_secs_f64();
        let age = now - start_seconds();
        assert!((-2.0..3_600.0).contains(&age), "{age}");
    }
}
