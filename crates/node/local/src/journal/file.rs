//! An append-only file of lines that is periodically compacted by rewriting it.
//!
//! The first line gives the file's kind and version. A damaged line is skipped, logged and copied
//! to a separate file; all other lines remain valid.
//!
//! **Invariant**: after a failed append, the file is either truncated to its previous length or
//! rewritten before the next append.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use herald_runtime::fs::{self, File, OpenOptions};
use herald_runtime::simulation::rare_branch;

use super::record::{self, LineError, Record};
use super::{FileError, OpenError};

/// The format version that this build writes.
const VERSION: u32 = 1;
/// A file is never compacted below this size, in bytes.
const MIN_REWRITE_BYTES: u64 = 1 << 20;
/// A file is compacted once it has grown by this factor since the last compaction.
const REWRITE_FACTOR: u64 = 4;
/// The first compaction comes once the file has grown by this factor since it was opened.
const FIRST_REWRITE_FACTOR: u64 = 2;

/// The first line.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    /// The journal's name, such as `registrations`.
    herald: String,
    version: u32,
}

/// The name and durability of a journal.
#[derive(Clone, Copy, Debug)]
pub(super) struct JournalKind {
    pub(super) name: &'static str,
    /// Whether appends must survive a power failure.
    pub(super) durable: bool,
}

/// An open journal file.
#[derive(Debug)]
pub(super) struct Journal {
    path: PathBuf,
    kind: JournalKind,
    pub(super) file: File,
    /// The end of the last valid line.
    valid_len: u64,
    /// The length at which the file is compacted next.
    rewrite_at: u64,
    /// Whether a failed write left the file in an unknown state. Appends fail until the file is
    /// rewritten.
    poisoned: bool,
}

/// The parsed lines of a file.
#[derive(Debug, Default)]
struct Content {
    lines: Vec<Vec<Record>>,
    damaged: Vec<DamagedLine>,
    /// Whether the file is empty or its last line is unterminated. The write of such a line was
    /// interrupted, and so never acknowledged.
    torn: bool,
}

/// A line that cannot be read.
#[derive(Debug)]
struct DamagedLine {
    /// The line number, counted from 1.
    number: usize,
    text: Vec<u8>,
    error: LineError,
}

/// The format version of a file that is too new for this build.
struct NewerVersion(u32);

/// A file that has taken the place of the old one.
struct Replacement {
    file: File,
    /// The result of syncing the directory. If that failed, a crash may undo the replacement.
    dir_synced: Result<(), FileError>,
}

/// Returns the valid lines of a file without changing it.
pub(super) fn peek(path: &Path, kind: JournalKind) -> Vec<Vec<Record>> {
    let bytes = fs::read(path).unwrap_or_default();
    let content = read(&bytes, kind).unwrap_or_default();
    content.lines
}

impl Journal {
    /// Opens or creates the file, and returns its lines in order.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written, or has a later version.
    pub(super) fn open(
        directory: &Path,
        kind: JournalKind,
    ) -> Result<(Self, Vec<Vec<Record>>), OpenError> {
        let path = directory.join(kind.name);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            // A missing file is treated as empty. An empty file counts as torn, so the rewrite
            // below creates the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(source) => return Err(FileError::new("read", &path, source).into()),
        };
        let content = read(&bytes, kind).map_err(|NewerVersion(version)| OpenError::Newer {
            path: path.clone(),
            version,
            known: VERSION,
        })?;

        // Save the damaged lines first, because the rewrite below drops them.
        quarantine(&path, &content.damaged)?;
        // Rewrite a new, torn or damaged file, so that appends start after a valid line.
        let (file, length) = if content.damaged.is_empty() && !content.torn {
            let file = File::options()
                .append(true)
                .open(&path)
                .map_err(|source| FileError::new("open", &path, source))?;
            (file, bytes.len())
        } else {
            let text = encode(kind, &content.lines);
            let Replacement { file, dir_synced } = replace(&path, &text)?;
            dir_synced?;
            (file, text.len())
        };

        let file_len = u64::try_from(length).unwrap_or(u64::MAX);
        let journal = Self {
            path,
            kind,
            file,
            valid_len: file_len,
            rewrite_at: MIN_REWRITE_BYTES.max(file_len.saturating_mul(FIRST_REWRITE_FACTOR)),
            poisoned: false,
        };
        Ok((journal, content.lines))
    }

    /// Returns whether the file should be rewritten.
    pub(super) fn needs_rewrite(&self) -> bool {
        self.poisoned
            || self.valid_len >= self.rewrite_at
            || rare_branch("the journal is compacted")
    }

    /// Appends lines, all or none.
    ///
    /// # Errors
    /// Fails if they cannot be written. None of them is then valid.
    pub(super) fn append(&mut self, lines: &[Vec<Record>]) -> Result<(), FileError> {
        if self.poisoned {
            let source = io::Error::other("an earlier write left the file in an unknown state");
            return Err(FileError::new("write", &self.path, source));
        }

        // Encode everything first, so that the batch takes one write and one sync.
        let mut text = Vec::new();
        for line in lines {
            record::write(line, &mut text);
        }

        let mut written = self.file.write_all(&text);
        if written.is_ok() && self.kind.durable {
            written = self.file.sync_data();
            // After a failed sync it is unknown what is on disk, so force a rewrite.
            self.poisoned = written.is_err();
        }
        if let Err(source) = written {
            // Cut off a partial write, or the next line would be appended to it.
            let truncated = self.file.set_len(self.valid_len);
            if truncated.is_err() {
                self.poisoned = true;
            }
            return Err(FileError::new("write", &self.path, source));
        }
        self.valid_len += u64::try_from(text.len()).unwrap_or(u64::MAX);
        Ok(())
    }

    /// Replaces the file's contents with `records`.
    ///
    /// # Errors
    /// If the new file cannot be written, the old one is unchanged. If the rename cannot be synced,
    /// appends fail until the next successful rewrite.
    pub(super) fn rewrite(&mut self, records: Vec<Record>) -> Result<(), FileError> {
        let lines: Vec<_> = records.into_iter().map(|record| vec![record]).collect();
        let text = encode(self.kind, &lines);
        let Replacement { file, dir_synced } = match replace(&self.path, &text) {
            Ok(replacement) => replacement,
            Err(error) => {
                // Back off, so that not every write retries the compaction.
                self.rewrite_at = self.rewrite_at.saturating_mul(2);
                return Err(error);
            }
        };

        // The new file has replaced the old one even if the directory sync failed, so never append
        // to the old one.
        self.file = file;
        self.valid_len = u64::try_from(text.len()).unwrap_or(u64::MAX);
        self.rewrite_at = MIN_REWRITE_BYTES.max(self.valid_len.saturating_mul(REWRITE_FACTOR));
        self.poisoned = dir_synced.is_err();
        dir_synced
    }
}

/// Parses all lines.
fn read(bytes: &[u8], kind: JournalKind) -> Result<Content, NewerVersion> {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    // The text after the last newline should be empty. An empty file counts as torn too, because it
    // lacks its header.
    let unterminated = lines.next_back().unwrap_or_default();
    let torn = !unterminated.is_empty() || bytes.is_empty();
    let mut content = Content { torn, ..Content::default() };

    if let Some(line) = lines.next() {
        let header_error = match serde_json::from_slice::<Header>(line) {
            Ok(header) if header.version > VERSION => return Err(NewerVersion(header.version)),
            Ok(header) if header.herald == kind.name => None,
            Ok(_) => Some(LineError::Header),
            Err(error) => Some(LineError::Json(error)),
        };
        // A bad header does not invalidate the other lines, which have their own checksums.
        if let Some(error) = header_error {
            content.damaged.push(DamagedLine { number: 1, text: line.to_vec(), error });
        }
    }

    // Line 1 is the header.
    for (number, line) in (2..).zip(lines) {
        match record::read(line) {
            Ok(records) => content.lines.push(records),
            Err(error) => content.damaged.push(DamagedLine { number, text: line.to_vec(), error }),
        }
    }
    Ok(content)
}

/// Logs damaged lines and copies them to a separate file for the operator.
fn quarantine(path: &Path, damaged: &[DamagedLine]) -> Result<(), FileError> {
    if damaged.is_empty() {
        return Ok(());
    }
    let damaged_path = path.with_extension("damaged");
    let mut copy = Vec::new();
    for DamagedLine { number, text, error } in damaged {
        tracing::error!(
            "{}: line {number} is damaged and was skipped; a copy is in {}: {error}",
            path.display(),
            damaged_path.display()
        );
        copy.extend_from_slice(text);
        copy.push(b'\n');
    }

    let write = || {
        let mut file = append_options().create(true).open(&damaged_path)?;
        file.write_all(&copy)?;
        file.sync_all()
    };
    write().map_err(|source| FileError::new("write", &damaged_path, source))
}

fn encode(kind: JournalKind, lines: &[Vec<Record>]) -> Vec<u8> {
    let header = Header { herald: kind.name.to_owned(), version: VERSION };
    let mut text = serde_json::to_vec(&header).expect("a string and a number always serialize");
    text.push(b'\n');
    for line in lines {
        record::write(line, &mut text);
    }
    text
}

/// Atomically replaces a file.
///
/// # Errors
/// Fails if the file was not replaced.
fn replace(path: &Path, text: &[u8]) -> Result<Replacement, FileError> {
    let temporary = path.with_extension("new");
    match write_and_rename(&temporary, path, text) {
        Ok(replacement) => Ok(replacement),
        Err(source) => {
            // A failure to remove the file is ignored, because the next attempt removes it too.
            drop(fs::remove_file(&temporary));
            Err(FileError::new("write", path, source))
        }
    }
}

/// Writes `text` to the file `temporary`, and renames that to `path`.
fn write_and_rename(temporary: &Path, path: &Path, text: &[u8]) -> io::Result<Replacement> {
    // A crash may have left the temporary file behind.
    if let Err(error) = fs::remove_file(temporary)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let mut file = append_options().create_new(true).open(temporary)?;
    file.write_all(text)?;
    // Sync before the rename, or a crash could leave an empty file under the real name.
    file.sync_all()?;

    // Open the directory before the rename, so that syncing it is the only step that can fail once
    // the file has been replaced.
    let directory = match path.parent() {
        Some(parent) => Some(File::open(parent)?),
        None => None,
    };
    fs::rename(temporary, path)?;
    // The rename is only durable once the directory is synced.
    let dir_synced = match directory {
        Some(directory) => {
            directory.sync_all().map_err(|source| FileError::new("write", path, source))
        }
        None => Ok(()),
    };
    Ok(Replacement { file, dir_synced })
}

/// Returns options for appending. A new file is only accessible to its owner, since registrations
/// may hold secrets.
fn append_options() -> OpenOptions {
    let mut options = File::options();
    options.append(true).mode(0o600);
    options
}
