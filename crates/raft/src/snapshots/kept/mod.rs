//! The snapshots that are kept: the newest and the one before it, in `snapshots/` of the data
//! directory as `<term>-<index>.snapshot`, or in memory.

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
/// Should the newest be damaged, the one before it and a longer part of the log will do.
const FILES_MAX: usize = 2;
/// Room that a snapshot leaves to the log.
const LOG_OCTETS: u64 = 16 << 20;
/// Octets of a snapshot that is received, on disk.
const DISK_OCTETS_MAX: u64 = 4 << 30;
/// Octets of a snapshot that is received, in memory.
const MEMORY_OCTETS_MAX: u64 = 1 << 30;

/// Failure to open the directory of snapshots.
#[derive(Debug, thiserror::Error)]
#[error("snapshots in {directory}: {source}")]
pub(crate) struct KeptError {
    directory: String,
    source: io::Error,
}

/// The snapshots of one server. Clones are the same.
#[derive(Clone, Debug)]
pub(crate) struct Kept(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    directory: Option<PathBuf>,
    /// The place of the one that is received.
    receiving: Mutex<Weak<Place>>,
    number: AtomicU64,
    files: Mutex<Files>,
    /// The one that was read before it is installed, so that it is not read twice.
    checked: Mutex<Option<LoadedSnapshot>>,
}

#[derive(Debug, Default)]
struct Files {
    /// From oldest to newest.
    images: Vec<(SnapshotMeta, Image)>,
    /// Replaced, but possibly still being sent.
    replaced: Vec<Arc<PathBuf>>,
}

/// A snapshot that could be read whole.
#[derive(Debug)]
pub(crate) struct LoadedSnapshot {
    /// What it is a picture of.
    pub(crate) meta: SnapshotMeta,
    /// The picture.
    pub(crate) state: State,
}

impl Kept {
    /// Opens the directory (or none: in memory), removes what was left unfinished, and reads the
    /// newest snapshot that is whole. Blocks on the disk.
    ///
    /// # Errors
    /// [`KeptError`]; a damaged snapshot is none: it is named in the log and passed over.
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
            // Reading a picture takes seconds, and memory for a whole catalog: once is enough.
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

    /// Whether there is room for a snapshot as long as the newest one, and for the log beside it. Where
    /// the system does not tell, only a try does.
    ///
    /// # Errors
    /// There is none: the kind is that of a full disk.
    pub(crate) fn check_room(&self) -> io::Result<()> {
        let (Some(directory), Some((_, newest))) = (&self.0.directory, self.newest()) else {
            return Ok(());
        };
        // If somebody has removed that file, a new snapshot is needed all the more.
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

    /// Where a snapshot of this server is written.
    ///
    /// # Errors
    /// The file cannot be made.
    pub(crate) fn outgoing(&self) -> io::Result<PartialSnapshot> {
        self.partial(None, u64::MAX)
    }

    /// Where a snapshot of another server is written. If that `leads`, it takes the place of an
    /// unfinished one.
    ///
    /// # Errors
    /// The file cannot be made, or another one is being received.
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

    /// Reads a snapshot that is to be installed, and keeps what it has read until then. Blocks on the
    /// disk.
    ///
    /// # Errors
    /// [`ImageError`]: it is damaged, newer, or another one than `meta` says.
    pub(crate) fn check(&self, meta: &SnapshotMeta, image: &Image) -> Result<(), ImageError> {
        let (found, state) = image.read()?;
        let last = meta.last_log_id.map_or(0, |last| last.index);
        if found != *meta || state.applied().0 > last {
            return Err(ImageError::Another);
        }
        *lock(&self.0.checked) = Some(LoadedSnapshot { meta: found, state });
        Ok(())
    }

    /// What [`Kept::check`] has read last, if it is of that position.
    pub(crate) fn take_checked(&self, meta: &SnapshotMeta) -> Option<LoadedSnapshot> {
        let checked = lock(&self.0.checked).take();
        checked.filter(|checked| checked.meta == *meta)
    }

    /// It was not installed, or is by now.
    pub(crate) fn forget_checked(&self) {
        *lock(&self.0.checked) = None;
    }

    /// Keeps a whole snapshot as the newest, under its name. Blocks on the disk.
    ///
    /// # Errors
    /// The disk is full, or fails: then it is not kept. Safe to retry with the same image.
    pub(crate) fn keep(&self, meta: &SnapshotMeta, image: Image) -> io::Result<Image> {
        let image = match (image, &self.0.directory) {
            (Image::Disk(path), Some(directory)) => {
                let lasting = directory.join(name(meta));
                match fs::rename(path.as_path(), &lasting) {
                    // An attempt before has come this far.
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

    /// Removes a snapshot that was not kept.
    pub(crate) fn discard(image: &Image) {
        if let Image::Disk(path) = image
            && path.extension().is_some_and(|end| end == PARTIAL)
            && path.exists()
        {
            remove(path);
        }
    }

    /// The newest.
    pub(crate) fn newest(&self) -> Option<(SnapshotMeta, Image)> {
        lock(&self.0.files).images.last().cloned()
    }
}

impl Files {
    fn add(&mut self, meta: SnapshotMeta, image: Image) {
        // A snapshot of the same position has taken the other's name.
        self.images
            .retain(|(other, _)| other.last_log_id != meta.last_log_id);
        self.images.push((meta, image));
        while self.images.len() > FILES_MAX {
            if let (_, Image::Disk(path)) = self.images.remove(0) {
                self.replaced.push(path);
            }
        }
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

/// Term and index of a file that has the name of a snapshot.
fn position(path: &Path) -> Option<(u64, u64)> {
    let name = path.file_stem()?.to_str()?;
    let (term, index) = name.split_once('-')?;
    (path.extension()? == SUFFIX).then_some((index.parse().ok()?, term.parse().ok()?))
}

/// The snapshots in `directory`, newest first, once what was left unfinished is gone.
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
