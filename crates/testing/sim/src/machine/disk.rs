//! A machine's disk: what survives a power failure, and what happens when the disk is full.
//!
//! turmoil-fs holds the content of each file, and decides which of the unsynced writes a power
//! failure tears or loses. The names are kept here, because turmoil-fs identifies a file by its
//! path: an open file would not follow a rename, nor would the files of a renamed directory.
//!
//! Durability is what POSIX promises and no more. A name survives a power failure only if its
//! directory has been synced, and so on up to the root.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::TryLockError;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use turmoil_fs::Fs;
use turmoil_fs::shim::std::fs as turmoil;

use herald_runtime::simulation::disk::{self, DiskSpace, OpenFile, OpenFlags};

/// The unit in which a power failure tears a write.
const SECTOR_BYTES: u64 = 512;
/// The kernel writes a file back by itself after this many unsynced writes. That also bounds the
/// list that turmoil-fs searches for each access.
const WRITEBACK_AFTER_WRITES: u32 = 64;
const DISK_BYTES: u64 = 100 << 30;
/// The path of the only file in each of turmoil's file systems.
const CONTENT_PATH: &str = "/content";

/// A simulated disk. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Disk(Arc<Mutex<State>>);

#[derive(Clone, Debug)]
struct State {
    root: Directory,
    random: SmallRng,
    is_full: bool,
    /// The percentage of changes that fail with an I/O error.
    error_percent: u32,
    /// The number of changes that still succeed, or `None` if no power failure is due.
    changes_until_failure: Option<u32>,
    /// Whether every change fails, because the power has failed or the process is dead.
    is_frozen: bool,
}

#[derive(Clone, Debug)]
enum Node {
    File(Content),
    Directory(Directory),
}

#[derive(Clone, Debug, Default)]
struct Directory(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    current: BTreeMap<OsString, Node>,
    /// The entries as of the last sync.
    durable: BTreeMap<OsString, Node>,
}

/// The bytes of one file.
#[derive(Clone, derive_more::Debug)]
#[debug("Content")]
struct Content {
    fs: Fs,
    file: Arc<turmoil::File>,
    unsynced_writes: Arc<Mutex<u32>>,
}

/// An open file or directory.
#[derive(Debug)]
struct Handle {
    disk: Disk,
    node: Node,
    position: u64,
    appends: bool,
}

impl Disk {
    /// Creates an empty disk. `seed` decides what power failures leave.
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            root: Directory::default(),
            random: SmallRng::seed_from_u64(seed),
            is_full: false,
            error_percent: 0,
            changes_until_failure: None,
            is_frozen: false,
        })))
    }

    /// Sets whether files can grow.
    pub(crate) fn set_full(&self, is_full: bool) {
        self.0.lock().is_full = is_full;
    }

    /// Sets the percentage of writes, syncs and renames that fail.
    pub(crate) fn set_error_percent(&self, percent: u32) {
        self.0.lock().error_percent = percent;
    }

    /// Runs `body`, which is not the agent's code, as if the disk had no fault.
    pub(crate) fn without_faults<T>(&self, body: impl FnOnce() -> T) -> T {
        let faulty = self.0.lock().clone();
        self.set_full(false);
        self.set_error_percent(0);
        self.set_frozen(false);
        let result = body();
        let mut state = self.0.lock();
        *state = State { random: state.random.clone(), ..faulty };
        result
    }

    /// Lets `changes` more writes, syncs and renames succeed, and then freezes the disk. That is how
    /// the power fails between two system calls.
    pub(crate) fn freeze_after(&self, changes: u32) {
        self.0.lock().changes_until_failure = Some(changes);
    }

    /// Sets whether every change fails.
    pub(crate) fn set_frozen(&self, is_frozen: bool) {
        let mut state = self.0.lock();
        state.is_frozen = is_frozen;
        state.changes_until_failure = None;
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.0.lock().is_frozen
    }

    /// Loses or tears what has not been synced.
    pub(crate) fn lose_power(&self) {
        let state = &mut *self.0.lock();
        state.root.lose_power(&mut state.random);
    }

    /// Makes the names in every directory durable, as sync(1) does.
    pub(crate) fn sync_directories(&self) {
        self.0.lock().root.sync_recursively();
    }

    /// Fails if the disk accepts no more changes.
    fn begin_change(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        match &mut state.changes_until_failure {
            Some(0) => state.is_frozen = true,
            Some(remaining) => *remaining -= 1,
            None => {}
        }
        if state.is_frozen {
            return Err(io::Error::other("the machine has lost its power"));
        }
        let percent = state.error_percent;
        if state.random.random_ratio(percent, 100) {
            return Err(nix::Error::EIO.into());
        }
        Ok(())
    }

    fn require_space(&self) -> io::Result<()> {
        if self.0.lock().is_full {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn find(&self, path: &Path) -> io::Result<Node> {
        if path.parent().is_none() {
            return Ok(Node::Directory(self.0.lock().root.clone()));
        }
        let (directory, name) = self.locate(path)?;
        let node = directory.0.lock().current.get(&name).cloned();
        node.ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn find_directory(&self, path: &Path) -> io::Result<Directory> {
        match self.find(path)? {
            Node::Directory(directory) => Ok(directory),
            Node::File(_) => Err(ErrorKind::NotADirectory.into()),
        }
    }

    /// Returns the directory of `path`, and the name in it.
    fn locate(&self, path: &Path) -> io::Result<(Directory, OsString)> {
        let parent = path.parent().ok_or(ErrorKind::InvalidInput)?;
        let name = path.file_name().ok_or(ErrorKind::InvalidInput)?;
        Ok((self.find_directory(parent)?, name.to_owned()))
    }

    fn insert(&self, path: &Path, node: Node) -> io::Result<()> {
        let (directory, name) = self.locate(path)?;
        self.begin_change()?;
        self.require_space()?;
        directory.0.lock().current.insert(name, node);
        Ok(())
    }

    fn create_file(&self, path: &Path) -> io::Result<Node> {
        let seed = self.0.lock().random.random();
        let node = Node::File(Content::new(seed)?);
        self.insert(path, node.clone())?;
        Ok(node)
    }
}

impl disk::Disk for Disk {
    fn open(&self, path: &Path, flags: OpenFlags) -> io::Result<Box<dyn OpenFile>> {
        let may_create = flags.create || flags.create_new;
        let node = match self.find(path) {
            Ok(_) if flags.create_new => return Err(ErrorKind::AlreadyExists.into()),
            Ok(node) => node,
            Err(error) if error.kind() == ErrorKind::NotFound && may_create => {
                self.create_file(path)?
            }
            Err(error) => return Err(error),
        };
        let handle = Handle { disk: self.clone(), node, position: 0, appends: flags.append };
        if flags.truncate {
            handle.set_len(0)?;
        }
        Ok(Box::new(handle))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        if self.exists(path)? {
            return self.find_directory(path).map(drop);
        }
        self.insert(path, Node::Directory(Directory::default()))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let found = self.find_directory(directory)?;
        let entries = found.0.lock();
        Ok(entries.current.keys().map(|name| directory.join(name)).collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        match self.find(path) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let node = self.find(from)?;
        let (source, old_name) = self.locate(from)?;
        let (target, new_name) = self.locate(to)?;
        self.begin_change()?;
        source.0.lock().current.remove(&old_name);
        target.0.lock().current.insert(new_name, node);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.find(path)?;
        let (directory, name) = self.locate(path)?;
        self.begin_change()?;
        directory.0.lock().current.remove(&name);
        Ok(())
    }

    fn space(&self) -> DiskSpace {
        let free = if self.0.lock().is_full { 0 } else { DISK_BYTES / 2 };
        DiskSpace { free, total: DISK_BYTES }
    }
}

impl Directory {
    fn sync(&self) {
        let entries = &mut *self.0.lock();
        entries.durable.clone_from(&entries.current);
    }

    fn sync_recursively(&self) {
        self.sync();
        for node in self.0.lock().current.values() {
            if let Node::Directory(directory) = node {
                directory.sync_recursively();
            }
        }
    }

    fn lose_power(&self, random: &mut SmallRng) {
        // The kernel may have written the directory without being asked.
        if random.random_bool(0.5) {
            self.sync();
        }
        let entries = &mut *self.0.lock();
        entries.current.clone_from(&entries.durable);
        for node in entries.current.values() {
            match node {
                Node::File(content) => content.fs.crash(),
                Node::Directory(directory) => directory.lose_power(random),
            }
        }
    }
}

impl Content {
    fn new(seed: u64) -> io::Result<Self> {
        let fs = Fs::builder().seed(seed).block_size(SECTOR_BYTES).build();
        let _entered = fs.enter();
        let mut options = turmoil::OpenOptions::new();
        let file = options.read(true).write(true).create(true).open(CONTENT_PATH)?;
        // Whether the file exists after a power failure is for `Directory` to decide.
        turmoil::sync_dir("/")?;
        Ok(Self { fs, file: Arc::new(file), unsynced_writes: Arc::default() })
    }

    fn with<T>(&self, access: impl FnOnce(&turmoil::File) -> T) -> T {
        let _entered = self.fs.enter();
        access(&self.file)
    }

    fn sync(&self) -> io::Result<()> {
        *self.unsynced_writes.lock() = 0;
        self.with(turmoil::File::sync_all)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        if *self.unsynced_writes.lock() >= WRITEBACK_AFTER_WRITES {
            self.sync()?;
        }
        *self.unsynced_writes.lock() += 1;
        self.with(|file| file.write_at(bytes, offset))
    }
}

impl Handle {
    fn content(&self) -> io::Result<&Content> {
        match &self.node {
            Node::File(content) => Ok(content),
            Node::Directory(_) => Err(ErrorKind::IsADirectory.into()),
        }
    }
}

impl OpenFile for Handle {
    fn size(&self) -> io::Result<u64> {
        Ok(self.content()?.with(turmoil::File::metadata)?.len())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.disk.begin_change()?;
        self.content()?.with(|file| file.set_len(bytes))
    }

    fn sync_all(&self) -> io::Result<()> {
        self.disk.begin_change()?;
        match &self.node {
            Node::File(content) => content.sync()?,
            Node::Directory(directory) => directory.sync(),
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    /// Always succeeds, because a machine runs one process at a time.
    fn try_lock(&self) -> Result<(), TryLockError> {
        Ok(())
    }

    fn as_std(&self) -> Option<&std::fs::File> {
        None
    }
}

impl FileExt for Handle {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.content()?.with(|file| file.read_at(buffer, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.disk.begin_change()?;
        if offset + bytes.len() as u64 > self.size()? {
            self.disk.require_space()?;
        }
        self.content()?.write_at(bytes, offset)
    }
}

impl Read for Handle {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.read_at(buffer, self.position)?;
        self.position += bytes as u64;
        Ok(bytes)
    }
}

impl Write for Handle {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.appends {
            self.position = self.size()?;
        }
        let written = self.write_at(bytes, self.position)?;
        self.position += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Handle {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        let target = match position {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(offset) => self.size()?.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        self.position = target.ok_or(ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use herald_runtime::simulation::disk::Disk as _;

    const CONTENT_BYTES: usize = 1_024;

    fn open(disk: &Disk, path: &str, create: bool) -> io::Result<Box<dyn OpenFile>> {
        disk.open(Path::new(path), OpenFlags { create, ..OpenFlags::default() })
    }

    fn write(disk: &Disk, path: &str) -> Box<dyn OpenFile> {
        let mut file = open(disk, path, true).unwrap();
        file.write_all(&[1; CONTENT_BYTES]).unwrap();
        file
    }

    fn sync(disk: &Disk, path: &str) {
        open(disk, path, false).unwrap().sync_all().unwrap();
    }

    /// Returns the sizes that `path` can have after `change` and a power failure. `None` stands for
    /// a missing file.
    fn sizes_after_power_failure(path: &str, change: impl Fn(&Disk)) -> Vec<Option<u64>> {
        let mut sizes = BTreeSet::new();
        for seed in 0..100 {
            let disk = Disk::new(seed);
            change(&disk);
            disk.lose_power();
            sizes.insert(open(&disk, path, false).ok().map(|file| file.size().unwrap()));
        }
        sizes.into_iter().collect()
    }

    #[test]
    fn synced_file_in_a_synced_directory_survives() {
        let sizes = sizes_after_power_failure("/a", |disk| {
            write(disk, "/a").sync_all().unwrap();
            sync(disk, "/");
        });
        assert_eq!(sizes, [Some(1_024)]);
    }

    #[test]
    fn unsynced_write_is_lost_or_torn_at_a_sector() {
        let sizes = sizes_after_power_failure("/a", |disk| {
            write(disk, "/a");
            sync(disk, "/");
        });
        assert_eq!(sizes, [Some(0), Some(512), Some(1_024)]);
    }

    #[test]
    fn file_is_lost_with_a_directory_whose_parent_was_not_synced() {
        let sizes = sizes_after_power_failure("/dir/a", |disk| {
            disk.create_dir(Path::new("/dir")).unwrap();
            write(disk, "/dir/a").sync_all().unwrap();
            sync(disk, "/dir");
        });
        assert_eq!(sizes, [None, Some(1_024)]);
    }

    #[test]
    fn open_file_follows_the_rename_of_its_directory() {
        let disk = Disk::new(0);
        disk.create_dir(Path::new("/old")).unwrap();
        let mut file = write(&disk, "/old/a");

        disk.rename(Path::new("/old"), Path::new("/new")).unwrap();
        file.write_all(b"more").unwrap();

        assert_eq!(open(&disk, "/new/a", false).unwrap().size().unwrap(), 1_028);
        assert!(!disk.exists(Path::new("/old/a")).unwrap());
    }

    #[test]
    fn full_disk_allows_only_overwrites() {
        let disk = Disk::new(0);
        let mut file = write(&disk, "/a");
        disk.set_full(true);

        file.write_all_at(b"x", 0).unwrap();
        assert_eq!(file.write(b"x").unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(open(&disk, "/b", true).unwrap_err().kind(), ErrorKind::StorageFull);
    }

    #[test]
    fn power_can_fail_between_a_write_and_its_sync() {
        let disk = Disk::new(0);
        let mut file = write(&disk, "/a");
        disk.freeze_after(1);

        file.write_all(b"x").unwrap();
        assert!(!disk.is_frozen());
        file.sync_all().unwrap_err();
        assert!(disk.is_frozen());
    }
}
