//! The files of a simulated machine. The methods mean the same as those of [`crate::fs`].

#![expect(clippy::missing_errors_doc, reason = "`fs` documents the errors")]

use std::fmt::Debug;
use std::fs::TryLockError;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// How to open a file. The fields mean the same as the methods of [`std::fs::OpenOptions`].
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, missing_docs, reason = "these are the flags of open(2)")]
pub struct OpenFlags {
    pub read: bool,
    pub write: bool,
    pub append: bool,
    pub truncate: bool,
    pub create: bool,
    pub create_new: bool,
}

/// The size of a file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// What is available to this process.
    pub free: u64,
    /// What the file system can hold.
    pub total: u64,
}

/// A file system.
pub trait Disk {
    /// Opens a file or a directory.
    fn open(&self, path: &Path, flags: OpenFlags) -> io::Result<Box<dyn OpenFile>>;

    /// Creates a directory whose parent exists. Succeeds if it exists already.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Returns the paths of a directory's entries.
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>>;

    /// Returns whether a file or directory exists.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Renames a file or directory, and replaces `to` if that exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file, or a directory with all that it contains.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Measures the file system.
    fn space(&self) -> DiskSpace;
}

/// An open file or directory.
pub trait OpenFile: Read + Write + Seek + FileExt + Debug + Send + Sync {
    /// Returns the size in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Truncates or extends the file.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Makes the content and the metadata durable.
    fn sync_all(&self) -> io::Result<()>;

    /// Makes the content and the size durable.
    fn sync_data(&self) -> io::Result<()>;

    /// Takes an exclusive lock, which lasts until the file is closed.
    fn try_lock(&self) -> Result<(), TryLockError>;

    /// Returns the operating system's file, if this is one.
    fn as_std(&self) -> Option<&std::fs::File>;
}
