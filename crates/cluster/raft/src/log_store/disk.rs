//! The log's directory: the folder of segments, the commit file and the lock.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use herald_runtime::fs::{self, File};

use super::committed::{CommitFile, verify_commit};
use super::dir_lock::DirLock;
use super::error::{OpenError, corrupt_error, open_io_error};
use super::metadata::LogChange;
use super::record::SEGMENTS;
use super::segments::{EntryRange, Segments};
use super::window::Window;
use crate::types::LogId;

/// The folder of the segments while it is being created.
const NEW_SEGMENTS: &str = "segments.new";

/// The open log. After [`Disk::close`], every operation fails.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) directory: PathBuf,
    /// `None` once the log is closed.
    open: Mutex<Option<OpenFiles>>,
    /// A separate file that gets each commit index at once, whereas the segments get it with a
    /// delay. A power failure may lose its content.
    pub(super) commit_file: CommitFile,
    /// Whether the next write should start a new segment, if the last one is large.
    pub(super) wants_segment: AtomicBool,
}

/// Field order matters: the segments must be closed before the directory is unlocked.
#[derive(Debug)]
struct OpenFiles {
    segments: Arc<Segments>,
    _lock: File,
}

impl Disk {
    /// Opens or creates the log in the locked directory, and reads and verifies all of it.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(super) fn open(
        dir_lock: DirLock,
        max_recent_bytes: usize,
    ) -> Result<(Self, Window), OpenError> {
        let DirLock { directory, lock } = dir_lock;
        let open_error = |error| open_io_error(&directory, error);
        let folder = directory.join(SEGMENTS);
        if !fs::exists(&folder).map_err(open_error)? {
            // The commit file is created after the segments, so it proves that they once existed.
            if CommitFile::exists_in(&directory).map_err(open_error)? {
                return Err(corrupt_error(&folder, "the folder is missing"));
            }
            create_segments(&directory).map_err(open_error)?;
        }

        let (commit_file, hint) = CommitFile::open(&directory).map_err(open_error)?;
        // `hint` is the last committed entry according to the commit file, which is never synced.
        // Note which entry the log has at that index, to verify the hint below.
        let mut id_at_hint = None;
        let mut visit = |id: LogId| {
            if hint.is_some_and(|hint| hint.index == id.index) {
                id_at_hint = Some(id);
            }
        };
        let (segments, mut window) = Segments::open(&folder, max_recent_bytes, &mut visit)?;
        // Use the hint only as far as the log confirms it.
        let confirmed = hint.and_then(|hint| verify_commit(hint, id_at_hint, window.last));
        window.metadata.committed = window.metadata.committed.max(confirmed);

        let files = OpenFiles { segments: Arc::new(segments), _lock: lock };
        let disk = Self {
            directory,
            open: Mutex::new(Some(files)),
            commit_file,
            wants_segment: AtomicBool::new(false),
        };
        Ok((disk, window))
    }

    /// Applies `changes` in order, durably.
    ///
    /// # Errors
    /// The disk is full or failed. Whether the changes are durable is unknown. The next call must
    /// write the same changes.
    pub(super) fn write(&self, changes: &[LogChange]) -> io::Result<()> {
        let segments = self.segments()?;
        if self.wants_segment.swap(false, Ordering::Relaxed) {
            segments.rotate_if_large();
        }
        segments.write(changes)
    }

    /// Returns the space of purged entries to the file system, unless there is little of it.
    ///
    /// # Errors
    /// The disk is full or failed.
    pub(super) fn shrink(&self) -> io::Result<()> {
        self.segments()?.shrink()
    }

    /// Locates the entries from the start of `range`, up to `max_bytes` but at least one.
    ///
    /// # Errors
    /// The log is closed or has failed.
    pub(super) fn entry_range(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> io::Result<EntryRange> {
        self.segments()?.entry_range(range, max_bytes)
    }

    /// Closes the log and releases its lock, so that [`Disk::open`] can open it again.
    pub(super) fn close(&self) {
        if let Ok(segments) = self.segments() {
            segments.close();
        }
        *self.open.lock() = None;
    }

    fn segments(&self) -> io::Result<Arc<Segments>> {
        match &*self.open.lock() {
            Some(files) => Ok(Arc::clone(&files.segments)),
            None => Err(io::Error::other("the log is closed")),
        }
    }
}

/// Creates an empty log. The folder gets its name only once it is complete, because a folder
/// without a segment counts as damage.
fn create_segments(directory: &Path) -> io::Result<()> {
    let unfinished = directory.join(NEW_SEGMENTS);
    if fs::exists(&unfinished)? {
        fs::remove_dir_all(&unfinished)?;
    }
    Segments::create(&unfinished)?;
    let segments = directory.join(SEGMENTS);
    fs::rename(&unfinished, &segments)?;
    fs::sync_name(&segments)
}
