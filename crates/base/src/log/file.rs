//! Log files with rotation: a new file at each start, and when the size or age limit is reached.
//!
//! Each file is named after its creation time, as in `herald-1797833386696321573.log`.
//!
//! **Invariant**: a write failure never stops the agent. It is reported at most once a minute.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::clock;
use crate::document::keys;

/// Minimum interval between two error reports.
const COMPLAINT_PAUSE: Duration = Duration::from_secs(60);

keys! {
    /// Log file location and rotation settings.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct FileConfig {
        /// File to write the log to, in addition to standard output. The agent appends a timestamp
        /// to the name. For a directory, the name is `herald.log`.
        path: PathBuf => key("log_file"),
        /// Size in bytes at which the log file is rotated; 0 means no limit. Default: `0`.
        octets_max: Option<u64>
            => key_with("log_rotate_bytes", |it| Some(it.integer(0..=i64::MAX).filter(|n| *n > 0))),
        /// Age at which the log file is rotated.
        age_max: Duration = Duration::from_secs(24 * 3_600)
            => key_with("log_rotate_duration", |it| it.get().filter(|age| *age > Duration::ZERO)),
        /// Number of rotated log files to retain: 0 retains all, -1 none. Default: `0`.
        older_max: Option<usize>
            => key_with("log_rotate_max_files", |it| match it.integer::<i64>(-1..=1_000_000)? {
                0 => None,
                count => Some(count.max(0).try_into().ok()),
            }),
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
    octets: u64,
    begun: Instant,
    /// Whether the last write failed, possibly leaving a partial line.
    torn: bool,
    complained: Option<Instant>,
}

impl LogFile {
    /// Creates the first log file.
    ///
    /// # Errors
    /// The file cannot be created, for example because its directory does not exist.
    pub fn create(config: FileConfig) -> Result<Self, FileError> {
        let (path, file) = begin(&config)?;
        remove_older(&config, &path);
        Ok(Self {
            config,
            path,
            file,
            octets: 0,
            begun: clock::monotonic(),
            torn: false,
            complained: None,
        })
    }

    /// Writes a line, rotating the file first if that is due.
    ///
    /// # Errors
    /// The write failed and the line is lost, or rotation failed and the line went to the old file.
    /// An error is returned at most once a minute.
    pub fn write(&mut self, line: &[u8]) -> Result<(), FileError> {
        let rotated = if self.is_over() {
            self.rotate()
        } else {
            Ok(())
        };
        let written = self.append(line);
        match rotated.and(written) {
            Err(error) if self.may_complain() => Err(error),
            _ => Ok(()),
        }
    }

    fn is_over(&self) -> bool {
        let full = self.config.octets_max.is_some_and(|max| self.octets >= max);
        full || self.begun.elapsed() >= self.config.age_max
    }

    /// Switches to a new file. On failure the current file stays in use.
    fn rotate(&mut self) -> Result<(), FileError> {
        (self.path, self.file) = begin(&self.config)?;
        (self.octets, self.begun, self.torn) = (0, clock::monotonic(), false);
        remove_older(&self.config, &self.path);
        Ok(())
    }

    fn append(&mut self, line: &[u8]) -> Result<(), FileError> {
        // Terminate a partial line left by a failed write.
        let end: &[u8] = if self.torn { b"\n" } else { b"" };
        let written = self
            .file
            .write_all(end)
            .and_then(|()| self.file.write_all(line));
        self.torn = written.is_err();
        written.map_err(|source| FileError {
            path: self.path.clone(),
            source,
        })?;
        let octets = u64::try_from(line.len()).unwrap_or(u64::MAX);
        self.octets = self.octets.saturating_add(octets);
        Ok(())
    }

    fn may_complain(&mut self) -> bool {
        let recent = |last: Instant| last.elapsed() < COMPLAINT_PAUSE;
        let may = !self.complained.is_some_and(recent);
        if may {
            self.complained = Some(clock::monotonic());
        }
        may
    }
}

/// Returns the directory, and the prefix and suffix shared by all log file names.
fn parts(path: &Path) -> (PathBuf, String, String) {
    let text = path.to_string_lossy();
    if text.ends_with('/') || path.is_dir() {
        return (path.to_owned(), "herald-".to_owned(), ".log".to_owned());
    }
    let part =
        |part: Option<&std::ffi::OsStr>| part.map(|part| part.to_string_lossy().into_owned());
    let directory = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    (
        directory.unwrap_or(Path::new(".")).to_owned(),
        format!("{}-", part(path.file_stem()).unwrap_or_default()),
        format!(".{}", part(path.extension()).unwrap_or("log".to_owned())),
    )
}

/// Creates a new log file. Fails if the path exists, so a symlink is never followed.
fn begin(config: &FileConfig) -> Result<(PathBuf, File), FileError> {
    let (directory, start, end) = parts(&config.path);
    let time = clock::since_epoch().as_nanos();
    let path = directory.join(format!("{start}{time}{end}"));
    let mut options = OpenOptions::new();
    match options
        .append(true)
        .create_new(true)
        .mode(0o640)
        .open(&path)
    {
        Ok(file) => Ok((path, file)),
        Err(source) => Err(FileError { path, source }),
    }
}

/// Deletes the oldest files beyond the retention limit. A failed deletion is retried at the next
/// rotation.
fn remove_older(config: &FileConfig, current: &Path) {
    let Some(older_max) = config.older_max else {
        return;
    };
    let (directory, start, end) = parts(&config.path);
    let begun = |path: &Path| -> Option<u128> {
        let name = path.file_name()?.to_str()?;
        name.strip_prefix(&start)?.strip_suffix(&end)?.parse().ok()
    };
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut older: Vec<(u128, PathBuf)> = entries
        .map(|entry| entry.path())
        .filter(|path| path.file_name() != current.file_name())
        .filter_map(|path| Some((begun(&path)?, path)))
        .collect();
    older.sort();
    let beyond = older.len().saturating_sub(older_max);
    for (_, path) in older.into_iter().take(beyond) {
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

        fn texts(&self) -> Vec<String> {
            self.files().into_iter().map(|(_, text)| text).collect()
        }

        fn config(&self, name: &str) -> FileConfig {
            FileConfig {
                path: self.0.join(name),
                octets_max: None,
                age_max: Duration::from_secs(3_600),
                older_max: None,
            }
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.0));
        }
    }

    #[test]
    fn a_full_file_is_followed_by_another_and_the_oldest_go() {
        let directory = Directory::new("full");
        fs::write(directory.0.join("herald-other.log"), "not ours").unwrap();
        let config = FileConfig {
            octets_max: Some(4),
            older_max: Some(1),
            ..directory.config("")
        };
        let mut log = LogFile::create(config).unwrap();
        for line in ["one\n", "two\n", "three\n", "4\n", "5\n"] {
            log.write(line.as_bytes()).unwrap();
        }
        assert_eq!(directory.texts(), ["three\n", "4\n5\n", "not ours"]);
    }

    #[test]
    fn an_old_file_is_followed_by_another() {
        let directory = Directory::new("old");
        let config = FileConfig {
            age_max: Duration::ZERO,
            older_max: Some(0),
            ..directory.config("agent.txt")
        };
        let mut log = LogFile::create(config).unwrap();
        log.write(b"one\n").unwrap();
        log.write(b"two\n").unwrap();
        let [(name, text)] = &directory.files()[..] else {
            panic!("{:?}", directory.files());
        };
        let dated = name.strip_prefix("agent-");
        assert!(
            dated.is_some_and(|name| name.strip_suffix(".txt").is_some()),
            "{name}"
        );
        assert_eq!(text, "two\n");
    }

    #[test]
    fn a_file_that_cannot_be_written_is_told_once() {
        let directory = Directory::new("gone");
        let missing = LogFile::create(directory.config("none/a.log")).unwrap_err();
        let complaint = missing.to_string();
        assert!(
            complaint.starts_with("log_file: cannot write "),
            "{complaint}"
        );
        assert!(complaint.contains("No such file"), "{complaint}");
        let mut log = LogFile::create(directory.config("a.log")).unwrap();
        log.file = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let full = log.write(b"one\n").unwrap_err().to_string();
        assert!(full.contains("No space left"), "{full}");
        log.write(b"two\n").unwrap();
    }
}
