//! Encryption of packets and streams: AES-GCM with the keys of a pool.
//!
//! An encrypted message consists of a version byte, a 12-byte nonce, the ciphertext and a 16-byte
//! tag. Version 1 has no padding. Version 0, which old peers send and herald only reads, pads to
//! 16-byte blocks.

use std::sync::Arc;

use aes_gcm::aead::array::typenum::{U12, U16};
use aes_gcm::aead::inout::InOutBuf;
use aes_gcm::aes::Aes192;
use aes_gcm::{AeadInOut, Aes128Gcm, Aes256Gcm, AesGcm, KeyInit, Nonce, Tag};
use rand::Rng;

use super::{DropReason, MessageError};
use crate::keyring::{Key, Keyring};

const VERSION_PADDED: u8 = 0;
const VERSION_UNPADDED: u8 = 1;
const NONCE_BYTES: usize = 12;
const TAG_BYTES: usize = 16;
const BLOCK_BYTES: usize = 16;

/// Number of bytes that encryption adds: the version, the nonce and the tag.
pub(super) const ENCRYPTION_OVERHEAD: usize = 1 + NONCE_BYTES + TAG_BYTES;

/// A cipher with its key schedule expanded.
enum Cipher {
    Aes128(Box<Aes128Gcm>),
    Aes192(Box<AesGcm<Aes192, U12>>),
    Aes256(Box<Aes256Gcm>),
}

impl Cipher {
    fn new(key: &Key) -> Self {
        const LENGTH: &str = "a key has 16, 24 or 32 bytes";
        let bytes = key.as_bytes();
        match bytes.len() {
            16 => Self::Aes128(Box::new(KeyInit::new_from_slice(bytes).expect(LENGTH))),
            24 => Self::Aes192(Box::new(KeyInit::new_from_slice(bytes).expect(LENGTH))),
            _ => Self::Aes256(Box::new(KeyInit::new_from_slice(bytes).expect(LENGTH))),
        }
    }

    /// Decrypts `text` in place. Returns `false` and leaves it unchanged if the key does not match.
    fn open(
        &self,
        nonce: [u8; NONCE_BYTES],
        associated_data: &[u8],
        text: &mut [u8],
        tag: &Tag,
    ) -> bool {
        let nonce = Nonce::from(nonce);
        let text = InOutBuf::from(text);
        let result = match self {
            Self::Aes128(cipher) => {
                cipher.decrypt_inout_detached(&nonce, associated_data, text, tag)
            }
            Self::Aes192(cipher) => {
                cipher.decrypt_inout_detached(&nonce, associated_data, text, tag)
            }
            Self::Aes256(cipher) => {
                cipher.decrypt_inout_detached(&nonce, associated_data, text, tag)
            }
        };
        result.is_ok()
    }

    /// Encrypts `text` in place and returns the authentication tag.
    fn seal(&self, nonce: [u8; NONCE_BYTES], associated_data: &[u8], text: &mut [u8]) -> Tag<U16> {
        let nonce = Nonce::from(nonce);
        let text = InOutBuf::from(text);
        let result = match self {
            Self::Aes128(cipher) => cipher.encrypt_inout_detached(&nonce, associated_data, text),
            Self::Aes192(cipher) => cipher.encrypt_inout_detached(&nonce, associated_data, text),
            Self::Aes256(cipher) => cipher.encrypt_inout_detached(&nonce, associated_data, text),
        };
        result.expect("the text is shorter than the 64 GiB that the mode allows")
    }
}

/// The ciphers for a pool's keys. Building them takes longer than decrypting a packet, so they are
/// cached until the keyring changes.
#[derive(Default, derive_more::Debug)]
#[debug("Ciphers({} keys)", ciphers.len())]
pub(super) struct Ciphers {
    /// The keyring that the ciphers were built from. Holding the `Arc` prevents its address from
    /// being reused, so comparing pointers reliably detects a new keyring.
    keyring: Option<Arc<Keyring>>,
    /// One cipher for each key, in the keyring's order: the primary key comes first.
    ciphers: Vec<Cipher>,
}

impl Ciphers {
    /// Builds the ciphers for `keyring`.
    pub(super) fn new(keyring: Option<&Arc<Keyring>>) -> Self {
        let mut ciphers = Self::default();
        ciphers.refresh(keyring);
        ciphers
    }

    /// Rebuilds the ciphers if `keyring` has changed.
    pub(super) fn refresh(&mut self, keyring: Option<&Arc<Keyring>>) {
        if self.keyring.as_ref().map(Arc::as_ptr) == keyring.map(Arc::as_ptr) {
            return;
        }
        self.ciphers.clear();
        if let Some(keyring) = keyring {
            self.ciphers.extend(keyring.keys().iter().map(Cipher::new));
        }
        self.keyring = keyring.cloned();
    }

    /// Whether there is no key.
    pub(super) fn is_empty(&self) -> bool {
        self.ciphers.is_empty()
    }

    /// Decrypts `sealed` into `text`, which is cleared first, trying each key in turn.
    ///
    /// # Errors
    /// No key matches, or the padding is invalid. The content of `text` is then unspecified.
    pub(super) fn open(
        &self,
        associated_data: &[u8],
        sealed: &[u8],
        text: &mut Vec<u8>,
    ) -> Result<(), DropReason> {
        // A message that is too short or has an unknown version may be plaintext, so it counts as
        // one that no key decrypts.
        let (version, after_version) = sealed.split_first().ok_or(DropReason::Key)?;
        let (nonce, after_nonce) = after_version.split_first_chunk().ok_or(DropReason::Key)?;
        let (encrypted, tag) = after_nonce.split_last_chunk().ok_or(DropReason::Key)?;
        if *version > VERSION_UNPADDED {
            return Err(DropReason::Key);
        }

        text.clear();
        text.extend_from_slice(encrypted);
        let tag = Tag::<U16>::from(*tag);
        // A message does not name its key. The primary key is tried first, and usually matches.
        let is_decrypted =
            self.ciphers.iter().any(|cipher| cipher.open(*nonce, associated_data, text, &tag));
        if !is_decrypted {
            return Err(DropReason::Key);
        }

        if *version == VERSION_PADDED {
            remove_padding(text)?;
        }
        Ok(())
    }

    /// Appends the plaintext that `write` produces to `out`, encrypted with the primary key.
    /// Without a key it is appended unencrypted.
    pub(super) fn seal(
        &self,
        associated_data: &[u8],
        out: &mut Vec<u8>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let Some(primary) = self.ciphers.first() else {
            return write(out);
        };

        let mut nonce = [0; NONCE_BYTES];
        // GCM must never reuse a nonce. All members share the key, so the nonce is random rather
        // than a counter.
        rand::rng().fill_bytes(&mut nonce);
        out.push(VERSION_UNPADDED);
        out.extend_from_slice(&nonce);

        let start = out.len();
        write(out);
        let text = out.get_mut(start..).expect("`write` only appends");
        let tag = primary.seal(nonce, associated_data, text);
        out.extend_from_slice(&tag);
    }
}

/// Removes PKCS #7 padding: 1 to 16 bytes, each holding the padding's length.
fn remove_padding(text: &mut Vec<u8>) -> Result<(), DropReason> {
    const PADDING: DropReason = DropReason::Malformed(MessageError::BadPadding);
    let padding = usize::from(*text.last().ok_or(PADDING)?);
    if !(1..=BLOCK_BYTES).contains(&padding) {
        return Err(PADDING);
    }
    let unpadded_length = text.len().checked_sub(padding).ok_or(PADDING)?;
    text.truncate(unpadded_length);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_is_one_byte_to_a_whole_block() {
        let removed = |text: &[u8]| {
            let mut text = text.to_vec();
            remove_padding(&mut text).map(|()| text)
        };
        assert_eq!(removed(b"text\x02\x02"), Ok(b"text".to_vec()));
        assert_eq!(removed(&[16; 16]), Ok(vec![]));
        // The padding is longer than a block, has length 0, is longer than the text, or is missing.
        for invalid in [&[17; 32][..], b"text\x00", b"\x02", b""] {
            let padding = Err(DropReason::Malformed(MessageError::BadPadding));
            assert_eq!(removed(invalid), padding, "{invalid:?}");
        }
    }
}
