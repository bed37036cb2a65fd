//! Writes files that hold secrets.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::fs::{self, File};

/// Permissions that let only the owner read and write a file.
const OWNER_ONLY: u32 = 0o600;

/// Replaces the file at `path` atomically and durably with one that only its owner can access. This
/// does blocking I/O.
///
/// # Errors
/// The I/O error. The file then has either its old or its new content.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with(path, |file, _| file.write_all(content))
}

/// Like [`replace`], with the content that `write` writes to a temporary file. `write` also gets that
/// file's path, so that it can read the content back.
///
/// # Errors
/// An I/O error, or the error that `write` returns.
pub fn replace_with<T, E: From<io::Error>>(
    path: &Path,
    write: impl FnOnce(&mut File, &Path) -> Result<T, E>,
) -> Result<T, E> {
    let temporary = temporary_path(path);
    // A temporary file that an earlier attempt left behind could have other permissions or be a
    // symlink, so it is never reused.
    drop(fs::remove_file(&temporary));
    let mut options = File::options();
    options.write(true).create_new(true).mode(OWNER_ONLY);
    let mut file = options.open(&temporary)?;

    let written = write(&mut file, &temporary).and_then(|result| {
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        Ok(result)
    });
    if written.is_err() {
        // Do not leave the secret behind in the temporary file.
        drop(fs::remove_file(&temporary));
    }
    let result = written?;

    fs::sync_name(path)?;
    Ok(result)
}

/// Returns `path` with `.tmp` appended.
fn temporary_path(path: &Path) -> PathBuf {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    PathBuf::from(temporary)
}
