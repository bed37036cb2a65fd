//! Monitors the free space of an agent's data directory, and records the format of a server's data.
//!
//! The file `format` holds the format's number (its *kind*) and the release that introduced it,
//! such as `34 0.2.0`. The file lets an earlier release, which cannot read the log, name the
//! release that is needed.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;

use herald_api::{Api, ProblemKind, Problems};
use herald_document::keys;
use herald_raft::Raft;
use herald_runtime::fs::{self, DiskSpace, disk_space};
use herald_runtime::metrics::{Metrics, metrics};
use herald_runtime::private_file;
use herald_runtime::task::Tasks;
use herald_store::{LATEST_KIND, Reader};

use crate::blocking;

const FORMAT_FILE: &str = "format";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of polls between two warnings that this server is outside the cluster.
const POLLS_PER_WARNING: u32 = 120;
/// The number of polls before the first such warning. The delay avoids a false alarm: a new server
/// that catches up with the log sees Raft configurations from before it was added.
const POLLS_BEFORE_WARNING: u32 = 20;
const MIB: u64 = 1_024 * 1_024;
/// The default of the reserve, which is the space that is kept free. A small disk gets less. The
/// log alone can grow by half of this before it is compacted.
const DEFAULT_RESERVE_BYTES: u64 = 256 * MIB;
/// With less free space, a client agent may be unable to rewrite its files. A small disk needs less.
const CLIENT_MIN_FREE_BYTES: u64 = 16 * MIB;
/// A client agent writes little, so it polls seldom.
const CLIENT_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The source of this module's entry in the agent's list of problems.
const PROBLEM_SOURCE: &str = "disk space";

keys! {
    /// The limits on a server's use of its disk.
    #[derive(Clone, Copy, Debug)]
    pub struct Config {
        /// Free space that a server keeps on the disk of its data directory, in bytes. Below it, the
        /// server rejects writes that add data, but still accepts deletions and changes of health. 0
        /// disables this. Default: 256 MiB, or a tenth of the disk if that is less.
        reserve_bytes: Option<u64>
            => key_with("limits.disk_reserve_bytes", |field| field.integer(0..=i64::MAX).map(Some)),
    }
}

metrics! {
    /// Metrics of the data directory.
    struct DiskMetrics {
        free: Gauge = "disk_free_bytes", "Free space on the disk of the data directory; 0 without one";
        is_low: Gauge = "disk_low", "1 while only the reserve is left on the disk, so that new data is rejected, else 0";
    }
}

/// A later release has written the Raft directory.
#[derive(Debug, thiserror::Error)]
#[error(
    "the data in {directory} has format {kind} and needs herald {release} or later; this release \
     reads formats up to {LATEST_KIND}"
)]
pub struct NewerFormat {
    directory: PathBuf,
    kind: u16,
    release: String,
}

/// Checks that this release can read the Raft directory. This does blocking I/O.
///
/// # Errors
/// [`NewerFormat`]. A file that cannot be read is no error, since reading the log also finds newer data.
pub fn check_format(directory: &Path) -> Result<(), NewerFormat> {
    let text = fs::read_to_string(directory.join(FORMAT_FILE)).unwrap_or_default();
    let (kind, release) = text.trim().split_once(' ').unwrap_or_default();
    match kind.parse() {
        Ok(kind) if kind > LATEST_KIND => {
            Err(NewerFormat { directory: directory.to_owned(), kind, release: release.to_owned() })
        }
        _ => Ok(()),
    }
}

/// The parts of a server that the monitor uses.
#[derive(Debug)]
pub struct Dependencies {
    /// Rejects new data while the free space is below the reserve.
    pub api: Api,
    /// Provides the format of the cluster's data.
    pub reader: Reader,
    /// Provides the Raft configuration.
    pub raft: Raft,
}

/// Starts to monitor `directory`, and to warn once a minute while the server is not in the Raft
/// configuration. Does neither if `directory` is `None`, which means that the server keeps its log
/// in memory.
pub fn start(
    config: Config,
    directory: Option<PathBuf>,
    dependencies: Dependencies,
    metrics: &Metrics,
    tasks: &Tasks,
) {
    let Dependencies { api, reader, raft } = dependencies;
    let metrics = DiskMetrics::new(metrics);
    let Some(directory) = directory else { return };
    tasks.spawn_named("data-dir", async move {
        let mut recorded_format = None;
        let mut polls_outside = 0;
        loop {
            let format = reader.peek(|state| state.cluster.format().cloned());
            if format != recorded_format
                && let Some(new) = &format
            {
                let text = format!("{} {}\n", new.kind, new.release);
                let written = write_format(&directory, text).await;
                // After a failure, the next poll tries again.
                if written.is_ok() {
                    recorded_format = format;
                }
            }

            let path = directory.clone();
            if let Ok(space) = blocking(move || disk_space(&path)).await {
                enforce_reserve(config, space, &api, &metrics);
            }

            let is_full = api.capacity().is_disk_low() || raft.is_disk_full();
            let text = "new data is rejected, because at most the reserve is left on its disk";
            api.problems().set(PROBLEM_SOURCE, is_full.then(|| ProblemKind::Disk.problem(text)));

            polls_outside = if is_outside_cluster(&raft) { polls_outside + 1 } else { 0 };
            if polls_outside % POLLS_PER_WARNING == POLLS_BEFORE_WARNING {
                tracing::warn!(
                    "this server was removed from the Raft configuration, and answers from \
                     outdated data"
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
}

/// Starts to monitor the free space in the data `directory` of a client agent.
pub fn start_on_client(directory: PathBuf, problems: Problems, tasks: &Tasks) {
    tasks.spawn_named("data-dir", async move {
        loop {
            let path = directory.clone();
            if let Ok(space) = blocking(move || disk_space(&path)).await {
                let is_low = space.free < CLIENT_MIN_FREE_BYTES.min(space.total / 10);
                let text = "the disk of its data directory is nearly full";
                problems.set(PROBLEM_SOURCE, is_low.then(|| ProblemKind::Disk.problem(text)));
            }
            tokio::time::sleep(CLIENT_POLL_INTERVAL).await;
        }
    });
}

async fn write_format(directory: &Path, text: String) -> io::Result<()> {
    let path = directory.join(FORMAT_FILE);
    blocking(move || private_file::replace(&path, text.as_bytes())).await
}

/// Returns whether there is a Raft configuration that does not list this server.
fn is_outside_cluster(raft: &Raft) -> bool {
    let status = raft.status();
    status.is_initialized() && !status.servers.iter().any(|server| server.id == raft.id())
}

/// Returns the bytes to keep free on a disk of `total` bytes.
fn reserve(config: Config, total: u64) -> u64 {
    config.reserve_bytes.unwrap_or(DEFAULT_RESERVE_BYTES.min(total / 10))
}

/// Makes the server reject new data while less than the reserve is free.
fn enforce_reserve(config: Config, space: DiskSpace, api: &Api, metrics: &DiskMetrics) {
    let reserve = reserve(config, space.total);
    let was_low = api.capacity().is_disk_low();
    let is_low = space.free < reserve;
    if is_low && !was_low {
        tracing::error!(
            "only {} MiB are free on the disk, less than the reserve of {} MiB: this server \
             rejects new data (limits.disk_reserve_bytes)",
            space.free / MIB,
            reserve / MIB
        );
    } else if was_low && !is_low {
        tracing::info!("the disk has space again: this server accepts new data");
    }

    api.capacity().set_disk_low(is_low);
    metrics.free.set(space.free.try_into().unwrap_or(i64::MAX));
    metrics.is_low.set(is_low.into());
}

#[cfg(test)]
mod tests {
    use herald_testkit::Directory;

    use super::*;

    #[test]
    fn later_format_is_rejected_with_the_release_that_reads_it() {
        let directory = Directory::new();
        directory.write("format", &format!("{LATEST_KIND} 0.2.0\n"));
        check_format(&directory.0).unwrap();

        let later = LATEST_KIND + 1;
        directory.write("format", &format!("{later} 9.1.0\n"));
        let error = check_format(&directory.0).unwrap_err().to_string();
        assert!(
            error.contains(&format!("format {later} and needs herald 9.1.0 or later")),
            "{error}"
        );
    }

    #[test]
    fn missing_or_damaged_format_file_does_not_stop_a_server() {
        let directory = Directory::new();
        check_format(&directory.0).unwrap();
        for text in ["", "garbage", "next 9.1.0"] {
            directory.write("format", text);
            check_format(&directory.0).unwrap();
        }
    }

    #[test]
    fn default_reserve_is_256_mib_or_a_tenth_of_a_small_disk() {
        let config = Config { reserve_bytes: None };
        assert_eq!(reserve(config, 100_000 * MIB), 256 * MIB);
        assert_eq!(reserve(config, 2_550 * MIB), 255 * MIB);
    }

    #[test]
    fn configured_reserve_applies_to_a_disk_of_any_size() {
        for bytes in [0, 1_000 * MIB] {
            assert_eq!(reserve(Config { reserve_bytes: Some(bytes) }, 100 * MIB), bytes);
        }
    }

    #[test]
    fn free_space_is_part_of_the_disk_and_needs_an_existing_path() {
        let directory = Directory::new();
        let DiskSpace { free, total } = disk_space(&directory.0).unwrap();
        assert!(free <= total && total > MIB, "{free} of {total}");

        let error = disk_space(&directory.0.join("none")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
