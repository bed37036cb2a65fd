//! Saves snapshots on a schedule, and deletes old ones.
//!
//! Every server that has a snapshot directory saves its own snapshots, so the backups stay in one
//! place when the leader changes. A file is named `NODE-TIME.snap`, and several servers may share a
//! directory.
//!
//! **Invariant**: a file gets its name only once it is synced and, unless encrypted, read back, and an old file
//! is deleted only after that. A server without a leader saves nothing, since outdated backups would
//! replace good ones.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::time::timeout;

use herald_api::methods::operator::Backup;
use herald_api::{Api, ProblemKind};
use herald_document::keys;
use herald_runtime::clock::{self, Utc};
use herald_runtime::fs::{PRIVATE_DIRECTORY, create_dir_all};
use herald_runtime::metrics::{Metrics, metrics};
use herald_runtime::private_file;
use herald_runtime::task::Tasks;
use herald_store::{Reader, State, archive};
use herald_trust::{keys_scope, stored_keys};

use crate::blocking;
use crate::encryption::{Recipient, encrypt};

/// Maximum delay before a failed snapshot is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long a snapshot waits for a leader before it fails.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The source of this task's entry in the agent's list of problems.
const PROBLEM_SOURCE: &str = "backups";
const EXTENSION: &str = ".snap";
/// The length of a time such as `20270102T030405.678Z`.
const TIME_LENGTH: usize = 20;

keys! {
    /// The schedule of a server's snapshots.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Config {
        /// Directory in which a server saves snapshots on a schedule. They hold every token and key,
        /// and `herald snapshot restore` reads them. Default: none are saved.
        dir: Option<PathBuf> => key("snapshots.dir").reloads(),
        /// Time between two scheduled snapshots.
        interval: Duration = Duration::from_secs(3_600)
            => duration_within("snapshots.interval", Duration::from_millis(100)..=Duration::from_secs(366 * 24 * 3_600)).reloads(),
        /// Number of its scheduled snapshots that a server keeps.
        retain: usize = 30 => integer("snapshots.retain", 1..=100_000).reloads(),
        /// Public keys from `age-keygen`, to which scheduled snapshots are encrypted. Any one of the private
        /// keys restores them. Default: they are not encrypted.
        recipients: Vec<Recipient> => key("snapshots.encrypt_to").reloads(),
    }
}

metrics! {
    /// Metrics of scheduled snapshots.
    struct BackupMetrics {
        last_success: Gauge = "backup_last_success_timestamp_seconds",
            "When this server last saved a scheduled snapshot, in seconds since the Unix epoch; 0 if never";
        interval: Gauge = "backup_interval_seconds", "Time between scheduled snapshots; 0 if there are none";
        failures: Counter = "backup_failures", "Scheduled snapshots that could not be saved";
    }
}

/// The server whose state is saved.
#[derive(Debug)]
pub struct Source {
    /// Its node name.
    pub node: String,
    /// Its API.
    pub api: Api,
    /// Its state.
    pub reader: Reader,
    /// Whether that state gets the CA of a closed cluster.
    pub has_ca: bool,
}

impl Source {
    /// Returns the certificate of the CA in the state, or of the old one during a replacement.
    fn ca(&self) -> Option<String> {
        stored_keys(&self.reader.state())?.shared.roots.pop()
    }

    async fn wait_for_other_ca(&self, known: Option<&str>) {
        let mut changes = self.reader.watch(&keys_scope());
        while self.ca().as_deref() == known {
            changes.changed().await;
        }
    }
}

/// Starts the schedule. Changes of `config` take effect at once.
pub fn start(
    mut config: watch::Receiver<Config>,
    source: Source,
    metrics: &Metrics,
    tasks: &Tasks,
) {
    let metrics = BackupMetrics::new(metrics);
    tasks.spawn_named("backups", async move {
        let api = &source.api;
        if source.has_ca {
            // An earlier snapshot could not rebuild the cluster.
            source.wait_for_other_ca(None).await;
        }
        loop {
            let current = config.borrow_and_update().clone();
            // Report no schedule, until `run` finds one in the current configuration.
            api.set_backup(None);
            api.problems().set(PROBLEM_SOURCE, None);
            metrics.interval.set(0);
            tokio::select! {
                () = run(&current, &source, &metrics) => {}
                Ok(()) = config.changed() => {}
            }
        }
    });
}

/// Saves snapshots on the schedule of one configuration. Never returns.
async fn run(config: &Config, source: &Source, metrics: &BackupMetrics) {
    let Source { node, api, .. } = source;
    let Some(path) = config.dir.clone() else {
        return std::future::pending().await;
    };
    // An interval below a second is reported as 1, because 0 means that there is no schedule.
    metrics.interval.set(whole_seconds(config.interval).max(1));
    let directory =
        Directory { path, prefix: file_prefix(node), recipients: config.recipients.clone() };

    // The schedule continues across restarts, or a crash loop would rotate all old backups out.
    let started = clock::since_epoch();
    let listed = directory.clone();
    let last_modified = blocking(move || listed.last_modified()).await.ok();
    // A file from the future, after the clock has gone back, counts as saved just now.
    let mut last_success = last_modified.map(|modified| modified.min(started));
    // Empty unless the last attempt has failed.
    let mut last_error = String::new();
    let mut saved_ca = source.ca();

    loop {
        // Without any snapshot, the time until a backup is overdue counts from the start.
        let age = clock::since_epoch().saturating_sub(last_success.unwrap_or(started));
        let reported_success = last_success.unwrap_or(Duration::ZERO);
        metrics.last_success.set(whole_seconds(reported_success));
        api.set_backup(Some(Backup {
            interval: config.interval.as_nanos().try_into().unwrap_or(i64::MAX),
            last_success: reported_success.as_millis().try_into().unwrap_or_default(),
            is_overdue: is_overdue(config.interval, age),
            error: last_error.clone(),
        }));

        let delay = if last_error.is_empty() {
            let newest_age = last_success.is_some().then_some(age);
            time_until_due(config.interval, newest_age)
        } else {
            retry_delay(config.interval)
        };
        // Agents now reject servers that are rebuilt from a snapshot with an earlier CA.
        drop(timeout(delay, source.wait_for_other_ca(saved_ca.as_deref())).await);
        saved_ca = source.ca();
        // A server that has just started has no leader yet, which should not count as a failure. If
        // no leader appears in time, `save` fails below.
        let has_leader = timeout(LEADER_TIMEOUT, wait_for_leader(api)).await.is_ok();

        match save(api, directory.clone(), config.retain).await {
            Ok(path) => {
                tracing::info!("saved snapshot {}", path.display());
                last_success = Some(clock::since_epoch());
                last_error.clear();
                api.problems().set(PROBLEM_SOURCE, None);
            }
            Err(failure) => {
                metrics.failures.inc();
                let error =
                    format!("cannot save a snapshot in {}: {failure}", directory.path.display());
                if error != last_error {
                    tracing::error!("{error}");
                }
                // A missing leader is not this server's problem, and has another fix.
                if has_leader {
                    api.problems().set(PROBLEM_SOURCE, [ProblemKind::Backup.problem(&error)]);
                }
                last_error = error;
            }
        }
    }
}

/// Converts a time to the value of a gauge.
fn whole_seconds(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

async fn wait_for_leader(api: &Api) {
    while !matches!(api.leader(), Ok(Some(_))) {
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
}

/// Returns the prefix of the file names of `node`. A node name may contain any character, so those
/// that are unsafe in a file name become `_`.
fn file_prefix(node: &str) -> String {
    let is_unsafe =
        |character: char| !character.is_ascii_alphanumeric() && !".-".contains(character);
    node.replace(is_unsafe, "_") + "-"
}

/// Returns whether a server that has saved nothing for `age` has missed more than one snapshot.
fn is_overdue(interval: Duration, age: Duration) -> bool {
    age > 2 * interval
}

/// Returns the time until the next snapshot. `newest_age` is `None` if there is no snapshot yet.
fn time_until_due(interval: Duration, newest_age: Option<Duration>) -> Duration {
    match newest_age {
        Some(age) => interval.saturating_sub(age),
        None => Duration::ZERO,
    }
}

/// Returns the time until the next attempt after a failure.
fn retry_delay(interval: Duration) -> Duration {
    RETRY_DELAY.min(interval)
}

/// Saves this server's current state on a thread of low priority, and returns the file's path.
async fn save(api: &Api, directory: Directory, retain: usize) -> io::Result<PathBuf> {
    let (state, term) = api.state_for_backup().await.map_err(io::Error::other)?;
    archive::spawn(move || directory.save(&state, term, retain))?.await?
}

/// One server's files in a directory.
#[derive(Clone)]
struct Directory {
    path: PathBuf,
    prefix: String,
    recipients: Vec<Recipient>,
}

impl Directory {
    /// Writes a snapshot, and deletes older ones so that `retain` remain. Returns its path.
    fn save(&self, state: &State, term: u64, retain: usize) -> io::Result<PathBuf> {
        create_dir_all(&self.path, PRIVATE_DIRECTORY)?;
        // A crash during a save leaves a temporary file.
        for leftover in self.list(&format!("{EXTENSION}.tmp"))? {
            fs::remove_file(leftover)?;
        }

        let time = Utc::new(clock::since_epoch()).to_string().replace(['-', ':'], "");
        let path = self.path.join(format!("{}{time}{EXTENSION}", self.prefix));
        private_file::replace_with(&path, |file, temporary| {
            if !self.recipients.is_empty() {
                return encrypt(&self.recipients, file, |out| {
                    archive::write(state, term, out).map(drop)
                });
            }
            archive::write(state, term, file)?;
            // Only the compression is verified. Decoding the records would double the server's
            // memory.
            archive::verify_compression(File::open(temporary)?)
        })?;

        // The new file is excluded from the deletion, because it sorts as the oldest if the clock
        // has gone back. It is one of the `retain` files that remain.
        let mut others = self.list(EXTENSION)?;
        others.retain(|other| *other != path);
        for outdated in others.iter().rev().skip(retain - 1) {
            fs::remove_file(outdated)?;
        }
        Ok(path)
    }

    /// Lists this server's files whose names end in `suffix`, oldest first.
    fn list(&self, suffix: &str) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            if name.to_str().is_some_and(|text| self.is_own_file(text, suffix)) {
                paths.push(self.path.join(name));
            }
        }
        paths.sort();
        Ok(paths)
    }

    /// Returns whether `name` consists of this server's prefix, a time and `suffix`.
    fn is_own_file(&self, name: &str, suffix: &str) -> bool {
        let Some(time) = name.strip_prefix(&self.prefix).and_then(|rest| rest.strip_suffix(suffix))
        else {
            return false;
        };
        // The prefix is not enough: the files of a server `s1-b` also start with that of `s1`, and
        // operators keep files of their own here.
        time.len() == TIME_LENGTH
            && time.chars().all(|character| character.is_ascii_digit() || "T.Z".contains(character))
    }

    /// Returns when the newest snapshot was saved, as the time since the Unix epoch.
    fn last_modified(&self) -> io::Result<Duration> {
        let newest = self.list(EXTENSION)?.pop().ok_or(io::ErrorKind::NotFound)?;
        newest.metadata()?.modified()?.duration_since(UNIX_EPOCH).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const HOUR: Duration = Duration::from_secs(3_600);
    const TERM: u64 = 1;

    fn directory_at(path: PathBuf) -> Directory {
        Directory { path, prefix: file_prefix("s1"), recipients: Vec::new() }
    }

    #[test]
    fn only_this_servers_oldest_snapshots_are_deleted() {
        let folder = herald_testkit::Directory::new();
        // The newest snapshot of `s1`, a snapshot of the server `s1-b`, and an operator's own file.
        let kept = [
            "s1-20200103T000000.000Z.snap",
            "s1-b-20200101T000000.000Z.snap",
            "s1-before-upgrade.snap",
        ];
        let deleted = ["s1-20200101T000000.000Z.snap", "s1-20200104T000000.000Z.snap.tmp"];
        for name in kept.iter().chain(&deleted) {
            folder.write(name, "");
        }
        let directory = directory_at(folder.0.clone());

        let retain = 2;
        let saved = directory.save(&State::default(), TERM, retain).unwrap();

        let max_state_bytes = 1_000;
        archive::read(File::open(saved).unwrap(), max_state_bytes).unwrap().decode().unwrap();
        assert!(kept.iter().all(|name| folder.0.join(name).exists()));
        assert!(!deleted.iter().any(|name| folder.0.join(name).exists()));
    }

    #[test]
    fn node_name_cannot_leave_the_directory() {
        assert_eq!(file_prefix("S1.eu-west"), "S1.eu-west-");
        assert_eq!(file_prefix("../a b/é"), ".._a_b__-");
    }

    #[test]
    fn schedule_continues_from_the_newest_snapshot() {
        assert_eq!(time_until_due(HOUR, None), Duration::ZERO);
        assert_eq!(time_until_due(HOUR, Some(SECOND)), 3_599 * SECOND);
        assert_eq!(time_until_due(HOUR, Some(2 * HOUR)), Duration::ZERO);
    }

    #[test]
    fn failure_is_retried_after_ten_seconds_or_a_shorter_interval() {
        assert_eq!(retry_delay(HOUR), 10 * SECOND);
        assert_eq!(retry_delay(SECOND), SECOND);
    }

    #[test]
    fn backup_is_overdue_after_two_intervals() {
        assert!(!is_overdue(HOUR, 2 * HOUR));
        assert!(is_overdue(HOUR, 2 * HOUR + SECOND));
    }

    #[test]
    fn new_snapshot_stays_even_if_the_clock_has_gone_back() {
        let folder = herald_testkit::Directory::new();
        folder.write("s1-99990101T000000.000Z.snap", "");
        let directory = directory_at(folder.0.clone());

        let retain = 1;
        let saved = directory.save(&State::default(), TERM, retain).unwrap();

        assert_eq!(directory.list(EXTENSION).unwrap(), [saved]);
    }

    #[test]
    fn new_directory_and_snapshot_are_private() {
        use std::os::unix::fs::MetadataExt as _;
        let folder = herald_testkit::Directory::new();
        let directory = directory_at(folder.0.join("a/b"));

        let retain = 1;
        let saved = directory.save(&State::default(), TERM, retain).unwrap();

        assert_eq!(directory.path.metadata().unwrap().mode() & 0o777, 0o700);
        assert_eq!(saved.metadata().unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn last_success_is_when_the_newest_snapshot_was_written() {
        let folder = herald_testkit::Directory::new();
        let directory = directory_at(folder.0.clone());
        // The first name has only the length of a time, and the second only its characters.
        folder.write("s1-kept-before-upgrades.snap", "");
        folder.write("s1-3000.snap", "");
        assert_eq!(directory.last_modified().unwrap_err().kind(), io::ErrorKind::NotFound);

        folder.write("s1-20200101T000000.000Z.snap", "");
        let newest = folder.write("s1-20200102T000000.000Z.snap", "");
        File::open(newest).unwrap().set_modified(UNIX_EPOCH + HOUR).unwrap();
        assert_eq!(directory.last_modified().unwrap(), HOUR);
    }
}
