//! Standard process metrics and build information. Values are read from `/proc` at scrape time, and
//! are not exported if there is no `/proc`. A value that cannot be read is `NaN`.

use nix::unistd::{SysconfVar, sysconf};
use procfs_core::process::{LimitValue, Limits, Stat};
use procfs_core::{FromRead as _, ProcResult};

use herald_runtime::metrics::Metrics;

const STAT: &str = "/proc/self/stat";

/// Registers all process metrics.
pub fn register(metrics: &Metrics, version: &'static str, revision: &'static str) {
    let build = [("version", version), ("revision", revision)];
    metrics.register_info("build", "Version and revision of this build", build);
    if Stat::from_file(STAT).is_err() {
        return;
    }

    metrics.register_standard_gauge(
        "process_resident_memory_bytes",
        "Resident memory size in bytes",
        resident_bytes,
    );
    metrics.register_standard_gauge(
        "process_virtual_memory_bytes",
        "Virtual memory size in bytes",
        || from_stat(|stat| stat.vsize),
    );
    metrics.register_standard_gauge("process_open_fds", "Open descriptors", open_descriptors);
    metrics.register_standard_gauge(
        "process_max_fds",
        "Maximum number of open file descriptors",
        max_descriptors,
    );
    metrics.register_standard_gauge("process_threads", "Threads", || {
        from_stat(|stat| stat.num_threads.unsigned_abs())
    });
    metrics.register_standard_counter(
        "process_cpu_seconds",
        "Total user and system CPU time in seconds",
        cpu_seconds,
    );
    metrics.register_standard_gauge(
        "process_start_time_seconds",
        "Start time of the process in seconds since the Unix epoch",
        start_seconds,
    );
}

/// Converts a reading to a metric value, which is NaN if the reading failed.
#[expect(clippy::cast_precision_loss, reason = "only used for display")]
fn sample(value: ProcResult<u64>) -> f64 {
    value.map_or(f64::NAN, |value| value as f64)
}

/// Reads one value from this process's `/proc/self/stat`.
fn from_stat(read: fn(Stat) -> u64) -> f64 {
    sample(Stat::from_file(STAT).map(read))
}

/// Returns the current soft limit on open file descriptors.
fn max_descriptors() -> f64 {
    let limits = Limits::from_file("/proc/self/limits");
    sample(limits.map(|limits| match limits.max_open_files.soft_limit {
        LimitValue::Value(limit) => limit,
        LimitValue::Unlimited => u64::MAX,
    }))
}

fn open_descriptors() -> f64 {
    // The entries are counted here, because `Process::fd_count` of procfs includes `.` and `..`
    // before Linux 6.2.
    let entries = std::fs::read_dir("/proc/self/fd").map_err(Into::into);
    // Exclude the descriptor used to read the directory.
    sample(entries.map(|entries| entries.count() as u64)) - 1.0
}

/// Reads a constant of the system, which is NaN if that fails.
fn system_constant(name: SysconfVar) -> f64 {
    let Ok(Some(value)) = sysconf(name) else {
        return f64::NAN;
    };
    u32::try_from(value).map_or(f64::NAN, f64::from)
}

fn resident_bytes() -> f64 {
    from_stat(|stat| stat.rss) * system_constant(SysconfVar::PAGE_SIZE)
}

fn cpu_seconds() -> f64 {
    from_stat(|stat| stat.utime + stat.stime) / system_constant(SysconfVar::CLK_TCK)
}

fn start_seconds() -> f64 {
    let since_boot = from_stat(|stat| stat.starttime) / system_constant(SysconfVar::CLK_TCK);
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    // `btime` is the time of the boot, in seconds since the Unix epoch.
    let boot = stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok());
    boot.unwrap_or(f64::NAN) + since_boot
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn process_metrics_are_plausible() {
        let metrics = Metrics::new();
        register(&metrics, env!("CARGO_PKG_VERSION"), "");

        for family in metrics.families() {
            for sample in &family.samples {
                assert!(sample.value >= 0.0, "{} {}", family.name, sample.value);
            }
        }
        // The families are the build information and seven process metrics.
        assert_eq!(metrics.families().len(), 8);
        assert!(resident_bytes() > 100_000.0);
        let now = herald_runtime::clock::since_epoch().as_secs_f64();
        let age = now - start_seconds();
        // The boot time is in whole seconds, so the computed age may be slightly negative.
        assert!((-2.0..3_600.0).contains(&age), "{age}");
    }
}
