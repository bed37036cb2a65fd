//! Encrypts snapshots in the format of [age](https://age-encryption.org/v1). Servers need only public
//! keys, and the program `age` can decrypt the files too.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use herald_document::{Field, FromField};

/// How every file of age begins.
const MAGIC: &[u8] = b"age-encryption.org/";

/// A public key, as `age-keygen` prints it: `age1…`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recipient(String);

/// A text is no public key. The error does not quote it, since it may be the private one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a public key from age-keygen, which starts with age1")]
pub struct InvalidRecipient;

/// A snapshot cannot be decrypted.
#[derive(Debug, thiserror::Error)]
pub enum DecryptError {
    /// It cannot be read.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// No private key was given.
    #[error("the snapshot is encrypted: pass -identity with the file of its private key")]
    NoIdentity,
    /// The file of the private key is unusable.
    #[error("cannot read the private key in {path}: {1}", path = .0.display())]
    Identity(PathBuf, io::Error),
    /// The key is another, or the snapshot is damaged.
    #[error("cannot decrypt the snapshot: {0}")]
    Age(#[from] age::DecryptError),
}

impl Recipient {
    /// Returns the key as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    #[expect(
        deprecated,
        reason = "the `age-keygen` of most distributions creates only X25519 keys"
    )]
    fn load(&self) -> Result<Box<dyn age::Recipient>, InvalidRecipient> {
        if let Ok(key) = self.0.parse::<age::pq::Recipient>() {
            return Ok(Box::new(key));
        }
        Ok(Box::new(self.0.parse::<age::x25519::Recipient>().map_err(|_| InvalidRecipient)?))
    }
}

impl FromStr for Recipient {
    type Err = InvalidRecipient;

    fn from_str(text: &str) -> Result<Self, InvalidRecipient> {
        let recipient = Self(text.to_owned());
        recipient.load()?;
        Ok(recipient)
    }
}

impl FromField for Recipient {
    fn from_field(field: &mut Field<'_>) -> Option<Self> {
        field.parse("a public key as a string", str::parse)
    }
}

/// Writes to `out` what `write` produces, such that each of `recipients` can read it.
///
/// # Errors
/// Those of `out` and `write`, or `recipients` is empty or has both classic and post-quantum keys.
pub fn encrypt<T>(
    recipients: &[Recipient],
    out: impl Write,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    let loaded: Result<Vec<_>, _> = recipients.iter().map(Recipient::load).collect();
    let keys = loaded.map_err(io::Error::other)?;
    let encryptor = age::Encryptor::with_recipients(keys.iter().map(|key| &**key));
    let mut encrypting = encryptor.map_err(io::Error::other)?.wrap_output(out)?;
    let result = write(&mut encrypting)?;
    encrypting.finish()?;
    Ok(result)
}

/// Returns the content of `file`. If it is encrypted, `identity` is the file of a private key.
///
/// # Errors
/// [`DecryptError`]. Later damage shows as an error of the reader.
pub fn decrypt(file: File, identity: Option<&Path>) -> Result<Box<dyn Read + Send>, DecryptError> {
    let mut input = BufReader::new(file);
    if !input.fill_buf()?.starts_with(MAGIC) {
        return Ok(Box::new(input));
    }
    let path = identity.ok_or(DecryptError::NoIdentity)?;
    let keys = File::open(path)
        .and_then(|file| age::IdentityFile::from_buffer(BufReader::new(file)))
        .map_err(|error| DecryptError::Identity(path.to_owned(), error))?
        .into_identities()?;
    let decryptor = age::Decryptor::new_buffered(input)?;
    Ok(Box::new(decryptor.decrypt(keys.iter().map(|key| &**key as &dyn age::Identity))?))
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use herald_testkit::Directory;

    use super::*;

    #[test]
    fn only_the_private_key_decrypts() {
        let directory = Directory::new();
        let key = age::pq::Identity::generate();
        let own = directory.write("own", key.to_string().expose_secret());
        let other =
            directory.write("other", age::pq::Identity::generate().to_string().expose_secret());
        let path = directory.0.join("snapshot");
        let recipients = [key.to_public().to_string().parse().unwrap()];

        encrypt(&recipients, File::create(&path).unwrap(), |out| out.write_all(b"state")).unwrap();

        let open = |identity| decrypt(File::open(&path).unwrap(), identity);
        assert_eq!(io::read_to_string(open(Some(&own)).unwrap()).unwrap(), "state");
        assert!(matches!(open(Some(&other)), Err(DecryptError::Age(_))));
        assert!(matches!(open(None), Err(DecryptError::NoIdentity)));
        assert_eq!(key.to_string().expose_secret().parse::<Recipient>(), Err(InvalidRecipient));
    }
}
