//! What an agent does for its operators, beside serving requests.
//!
//! - [`backups`] saves snapshots on a schedule, which [`encryption`] can protect.
//! - [`data_dir`] watches the free space of a server's disk, and records the format of its data.
//! - [`recovery`] restores a lost quorum from `peers.json`.
//! - [`doctor`] looks for common faults, and names their fixes.
//! - [`activity`] counts queries and changes for the console's chart.
//! - [`statsd`] pushes the metrics to `StatsD` and `DogStatsD`.
//! - [`watchdog`] tells systemd that the agent is not stuck.
//! - [`host_info`] and [`process_metrics`] describe the machine and this process.
//!
//! The requests that change a cluster, such as a restore, are methods of `herald_api`.

pub mod activity;
pub mod backups;
pub mod data_dir;
pub mod doctor;
pub mod encryption;
pub mod host_info;
pub mod process_metrics;
pub mod recovery;
pub mod statsd;
pub mod watchdog;

use std::io;

use herald_runtime::task::spawn_blocking;

/// Runs file I/O on a thread that may block.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}
