//! The binary encoding of values.
//!
//! - An integer is a varint: seven bits per byte, lowest first, with the high bit set if more
//!   follow.
//! - Strings and lists are prefixed with their length.
//! - A record is prefixed with its length and has its fields in a fixed order. Trailing fields with
//!   default values are omitted, so a record written before a field existed decodes with that
//!   field's default. Bytes after the last known field come from a later release.
//!
//! This file is long because it keeps the encoder and the decoder of each type together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use herald_types::{Index, Timestamp};

use super::StoredError;

/// Maximum length of a varint.
const MAX_VARINT_BYTES: usize = 10;
/// The bits of a varint's byte that hold part of the number.
const PAYLOAD_MASK: u8 = 0x7f;
/// The number of bits in [`PAYLOAD_MASK`].
const PAYLOAD_BITS: usize = 7;
/// The bit of a varint's byte that is set if another byte follows.
const CONTINUATION_BIT: u8 = 0x80;

/// A value that has a stored encoding.
pub trait Stored: Sized {
    /// Writes the value.
    fn encode(&self, out: &mut Encoder);

    /// Reads a value.
    ///
    /// # Errors
    /// [`StoredError`].
    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError>;
}

/// Encodes a struct as a record of these fields, in this order. A field marked `required` is always
/// written. A field marked `field` has a default and may be omitted. The string literal is the
/// error text for unknown bytes after the last field.
#[macro_export]
macro_rules! stored_record {
    ($type:ty, $trailing_error:literal { $($name:ident: $kind:ident,)* }) => {
        impl Stored for $type {
            fn encode(&self, out: &mut Encoder) {
                out.record(|fields| { $(fields.$kind(&self.$name);)* });
            }

            fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
                from.record($trailing_error, |fields| Ok(Self { $($name: fields.$kind()?),* }))
            }
        }
    };
}

/// Encodes a type as another one, given a conversion in each direction.
macro_rules! stored_as {
    ($type:ty, $form:ty, |$value:ident| $to:expr, $back:expr) => {
        impl Stored for $type {
            fn encode(&self, out: &mut Encoder) {
                let $value = self;
                <$form>::encode(&$to, out);
            }

            fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
                <$form>::decode(from).map($back)
            }
        }
    };
}

/// Encodes an enum as the number of its variant, followed by the variant's fields if it has any.
/// The string literal is the error text for an unknown number.
#[macro_export]
macro_rules! stored_numbered {
    ($type:ty, $what:literal: $($number:literal = $variant:ident $(($($field:ident),*))?),*) => {
        impl Stored for $type {
            fn encode(&self, out: &mut Encoder) {
                match self {
                    $(Self::$variant $(($($field),*))? => {
                        u16::encode(&$number, out);
                        $($(Stored::encode($field, out);)*)?
                    })*
                }
            }

            fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
                match u16::decode(from)? {
                    $($number => {
                        $($(let $field = from.required()?;)*)?
                        Ok(Self::$variant $(($($field),*))?)
                    })*
                    number => Err(StoredError::newer($what, number)),
                }
            }
        }
    };
}

pub(crate) use stored_as;
pub use {stored_numbered as numbered, stored_record as record};

/// A buffer that values are encoded into.
#[derive(Debug, Default)]
pub struct Encoder {
    bytes: Vec<u8>,
}

impl Encoder {
    /// Creates a buffer with room for this many bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes) }
    }

    /// Returns the encoded bytes.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Returns the number of bytes written and not yet drained.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Removes and returns the first `count` bytes.
    pub(crate) fn drain(&mut self, count: usize) -> Vec<u8> {
        let rest = self.bytes.split_off(count.min(self.bytes.len()));
        std::mem::replace(&mut self.bytes, rest)
    }

    /// Writes bytes without a length prefix.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Writes a record, whose fields `fill` writes.
    pub fn record(&mut self, fill: impl FnOnce(&mut Record<'_>)) {
        let start = self.bytes.len();
        let mut record = Record { out: self, end: start };
        fill(&mut record);
        let end = record.end;
        // Drop trailing default fields, then insert the length, which is only known now.
        self.bytes.truncate(end);
        self.bytes.splice(start..start, encode_varint(to_u64(end - start)));
    }

    /// Writes the length of a list whose elements follow.
    pub fn length(&mut self, count: usize) {
        to_u64(count).encode(self);
    }

    fn list<T: Stored>(&mut self, values: &[T]) {
        self.length(values.len());
        for value in values {
            value.encode(self);
        }
    }

    /// Writes a length-prefixed string.
    pub(super) fn text(&mut self, text: &str) {
        self.length(text.len());
        self.raw(text.as_bytes());
    }
}

fn to_u64(count: usize) -> u64 {
    u64::try_from(count).expect("a length fits in u64")
}

/// Returns the bytes of `number` as a varint.
fn encode_varint(mut number: u64) -> impl ExactSizeIterator<Item = u8> {
    let mut bytes = [0; MAX_VARINT_BYTES];
    let mut count = 0;
    for byte in &mut bytes {
        let [low, ..] = number.to_le_bytes();
        number >>= PAYLOAD_BITS;
        count += 1;
        *byte = low & PAYLOAD_MASK;
        if number == 0 {
            break;
        }
        *byte |= CONTINUATION_BIT;
    }
    bytes.into_iter().take(count)
}

/// A record that is being written.
#[derive(Debug)]
pub struct Record<'a> {
    out: &'a mut Encoder,
    /// The end of the last field that cannot be omitted.
    end: usize,
}

impl Record<'_> {
    /// Writes a field that has no default.
    pub fn required<T: Stored>(&mut self, value: &T) {
        value.encode(self.out);
        self.end = self.out.len();
    }

    /// Writes a field that is omitted if it and all later fields have their defaults.
    pub fn field<T: Stored + Default + PartialEq>(&mut self, value: &T) {
        // Write the value even if it is the default, since a later field may follow it.
        // `Encoder::record` cuts off the trailing defaults.
        value.encode(self.out);
        if *value != T::default() {
            self.end = self.out.len();
        }
    }
}

/// Decodes values from a byte slice.
#[derive(Debug)]
pub struct Decoder<'a> {
    rest: &'a [u8],
    /// The offset of `rest` in the whole input, for errors.
    offset: usize,
}

impl<'a> Decoder<'a> {
    /// Creates a decoder for `rest`, which starts at `offset` in the whole input.
    pub fn new(rest: &'a [u8], offset: usize) -> Self {
        Self { rest, offset }
    }

    /// Returns whether all input has been read.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns the number of unread bytes.
    pub fn len(&self) -> usize {
        self.rest.len()
    }

    /// Reads the next `count` bytes.
    ///
    /// # Errors
    /// [`StoredError::Malformed`] if the input is too short.
    pub fn bytes(&mut self, count: usize) -> Result<&'a [u8], StoredError> {
        let Some((taken, rest)) = self.rest.split_at_checked(count) else {
            return Err(self.malformed("unexpected end of input"));
        };
        self.rest = rest;
        self.offset += count;
        Ok(taken)
    }

    /// Reads the next `N` bytes.
    ///
    /// # Errors
    /// [`StoredError::Malformed`] if the input is too short.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], StoredError> {
        let bytes = self.bytes(N)?.try_into();
        bytes.map_err(|_| self.malformed("unexpected end of input"))
    }

    /// Reads a record whose fields `read` decodes. `what` is the error text for unknown bytes after
    /// the last field.
    ///
    /// # Errors
    /// [`StoredError`].
    pub fn record<T>(
        &mut self,
        what: &'static str,
        read: impl FnOnce(&mut Decoder<'a>) -> Result<T, StoredError>,
    ) -> Result<T, StoredError> {
        let length = self.length()?;
        let at = self.offset;
        let mut fields = Decoder::new(self.bytes(length)?, at);
        let value = read(&mut fields)?;
        if fields.is_empty() {
            return Ok(value);
        }
        // Leftover bytes are fields of a later release. Ignoring them would let servers diverge.
        let number = to_u64(fields.len());
        Err(StoredError::Newer { what, number })
    }

    /// Returns a decoder for the next record, including its length prefix, or `None` if the record
    /// is incomplete.
    ///
    /// # Errors
    /// [`StoredError::Malformed`] if the length is not a valid varint.
    pub(crate) fn next_complete_record(&mut self) -> Result<Option<Decoder<'a>>, StoredError> {
        // The input arrives in chunks, so even the length prefix may be incomplete, which is not an
        // error.
        let has_length = self.rest.len() >= MAX_VARINT_BYTES
            || self.rest.iter().any(|byte| byte & CONTINUATION_BIT == 0);
        if !has_length {
            return Ok(None);
        }

        // Peek with a copy, so that an incomplete record stays unread.
        let mut lookahead = Decoder::new(self.rest, self.offset);
        let body_len = usize::try_from(u64::decode(&mut lookahead)?).unwrap_or(usize::MAX);
        if body_len > lookahead.len() {
            return Ok(None);
        }

        let prefix_len = self.len() - lookahead.len();
        let total_len = prefix_len + body_len;
        let at = self.offset;
        Ok(Some(Decoder::new(self.bytes(total_len)?, at)))
    }

    /// Reads a field that has no default.
    ///
    /// # Errors
    /// [`StoredError`].
    pub fn required<T: Stored>(&mut self) -> Result<T, StoredError> {
        T::decode(self)
    }

    /// Reads a field, or returns its default if the record has ended.
    ///
    /// # Errors
    /// [`StoredError`].
    pub fn field<T: Stored + Default>(&mut self) -> Result<T, StoredError> {
        if self.is_empty() {
            return Ok(T::default());
        }
        T::decode(self)
    }

    /// Returns an error at the current offset.
    pub fn malformed(&self, what: &'static str) -> StoredError {
        let at = self.offset;
        StoredError::Malformed { what, at }
    }

    /// Reads the length of a string or list. A length that exceeds the remaining input is rejected,
    /// since every element takes at least one byte.
    ///
    /// # Errors
    /// [`StoredError::Malformed`].
    pub fn length(&mut self) -> Result<usize, StoredError> {
        match usize::try_from(u64::decode(self)?) {
            Ok(length) if length <= self.len() => Ok(length),
            _ => Err(self.malformed("a length exceeds the remaining input")),
        }
    }

    /// Reads a length-prefixed string.
    ///
    /// # Errors
    /// [`StoredError::Malformed`].
    pub(crate) fn text(&mut self) -> Result<&'a str, StoredError> {
        let length = self.length()?;
        let text = std::str::from_utf8(self.bytes(length)?);
        text.map_err(|_| self.malformed("a string is not valid UTF-8"))
    }
}

impl Stored for u64 {
    fn encode(&self, out: &mut Encoder) {
        out.bytes.extend(encode_varint(*self));
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let mut number = 0_u64;
        for shift in (0..).step_by(PAYLOAD_BITS).take(MAX_VARINT_BYTES) {
            let [byte] = from.array()?;
            let bits = u64::from(byte & PAYLOAD_MASK);
            let shifted = bits << shift;
            // Reject overflow and redundant zero bytes, so that each number has exactly one
            // encoding.
            let overflows = shifted >> shift != bits;
            let is_redundant = byte == 0 && shift > 0;
            if overflows || is_redundant {
                break;
            }
            number |= shifted;
            if byte & CONTINUATION_BIT == 0 {
                return Ok(number);
            }
        }
        Err(from.malformed("a varint is not in its shortest form, or is too large"))
    }
}

/// Encodes narrower integers like `u64`. Each string literal is the error text for a value that is
/// out of range.
macro_rules! narrow {
    ($($type:ty: $range_error:literal),*) => { $(
        impl Stored for $type {
            fn encode(&self, out: &mut Encoder) {
                u64::from(*self).encode(out);
            }

            fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
                u64::decode(from)?.try_into().map_err(|_| from.malformed($range_error))
            }
        }
    )* };
}
narrow!(u16: "a number is greater than 65,535", u32: "a number has more than 32 bits");

/// Encoded as raw bytes, without a length.
impl<const N: usize> Stored for [u8; N] {
    fn encode(&self, out: &mut Encoder) {
        out.raw(self);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        from.array()
    }
}

stored_as!(u128, [u8; 16], |number| number.to_le_bytes(), Self::from_le_bytes);
stored_as!(f64, [u8; 8], |number| number.to_le_bytes(), Self::from_le_bytes);
stored_as!(Index, u64, |index| index.0, Self);
stored_as!(Timestamp, u64, |time| time.0, Self);

/// Encoded as length-prefixed bytes.
impl Stored for Arc<[u8]> {
    fn encode(&self, out: &mut Encoder) {
        out.length(self.len());
        out.raw(self);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let length = from.length()?;
        from.bytes(length).map(Self::from)
    }
}

impl Stored for () {
    fn encode(&self, _: &mut Encoder) {}

    fn decode(_: &mut Decoder<'_>) -> Result<Self, StoredError> {
        Ok(())
    }
}

impl Stored for bool {
    fn encode(&self, out: &mut Encoder) {
        out.raw(&[u8::from(*self)]);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        match from.array()? {
            [0] => Ok(false),
            [1] => Ok(true),
            _ => Err(from.malformed("a boolean is neither 0 nor 1")),
        }
    }
}

impl Stored for Duration {
    fn encode(&self, out: &mut Encoder) {
        self.as_secs().encode(out);
        u64::from(self.subsec_nanos()).encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let seconds = u64::decode(from)?;
        let nanos = u64::decode(from)?;
        match u32::try_from(nanos) {
            // `Duration::new` would carry larger values into the seconds, and could panic.
            Ok(nanos @ ..1_000_000_000) => Ok(Self::new(seconds, nanos)),
            _ => Err(from.malformed("the nanoseconds of a duration are out of range")),
        }
    }
}

/// Encodes string types as length-prefixed UTF-8.
macro_rules! text {
    ($($type:ty),*) => { $(
        impl Stored for $type {
            fn encode(&self, out: &mut Encoder) {
                out.text(self);
            }

            fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
                from.text().map(Self::from)
            }
        }
    )* };
}
text!(String, Box<str>, Arc<str>);

impl<T: Stored> Stored for Option<T> {
    fn encode(&self, out: &mut Encoder) {
        self.is_some().encode(out);
        if let Some(value) = self {
            value.encode(out);
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let is_some = bool::decode(from)?;
        if is_some { T::decode(from).map(Some) } else { Ok(None) }
    }
}

impl<T: Stored> Stored for Box<T> {
    fn encode(&self, out: &mut Encoder) {
        T::encode(self, out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        T::decode(from).map(Self::new)
    }
}

impl<T: Stored> Stored for Arc<T> {
    fn encode(&self, out: &mut Encoder) {
        T::encode(self, out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        T::decode(from).map(Self::new)
    }
}

impl<T: Stored> Stored for Box<[T]> {
    fn encode(&self, out: &mut Encoder) {
        out.list(self);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        Vec::decode(from).map(Self::from)
    }
}

impl<A: Stored, B: Stored> Stored for (A, B) {
    fn encode(&self, out: &mut Encoder) {
        self.0.encode(out);
        self.1.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        Ok((A::decode(from)?, B::decode(from)?))
    }
}

impl<T: Stored> Stored for Vec<T> {
    fn encode(&self, out: &mut Encoder) {
        out.list(self);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let count = from.length()?;
        (0..count).map(|_| T::decode(from)).collect()
    }
}

impl Stored for Arc<[Arc<str>]> {
    fn encode(&self, out: &mut Encoder) {
        out.list(self);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        Vec::decode(from).map(Self::from)
    }
}

impl<K: Stored + Ord, V: Stored> Stored for BTreeMap<K, V> {
    fn encode(&self, out: &mut Encoder) {
        out.length(self.len());
        for (key, value) in self {
            key.encode(out);
            value.encode(out);
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let count = from.length()?;
        (0..count).map(|_| <(K, V)>::decode(from)).collect()
    }
}
