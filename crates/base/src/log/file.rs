//! The log in files: a new one at each start, and whenever one is full or old enough.
//!
//! Each is named after the time when it was begun, as in `herald-1797833386696321573.log`.
//!
//! **Invariant**: a log that cannot be written stops nothing. It says why, at most once a minute.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::clock;
use crate::document::keys;

/// Shortest time between two complaints.
const COMPLAINT_PAUSE: Duration = Duration::from_secs(60);

keys! {
    /// Where the log is written to, and when a new file begins.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct FileConfig {
        /// File that gets the log besides standard output. The agent adds the time to its name. A
        /// directory stands for `herald.log` in it.
        path: PathBuf => key("log_file"),
        /// Size in octets at which a new log file begins; 0 is no bound. Default: `0`.
        octets_max: Option<u64>
            => key_with("log_rotate_bytes", |it| Some(it.integer(0..=i64::MAX).filter(|n| *n > 0))),
        /// Age at which a new log file begins.
        age_max: Duration = Duration::from_secs(24 * 3_600)
            => key_with("log_rotate_duration", |it| it.get().filter(|age| *age > Duration::ZERO)),
        /// Number of older log files that are kept. The key says 0 for all and -1 for none.
        /// Default: `0`.
        older_max: Option<usize>
            => key_with("log_rotate_max_files", |it| match it.integer::<i64>(-1..=1_000_000)? {
                0 => None,
                count => Some(count.max(0).try_into().ok()),
            }),
    }
}

/// A file of the log cannot be written.
#[derive(Debug, thiserror::Error)]
#[error("log_file: cannot write {}: {source}", .path.display())]
pub struct FileError {
    /// The file.
    pub path: PathBuf,
    /// What the system says.
    pub source: io::Error,
}

/// The log in files, open.
#[derive(Debug)]
pub struct LogFile {
    config: FileConfig,
    path: PathBuf,
    file: File,
    octets: u64,
    begun: Instant,
    /// Whether the last write failed, perhaps in the middle of a line.
    torn: bool,
    complained: Option<Instant>,
}

impl LogFile {
    /// Begins a file.
    ///
    /// # Errors
    /// It cannot be written: its directory is not there, perhaps.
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

    /// Writes a line, to a new file if it is time for one.
    ///
    /// # Errors
    /// The line is lost, or it is in a file that should have been followed by another. Told at most
    /// once a minute.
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

    /// Begins the next file; where that fails, the present one goes on.
    fn rotate(&mut self) -> Result<(), FileError> {
        (self.path, self.file) = begin(&self.config)?;
        (self.octets, self.begun, self.torn) = (0, clock::monotonic(), false);
        remove_older(&self.config, &self.path);
        Ok(())
    }

    fn append(&mut self, line: &[u8]) -> Result<(), FileError> {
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

/// Directory, and what the names of all files begin and end with.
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

/// Makes a file that was not there: a link in its place is not followed.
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

/// Removes the oldest files beyond those that are kept. What cannot be removed now is tried again
/// with the next file.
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

    /// A directory that goes with the test.
    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Self {
            let name = format!("herald-log-{name}-{}", std::process::id());
            let path = std::env::temp_dir().join(name);
            fs::create_dir(&path).unwrap();
            Self(path)
        }

        /// What each file holds, by name.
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
