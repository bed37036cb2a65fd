//! Looks after a server's Raft directory: its free space, and the file that records its format.
//!
//! The file `format` holds the format's number and the release that introduced it, such as
//! `34 0.2.0`. An earlier release cannot read the log to find that out.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use prometheus_client::metrics::gauge::Gauge;

use herald_api::Api;
use herald_document::keys;
use herald_raft::Raft;
use herald_runtime::metrics::{Metrics, metrics};
use herald_runtime::private_file;
use herald_runtime::task::Tasks;
use herald_store::{LATEST_KIND, Reader};

use crate::blocking;

const FORMAT_FILE: &str = "format";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of polls between two warnings that this server is outside the cluster.
const POLLS_PER_WARNING: u32 = 120;
/// The default reserve, unless the disk is small. The log alone can grow by half of this before it is
/// compacted.
const DEFAULT_RESERVE_BYTES: u64 = 256 << 20;

keys! {
    /// The limits on a server's use of its disk.
    #[derive(Clone, Copy, Debug)]
    pub struct Config {
        /// Free space that a server keeps on the disk of its data directory, in bytes. Below it, the
        /// server rejects writes that add data, but still accepts deletions and changes of health. 0
        /// disables this. Default: 256 MiB, or a tenth of the disk if that is less.
        reserve_bytes: Option<u64> => key_with("limits.disk_reserve_bytes", |it| it.integer(0..=i64::MAX).map(Some)),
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
    let text = std::fs::read_to_string(directory.join(FORMAT_FILE)).unwrap_or_default();
    let (kind, release) = text.trim().split_once(' ').unwrap_or_default();
    match kind.parse() {
        Ok(kind) if kind > LATEST_KIND => {
            Err(NewerFormat { directory: directory.to_owned(), kind, release: release.to_owned() })
        }
        _ => Ok(()),
    }
}

/// Starts to look after `directory`, which is `None` if the server keeps its log in memory. Also warns
/// once a minute while the server is not in the Raft configuration.
pub fn start(
    config: Config,
    directory: Option<PathBuf>,
    (api, reader, raft): (Api, Reader, Raft),
    metrics: &Metrics,
    tasks: &Tasks,
) {
    let metrics = DiskMetrics::new(metrics);
    let Some(directory) = directory else { return };
    tasks.spawn(async move {
        let (mut recorded, mut polls_outside) = (None, 0);
        loop {
            let format = reader.peek(|state| state.cluster.format().cloned());
            if let Some(new) = format.as_ref().filter(|_| format != recorded) {
                let (path, text) = (directory.join(FORMAT_FILE), format!("{} {}\n", new.kind, new.release));
                // After a failure, the next poll tries again.
                if blocking(move || private_file::replace(&path, text.as_bytes())).await.is_ok() {
                    recorded = format;
                }
            }
            let path = directory.clone();
            if let Ok(space) = blocking(move || space(&path)).await {
                enforce_reserve(config, space, &api, &metrics);
            }
            let status = raft.status();
            let is_outside = status.is_initialized() && !status.servers.iter().any(|it| it.id == raft.id());
            polls_outside = if is_outside { polls_outside + 1 } else { 0 };
            // A server that catches up sees configurations from before it was added, so wait a little.
            if polls_outside % POLLS_PER_WARNING == 20 {
                tracing::warn!("this server was removed from the Raft configuration, and answers from outdated data");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
}

/// Returns the bytes to keep free on a disk of `total` bytes.
fn reserve(config: Config, total: u64) -> u64 {
    config.reserve_bytes.unwrap_or(DEFAULT_RESERVE_BYTES.min(total / 10))
}

fn enforce_reserve(config: Config, (free, total): (u64, u64), api: &Api, metrics: &DiskMetrics) {
    let reserve = reserve(config, total);
    let is_low = free < reserve;
    match (api.capacity().is_disk_low(), is_low) {
        (false, true) => tracing::error!(
            "only {} MiB are free on the disk, less than the reserve of {} MiB: this server rejects new data \
             (limits.disk_reserve_bytes)",
            free >> 20,
            reserve >> 20
        ),
        (true, false) => tracing::info!("the disk has space again: this server accepts new data"),
        _ => {}
    }
    api.capacity().set_disk_low(is_low);
    metrics.free.set(free.try_into().unwrap_or(i64::MAX));
    metrics.is_low.set(is_low.into());
}

/// Returns the available and the total bytes of the file system that holds `path`.
#[allow(clippy::useless_conversion, reason = "the counts have 32 bits on macOS")]
fn space(path: &Path) -> io::Result<(u64, u64)> {
    let disk = statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    Ok((bytes(disk.blocks_available().into()), bytes(disk.blocks().into())))
}

#[cfg(test)]
mod tests {
    use herald_testkit::Directory;

    use super::*;

    const MIB: u64 = 1_024 * 1_024;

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
        let (free, total) = space(&directory.0).unwrap();
        assert!(free <= total && total > MIB, "{free} of {total}");
        assert_eq!(space(&directory.0.join("none")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
