//! Domain names in wire format: length-prefixed labels, terminated by the root (RFC 1035 §3.1).
//!
//! This module defines the limits on names, and the lowercased copy of a name that lookups use.
//! `question` reads names from messages, and `compress` writes them.

use std::ops::Range;

/// Maximum length of a name, including the root (RFC 1035 §2.3.4).
pub(crate) const MAX_NAME_BYTES: usize = 255;
/// Maximum length of a label, excluding its length byte (RFC 1035 §2.3.4).
pub(crate) const MAX_LABEL_BYTES: usize = 63;
/// Maximum number of labels, excluding the root. The root leaves 254 bytes for them, and each label
/// takes at least two.
const MAX_LABELS: usize = 127;
/// The two high bits that mark a compression pointer in place of a label's length (RFC 1035
/// §4.1.4).
pub(crate) const POINTER_TAG: u8 = 0xc0;

/// Why a string is not a valid domain name. Nothing was changed, and a retry fails the same way.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DomainError {
    /// A label is empty or too long.
    #[error("{name:?} has a label of {bytes} bytes, 1 to 63 are allowed")]
    Label {
        /// The rejected name.
        name: String,
        /// Length of the label, in bytes.
        bytes: usize,
    },
    /// The whole name is too long.
    #[error("{name:?} takes {bytes} bytes, at most {max} are allowed")]
    Length {
        /// The rejected name.
        name: String,
        /// Length in wire format, in bytes.
        bytes: usize,
        /// Maximum length, in bytes.
        max: usize,
    },
}

/// Converts a dotted name to lowercased wire format of at most `max_bytes`. The trailing dot is
/// optional, and `.` is the root.
pub(crate) fn wire_from_text(text: &str, max_bytes: usize) -> Result<Box<[u8]>, DomainError> {
    let mut wire = Vec::with_capacity(text.len() + 2);
    let dotted = text.strip_suffix('.').unwrap_or(text);
    // The root has no labels, but splitting an empty string would yield one empty label.
    if !dotted.is_empty() {
        for label in dotted.split('.') {
            match u8::try_from(label.len()) {
                Ok(length) if (1..=MAX_LABEL_BYTES).contains(&label.len()) => wire.push(length),
                _ => return Err(DomainError::Label { name: text.to_owned(), bytes: label.len() }),
            }
            wire.extend(label.bytes().map(|byte| byte.to_ascii_lowercase()));
        }
    }
    wire.push(0);

    if wire.len() > max_bytes {
        return Err(DomainError::Length {
            name: text.to_owned(),
            bytes: wire.len(),
            max: max_bytes,
        });
    }
    Ok(wire.into())
}

/// Counts the labels of a name in wire format, excluding the root.
pub(crate) fn count_labels(wire: &[u8]) -> usize {
    labels(wire).count()
}

/// Iterates over the labels of a name in wire format, without their length bytes.
pub(crate) fn labels(wire: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = wire;
    std::iter::from_fn(move || {
        let (length, tail) = rest.split_first()?;
        let (label, tail) = tail.split_at_checked(usize::from(*length))?;
        rest = tail;
        (!label.is_empty()).then_some(label)
    })
}

/// A name in ASCII lower case, with the offsets of its labels. Names compare case-insensitively
/// (RFC 4343 §3).
///
/// **Invariant**: `bytes[..length]` is a complete name in wire format, and `starts[..labels]` are
/// the offsets of its length bytes in ascending order.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub(crate) struct Name {
    #[default([0; 256])]
    bytes: [u8; 256],
    #[default(1)]
    length: usize,
    #[default([0; 128])]
    starts: [u8; 128],
    labels: usize,
    #[default(true)]
    was_lowercase: bool,
}

impl Name {
    /// Copies and lowercases the name at the start of `wire`, and returns its length. Returns
    /// `None` if `wire` does not start with a complete, uncompressed name of at most 255 bytes;
    /// `self` then has no labels.
    pub(crate) fn parse(&mut self, wire: &[u8]) -> Option<usize> {
        // Reset to the length of the root first, so that no labels remain after a failure.
        self.length = 1;
        self.labels = 0;

        let mut offset = 0_usize;
        let mut labels = 0_usize;
        loop {
            let byte = *wire.get(offset)?;
            let length = usize::from(byte);
            if length == 0 {
                break;
            }
            // The two high bits mark a pointer (11), or the label types of RFC 2671 and RFC 2673
            // that RFC 6891 §5 withdrew. Neither is accepted here.
            if length > MAX_LABEL_BYTES || labels == MAX_LABELS {
                return None;
            }
            *self.starts.get_mut(labels)? = u8::try_from(offset).ok()?;
            labels += 1;
            offset += 1 + length;
        }
        let length = offset + 1;
        if length > MAX_NAME_BYTES {
            return None;
        }

        let lowercase = self.bytes.get_mut(..length)?;
        // A length byte is at most 63, so lowercasing never changes it.
        let mut changed_bits = 0;
        for (target, byte) in lowercase.iter_mut().zip(wire.get(..length)?) {
            *target = byte.to_ascii_lowercase();
            changed_bits |= *target ^ byte;
        }

        self.was_lowercase = changed_bits == 0;
        self.length = length;
        self.labels = labels;
        Some(length)
    }

    /// Returns the name with each `-` replaced by `_` in the labels with the indexes `labels`, or
    /// `None` if those labels contain no `-`.
    pub(crate) fn with_underscores(&self, labels: Range<usize>) -> Option<Self> {
        // This check only saves the copy. It also matches a length byte, so `changed` decides.
        if !self.wire(labels.start, labels.end).contains(&b'-') {
            return None;
        }
        let mut underscored = self.clone();
        let mut changed = false;
        for label in labels {
            // Skip the length byte, whose value may equal that of a hyphen.
            let letters = self.start(label) + 1..self.start(label + 1);
            for byte in underscored.bytes.get_mut(letters)? {
                if *byte == b'-' {
                    *byte = b'_';
                    changed = true;
                }
            }
        }
        changed.then_some(underscored)
    }

    /// Returns the length in bytes, including the root.
    pub(crate) fn length(&self) -> usize {
        self.length
    }

    /// Returns the number of labels, excluding the root.
    pub(crate) fn label_count(&self) -> usize {
        self.labels
    }

    /// Returns whether the original name had no upper-case letters.
    pub(crate) fn was_lowercase(&self) -> bool {
        self.was_lowercase
    }

    /// Returns the offset of a label's length byte, or of the root if `label` is past the end.
    #[inline]
    pub(crate) fn start(&self, label: usize) -> usize {
        if label < self.labels {
            self.starts.get(label).map_or(0, |start| usize::from(*start))
        } else {
            self.length - 1
        }
    }

    /// Returns the suffix that starts at `label`, in wire format.
    #[inline]
    pub(crate) fn suffix(&self, label: usize) -> &[u8] {
        let range = self.start(label)..self.length;
        self.bytes.get(range).unwrap_or_default()
    }

    /// Returns a label without its length byte, or an empty slice past the end.
    #[inline]
    pub(crate) fn label(&self, label: usize) -> &[u8] {
        let range = self.start(label) + 1..self.start(label + 1);
        self.bytes.get(range).unwrap_or_default()
    }

    /// Returns the labels `first..end` in wire format, without the root.
    #[inline]
    pub(crate) fn wire(&self, first: usize, end: usize) -> &[u8] {
        let range = self.start(first)..self.start(end);
        self.bytes.get(range).unwrap_or_default()
    }
}

/// A buffer for joining labels with dots, without allocating. The catalog's keys have this dotted
/// form.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub(crate) struct DottedName {
    #[default([0; 256])]
    bytes: [u8; 256],
    length: usize,
}

impl DottedName {
    /// Joins the labels of `wire`. Returns `None` if there are none, or if a label contains a dot:
    /// `a\.b` is not the two-label name `a.b`, and is never in the catalog.
    pub(crate) fn join<'a>(&'a mut self, wire: &'a [u8]) -> Option<&'a [u8]> {
        let (first_length, rest) = wire.split_first()?;
        // A single label needs no copy.
        if usize::from(*first_length) == rest.len() {
            return (!rest.contains(&b'.')).then_some(rest);
        }

        self.length = 0;
        for label in labels(wire) {
            // Check each label separately, because the length byte of a 46-byte label has the same
            // value as a dot.
            if label.contains(&b'.') {
                return None;
            }
            if self.length > 0 {
                self.push(b".")?;
            }
            self.push(label)?;
        }
        self.bytes.get(..self.length)
    }

    fn push(&mut self, bytes: &[u8]) -> Option<()> {
        let end = self.length + bytes.len();
        self.bytes.get_mut(self.length..end)?.copy_from_slice(bytes);
        self.length = end;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_convert_to_lowercase_wire_names() {
        assert_eq!(&*wire_from_text("Consul.", 255).unwrap(), b"\x06consul\0");
        assert_eq!(&*wire_from_text("a.B", 255).unwrap(), b"\x01a\x01b\0");
        assert_eq!(&*wire_from_text(".", 255).unwrap(), b"\0");
        assert!(matches!(wire_from_text("a..b", 255), Err(DomainError::Label { bytes: 0, .. })));
        assert!(matches!(
            wire_from_text(&"a".repeat(64), 255),
            Err(DomainError::Label { bytes: 64, .. })
        ));
        // Four labels of 63 bytes take 257 bytes with their length bytes and the root.
        let long = ["a".repeat(63).as_str(); 4].join(".");
        assert!(matches!(wire_from_text(&long, 255), Err(DomainError::Length { bytes: 257, .. })));
    }

    #[test]
    fn names_are_lowercased_and_split() {
        // The name takes 12 bytes, and what follows its root is ignored.
        let mut name = Name::default();
        assert_eq!(name.parse(b"\x03WeB\x06consul\0rest"), Some(12));
        assert_eq!(name.label_count(), 2);
        assert_eq!(name.label(0), b"web");
        assert_eq!(name.label(1), b"consul");
        assert_eq!(name.label(2), b"");
        assert_eq!(name.suffix(1), b"\x06consul\0");
        assert_eq!(name.suffix(2), b"\0");
        assert_eq!(name.wire(0, 1), b"\x03web");
    }

    #[test]
    fn label_with_dot_is_not_two_labels() {
        let mut dotted = DottedName::default();
        assert_eq!(dotted.join(b"\x01a\x01b"), Some(b"a.b".as_slice()));
        assert_eq!(dotted.join(b"\x03a-b"), Some(b"a-b".as_slice()));
        assert_eq!(dotted.join(b"\x03a.b"), None);
        assert_eq!(dotted.join(b""), None);
    }

    #[test]
    fn length_byte_is_not_mistaken_for_a_dot() {
        let mut dotted = DottedName::default();
        let label = [b'x'; b'.' as usize];
        // The dot here is the length byte of the 46-byte label.
        let wire = [b"\x01a.", &label[..]].concat();
        assert_eq!(dotted.join(&wire), Some(&wire[1..]));
        assert_eq!(dotted.join(b"\x01a\x03b.c"), None);
    }

    mod rfc1035 {
        use super::*;

        /// Encodes a name whose labels have these lengths.
        fn wire_with_labels(lengths: &[u8]) -> Vec<u8> {
            let mut wire = Vec::new();
            for &length in lengths {
                wire.push(length);
                wire.resize(wire.len() + usize::from(length), b'a');
            }
            wire.push(0);
            wire
        }

        #[test]
        fn labels_are_limited_to_63_bytes_and_names_to_255() {
            let mut name = Name::default();
            assert_eq!(name.parse(&wire_with_labels(&[63, 63, 63, 61])), Some(255));
            assert_eq!(name.parse(&wire_with_labels(&[63, 63, 63, 62])), None);
            assert_eq!(name.parse(&wire_with_labels(&[64])), None);
            assert_eq!(name.parse(&wire_with_labels(&[1; 127])), Some(255));
            // A pointer, a cut-off label, and no bytes at all.
            assert_eq!(name.parse(b"\xc0\x0c"), None);
            assert_eq!(name.parse(b"\x03ab"), None);
            assert_eq!(name.parse(b""), None);
        }
    }
}
