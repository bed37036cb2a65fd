//! The encryption keys of a gossip pool: the primary key encrypts, and any key decrypts. Rotation
//! takes three pool-wide steps: install the new key, make it the primary, then remove the old one.
//!
//! A [`Keyring`] is immutable: each change returns a new one, so a failure changes nothing. The
//! keyring file has serf's format, a JSON array of base64 keys with the primary first, and only the
//! file's owner can read it.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use data_encoding::BASE64;

use crate::fs::File;
use crate::private_file;

/// Maximum number of keys. An undecryptable packet costs one attempt per key.
pub const MAX_KEYS: usize = 64;

/// Maximum size of a keyring file: [`MAX_KEYS`] of the longest keys plus ample whitespace.
const MAX_FILE_BYTES: u64 = 16 * 1024;

/// An AES-128, AES-192 or AES-256 key. The `Debug` output hides it.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("Key({} bytes)", _0.len())]
pub struct Key(Box<[u8]>);

/// The input is not a valid key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// Not base64.
    #[error("key is not base64 text")]
    Base64,
    /// The key has the wrong length.
    #[error("key has {bytes} bytes, it must have 16, 24 or 32")]
    Length {
        /// Actual length in bytes.
        bytes: usize,
    },
}

impl Key {
    /// Creates a key from raw bytes.
    ///
    /// # Errors
    /// The length is not 16, 24 or 32.
    pub fn new(bytes: &[u8]) -> Result<Self, KeyError> {
        match bytes.len() {
            16 | 24 | 32 => Ok(Self(bytes.into())),
            bytes => Err(KeyError::Length { bytes }),
        }
    }

    /// Returns the raw key.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the key in base64, the form used in files, in commands and between peers.
    pub fn to_base64(&self) -> String {
        BASE64.encode(&self.0)
    }
}

impl FromStr for Key {
    type Err = KeyError;

    /// Parses a base64 key.
    fn from_str(text: &str) -> Result<Self, KeyError> {
        let decoded = BASE64.decode(text.as_bytes());
        Self::new(&decoded.map_err(|_| KeyError::Base64)?)
    }
}

/// A keyring change was rejected. The messages of `Unknown` and `Primary` match those that other
/// members send for the same errors.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// The key to use is not installed.
    #[error("requested key is not in the keyring")]
    Unknown,
    /// The primary key cannot be removed.
    #[error("removing the primary key is not allowed")]
    Primary,
    /// The keyring has the maximum number of keys.
    #[error("keyring has {MAX_KEYS} keys already, remove one first")]
    Full,
}

/// The non-empty set of keys of a pool. Immutable: each change returns a new keyring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyring {
    /// All keys, primary first, without duplicates.
    keys: Vec<Key>,
}

impl Keyring {
    /// Creates a keyring whose only key is `primary`.
    pub fn new(primary: Key) -> Self {
        let keys = vec![primary];
        Self { keys }
    }

    /// Returns the key used for encryption.
    pub fn primary(&self) -> &Key {
        &self.keys[0]
    }

    /// Returns all keys, primary first.
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// Returns a keyring with `key` appended, unless it is already installed.
    ///
    /// # Errors
    /// The keyring already has [`MAX_KEYS`] keys.
    pub fn install(&self, key: Key) -> Result<Self, KeyringError> {
        let mut keyring = self.clone();
        // Check this before the limit, so that installing a key again succeeds on a full keyring.
        if self.keys.contains(&key) {
            return Ok(keyring);
        }
        if self.keys.len() >= MAX_KEYS {
            return Err(KeyringError::Full);
        }
        keyring.keys.push(key);
        Ok(keyring)
    }

    /// Returns a keyring with `key` as the primary. The other keys keep their order.
    ///
    /// # Errors
    /// `key` is not installed.
    pub fn use_key(&self, key: &Key) -> Result<Self, KeyringError> {
        if !self.keys.contains(key) {
            return Err(KeyringError::Unknown);
        }
        let others = self.keys.iter().filter(|other| *other != key);
        Ok(Self { keys: [key].into_iter().chain(others).cloned().collect() })
    }

    /// Returns a keyring without `key`, which need not be installed.
    ///
    /// # Errors
    /// `key` is the primary key.
    pub fn remove(&self, key: &Key) -> Result<Self, KeyringError> {
        if self.primary() == key {
            return Err(KeyringError::Primary);
        }
        let mut keyring = self.clone();
        keyring.keys.retain(|other| other != key);
        Ok(keyring)
    }

    /// Reads a keyring file. This blocks.
    ///
    /// # Errors
    /// See [`LoadError`].
    pub fn load(path: &Path) -> Result<Self, LoadError> {
        let text = read_limited(path)?;
        let encoded_keys: Vec<String> = serde_json::from_str(&text).map_err(LoadError::Json)?;
        let parse = |number: usize, encoded: &str| {
            encoded.parse::<Key>().map_err(|source| LoadError::Key { number, source })
        };

        // The first key in the file is the primary.
        let (primary, others) = encoded_keys.split_first().ok_or(LoadError::Empty)?;
        let mut keyring = Self::new(parse(1, primary)?);
        for (number, encoded) in (2..).zip(others) {
            let key = parse(number, encoded)?;
            keyring = keyring.install(key).map_err(|_| LoadError::TooManyKeys)?;
        }
        Ok(keyring)
    }

    /// Atomically replaces the keyring file, which only its owner may read. This blocks, and must
    /// not run concurrently for the same `path`.
    ///
    /// # Errors
    /// The file could not be written. Either the old file is intact, or the new one is in place but
    /// may not survive a power failure.
    pub fn save(&self, path: &Path) -> Result<(), SaveError> {
        let to_error = |source| SaveError { path: path.to_owned(), source };
        let encoded_keys: Vec<String> = self.keys.iter().map(Key::to_base64).collect();
        let text =
            serde_json::to_vec_pretty(&encoded_keys).map_err(|error| to_error(error.into()))?;
        private_file::replace(path, &text).map_err(to_error)
    }
}

/// Reads a file of at most [`MAX_FILE_BYTES`].
fn read_limited(path: &Path) -> Result<String, LoadError> {
    let file = File::open(path).map_err(LoadError::Read)?;
    // Allow one extra byte to distinguish a file at the limit from one beyond it.
    let mut reader = file.take(MAX_FILE_BYTES + 1);
    let mut text = String::new();
    reader.read_to_string(&mut text).map_err(LoadError::Read)?;
    if reader.limit() == 0 {
        return Err(LoadError::TooLarge);
    }
    Ok(text)
}

/// A keyring file could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file cannot be read.
    #[error("the keyring file cannot be read")]
    Read(#[source] io::Error),
    /// The file exceeds the size limit.
    #[error("the keyring file is longer than {MAX_FILE_BYTES} bytes")]
    TooLarge,
    /// The file is not a JSON array of strings.
    #[error("the keyring file is not a JSON array of base64 keys")]
    Json(#[source] serde_json::Error),
    /// An entry is not a valid key.
    #[error("key {number} of the keyring file is invalid")]
    Key {
        /// The entry's position, starting at 1.
        number: usize,
        /// What is wrong with it.
        source: KeyError,
    },
    /// The file has too many keys.
    #[error("the keyring file has more than {MAX_KEYS} keys")]
    TooManyKeys,
    /// The file has no keys.
    #[error("the keyring file has no key")]
    Empty,
}

/// A keyring file could not be saved.
#[derive(Debug, thiserror::Error)]
#[error("keyring file {} cannot be written", path.display())]
pub struct SaveError {
    /// The file.
    pub path: PathBuf,
    /// The underlying error.
    pub source: io::Error,
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn key(byte: u8) -> Key {
        Key::new(&[byte; 16]).unwrap()
    }

    /// Returns a keyring with the keys 1 (primary), 2 and 3.
    fn three_keys() -> Keyring {
        let keyring = Keyring::new(key(1)).install(key(2)).unwrap();
        keyring.install(key(3)).unwrap()
    }

    /// A temporary directory that is removed on drop.
    struct TempDir(PathBuf);

    impl TempDir {
        fn new(name: &str) -> Self {
            let name = format!("herald-keyring-{name}-{}", std::process::id());
            let path = std::env::temp_dir().join(name);
            fs::create_dir_all(&path).unwrap();
            Self(path)
        }
    }

    impl Drop for TempDir {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.0));
        }
    }

    #[test]
    fn a_key_is_base64_of_16_24_or_32_bytes() {
        for bytes in [16, 24, 32] {
            let key = Key::new(&vec![7; bytes]).unwrap();
            assert_eq!(key.to_base64().parse(), Ok(key));
        }
        let length = |bytes| Err(KeyError::Length { bytes });
        // Four characters of base64 are three bytes.
        assert_eq!("AAAA".parse::<Key>(), length(3));
        assert_eq!("".parse::<Key>(), length(0));
        assert_eq!(Key::new(&[0; 33]), length(33));
        assert_eq!("not base64".parse::<Key>(), Err(KeyError::Base64));
        assert_eq!("AAA".parse::<Key>(), Err(KeyError::Base64));
    }

    #[test]
    fn debug_output_hides_keys() {
        let output = format!("{:?}", Keyring::new(Key::new(&[171; 16]).unwrap()));
        // The key's bytes would appear as 171 in decimal, or as "q6ur" in base64.
        assert!(!output.contains("171") && !output.contains("q6ur"));
    }

    #[test]
    fn install_appends_without_duplicates() {
        assert_eq!(three_keys().keys(), [key(1), key(2), key(3)]);
        assert_eq!(three_keys().install(key(2)), Ok(three_keys()));
        assert_eq!(three_keys().install(key(1)), Ok(three_keys()));
    }

    #[test]
    fn use_key_makes_it_primary() {
        let keyring = three_keys().use_key(&key(3)).unwrap();
        assert_eq!(keyring.primary(), &key(3));
        assert_eq!(keyring.keys(), [key(3), key(1), key(2)]);
        assert_eq!(three_keys().use_key(&key(4)), Err(KeyringError::Unknown));
    }

    #[test]
    fn any_key_but_the_primary_can_be_removed() {
        assert_eq!(three_keys().remove(&key(2)).unwrap().keys(), [key(1), key(3)]);
        assert_eq!(three_keys().remove(&key(4)), Ok(three_keys()));
        assert_eq!(three_keys().remove(&key(1)), Err(KeyringError::Primary));
    }

    #[test]
    fn full_keyring_rejects_new_keys() {
        let mut keyring = Keyring::new(key(0));
        // With key 0, this makes `MAX_KEYS` keys.
        for byte in 1..64 {
            keyring = keyring.install(key(byte)).unwrap();
        }
        assert_eq!(keyring.install(key(64)), Err(KeyringError::Full));
        assert_eq!(keyring.install(key(5)), Ok(keyring.clone()));
    }

    #[test]
    fn keyring_file_round_trips_and_is_private() {
        let directory = TempDir::new("saved");
        let path = directory.0.join("local.keyring");
        // Start with a world-readable keyring file and a stale temporary file.
        fs::write(&path, "[]").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        fs::write(directory.0.join("local.keyring.tmp"), "left by a crash").unwrap();

        three_keys().save(&path).unwrap();

        assert_eq!(Keyring::load(&path).unwrap(), three_keys());
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        // The stale temporary file is gone.
        assert_eq!(fs::read_dir(&directory.0).unwrap().count(), 1);
    }

    #[test]
    fn failed_save_leaves_no_temporary_file() {
        let directory = TempDir::new("unsaved");
        let path = directory.0.join("taken");
        // A directory at the target path makes the final rename fail.
        fs::create_dir(&path).unwrap();

        let error = three_keys().save(&path).unwrap_err();

        assert_eq!(error.path, path);
        assert_eq!(fs::read_dir(&directory.0).unwrap().count(), 1);
        assert!(three_keys().save(&path.join("missing").join("file")).is_err());
    }

    #[test]
    fn malformed_keyring_file_is_rejected_with_reason() {
        let directory = TempDir::new("malformed");
        let path = directory.0.join("file");
        let load = |text: &str| {
            fs::write(&path, text).unwrap();
            Keyring::load(&path)
        };
        let good = key(1).to_base64();

        assert!(matches!(load(""), Err(LoadError::Json(_))));
        assert!(matches!(load("{}"), Err(LoadError::Json(_))));
        assert!(matches!(load("[]"), Err(LoadError::Empty)));

        let second = load(&format!(r#"["{good}", "AAAA"]"#));
        assert!(matches!(second, Err(LoadError::Key { number: 2, .. })));

        let twice = load(&format!(r#"["{good}", "{good}"]"#)).unwrap();
        assert_eq!(twice, Keyring::new(key(1)));

        // These files exceed `MAX_FILE_BYTES` and `MAX_KEYS`.
        assert!(matches!(load(&" ".repeat(20_000)), Err(LoadError::TooLarge)));
        let too_many_keys: Vec<_> = (0..65).map(|byte| key(byte).to_base64()).collect();
        let text = serde_json::to_string(&too_many_keys).unwrap();
        assert!(matches!(load(&text), Err(LoadError::TooManyKeys)));

        let missing = Keyring::load(&directory.0.join("missing"));
        assert!(matches!(missing, Err(LoadError::Read(_))));
    }
}
