//! Loads the initial encryption keys of a gossip pool from its keyring file, or else from the
//! `encrypt` setting.
//!
//! The file takes precedence, because keys are rotated on a running pool while `encrypt` still
//! holds the old key.

use std::io;
use std::path::{Path, PathBuf};

use herald_gossip::keyring::{Key, Keyring, LoadError, SaveError};
use herald_runtime::fs;

/// The keys of a pool cannot be used. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum KeyringFileError {
    /// The file cannot be read or is invalid.
    #[error("keyring file {}: {source}", .path.display())]
    Load {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: LoadError,
    },
    /// The directory for the file cannot be created.
    #[error("cannot create directory {}: {source}", .path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file cannot be written.
    #[error(transparent)]
    Save(#[from] SaveError),
}

/// Returns the keys from `file` if it exists. Otherwise uses the `configured` key and persists it
/// there. `None` means no encryption.
///
/// # Errors
/// [`KeyringFileError`].
pub(super) fn open(
    file: Option<&Path>,
    configured: Option<&Key>,
) -> Result<Option<Keyring>, KeyringFileError> {
    let configured_keyring = configured.cloned().map(Keyring::new);
    let Some(path) = file else {
        return Ok(configured_keyring);
    };
    match Keyring::load(path) {
        Ok(keyring) => Ok(Some(keyring)),
        Err(LoadError::Read(error)) if error.kind() == io::ErrorKind::NotFound => {
            if let Some(keyring) = &configured_keyring {
                create_parent_directory(path)?;
                keyring.save(path)?;
            }
            Ok(configured_keyring)
        }
        // Never fall back to `encrypt` here: that would overwrite keys that may have been rotated.
        Err(source) => Err(KeyringFileError::Load { path: path.to_owned(), source }),
    }
}

/// Creates the file's directory, accessible only to its owner, as Consul does.
fn create_parent_directory(file: &Path) -> Result<(), KeyringFileError> {
    let Some(directory) = file.parent() else {
        return Ok(());
    };
    fs::create_dir_all(directory, fs::PRIVATE_DIRECTORY)
        .map_err(|source| KeyringFileError::Directory { path: directory.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// A temporary directory, removed on drop.
    struct Directory(PathBuf);

    impl Directory {
        fn new() -> Self {
            static NUMBER: AtomicU32 = AtomicU32::new(0);
            let number = NUMBER.fetch_add(1, Ordering::Relaxed);
            let name = format!("herald-keys-{}-{number}", std::process::id());
            Self(std::env::temp_dir().join(name))
        }

        fn file(&self) -> PathBuf {
            self.0.join("serf").join("local.keyring")
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.0));
        }
    }

    /// Returns a 16-byte key that repeats `byte`.
    fn key(byte: u8) -> Key {
        Key::new(&[byte; 16]).unwrap()
    }

    #[test]
    fn configured_key_is_persisted_with_owner_only_access() {
        let directory = Directory::new();
        let file = directory.file();
        assert_eq!(open(Some(&file), None).unwrap(), None);
        assert!(!file.exists());
        let created = open(Some(&file), Some(&key(1))).unwrap();
        assert_eq!(created, Some(Keyring::new(key(1))));
        let permissions = fs::metadata(&file).unwrap().permissions();
        assert_eq!(permissions.mode() & 0o777, 0o600);
        let list: Vec<String> = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        // `key(1)` in base64.
        assert_eq!(list, ["AQEBAQEBAQEBAQEBAQEBAQ=="]);
        // From now on the file takes precedence over the configured key.
        assert_eq!(open(Some(&file), None).unwrap(), created);
        assert_eq!(open(Some(&file), Some(&key(2))).unwrap(), created);
    }

    #[test]
    fn configured_key_is_used_without_a_file() {
        assert_eq!(open(None, None).unwrap(), None);
        let keyring = open(None, Some(&key(1))).unwrap();
        assert_eq!(keyring, Some(Keyring::new(key(1))));
    }

    #[test]
    fn invalid_file_is_not_overwritten() {
        let directory = Directory::new();
        let file = directory.file();
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "[]").unwrap();
        let error = open(Some(&file), Some(&key(1))).unwrap_err().to_string();
        let text = format!("keyring file {}: the keyring file has no key", file.display());
        assert_eq!(error, text);
        assert_eq!(fs::read(&file).unwrap(), b"[]");
    }
}
