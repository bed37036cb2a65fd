//! Decodes consecutive values from a byte slice.
//!
//! The first byte of a value, its marker, gives its type. The module `marker` names these bytes.

use super::marker::{
    ARRAY16, ARRAY32, BIN8, BIN16, BIN32, EXT8, EXT16, EXT32, FALSE, FIXARRAY, FIXARRAY_MAX,
    FIXEXT1, FIXEXT2, FIXEXT4, FIXEXT8, FIXEXT16, FIXMAP, FIXMAP_MAX, FIXSTR, FIXSTR_MAX, FLOAT32,
    FLOAT64, INT8, INT16, INT32, INT64, MAP16, MAP32, NEGATIVE_FIXINT, NEVER_USED, NIL,
    POSITIVE_FIXINT_MAX, STR8, STR16, STR32, TRUE, UINT8, UINT16, UINT32, UINT64,
};

/// Maximum nesting depth of a skipped value. Deeper input is rejected.
pub(super) const MAX_DEPTH: usize = 16;

/// The input is malformed. The rest of it cannot be interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The input ends inside a value, or declares more than it contains.
    #[error("the input ends inside a value")]
    Truncated,
    /// A value of another type was expected.
    #[error("byte {marker:#04x} does not begin {expected}")]
    Type {
        /// First byte of the value.
        marker: u8,
        /// The expected type.
        expected: &'static str,
    },
    /// The number is negative or does not fit.
    #[error("number out of range")]
    Range,
    /// The string is not UTF-8.
    #[error("text is not UTF-8")]
    Utf8,
    /// Arrays and maps are nested too deeply.
    #[error("values are nested deeper than {MAX_DEPTH}")]
    Depth,
    /// The value exceeds its size limit.
    #[error("value is longer than {max_bytes} bytes")]
    Limit {
        /// The limit.
        max_bytes: usize,
    },
}

/// Reads a map whose keys may come in any order. Each `key => name = value` line of the macro
/// declares a variable `name`, which is set to `value` when the key is found. Errors propagate with
/// `?`.
///
/// A missing key leaves the variable at its default. Unknown keys are skipped, for compatibility
/// with later releases. The last line may be `..part`, where `part` is a variable that decodes
/// further keys of the same map. Each unknown key is then first passed to `part.read`, which
/// returns whether it consumed the value.
#[macro_export]
macro_rules! read_map {
    ($reader:ident {
        $($key:literal => $name:ident $(: $kind:ty)? = $value:expr,)* $(..$part:ident)?
    }) => {
        $(let mut $name $(: $kind)? = Default::default();)*
        for _ in 0..$reader.map()? {
            match $reader.bytes()? {
                $($key => $name = $value,)*
                $(key if $part.read(key, $reader)? => {})?
                _ => $reader.skip()?,
            }
        }
    };
}

/// A decoder over a byte slice. Decoded values borrow from the slice.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
    /// The remaining budget for the list and map entries that are decoded from this input. The
    /// reader only carries this number. The caller that decodes lists and maps decides what an
    /// entry costs, and enforces the budget. With `None`, the caller applies a limit of its own.
    pub entry_budget: Option<usize>,
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of the input.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, entry_budget: None }
    }

    /// Returns the unread input.
    pub fn remaining(&self) -> &'a [u8] {
        self.rest
    }

    /// Consumes `count` raw bytes.
    ///
    /// # Errors
    /// Fewer bytes remain.
    pub fn take(&mut self, count: usize) -> Result<&'a [u8], ReadError> {
        self.rest.split_off(..count).ok_or(ReadError::Truncated)
    }

    /// Reads a map header and returns the number of pairs. Nil is an empty map.
    ///
    /// # Errors
    /// The value is not a map, or the input cannot hold that many pairs.
    pub fn map(&mut self) -> Result<usize, ReadError> {
        let count = match self.byte()? {
            NIL => 0,
            marker @ FIXMAP..=FIXMAP_MAX => usize::from(marker & 0x0f),
            MAP16 => self.length(2)?,
            MAP32 => self.length(4)?,
            marker => return Err(unexpected(marker, "a map")),
        };
        // A pair takes at least two bytes: one for the key and one for the value.
        self.check_count(count, 2)
    }

    /// Reads an array header and returns the number of values. Nil is an empty array.
    ///
    /// # Errors
    /// The value is not an array, or the input cannot hold that many values.
    pub fn array(&mut self) -> Result<usize, ReadError> {
        let count = match self.byte()? {
            NIL => 0,
            marker @ FIXARRAY..=FIXARRAY_MAX => usize::from(marker & 0x0f),
            ARRAY16 => self.length(2)?,
            ARRAY32 => self.length(4)?,
            marker => return Err(unexpected(marker, "an array")),
        };
        self.check_count(count, 1)
    }

    /// Reads an array, each value with `read`. No memory is reserved in advance for the declared
    /// length.
    ///
    /// # Errors
    /// As [`Reader::array`], or the first error of `read`.
    pub fn list<T, E: From<ReadError>>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<T, E>,
    ) -> Result<Vec<T>, E> {
        let count = self.array()?;
        (0..count).map(|_| read(self)).collect()
    }

    /// Reads a string or binary value of either dialect. Nil is empty.
    ///
    /// # Errors
    /// The value has another type, or is truncated.
    pub fn bytes(&mut self) -> Result<&'a [u8], ReadError> {
        let count = match self.byte()? {
            NIL => 0,
            marker @ FIXSTR..=FIXSTR_MAX => usize::from(marker & 0x1f),
            STR8 | BIN8 => self.length(1)?,
            STR16 | BIN16 => self.length(2)?,
            STR32 | BIN32 => self.length(4)?,
            marker => return Err(unexpected(marker, "a string or binary value")),
        };
        self.take(count)
    }

    /// Reads a string of either dialect. Nil is empty.
    ///
    /// # Errors
    /// As [`Reader::bytes`], or it is not UTF-8.
    pub fn string(&mut self) -> Result<&'a str, ReadError> {
        std::str::from_utf8(self.bytes()?).map_err(|_| ReadError::Utf8)
    }

    /// Reads a non-negative integer, encoded with any width and signedness. Nil is 0.
    ///
    /// # Errors
    /// The value is not an integer, is negative, or does not fit `T`.
    pub fn unsigned<T: TryFrom<u64>>(&mut self) -> Result<T, ReadError> {
        let number = u64::try_from(self.integer()?).map_err(|_| ReadError::Range)?;
        T::try_from(number).map_err(|_| ReadError::Range)
    }

    /// Reads a signed integer. Nil is 0.
    ///
    /// # Errors
    /// The value is not an integer or does not fit `T`.
    pub fn signed<T: TryFrom<i64>>(&mut self) -> Result<T, ReadError> {
        let number = i64::try_from(self.integer()?).map_err(|_| ReadError::Range)?;
        T::try_from(number).map_err(|_| ReadError::Range)
    }

    /// Reads a boolean, also accepting 0 and 1. Nil is `false`.
    ///
    /// # Errors
    /// The value is not a boolean.
    pub fn boolean(&mut self) -> Result<bool, ReadError> {
        match self.byte()? {
            NIL | FALSE | 0x00 => Ok(false),
            TRUE | 0x01 => Ok(true),
            marker => Err(unexpected(marker, "a boolean")),
        }
    }

    /// Reads a float or an integer. Nil is 0.
    ///
    /// # Errors
    /// The value is not a number.
    pub fn float(&mut self) -> Result<f64, ReadError> {
        match self.peek()? {
            FLOAT32 => {
                self.byte()?;
                Ok(f32::from_be_bytes(self.take_array()?).into())
            }
            FLOAT64 => {
                self.byte()?;
                Ok(f64::from_be_bytes(self.take_array()?))
            }
            #[expect(clippy::cast_precision_loss, reason = "such integers are small")]
            _ => Ok(self.integer()? as f64),
        }
    }

    /// Consumes the next value if it is nil, and returns whether it was.
    pub fn nil(&mut self) -> bool {
        let Some(after_nil) = self.rest.strip_prefix(&[NIL]) else {
            return false;
        };
        self.rest = after_nil;
        true
    }

    /// Skips the next value, whatever its type.
    ///
    /// # Errors
    /// The value is truncated or nested too deeply.
    pub fn skip(&mut self) -> Result<(), ReadError> {
        self.skip_nested(MAX_DEPTH)
    }

    /// Returns the next value in its encoded form.
    ///
    /// # Errors
    /// As [`Reader::skip`].
    pub fn raw(&mut self) -> Result<&'a [u8], ReadError> {
        // Skip on a copy to find the length, which also leaves `self` unchanged on an error.
        let mut after = self.clone();
        after.skip()?;
        self.take(self.rest.len() - after.rest.len())
    }

    /// Skips one value, within which containers may nest `depth` levels deep.
    fn skip_nested(&mut self, depth: usize) -> Result<(), ReadError> {
        let nested_count = match self.peek()? {
            // A map, in which each pair is two values.
            FIXMAP..=FIXMAP_MAX | MAP16 | MAP32 => self.map()?.saturating_mul(2),
            FIXARRAY..=FIXARRAY_MAX | ARRAY16 | ARRAY32 => self.array()?,
            FIXSTR..=FIXSTR_MAX | STR8..=STR32 | BIN8..=BIN32 => return self.bytes().map(drop),
            // Any other value contains no further values.
            _ => {
                let size = measure(self.rest)?.ok_or(ReadError::Truncated)?;
                return self.take(size.bytes).map(drop);
            }
        };

        // An empty container adds no nesting level. `Scanner` counts levels in the same way, so
        // both accept the same input.
        if nested_count == 0 {
            return Ok(());
        }
        // The depth limit bounds the recursion, so hostile input cannot overflow the stack.
        let depth = depth.checked_sub(1).ok_or(ReadError::Depth)?;
        for _ in 0..nested_count {
            self.skip_nested(depth)?;
        }
        Ok(())
    }

    /// Reads an integer of any width. `i128` holds the ranges of both `u64` and `i64`.
    fn integer(&mut self) -> Result<i128, ReadError> {
        Ok(match self.byte()? {
            NIL => 0,
            marker @ 0x00..=POSITIVE_FIXINT_MAX => marker.into(),
            // A negative fixint is the marker itself, in two's complement.
            marker @ NEGATIVE_FIXINT..=0xff => i128::from(marker) - 0x100,
            UINT8 => u8::from_be_bytes(self.take_array()?).into(),
            UINT16 => u16::from_be_bytes(self.take_array()?).into(),
            UINT32 => u32::from_be_bytes(self.take_array()?).into(),
            UINT64 => u64::from_be_bytes(self.take_array()?).into(),
            INT8 => i8::from_be_bytes(self.take_array()?).into(),
            INT16 => i16::from_be_bytes(self.take_array()?).into(),
            INT32 => i32::from_be_bytes(self.take_array()?).into(),
            INT64 => i64::from_be_bytes(self.take_array()?).into(),
            marker => return Err(unexpected(marker, "an integer")),
        })
    }

    fn peek(&self) -> Result<u8, ReadError> {
        self.rest.first().copied().ok_or(ReadError::Truncated)
    }

    fn byte(&mut self) -> Result<u8, ReadError> {
        let (byte, rest) = self.rest.split_first().ok_or(ReadError::Truncated)?;
        self.rest = rest;
        Ok(*byte)
    }

    fn take_array<const N: usize>(&mut self) -> Result<[u8; N], ReadError> {
        let split = self.rest.split_first_chunk::<N>();
        let (taken, rest) = split.ok_or(ReadError::Truncated)?;
        self.rest = rest;
        Ok(*taken)
    }

    /// Reads a length field of `width` bytes.
    fn length(&mut self, width: usize) -> Result<usize, ReadError> {
        self.take(width).map(decode_length)
    }

    /// Rejects a count of items that the remaining input cannot hold, given that each item takes at
    /// least `bytes_each` bytes.
    fn check_count(&self, count: usize, bytes_each: usize) -> Result<usize, ReadError> {
        if count > self.rest.len() / bytes_each {
            return Err(ReadError::Truncated);
        }
        Ok(count)
    }
}

fn unexpected(marker: u8, expected: &'static str) -> ReadError {
    ReadError::Type { marker, expected }
}

/// Decodes a big-endian length field.
fn decode_length(bytes: &[u8]) -> usize {
    let mut length: usize = 0;
    for &byte in bytes {
        length = (length << 8) | usize::from(byte);
    }
    length
}

/// The size of one encoded value, as its header declares it.
#[derive(Clone, Copy)]
pub(super) struct Size {
    /// Number of bytes, excluding nested values.
    pub(super) bytes: usize,
    /// Number of values directly inside it. A map has two for each pair.
    pub(super) nested_values: usize,
}

impl Size {
    /// Returns the size of a value that is neither an array nor a map.
    fn scalar(bytes: usize) -> Self {
        Self { bytes, nested_values: 0 }
    }
}

/// Returns the size of the value at the start of `input`, or `None` if the input ends inside its
/// header.
pub(super) fn measure(input: &[u8]) -> Result<Option<Size>, ReadError> {
    let Some((&marker, rest)) = input.split_first() else {
        return Ok(None);
    };
    let size = match marker {
        // A small integer, nil or a boolean, which is only a marker.
        0x00..=POSITIVE_FIXINT_MAX | NIL | FALSE | TRUE | NEGATIVE_FIXINT..=0xff => Size::scalar(1),
        // A short map, array or string, whose length is in the low bits of the marker.
        FIXMAP..=FIXMAP_MAX => Size { bytes: 1, nested_values: 2 * usize::from(marker & 0x0f) },
        FIXARRAY..=FIXARRAY_MAX => Size { bytes: 1, nested_values: usize::from(marker & 0x0f) },
        FIXSTR..=FIXSTR_MAX => Size::scalar(1 + usize::from(marker & 0x1f)),
        // A number or an extension of fixed size. The size includes the marker, and the type byte
        // of an extension.
        UINT8 | INT8 => Size::scalar(2),
        UINT16 | INT16 | FIXEXT1 => Size::scalar(3),
        FIXEXT2 => Size::scalar(4),
        FLOAT32 | UINT32 | INT32 => Size::scalar(5),
        FIXEXT4 => Size::scalar(6),
        FLOAT64 | UINT64 | INT64 => Size::scalar(9),
        FIXEXT8 => Size::scalar(10),
        FIXEXT16 => Size::scalar(18),
        // A value with a length field of 1, 2 or 4 bytes.
        BIN8 | EXT8 | STR8 => return Ok(measure_by_length(marker, rest, 1)),
        BIN16 | EXT16 | STR16 | ARRAY16 | MAP16 => return Ok(measure_by_length(marker, rest, 2)),
        BIN32 | EXT32 | STR32 | ARRAY32 | MAP32 => return Ok(measure_by_length(marker, rest, 4)),
        NEVER_USED => return Err(unexpected(marker, "a value")),
    };
    Ok(Some(size))
}

/// Returns the size of a value whose `marker` is followed by a length field of `width` bytes, or
/// `None` if that field is incomplete.
fn measure_by_length(marker: u8, after_marker: &[u8], width: usize) -> Option<Size> {
    let length = decode_length(after_marker.get(..width)?);
    let header_bytes = 1 + width;
    Some(match marker {
        // The length of an array counts values, and that of a map counts pairs.
        ARRAY16 | ARRAY32 => Size { bytes: header_bytes, nested_values: length },
        MAP16 | MAP32 => Size { bytes: header_bytes, nested_values: length.saturating_mul(2) },
        // An extension has one more byte, for its type.
        EXT8..=EXT32 => Size::scalar(length.saturating_add(header_bytes + 1)),
        // A string or binary data.
        _ => Size::scalar(length.saturating_add(header_bytes)),
    })
}
