//! An append-only file of lines that is periodically compacted by rewriting it.
//!
//! The first line gives the file's kind and version. A damaged line is skipped, logged and copied
//! to a separate file; all other lines remain valid.
//!
//! **Invariant**: after a failed append, the file is either truncated to its previous length or
//! rewritten before the next append.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::record::{self, LineError, Record};
use super::{FileError, OpenError};

/// The format version that this build writes.
const VERSION: u32 = 1;
/// A file is never compacted below this size, in bytes.
const MIN_REWRITE_BYTES: u64 = 1 << 20;
/// A file is compacted once it has grown by this factor since the last compaction. The first
/// compaction after opening comes earlier, at twice the file's initial size.
const REWRITE_FACTOR: u64 = 4;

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
    /// The damaged lines, each with its line number and error.
    damaged: Vec<(usize, Vec<u8>, LineError)>,
    /// Whether the last line is unterminated: its write was interrupted, and so never acknowledged.
    torn: bool,
}

/// Returns the valid lines of a file without changing it.
pub(super) fn peek(path: &Path, kind: JournalKind) -> Vec<Vec<Record>> {
    let bytes = std::fs::read(path).unwrap_or_default();
    read(&bytes, kind).map_or_else(|_| Vec::new(), |content| content.lines)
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
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            // A missing file is treated as empty. `read` sets `torn` for an empty file, so the
            // rewrite below creates the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(source) => return Err(FileError::new("read", &path, source).into()),
        };
        let content = read(&bytes, kind).map_err(|version| OpenError::Newer {
            path: path.clone(),
            version,
            known: VERSION,
        })?;
        // Save the damaged lines first, because the rewrite below drops them.
        quarantine(&path, &content.damaged)?;
        // Rewrite a new, torn or damaged file, so that appends start after a valid line.
        let (file, length) = if content.damaged.is_empty() && !content.torn {
            let file = OpenOptions::new().append(true).open(&path);
            let file = file.map_err(|source| FileError::new("open", &path, source))?;
            (file, bytes.len())
        } else {
            let text = encode(kind, &content.lines);
            let (file, dir_synced) = replace(&path, &text)?;
            dir_synced?;
            (file, text.len())
        };
        let file_len = u64::try_from(length).unwrap_or(u64::MAX);
        let journal = Self {
            path,
            kind,
            file,
            valid_len: file_len,
            rewrite_at: MIN_REWRITE_BYTES.max(file_len.saturating_mul(2)),
            poisoned: false,
        };
        Ok((journal, content.lines))
    }

    /// Returns whether the file should be rewritten.
    pub(super) fn needs_rewrite(&self) -> bool {
        self.poisoned || self.valid_len >= self.rewrite_at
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
            self.poisoned |= self.file.set_len(self.valid_len).is_err();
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
        let (file, dir_synced) = replace(&self.path, &text).inspect_err(|_| {
            // Back off, so that not every write retries the compaction.
            self.rewrite_at = self.rewrite_at.saturating_mul(2);
        })?;
        // The new file has replaced the old one even if the directory sync failed, so never append
        // to the old one.
        self.file = file;
        self.valid_len = u64::try_from(text.len()).unwrap_or(u64::MAX);
        self.rewrite_at = MIN_REWRITE_BYTES.max(self.valid_len.saturating_mul(REWRITE_FACTOR));
        self.poisoned = dir_synced.is_err();
        dir_synced
    }
}

/// Parses all lines. If the file's version is too new, the error is that version.
fn read(bytes: &[u8], kind: JournalKind) -> Result<Content, u32> {
    let mut content = Content::default();
    let mut lines = bytes.split(|byte| *byte == b'\n').enumerate().peekable();
    while let Some((index, line)) = lines.next() {
        if lines.peek().is_none() {
            // The text after the last newline should be empty. An empty file counts as torn too.
            content.torn = !line.is_empty() || index == 0;
            break;
        }
        if index == 0 {
            match serde_json::from_slice::<Header>(line) {
                Ok(header) if header.version > VERSION => return Err(header.version),
                Ok(header) if header.herald == kind.name => {}
                // A bad header does not invalidate the other lines, which have their own checksums.
                Ok(_) => content.damaged.push((1, line.to_vec(), LineError::Header)),
                Err(error) => content.damaged.push((1, line.to_vec(), error.into())),
            }
            continue;
        }
        match record::read(line) {
            Ok(records) => content.lines.push(records),
            Err(error) => content.damaged.push((index + 1, line.to_vec(), error)),
        }
    }
    Ok(content)
}

/// Logs damaged lines and copies them to a separate file for the operator.
fn quarantine(path: &Path, damaged: &[(usize, Vec<u8>, LineError)]) -> Result<(), FileError> {
    if damaged.is_empty() {
        return Ok(());
    }
    let damaged_path = path.with_extension("damaged");
    let mut text = Vec::new();
    for (number, line, reason) in damaged {
        tracing::error!(
            "{}: line {number} is damaged and was skipped; a copy is in {}: {reason}",
            path.display(),
            damaged_path.display()
        );
        text.extend_from_slice(line);
        text.push(b'\n');
    }
    let write = || {
        let mut file = append_options().create(true).open(&damaged_path)?;
        file.write_all(&text)?;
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

/// Atomically replaces a file. Returns the new file and the result of syncing its directory.
///
/// # Errors
/// Fails if the file was not replaced.
fn replace(path: &Path, text: &[u8]) -> Result<(File, Result<(), FileError>), FileError> {
    let temporary = path.with_extension("new");
    let write_error = |source| FileError::new("write", path, source);
    let write = || {
        // A crash may have left the temporary file behind.
        if let Err(error) = std::fs::remove_file(&temporary)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        let mut file = append_options().create_new(true).open(&temporary)?;
        file.write_all(text)?;
        // Sync before the rename, or a crash could leave an empty file under the real name.
        file.sync_all()?;
        // Open the directory first, so that only its sync can fail after the rename.
        let directory = path.parent().map(File::open).transpose()?;
        std::fs::rename(&temporary, path)?;
        Ok((file, directory))
    };
    let (file, directory) = write().map_err(|source| {
        // A failure to remove the file is ignored, because the next attempt removes it too.
        drop(std::fs::remove_file(&temporary));
        write_error(source)
    })?;
    // The rename is only durable once the directory is synced.
    let dir_synced = directory.map_or(Ok(()), |directory| directory.sync_all());
    Ok((file, dir_synced.map_err(write_error)))
}

/// Returns options for appending. A new file is only accessible to its owner, since registrations
/// may hold secrets.
fn append_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.append(true).mode(0o600);
    options
}
