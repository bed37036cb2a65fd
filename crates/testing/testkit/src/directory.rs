//! Temporary directories.

use std::path::{Path, PathBuf};

/// A directory that is removed, with its contents, when this value is dropped.
pub struct Directory(pub PathBuf);

#[expect(clippy::missing_panics_doc, reason = "any I/O error panics")]
impl Directory {
    /// Creates an empty directory in the system's temporary directory.
    #[expect(clippy::new_without_default, reason = "it has a side effect")]
    pub fn new() -> Self {
        Self::new_in(&std::env::temp_dir())
    }

    /// Creates an empty directory in `parent`.
    pub fn new_in(parent: &Path) -> Self {
        // The name is random, because process ids are not unique across PID namespaces.
        let path = parent.join(format!("herald-test-{:016x}", rand::random::<u64>()));
        std::fs::create_dir_all(&path).expect("the directory can be created");
        Self(path)
    }

    /// Writes the file `name` and returns its path.
    pub fn write(&self, name: &str, content: &str) -> PathBuf {
        let path = self.0.join(name);
        std::fs::write(&path, content).expect("the directory can be written");
        path
    }

    /// Returns the complete lines of a file that a program may still be writing, or none if the
    /// file does not exist yet.
    pub fn lines(&self, name: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.0.join(name)).unwrap_or_default();
        let complete = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        complete.map(str::to_owned).collect()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.0));
    }
}
