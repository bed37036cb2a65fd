//! The log's directory. It holds the log either in segments or, until the cluster's format allows
//! those, in a redb file.
//!
//! A conversion copies the log to `segments.new`, replaces the redb file with an empty one of the
//! next format, and renames the copy to `segments`. The empty file makes older releases refuse the
//! directory.
//!
//! **Invariant**: replacing the redb file is the one step at which the segments become the log.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::committed::{CommitFile, verify_commit};
use super::database::{self, LogDatabase, closed_error};
use super::dir_lock::{DirLock, LOG_FILE};
use super::error::{OpenError, corrupt_error, open_io_error};
use super::metadata::LogChange;
use super::record::{SEGMENTS, SEGMENTS_FORMAT};
use super::segments::{SegmentView, Segments};
use super::status::free_space;
use super::view::DatabaseView;
use super::window::Window;
use crate::types::{Entry, LogId};

/// That folder during a conversion.
const NEW_SEGMENTS: &str = "segments.new";
/// Maximum bytes of entries that are read at a time to be copied.
const COPY_BYTES: usize = 4 << 20;

/// The open log. After [`Disk::close`], every operation fails.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) directory: PathBuf,
    /// Field order matters: the files must be closed before the directory is unlocked.
    open: Mutex<Option<(Arc<Files>, File)>>,
    /// A separate file that holds the commit index until the log records it. A power failure may
    /// lose its content.
    pub(super) commit_file: CommitFile,
    /// Whether the next write should start a new segment, if the last one is large.
    pub(super) wants_segment: AtomicBool,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a log has one")]
enum Files {
    Database(LogDatabase),
    Segments(Segments),
}

/// Entries as they were stored at one moment, which later changes do not affect.
pub(super) enum DiskView {
    Database(Box<DatabaseView>, Range<u64>, usize),
    Segments(SegmentView),
}

impl DiskView {
    /// Reads the entries.
    ///
    /// # Errors
    /// The disk failed, or an entry is corrupt or missing.
    pub(super) fn entries(self) -> io::Result<Vec<Entry>> {
        match self {
            Self::Database(view, range, max_bytes) => view.entries(range, max_bytes),
            Self::Segments(view) => view.entries(),
        }
    }
}

/// Why a conversion failed.
#[derive(Debug)]
pub(super) enum ConversionError {
    /// The redb file is still the log. Safe to retry.
    Abandoned(io::Error),
    /// It is unknown which form is the log until the directory is opened again.
    Interrupted(io::Error),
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
        let (commit_file, hint) =
            CommitFile::open(&directory).map_err(|it| open_io_error(&directory, it))?;
        let mut id_at_hint = None;
        let mut visit = |id: LogId| {
            if hint.is_some_and(|hint| hint.index == id.index) {
                id_at_hint = Some(id);
            }
        };
        let (files, mut window) = Files::open(&directory, max_recent_bytes, &mut visit)?;
        // The commit file is only a hint, so use it only as far as the log confirms it.
        let confirmed = hint.and_then(|hint| verify_commit(hint, id_at_hint, window.last));
        window.metadata.committed = window.metadata.committed.max(confirmed);
        let open = Mutex::new(Some((Arc::new(files), lock)));
        Ok((
            Self {
                directory,
                open,
                commit_file,
                wants_segment: AtomicBool::new(false),
            },
            window,
        ))
    }

    /// Applies `changes` in order, durably. The entries before `keep_from` are purged; a redb file
    /// removes up to `max_removals` of them. Returns whether more remain to be removed.
    ///
    /// # Errors
    /// The disk is full or failed. Whether the changes are durable is unknown. They can be written
    /// again after [`Disk::reopen`].
    pub(super) fn write(
        &self,
        changes: &[LogChange],
        keep_from: u64,
        max_removals: usize,
    ) -> io::Result<bool> {
        match &*self.files()? {
            Files::Database(database) => database.write(changes, keep_from, max_removals),
            Files::Segments(segments) => {
                if self.wants_segment.swap(false, Ordering::Relaxed) {
                    segments.rotate_if_large();
                }
                segments.write(changes).map(|()| false)
            }
        }
    }

    /// Returns the space of purged entries to the file system, unless there is little of it.
    ///
    /// # Errors
    /// The disk is full or failed. Call [`Disk::reopen`] before the next write.
    pub(super) fn shrink(&self) -> io::Result<()> {
        match &*self.files()? {
            Files::Database(database) => database.shrink(),
            Files::Segments(segments) => segments.shrink(),
        }
    }

    /// Returns a view of the entries from the start of `range`, up to `max_bytes` but at least one.
    ///
    /// # Errors
    /// The log is closed or has failed.
    pub(super) fn view(&self, range: Range<u64>, max_bytes: usize) -> io::Result<DiskView> {
        Ok(match &*self.files()? {
            Files::Database(database) => {
                DiskView::Database(database.view()?.into(), range, max_bytes)
            }
            Files::Segments(segments) => DiskView::Segments(segments.view(range, max_bytes)?),
        })
    }

    /// Prepares for writing again after a failed write.
    ///
    /// # Errors
    /// As [`LogDatabase::reopen`].
    pub(super) fn reopen(&self) -> io::Result<()> {
        match &*self.files()? {
            Files::Database(database) => database.reopen(),
            Files::Segments(_) => Ok(()),
        }
    }

    /// Converts a redb file to segments. `metadata` and the entries in `range`
    /// must be all that the file holds, and nothing may be written meanwhile.
    pub(super) fn convert(
        &self,
        metadata: &[LogChange],
        mut range: Range<u64>,
    ) -> Result<(), ConversionError> {
        if let Ok(Files::Segments(_)) = self.files().as_deref() {
            return Ok(());
        }
        let copy = self.directory.join(NEW_SEGMENTS);
        let target = self.directory.join(SEGMENTS);
        let mut write_copy = || {
            remove_folder(&copy)?;
            // Running out of space halfway would also fail the writes of snapshots.
            if free_space(&self.directory)? < fs::metadata(self.directory.join(LOG_FILE))?.len() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let segments = Segments::create(&copy)?;
            segments.write(metadata)?;
            while !range.is_empty() {
                let entries = self.view(range.clone(), COPY_BYTES)?.entries()?;
                range.start += entries.len() as u64;
                segments.write(&[LogChange::Append(entries)])?;
            }
            File::open(&self.directory)?.sync_all()?;
            Ok((
                segments,
                database::Replacement::new(&self.directory, SEGMENTS_FORMAT)?,
            ))
        };
        let (mut segments, marker) = write_copy().map_err(|error| {
            drop(remove_folder(&copy));
            ConversionError::Abandoned(error)
        })?;
        let switched = marker
            .install()
            .and_then(|_| finish_conversion(&self.directory));
        switched.map_err(ConversionError::Interrupted)?;
        segments.moved_to(target);
        if let Some((files, _)) = &mut *self.open.lock() {
            *files = Arc::new(Files::Segments(segments));
        }
        Ok(())
    }

    /// Closes the log and releases its lock, so that [`Disk::open`] can open it again.
    pub(super) fn close(&self) {
        if let Ok(Files::Segments(segments)) = self.files().as_deref() {
            segments.close();
        }
        *self.open.lock() = None;
    }

    fn files(&self) -> io::Result<Arc<Files>> {
        let open = self.open.lock();
        open.as_ref()
            .map(|(files, _)| Arc::clone(files))
            .ok_or_else(closed_error)
    }
}

impl Files {
    fn open(
        directory: &Path,
        max_recent_bytes: usize,
        visit: &mut dyn FnMut(LogId),
    ) -> Result<(Self, Window), OpenError> {
        let (folder, open_error) = (directory.join(SEGMENTS), |error| {
            open_io_error(directory, error)
        });
        if !folder.try_exists().map_err(open_error)? {
            match LogDatabase::open(directory, max_recent_bytes, visit) {
                Err(OpenError::NewerFormat {
                    found: SEGMENTS_FORMAT,
                    ..
                }) => {
                    if !directory
                        .join(NEW_SEGMENTS)
                        .try_exists()
                        .map_err(open_error)?
                    {
                        return Err(corrupt_error(&folder, "the folder is missing"));
                    }
                    finish_conversion(directory).map_err(open_error)?;
                }
                opened => {
                    return opened.map(|(database, window)| (Self::Database(database), window));
                }
            }
        }
        let (segments, window) = Segments::open(&folder, max_recent_bytes, visit)?;
        Ok((Self::Segments(segments), window))
    }
}

fn finish_conversion(directory: &Path) -> io::Result<()> {
    fs::rename(directory.join(NEW_SEGMENTS), directory.join(SEGMENTS))?;
    File::open(directory)?.sync_all()
}

fn remove_folder(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
