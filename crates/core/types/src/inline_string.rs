//! Short strings that are formatted without allocating.

use std::fmt::{self, Write};

/// A string of at most `N` bytes, stored inline.
#[derive(Clone, Copy, Debug)]
pub struct InlineString<const N: usize> {
    bytes: [u8; N],
    length: usize,
}

impl<const N: usize> InlineString<N> {
    /// Formats `arguments`, stopping before the first piece that does not fit.
    pub fn new(arguments: fmt::Arguments<'_>) -> Self {
        let mut text = Self { bytes: [0; N], length: 0 };
        // An error only means that the buffer is full. What was written so far is preserved.
        let _ = text.write_fmt(arguments);
        text
    }

    /// Returns the UTF-8 bytes.
    pub fn as_bytes(&self) -> &[u8] {
        self.bytes.get(..self.length).unwrap_or_default()
    }
}

impl<const N: usize> Write for InlineString<N> {
    fn write_str(&mut self, part: &str) -> fmt::Result {
        let end = self.length + part.len();
        let target = self.bytes.get_mut(self.length..end).ok_or(fmt::Error)?;
        target.copy_from_slice(part.as_bytes());
        self.length = end;
        Ok(())
    }
}
