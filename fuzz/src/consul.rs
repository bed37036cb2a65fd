//! A data directory of Consul, for the targets that fuzz its log.

use std::fs;
use std::path::{Path, PathBuf};

use herald_import::{ImportError, LogPosition, read_server};

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// A directory below `fuzz/target` that only this process uses. All inputs share it.
pub struct DataDir(PathBuf);

impl DataDir {
    /// Returns the directory of the fuzz target `name`.
    pub fn open(name: &str) -> Self {
        let parent = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/data");
        Self(parent.join(format!("{name}-{}", std::process::id())))
    }

    /// Replaces the file `name` in the subdirectory `raft`.
    pub fn write(&self, name: &str, content: &[u8]) {
        let path = self.0.join("raft").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        // ext4 flushes a file that is truncated and written again, which would slow the fuzzer down.
        drop(fs::remove_file(&path));
        fs::write(path, content).unwrap();
    }

    /// Imports the state, and returns where the log ends, which is 0 if it is empty.
    pub fn import(&self) -> Result<LogPosition, ImportError> {
        let imported = read_server(&self.0)?;
        Ok(imported.map(|imported| imported.position).unwrap_or_default())
    }
}

/// Recomputes the checksum (FNV-1a) of the meta page at the start of a `BoltDB` file.
pub fn repair_meta_page(file: &mut [u8]) {
    // The page header has 16 bytes. It is followed by 56 bytes of fields, and their checksum of 8
    // bytes.
    let Some(meta) = file.get_mut(16..80) else {
        return;
    };
    let (fields, checksum) = meta.split_at_mut(56);
    let mut hash = FNV_OFFSET_BASIS;
    for &byte in fields.iter() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
    }
    checksum.copy_from_slice(&hash.to_le_bytes());
}
