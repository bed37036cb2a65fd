//! The files in which an agent keeps its state. They are the operating system's, or those of a
//! [simulated machine](crate::simulation).
//!
//! The items are named after those of [`std::fs`], and behave like them. All of them block.
//!
//! # Errors
//!
//! Each function returns the operating system's error.

#![expect(clippy::missing_errors_doc, reason = "the module's documentation covers them")]

use std::fs::TryLockError;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt as _, FileExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;

use crate::simulation;
use crate::simulation::disk::{OpenFile, OpenFlags};

pub use crate::simulation::disk::DiskSpace;

/// The mode of a directory that only its owner can access.
pub const PRIVATE_DIRECTORY: u32 = 0o700;
/// The mode of a directory whose access only the umask restricts.
pub const SHARED_DIRECTORY: u32 = 0o777;

/// An open file or directory.
#[derive(Debug)]
pub struct File(Box<dyn OpenFile>);

impl File {
    /// Opens a file for reading, or a directory.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::options().read(true).open(path)
    }

    /// Creates or truncates a file, and opens it for writing.
    pub fn create(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::options().write(true).create(true).truncate(true).open(path)
    }

    /// Returns options with which nothing is allowed yet.
    pub fn options() -> OpenOptions {
        OpenOptions::default()
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    /// Truncates the file, or extends it with zeros.
    pub fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    /// Makes the content and the metadata durable. For a directory, those are its entries.
    pub fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    /// Makes the content and the size durable.
    pub fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    /// Takes an exclusive lock, which lasts until the file is closed.
    pub fn try_lock(&self) -> Result<(), TryLockError> {
        self.0.try_lock()
    }

    /// Returns the operating system's file, or `None` for a simulated one.
    pub fn as_std(&self) -> Option<&std::fs::File> {
        self.0.as_std()
    }
}

impl Read for File {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }

    // The standard library's file allocates for its whole size at once.
    fn read_to_end(&mut self, buffer: &mut Vec<u8>) -> io::Result<usize> {
        self.0.read_to_end(buffer)
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl Seek for File {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.0.seek(position)
    }
}

impl FileExt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.0.write_at(bytes, offset)
    }
}

impl OpenFile for std::fs::File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        Self::set_len(self, bytes)
    }

    fn sync_all(&self) -> io::Result<()> {
        Self::sync_all(self)
    }

    fn sync_data(&self) -> io::Result<()> {
        Self::sync_data(self)
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        Self::try_lock(self)
    }

    fn as_std(&self) -> Option<&std::fs::File> {
        Some(self)
    }
}

/// How to open a file.
#[derive(Clone, Debug, Default)]
pub struct OpenOptions {
    flags: OpenFlags,
    mode: Option<u32>,
}

impl OpenOptions {
    /// Allows reads.
    pub fn read(&mut self, read: bool) -> &mut Self {
        self.flags.read = read;
        self
    }

    /// Allows writes.
    pub fn write(&mut self, write: bool) -> &mut Self {
        self.flags.write = write;
        self
    }

    /// Allows writes, all of which go to the end of the file.
    pub fn append(&mut self, append: bool) -> &mut Self {
        self.flags.append = append;
        self
    }

    /// Empties an existing file.
    pub fn truncate(&mut self, truncate: bool) -> &mut Self {
        self.flags.truncate = truncate;
        self
    }

    /// Creates the file if it is missing.
    pub fn create(&mut self, create: bool) -> &mut Self {
        self.flags.create = create;
        self
    }

    /// Creates the file, and fails if it exists.
    pub fn create_new(&mut self, create_new: bool) -> &mut Self {
        self.flags.create_new = create_new;
        self
    }

    /// Sets the permissions of a new file. Default: `0o666`, less the umask.
    pub fn mode(&mut self, mode: u32) -> &mut Self {
        self.mode = Some(mode);
        self
    }

    /// Opens the file at `path`.
    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        let path = path.as_ref();
        if let Some(host) = simulation::host() {
            return host.disk().open(path, self.flags).map(File);
        }

        let OpenFlags { read, write, append, truncate, create, create_new } = self.flags;
        let mut options = std::fs::OpenOptions::new();
        options.read(read).write(write).append(append);
        options.truncate(truncate).create(create).create_new(create_new);
        if let Some(mode) = self.mode {
            options.mode(mode);
        }
        Ok(File(Box::new(options.open(path)?)))
    }
}

/// Reads a whole file.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    File::open(path)?.read_to_end(&mut content)?;
    Ok(content)
}

/// Reads a whole file, which must be UTF-8.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(File::open(path)?)
}

/// Replaces the content of a file. This is neither atomic nor durable.
pub fn write(path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
    File::create(path)?.write_all(content.as_ref())
}

/// Returns whether a file or directory exists. Follows symbolic links.
pub fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    match simulation::host() {
        Some(host) => host.disk().exists(path.as_ref()),
        None => std::fs::exists(path),
    }
}

/// Like [`exists`], but takes a file that cannot be reached for a missing one.
pub fn is_present(path: impl AsRef<Path>) -> bool {
    exists(path).unwrap_or(false)
}

/// Returns the paths of a directory's entries, in no defined order.
pub fn list(directory: impl AsRef<Path>) -> io::Result<Vec<PathBuf>> {
    match simulation::host() {
        Some(host) => host.disk().list(directory.as_ref()),
        None => std::fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Renames a file or directory atomically. That is durable once the directory has been synced.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    match simulation::host() {
        Some(host) => host.disk().rename(from.as_ref(), to.as_ref()),
        None => std::fs::rename(from, to),
    }
}

/// Removes a file.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    match simulation::host() {
        Some(host) => host.disk().remove(path.as_ref()),
        None => std::fs::remove_file(path),
    }
}

/// Removes a directory with all that it contains.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    match simulation::host() {
        Some(host) => host.disk().remove(path.as_ref()),
        None => std::fs::remove_dir_all(path),
    }
}

/// Creates a directory and its missing parents, with the permissions `mode`. Succeeds if the
/// directory exists.
///
/// Unlike the standard library's function, this makes the directories durable. A file that has
/// been synced is still lost in a power failure if the directory that it is in is lost.
pub fn create_dir_all(path: impl AsRef<Path>, mode: u32) -> io::Result<()> {
    let path = path.as_ref();
    // As in the standard library, the empty path stands for the current directory.
    if path.as_os_str().is_empty() {
        return Ok(());
    }
    if exists(path)? {
        // The operator or an earlier process may have created it without a sync. A failure is
        // ignored, because the parent may be on a file system that cannot be synced.
        drop(sync_name(path));
        // This fails if `path` is a file.
        return create_dir(path, mode);
    }
    if let Some(parent) = path.parent() {
        create_dir_all(parent, mode)?;
    }
    create_dir(path, mode)?;
    match sync_name(path) {
        // A directory may allow writes but no reads, and then cannot be opened for the sync.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result,
    }
}

/// Creates one directory. Succeeds if it exists.
fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    match simulation::host() {
        Some(host) => host.disk().create_dir(path),
        None => std::fs::DirBuilder::new().recursive(true).mode(mode).create(path),
    }
}

/// Makes it durable that `path` has been created, renamed into place or removed, by syncing its
/// directory.
pub fn sync_name(path: &Path) -> io::Result<()> {
    File::open(directory_of(path))?.sync_all()
}

/// Returns the directory that contains `path`. For a bare file name, that is the current one.
fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Measures the file system that holds `path`.
#[allow(clippy::useless_conversion, reason = "the counts have 32 bits on macOS")]
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    if let Some(host) = simulation::host() {
        return Ok(host.disk().space());
    }
    let disk = statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    // Count available blocks rather than free ones, which include those reserved for root.
    let free = bytes(disk.blocks_available().into());
    Ok(DiskSpace { free, total: bytes(disk.blocks().into()) })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn creates_missing_directories_with_the_mode_but_none_in_place_of_a_file() {
        let root = std::env::temp_dir().join(format!("herald-fs-{}", std::process::id()));
        let inner = root.join("outer/inner");

        create_dir_all(&inner, PRIVATE_DIRECTORY).unwrap();
        create_dir_all(&inner, SHARED_DIRECTORY).unwrap();
        for directory in [&root, &inner] {
            assert_eq!(directory.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        }

        let file = root.join("file");
        write(&file, "").unwrap();
        let error = create_dir_all(&file, PRIVATE_DIRECTORY).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        let error = create_dir_all(file.join("below"), PRIVATE_DIRECTORY).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotADirectory);
        remove_dir_all(&root).unwrap();
    }
}
