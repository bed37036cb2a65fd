//! Stores the two latest snapshots, either in memory or in `snapshots/` in the data directory as
//! `<term>-<index>.snapshot`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use herald_store::State;

use super::{Image, ImageError, Partial, PartialSnapshot, Place, To, remove};
use crate::lock;
use crate::log_store::room;
use crate::types::SnapshotMeta;

const SUFFIX: &str = "snapshot";
const PARTIAL: &str = "partial";
/// If the latest snapshot is corrupt, the previous one and a longer part of the log can replace it.
const FILES_MAX: usize = 2;
/// Disk space that a snapshot must leave free for the log.
const LOG_OCTETS: u64 = 16 << 20;
/// Maximum size of a snapshot received to disk.
const DISK_OCTETS_MAX: u64 = 4 << 30;
/// Maximum size of a snapshot received into memory.
const MEMORY_OCTETS_MAX: u64 = 1 << 30;

/// Failure to open the snapshot directory.
#[derive(Debug, thiserror::Error)]
#[error("snapshots in {directory}: {source}")]
pub(crate) struct KeptError {
    directory: String,
    source: io::Error,
}

/// A server's snapshots. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Kept(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    directory: Option<PathBuf>,
    /// The slot of the snapshot being received, if any.
    receiving: Mutex<Weak<Place>>,
    number: AtomicU64,
    files: Mutex<Files>,
    /// The snapshot that was verified ahead of its installation, cached so that it is not read
    /// twice.
    checked: Mutex<Option<LoadedSnapshot>>,
}

#[derive(Debug, Default)]
struct Files {
    /// From oldest to newest.
    images: Vec<(SnapshotMeta, Image)>,
    /// Replaced, but possibly still being sent.
    replaced: Vec<Arc<PathBuf>>,
}

/// A snapshot that has been read completely.
#[derive(Debug)]
pub(crate) struct LoadedSnapshot {
    /// Its last log id and membership.
    pub(crate) meta: SnapshotMeta,
    /// Its state.
    pub(crate) state: State,
}

impl Kept {
    /// Opens the snapshot directory, or an in-memory store for `None`. Removes unfinished files and
    /// loads the latest valid snapshot. Blocks on the disk.
    ///
    /// # Errors
    /// [`KeptError`]. A corrupt snapshot is not an error: it is logged and skipped.
    pub(crate) fn open(
        directory: Option<&Path>,
    ) -> Result<(Self, Option<LoadedSnapshot>), KeptError> {
        let directory = directory.map(|directory| directory.join("snapshots"));
        let found = match &directory {
            None => Vec::new(),
            Some(directory) => found(directory).map_err(|source| KeptError {
                directory: directory.display().to_string(),
                source,
            })?,
        };
        let mut files = Files::default();
        let mut newest = None;
        for path in found {
            let image = Image::Disk(Arc::new(path.clone()));
            if files.images.len() == FILES_MAX {
                remove(&path);
                continue;
            }
            // Loading a state takes seconds and memory for a whole catalog, so load only the
            // latest.
            let read = if newest.is_some() {
                image.head().map(|meta| (meta, None))
            } else {
                image.read().map(|(meta, state)| (meta, Some(state)))
            };
            match read {
                Ok((meta, state)) => {
                    files.images.insert(0, (meta.clone(), image));
                    newest = newest.or_else(|| state.map(|state| LoadedSnapshot { meta, state }));
                }
                Err(error) => tracing::error!(
                    "snapshot {} is passed over, an older one and the log take its place: {error}",
                    path.display()
                ),
            }
        }
        let kept = Self(Arc::new(Shared {
            directory,
            files: Mutex::new(files),
            ..Shared::default()
        }));
        Ok((kept, newest))
    }

    /// Checks that the disk has space for a snapshot as large as the latest one, plus a reserve for
    /// the log. Succeeds if the free space is unknown.
    ///
    /// # Errors
    /// There is not enough space. The kind is that of a full disk.
    pub(crate) fn check_room(&self) -> io::Result<()> {
        let (Some(directory), Some((_, newest))) = (&self.0.directory, self.newest()) else {
            return Ok(());
        };
        // If that file has been removed, a new snapshot is needed all the more.
        let needed = newest.octets().unwrap_or(0) + LOG_OCTETS;
        let Ok(room) = room(directory) else {
            return Ok(());
        };
        if room >= needed {
            return Ok(());
        }
        let text = format!(
            "{} MiB are free, and {} are needed",
            room >> 20,
            needed >> 20
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }

    /// Starts writing a local snapshot.
    ///
    /// # Errors
    /// The file cannot be created.
    pub(crate) fn outgoing(&self) -> io::Result<PartialSnapshot> {
        self.partial(None, u64::MAX)
    }

    /// Starts receiving a snapshot from another server. One from the leader preempts an unfinished
    /// transfer.
    ///
    /// # Errors
    /// The file cannot be created, or another snapshot is being received.
    pub(crate) fn incoming(&self, leads: bool) -> io::Result<PartialSnapshot> {
        let mut receiving = lock(&self.0.receiving);
        if let Some(other) = receiving.upgrade() {
            if !leads {
                return Err(io::Error::other("a snapshot is being received already"));
            }
            other.lost.store(true, Ordering::Relaxed);
        }
        let place = Arc::<Place>::default();
        *receiving = Arc::downgrade(&place);
        drop(receiving);
        let octets_max = match &self.0.directory {
            Some(_) => DISK_OCTETS_MAX,
            None => MEMORY_OCTETS_MAX,
        };
        self.partial(Some(place), octets_max)
    }

    fn partial(&self, place: Option<Arc<Place>>, octets_max: u64) -> io::Result<PartialSnapshot> {
        let to = match &self.0.directory {
            None => To::Memory(Vec::new()),
            Some(directory) => {
                fs::create_dir_all(directory)?;
                let number = self.0.number.fetch_add(1, Ordering::Relaxed);
                let path = directory.join(format!("{number}.{PARTIAL}"));
                To::Disk(Partial::create(path)?)
            }
        };
        Ok(PartialSnapshot {
            to,
            octets: 0,
            octets_max,
            place,
        })
    }

    /// Reads and verifies a snapshot ahead of its installation, and caches the result until then.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// [`ImageError`]: the snapshot is corrupt, from a newer release, or does not match `meta`.
    pub(crate) fn check(&self, meta: &SnapshotMeta, image: &Image) -> Result<(), ImageError> {
        let (found, state) = image.read()?;
        let last = meta.last_log_id.map_or(0, |last| last.index);
        if found != *meta || state.applied().0 > last {
            return Err(ImageError::Another);
        }
        *lock(&self.0.checked) = Some(LoadedSnapshot { meta: found, state });
        Ok(())
    }

    /// Takes the snapshot cached by [`Kept::check`], if it matches `meta`.
    pub(crate) fn take_checked(&self, meta: &SnapshotMeta) -> Option<LoadedSnapshot> {
        let checked = lock(&self.0.checked).take();
        checked.filter(|checked| checked.meta == *meta)
    }

    /// Drops the cached snapshot, whether or not it was installed.
    pub(crate) fn forget_checked(&self) {
        *lock(&self.0.checked) = None;
    }

    /// Stores a complete snapshot as the latest, under its final name. Blocks on the disk.
    ///
    /// # Errors
    /// The disk is full or failed, and the snapshot is not stored. Safe to retry with the same
    /// image.
    pub(crate) fn keep(&self, meta: &SnapshotMeta, image: Image) -> io::Result<Image> {
        let image = match (image, &self.0.directory) {
            (Image::Disk(path), Some(directory)) => {
                let lasting = directory.join(name(meta));
                match fs::rename(path.as_path(), &lasting) {
                    // An earlier attempt has already renamed it.
                    Err(error) if error.kind() == io::ErrorKind::NotFound && lasting.exists() => {}
                    renamed => renamed?,
                }
                File::open(directory)?.sync_all()?;
                Image::Disk(Arc::new(lasting))
            }
            (image, _) => image,
        };
        lock(&self.0.files).add(meta.clone(), image.clone());
        Ok(image)
    }

    /// Removes a snapshot that was not persisted.
    pub(crate) fn discard(image: &Image) {
        if let Image::Disk(path) = image
            && path.extension().is_some_and(|end| end == PARTIAL)
            && path.exists()
        {
            remove(path);
        }
    }

    /// Returns the latest snapshot.
    pub(crate) fn newest(&self) -> Option<(SnapshotMeta, Image)> {
        lock(&self.0.files).images.last().cloned()
    }
}

impl Files {
    fn add(&mut self, meta: SnapshotMeta, image: Image) {
        // A snapshot at the same log id has replaced the other's file.
        self.images
            .retain(|(other, _)| other.last_log_id != meta.last_log_id);
        self.images.push((meta, image));
        while self.images.len() > FILES_MAX {
            if let (_, Image::Disk(path)) = self.images.remove(0) {
                self.replaced.push(path);
            }
        }
        // Remove a replaced file only once no sender holds it.
        self.replaced.retain(|path| {
            let used = Arc::strong_count(path) > 1;
            if !used {
                remove(path);
            }
            used
        });
    }
}

fn name(meta: &SnapshotMeta) -> String {
    let id = meta.last_log_id;
    let (term, index) = id.map_or((0, 0), |id| (id.leader_id.term, id.index));
    format!("{term}-{index}.{SUFFIX}")
}

/// Parses the index and term, in that order, from a snapshot's file name.
fn position(path: &Path) -> Option<(u64, u64)> {
    let name = path.file_stem()?.to_str()?;
    let (term, index) = name.split_once('-')?;
    (path.extension()? == SUFFIX).then_some((index.parse().ok()?, term.parse().ok()?))
}

/// Removes unfinished files from `directory`, and returns its snapshots, newest first.
fn found(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::create_dir_all(directory)?;
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        match position(&path) {
            Some(position) => found.push((position, path)),
            None if path.extension().is_some_and(|end| end == PARTIAL) => remove(&path),
            None => {}
        }
    }
    found.sort_by(|one, other| other.cmp(one));
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

#[cfg(test)]
mod tests;
