//! Stores the two latest snapshots, either in memory or in `snapshots/` in the data directory as
//! `<term>-<index>.snapshot`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;

use herald_runtime::fs;
use herald_store::State;

use super::{PartialSnapshot, ReceiveSlot, Sink, SnapshotError, SnapshotImage, TempFile, remove};
use crate::types::SnapshotMeta;

const SNAPSHOT_EXTENSION: &str = "snapshot";
const PARTIAL_EXTENSION: &str = "partial";
/// The number of snapshots that are kept. If the latest is corrupt, the previous one and a longer
/// part of the log can replace it.
const RETAINED_SNAPSHOTS: usize = 2;
/// Disk space that a snapshot must leave free for the log.
const LOG_RESERVE_BYTES: u64 = 16 << 20;
/// Maximum size of a snapshot received to disk.
const MAX_DISK_BYTES: u64 = 4 << 30;
/// Maximum size of a snapshot received into memory.
const MAX_MEMORY_BYTES: u64 = 1 << 30;

/// Failure to open the snapshot directory.
#[derive(Debug, thiserror::Error)]
#[error("snapshots in {directory}: {source}")]
pub(crate) struct SnapshotStoreError {
    directory: String,
    source: io::Error,
}

/// A server's snapshots. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotStore(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    directory: Option<PathBuf>,
    /// Refers to the slot of the transfer in progress, if there is one. Only one snapshot is
    /// received at a time.
    receiving: Mutex<Weak<ReceiveSlot>>,
    next_temp_number: AtomicU64,
    files: Mutex<Files>,
    /// Notified whenever a snapshot has been stored.
    stored: watch::Sender<()>,
    /// The snapshot that was verified ahead of its installation, cached so that it is not read
    /// twice.
    verified: Mutex<Option<LoadedSnapshot>>,
}

#[derive(Debug, Default)]
struct Files {
    /// The retained snapshots, from oldest to newest.
    images: Vec<(SnapshotMeta, SnapshotImage)>,
    /// The files of snapshots that are no longer retained. Each is removed once no transfer to
    /// another server is reading it.
    replaced: Vec<Arc<PathBuf>>,
}

/// The log position in a snapshot's file name. Positions are ordered by index first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FilePosition {
    index: u64,
    term: u64,
}

/// A snapshot that has been read completely.
#[derive(Debug)]
pub(crate) struct LoadedSnapshot {
    /// Its last log id and membership.
    pub(crate) meta: SnapshotMeta,
    /// Its state.
    pub(crate) state: State,
}

impl SnapshotStore {
    /// Opens the snapshot directory, or an in-memory store for `None`. Removes unfinished files and
    /// loads the latest valid snapshot. Blocks on the disk.
    ///
    /// # Errors
    /// [`SnapshotStoreError`]. A corrupt snapshot is not an error: it is logged and skipped.
    pub(crate) fn open(
        directory: Option<&Path>,
    ) -> Result<(Self, Option<LoadedSnapshot>), SnapshotStoreError> {
        let directory = directory.map(|directory| directory.join("snapshots"));
        let paths = match &directory {
            None => Vec::new(),
            Some(directory) => list_snapshots(directory).map_err(|source| SnapshotStoreError {
                directory: directory.display().to_string(),
                source,
            })?,
        };

        let mut files = Files::default();
        let mut newest = None;
        for path in paths {
            let image = SnapshotImage::Disk(Arc::new(path.clone()));
            // The files are listed newest first, so any beyond the retained number are left over
            // from a crash.
            if files.images.len() == RETAINED_SNAPSHOTS {
                remove(&path);
                continue;
            }

            // Loading a snapshot's state takes seconds, and memory for a whole catalog. So load the
            // state of only the latest valid snapshot, and just the header of an older one.
            let read = if newest.is_some() {
                image.read_header().map(|meta| (meta, None))
            } else {
                image.read().map(|(meta, state)| (meta, Some(state)))
            };
            match read {
                Ok((meta, state)) => {
                    // The paths are listed newest first, but `images` is ordered oldest first.
                    files.images.insert(0, (meta.clone(), image));
                    if let Some(state) = state {
                        newest = Some(LoadedSnapshot { meta, state });
                    }
                }
                Err(error) => tracing::error!(
                    "snapshot {} is skipped, an older one and the log are used instead: {error}",
                    path.display()
                ),
            }
        }

        let shared = Shared { directory, files: Mutex::new(files), ..Shared::default() };
        Ok((Self(Arc::new(shared)), newest))
    }

    /// Checks that the disk has space for a snapshot as large as the latest one, plus a reserve for
    /// the log. Succeeds if the free space is unknown.
    ///
    /// # Errors
    /// There is not enough space. The error's kind is `StorageFull`.
    pub(crate) fn ensure_disk_space(&self) -> io::Result<()> {
        let Some(directory) = &self.0.directory else {
            return Ok(());
        };
        let Some((_, newest)) = self.latest() else {
            return Ok(());
        };

        // If the latest snapshot's file has been removed, count its size as 0 rather than fail,
        // since a new snapshot is then needed all the more.
        let needed = newest.size().unwrap_or(0) + LOG_RESERVE_BYTES;
        let Ok(fs::DiskSpace { free, .. }) = fs::disk_space(directory) else {
            return Ok(());
        };
        if free >= needed {
            return Ok(());
        }

        let free_mib = free >> 20;
        let needed_mib = needed >> 20;
        let text = format!("{free_mib} MiB are free, but {needed_mib} MiB are needed");
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }

    /// Starts writing a local snapshot.
    ///
    /// # Errors
    /// The file cannot be created.
    pub(crate) fn begin_write(&self) -> io::Result<PartialSnapshot> {
        // Unlike a received snapshot, a local one needs no slot and has no size limit.
        self.create_partial(None, u64::MAX)
    }

    /// Starts receiving a snapshot from another server. A snapshot from the leader aborts any
    /// unfinished transfer.
    ///
    /// # Errors
    /// The file cannot be created, or another snapshot is being received.
    pub(crate) fn begin_receive(&self, from_leader: bool) -> io::Result<PartialSnapshot> {
        let mut receiving = self.0.receiving.lock();
        // The store holds only a weak reference to the slot, so a dropped transfer frees the slot
        // without any cleanup.
        if let Some(other) = receiving.upgrade() {
            if !from_leader {
                return Err(io::Error::other("a snapshot is being received already"));
            }
            // A stalled transfer from a deposed leader must not block a transfer from the current
            // leader.
            other.preempted.store(true, Ordering::Relaxed);
        }
        let slot = Arc::<ReceiveSlot>::default();
        *receiving = Arc::downgrade(&slot);
        drop(receiving);

        let max_bytes = match &self.0.directory {
            Some(_) => MAX_DISK_BYTES,
            None => MAX_MEMORY_BYTES,
        };
        self.create_partial(Some(slot), max_bytes)
    }

    fn create_partial(
        &self,
        slot: Option<Arc<ReceiveSlot>>,
        max_bytes: u64,
    ) -> io::Result<PartialSnapshot> {
        let sink = match &self.0.directory {
            None => Sink::Memory(Vec::new()),
            Some(directory) => {
                fs::create_dir_all(directory, fs::SHARED_DIRECTORY)?;
                // Each file gets a unique name, since a local snapshot may be written while another
                // is received.
                let number = self.0.next_temp_number.fetch_add(1, Ordering::Relaxed);
                let path = directory.join(format!("{number}.{PARTIAL_EXTENSION}"));
                Sink::Disk(TempFile::create(path)?)
            }
        };
        Ok(PartialSnapshot { sink, written: 0, max_bytes, slot })
    }

    /// Reads and verifies a snapshot ahead of its installation, and caches the result until then.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// [`SnapshotError`]: the snapshot is corrupt, from a newer release, or does not match `meta`.
    pub(crate) fn verify(
        &self,
        meta: &SnapshotMeta,
        image: &SnapshotImage,
    ) -> Result<(), SnapshotError> {
        let (stored_meta, state) = image.read()?;
        let last_index = meta.last_log_id.map_or(0, |last| last.index);
        // The metadata came in a separate message, so it must agree with the file.
        if stored_meta != *meta || state.applied().0 > last_index {
            return Err(SnapshotError::Mismatch);
        }
        *self.0.verified.lock() = Some(LoadedSnapshot { meta: stored_meta, state });
        Ok(())
    }

    /// Takes the snapshot cached by [`SnapshotStore::verify`], if it matches `meta`.
    pub(crate) fn take_verified(&self, meta: &SnapshotMeta) -> Option<LoadedSnapshot> {
        let verified = self.0.verified.lock().take();
        verified.filter(|verified| verified.meta == *meta)
    }

    /// Drops the cached snapshot, whether or not it was installed.
    pub(crate) fn clear_verified(&self) {
        *self.0.verified.lock() = None;
    }

    /// Stores a complete snapshot as the latest, under its final name. Blocks on the disk.
    ///
    /// # Errors
    /// The disk is full or failed, and the snapshot is not stored. Safe to retry with the same
    /// image.
    pub(crate) fn persist(
        &self,
        meta: &SnapshotMeta,
        image: SnapshotImage,
    ) -> io::Result<SnapshotImage> {
        let image = match (image, &self.0.directory) {
            (SnapshotImage::Disk(path), Some(directory)) => {
                let final_path = directory.join(file_name(meta));
                if let Err(error) = fs::rename(path.as_path(), &final_path) {
                    // An earlier attempt may have renamed it already.
                    let is_renamed =
                        error.kind() == io::ErrorKind::NotFound && fs::is_present(&final_path);
                    if !is_renamed {
                        return Err(error);
                    }
                }
                // The rename must be durable before the log is purged up to this snapshot.
                fs::sync_name(&final_path)?;
                SnapshotImage::Disk(Arc::new(final_path))
            }
            (image, _) => image,
        };

        self.0.files.lock().add(meta.clone(), image.clone());
        self.0.stored.send_replace(());
        Ok(image)
    }

    /// Returns a receiver that is notified whenever a snapshot has been stored.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.0.stored.subscribe()
    }

    /// Removes a snapshot that was not persisted.
    pub(crate) fn discard(image: &SnapshotImage) {
        if let SnapshotImage::Disk(path) = image
            // A file that has its final name has been persisted, and is still needed.
            && is_partial(path)
            && fs::is_present(path.as_path())
        {
            remove(path);
        }
    }

    /// Returns the latest snapshot.
    pub(crate) fn latest(&self) -> Option<(SnapshotMeta, SnapshotImage)> {
        self.0.files.lock().images.last().cloned()
    }
}

impl Files {
    fn add(&mut self, meta: SnapshotMeta, image: SnapshotImage) {
        // A new snapshot with the same log id has the same file name, so it has overwritten the
        // older one.
        self.images.retain(|(other, _)| other.last_log_id != meta.last_log_id);
        self.images.push((meta, image));
        while self.images.len() > RETAINED_SNAPSHOTS {
            let (_, oldest) = self.images.remove(0);
            if let SnapshotImage::Disk(path) = oldest {
                self.replaced.push(path);
            }
        }

        // Remove the file of an old snapshot only once no transfer to another server is using it.
        self.replaced.retain(|path| {
            // Each clone of a `SnapshotImage` shares this `Arc`, and one reference is this list's.
            let is_in_use = Arc::strong_count(path) > 1;
            if !is_in_use {
                remove(path);
            }
            is_in_use
        });
    }
}

fn file_name(meta: &SnapshotMeta) -> String {
    let term = meta.last_log_id.map_or(0, |id| id.leader_id.term);
    let index = meta.last_log_id.map_or(0, |id| id.index);
    format!("{term}-{index}.{SNAPSHOT_EXTENSION}")
}

/// Returns whether `path` is the temporary name of an unfinished snapshot.
fn is_partial(path: &Path) -> bool {
    path.extension() == Some(PARTIAL_EXTENSION.as_ref())
}

/// Parses a snapshot's file name. Returns `None` for any other file.
fn parse_file_name(path: &Path) -> Option<FilePosition> {
    if path.extension()? != SNAPSHOT_EXTENSION {
        return None;
    }
    let (term, index) = path.file_stem()?.to_str()?.split_once('-')?;
    Some(FilePosition { index: index.parse().ok()?, term: term.parse().ok()? })
}

/// Removes unfinished files from `directory`, and returns its snapshots, newest first.
fn list_snapshots(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::create_dir_all(directory, fs::SHARED_DIRECTORY)?;
    let mut snapshots = Vec::new();
    for path in fs::list(directory)? {
        match parse_file_name(&path) {
            Some(position) => snapshots.push((position, path)),
            None if is_partial(&path) => remove(&path),
            // Files that herald did not create are left alone.
            None => {}
        }
    }
    snapshots.sort_by(|one, other| other.cmp(one));
    Ok(snapshots.into_iter().map(|(_, path)| path).collect())
}

#[cfg(test)]
mod tests;
