//! Writes files that hold secrets.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// Replaces the file at `path` atomically and durably with one that only its owner can access. This
/// does blocking I/O.
///
/// # Errors
/// The I/O error. The file then has either its old or its new content.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with(path, |file, _| file.write_all(content))
}

/// Like [`replace`], with the content that `fill` writes to a temporary file. `fill` also gets that
/// file's path, so that it can read the content back.
///
/// # Errors
/// The I/O error, or that of `write`.
pub fn replace_with<T, E: From<io::Error>>(
    path: &Path,
    write: impl FnOnce(&mut File, &Path) -> Result<T, E>,
) -> Result<T, E> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let temporary = PathBuf::from(temporary);
    // A leftover could have other permissions or be a symlink, so it is never reused.
    drop(fs::remove_file(&temporary));
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(&temporary)?;
    let written = write(&mut file, &temporary).and_then(|result| {
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        Ok(result)
    });
    // Do not leave the secret behind in the temporary file.
    let result = written.inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    // Syncing the directory makes the rename durable.
    let parent = path.parent().filter(|parent| *parent != Path::new(""));
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;
    Ok(result)
}
