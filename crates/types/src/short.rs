//! Short strings that are formatted without allocating.

use std::fmt::{self, Write};

/// A string of at most `N` bytes, stored inline.
#[derive(Clone, Copy, Debug)]
pub struct ShortText<const N: usize> {
    octets: [u8; N],
    length: usize,
}

impl<const N: usize> ShortText<N> {
    /// Formats `arguments`, stopping before the first piece that does not fit.
    pub fn new(arguments: fmt::Arguments<'_>) -> Self {
        let mut text = Self {
            octets: [0; N],
            length: 0,
        };
        let _ = text.write_fmt(arguments);
        text
    }

    /// Returns the UTF-8 bytes.
    pub fn octets(&self) -> &[u8] {
        self.octets.get(..self.length).unwrap_or_default()
    }
}

impl<const N: usize> Write for ShortText<N> {
    fn write_str(&mut self, part: &str) -> fmt::Result {
        let end = self.length + part.len();
        let place = self.octets.get_mut(self.length..end).ok_or(fmt::Error)?;
        place.copy_from_slice(part.as_bytes());
        self.length = end;
        Ok(())
    }
}
