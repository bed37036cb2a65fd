//! A directory on a real disk, for benches whose results depend on the cost of `fsync`.

use std::cell::Cell;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use nix::sys::statfs::{
    BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, XFS_SUPER_MAGIC,
    statfs,
};

use herald_runtime::clock::monotonic;
use herald_testkit::Directory;

/// Number of syncs whose median time is reported.
const TIMED_SYNCS: usize = 51;

/// A temporary directory that hands out unused paths.
pub(crate) struct Scratch {
    directory: Directory,
    paths_used: Cell<usize>,
}

impl Scratch {
    /// Creates the directory in `parent`, by default below the target directory. Rejects an
    /// in-memory file system, where a sync costs nothing.
    pub(crate) fn new(parent: Option<PathBuf>) -> Result<Self> {
        let parent = parent.unwrap_or_else(|| env!("CARGO_TARGET_TMPDIR").into());
        let directory = Directory::new_in(&std::path::absolute(&parent)?);
        let is_on_disk = statfs(&directory.0)?.filesystem_type() != TMPFS_MAGIC;
        ensure!(is_on_disk, "{} is in memory, not on a disk", parent.display());
        Ok(Self { directory, paths_used: Cell::new(0) })
    }

    pub(crate) fn new_path(&self) -> PathBuf {
        let number = self.paths_used.get();
        self.paths_used.set(number + 1);
        self.directory.0.join(number.to_string())
    }

    /// Returns a line of text with the type of the file system and the measured median time of a
    /// sync.
    pub(crate) fn describe(&self) -> Result<String> {
        let name = match statfs(&self.directory.0)?.filesystem_type() {
            EXT4_SUPER_MAGIC => "ext4".to_owned(),
            XFS_SUPER_MAGIC => "xfs".to_owned(),
            BTRFS_SUPER_MAGIC => "btrfs".to_owned(),
            OVERLAYFS_SUPER_MAGIC => "overlayfs".to_owned(),
            other => format!("{other:?}"),
        };

        let mut file = File::create(self.new_path())?;
        let mut syncs = Vec::new();
        for _ in 0..TIMED_SYNCS {
            let start = monotonic();
            file.write_all(&[7; 4_096])?;
            file.sync_data()?;
            syncs.push(start.elapsed());
        }
        syncs.sort_unstable();
        let median = syncs[syncs.len() / 2];
        Ok(format!("file system {name}, a sync of 4 KiB takes {median:.0?}"))
    }
}
