//! Log files with rotation: a new file at each start, and when the size or age limit is reached.
//!
//! Each file is named after its creation time, as in `herald-1797833386696321573.log`.
//!
//! **Invariant**: a write failure never stops the agent. It is reported at most once a minute.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use herald_document::{Field, keys};

use crate::clock;

/// Minimum interval between two error reports.
const ERROR_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Permissions of a log file: its owner may read and write it, and its group may read it.
const FILE_MODE: u32 = 0o640;

keys! {
    /// Log file location and rotation settings.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct FileConfig {
        /// File to write the log to, in addition to standard output. The agent inserts a timestamp
        /// before the file's extension. If the path is a directory, the file is named
        /// `herald-<timestamp>.log`.
        path: PathBuf => key("log_file"),
        /// Size in bytes at which the log file is rotated; 0 means no limit. Default: `0`.
        max_bytes: Option<u64>
            => key_with("log_rotate_bytes", |field| Some(read_max_bytes(field))),
        /// Age at which the log file is rotated.
        max_age: Duration = Duration::from_secs(24 * 3_600)
            => key_with("log_rotate_duration", read_max_age),
        /// Number of rotated log files to retain. 0 retains all of them, and -1 retains none.
        /// Default: `0`.
        max_rotated_files: Option<usize>
            => key_with("log_rotate_max_files", |field| read_max_rotated_files(field).map(Some)),
    }
}

/// Reads `log_rotate_bytes`. `None` means no limit.
fn read_max_bytes(field: &mut Field<'_>) -> Option<u64> {
    let bytes: u64 = field.integer(0..=i64::MAX)?;
    if bytes == 0 { None } else { Some(bytes) }
}

/// Reads `log_rotate_duration`. Zero selects the default.
fn read_max_age(field: &mut Field<'_>) -> Option<Duration> {
    let age: Duration = field.get()?;
    if age.is_zero() { None } else { Some(age) }
}

/// Reads `log_rotate_max_files` as the number of files to retain. In the configuration, 0 means no
/// limit and -1 means no files. In the result, `None` means no limit.
fn read_max_rotated_files(field: &mut Field<'_>) -> Option<usize> {
    match field.integer::<i64>(-1..=1_000_000)? {
        0 => None,
        -1 => Some(0),
        count => usize::try_from(count).ok(),
    }
}

/// A log file could not be written.
#[derive(Debug, thiserror::Error)]
#[error("log_file: cannot write {}: {source}", .path.display())]
pub struct FileError {
    /// The file.
    pub path: PathBuf,
    /// The underlying I/O error.
    pub source: io::Error,
}

/// An open, rotating log file.
#[derive(Debug)]
pub struct LogFile {
    config: FileConfig,
    path: PathBuf,
    file: File,
    bytes_written: u64,
    created_at: Instant,
    /// Whether the last write failed, possibly leaving a partial line.
    has_partial_line: bool,
    last_error_report: Option<Instant>,
}

impl LogFile {
    /// Creates the first log file.
    ///
    /// # Errors
    /// The file cannot be created, for example because its directory does not exist.
    pub fn create(config: FileConfig) -> Result<Self, FileError> {
        let (path, file) = create_file(&config)?;
        prune_old_files(&config, &path);
        Ok(Self {
            config,
            path,
            file,
            bytes_written: 0,
            created_at: clock::monotonic(),
            has_partial_line: false,
            last_error_report: None,
        })
    }

    /// Writes a line, rotating the file first if that is due.
    ///
    /// # Errors
    /// The write failed and the line is lost, or rotation failed and the line went to the old file.
    /// An error is returned at most once a minute.
    pub fn write(&mut self, line: &[u8]) -> Result<(), FileError> {
        let rotated = if self.needs_rotation() { self.rotate() } else { Ok(()) };
        // Write even if rotation failed: the old file is still open.
        let written = self.append(line);
        match rotated.and(written) {
            Err(error) if self.should_report_error() => Err(error),
            _ => Ok(()),
        }
    }

    fn needs_rotation(&self) -> bool {
        let max_bytes = self.config.max_bytes;
        let is_full = max_bytes.is_some_and(|max| self.bytes_written >= max);
        is_full || self.created_at.elapsed() >= self.config.max_age
    }

    /// Switches to a new file. On failure the current file stays in use.
    fn rotate(&mut self) -> Result<(), FileError> {
        (self.path, self.file) = create_file(&self.config)?;
        self.bytes_written = 0;
        self.created_at = clock::monotonic();
        self.has_partial_line = false;
        prune_old_files(&self.config, &self.path);
        Ok(())
    }

    fn append(&mut self, line: &[u8]) -> Result<(), FileError> {
        // Terminate a partial line left by a failed write.
        let terminator: &[u8] = if self.has_partial_line { b"\n" } else { b"" };
        let file = &mut self.file;
        let written = file.write_all(terminator).and_then(|()| file.write_all(line));
        self.has_partial_line = written.is_err();
        written.map_err(|source| FileError { path: self.path.clone(), source })?;

        let bytes = u64::try_from(line.len()).unwrap_or(u64::MAX);
        self.bytes_written = self.bytes_written.saturating_add(bytes);
        Ok(())
    }

    fn should_report_error(&mut self) -> bool {
        if let Some(last_report) = self.last_error_report
            && last_report.elapsed() < ERROR_REPORT_INTERVAL
        {
            return false;
        }
        self.last_error_report = Some(clock::monotonic());
        true
    }
}

/// The paths of the log files, which have the form `<directory>/<prefix><timestamp><suffix>`.
struct PathPattern {
    directory: PathBuf,
    prefix: String,
    suffix: String,
}

impl PathPattern {
    /// Derives the pattern from the setting `log_file`.
    fn new(configured: &Path) -> Self {
        if configured.to_string_lossy().ends_with('/') || configured.is_dir() {
            return Self {
                directory: configured.to_owned(),
                prefix: "herald-".to_owned(),
                suffix: ".log".to_owned(),
            };
        }

        // The parent of a bare file name is the empty path, which cannot be listed.
        let directory = match configured.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        let stem = configured.file_stem().unwrap_or_default();
        let extension = configured.extension().unwrap_or(OsStr::new("log"));
        Self {
            directory: directory.to_owned(),
            prefix: format!("{}-", stem.to_string_lossy()),
            suffix: format!(".{}", extension.to_string_lossy()),
        }
    }

    /// Returns the path of the file with this timestamp, in nanoseconds since the Unix epoch.
    fn path(&self, timestamp: u128) -> PathBuf {
        self.directory.join(format!("{}{timestamp}{}", self.prefix, self.suffix))
    }

    /// Returns the timestamp in the name of a file, or `None` if the name does not match.
    fn timestamp(&self, path: &Path) -> Option<u128> {
        let name = path.file_name()?.to_str()?;
        let digits = name.strip_prefix(&self.prefix)?.strip_suffix(&self.suffix)?;
        digits.parse().ok()
    }
}

/// Creates a new log file. Fails if the path exists, so a symlink is never followed.
fn create_file(config: &FileConfig) -> Result<(PathBuf, File), FileError> {
    let path = PathPattern::new(&config.path).path(clock::since_epoch().as_nanos());
    let mut options = OpenOptions::new();
    options.append(true).create_new(true).mode(FILE_MODE);
    match options.open(&path) {
        Ok(file) => Ok((path, file)),
        Err(source) => Err(FileError { path, source }),
    }
}

/// Deletes the oldest files beyond the retention limit. A failed deletion is retried at the next
/// rotation.
fn prune_old_files(config: &FileConfig, current: &Path) {
    let Some(max_rotated) = config.max_rotated_files else {
        return;
    };
    let pattern = PathPattern::new(&config.path);
    let Ok(entries) = fs::read_dir(&pattern.directory) else {
        return;
    };

    let mut rotated_files = Vec::new();
    for entry in entries.filter_map(Result::ok) {
        let path = entry.path();
        // Only names that match the pattern count, so other files are never deleted.
        if path.file_name() != current.file_name()
            && let Some(timestamp) = pattern.timestamp(&path)
        {
            rotated_files.push((timestamp, path));
        }
    }

    // The timestamp is the first part of each pair, so the oldest files come first.
    rotated_files.sort();
    let excess = rotated_files.len().saturating_sub(max_rotated);
    for (_, path) in rotated_files.into_iter().take(excess) {
        drop(fs::remove_file(path));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A temporary directory, removed on drop.
    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Self {
            let name = format!("herald-log-{name}-{}", std::process::id());
            let path = std::env::temp_dir().join(name);
            fs::create_dir(&path).unwrap();
            Self(path)
        }

        /// Returns the name and contents of each file, sorted by name.
        fn files(&self) -> Vec<(String, String)> {
            let entries = fs::read_dir(&self.0).unwrap().map(|entry| entry.unwrap());
            let mut files: Vec<_> = entries
                .map(|entry| {
                    let name = entry.file_name().into_string().unwrap();
                    (name, fs::read_to_string(entry.path()).unwrap())
                })
                .collect();
            files.sort();
            files
        }

        fn contents(&self) -> Vec<String> {
            self.files().into_iter().map(|(_, text)| text).collect()
        }

        fn config(&self, name: &str) -> FileConfig {
            FileConfig {
                path: self.0.join(name),
                max_bytes: None,
                max_age: Duration::from_secs(3_600),
                max_rotated_files: None,
            }
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.0));
        }
    }

    #[test]
    fn rotates_by_size_and_prunes_oldest() {
        let directory = Directory::new("full");
        fs::write(directory.0.join("herald-other.log"), "not ours").unwrap();
        let config =
            FileConfig { max_bytes: Some(4), max_rotated_files: Some(1), ..directory.config("") };
        let mut log = LogFile::create(config).unwrap();

        for line in ["one\n", "two\n", "three\n", "4\n", "5\n"] {
            log.write(line.as_bytes()).unwrap();
        }

        // A file is full after four bytes, so the first three lines each get their own. Only the
        // current file and one rotated file remain, along with the unrelated file.
        assert_eq!(directory.contents(), ["three\n", "4\n5\n", "not ours"]);
    }

    #[test]
    fn rotates_by_age() {
        let directory = Directory::new("old");
        let config = FileConfig {
            max_age: Duration::ZERO,
            max_rotated_files: Some(0),
            ..directory.config("agent.txt")
        };
        let mut log = LogFile::create(config).unwrap();

        log.write(b"one\n").unwrap();
        log.write(b"two\n").unwrap();

        let [(name, text)] = &directory.files()[..] else {
            panic!("{:?}", directory.files());
        };
        let dated = name.strip_prefix("agent-");
        assert!(dated.is_some_and(|name| name.strip_suffix(".txt").is_some()), "{name}");
        assert_eq!(text, "two\n");
    }

    #[test]
    fn write_failure_is_reported_once() {
        let directory = Directory::new("gone");
        let missing = LogFile::create(directory.config("none/a.log")).unwrap_err();
        let message = missing.to_string();
        assert!(message.starts_with("log_file: cannot write "), "{message}");
        assert!(message.contains("No such file"), "{message}");

        let mut log = LogFile::create(directory.config("a.log")).unwrap();
        // Every write to `/dev/full` fails.
        log.file = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let full = log.write(b"one\n").unwrap_err().to_string();
        assert!(full.contains("No space left"), "{full}");
        // This write fails too, but an error was reported less than a minute ago.
        log.write(b"two\n").unwrap();
    }
}
