//! Why stored bytes cannot be decoded.

/// Stored bytes could not be decoded. Nothing changed, and the same input will fail again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoredError {
    /// The bytes differ from those that were written.
    #[error("checksum is {found:08x}, {expected:08x} was written: the bytes are damaged")]
    Checksum {
        /// The stored checksum.
        expected: u32,
        /// The computed checksum.
        found: u32,
    },
    /// A later release wrote the data, and this one cannot fully understand it.
    #[error("needs a later release of herald: {what} ({number})")]
    Newer {
        /// What this release does not know: a format, a kind, further fields.
        what: &'static str,
        /// The unknown format, kind or variant number, or the length of the unknown fields in
        /// bytes.
        number: u64,
    },
    /// The data is not valid in any release.
    #[error("malformed at byte {at}: {what}")]
    Malformed {
        /// What is wrong.
        what: &'static str,
        /// The byte offset from the start.
        at: usize,
    },
}

impl StoredError {
    /// Reports a number that only a later release knows.
    pub fn newer(what: &'static str, number: u16) -> Self {
        let number = number.into();
        Self::Newer { what, number }
    }
}
