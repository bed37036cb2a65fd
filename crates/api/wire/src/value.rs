//! The value types of record fields, and their msgpack encoding.

use std::borrow::Cow;

use itertools::Itertools as _;

use herald_msgpack::{ReadError, Reader, Writer};
use herald_store::catalog::fragment::{ENTRY_WEIGHT, FragmentError, MAX_WEIGHT};

/// Maximum number of entries in a list or map of a request. The size of a request alone does not
/// bound its memory, because some records are a hundred times larger in memory than their shortest
/// encoding.
const MAX_ENTRIES: usize = 4_096;

/// A Go string. Invalid UTF-8 is replaced when it is decoded.
pub type Text<'a> = Cow<'a, str>;

/// A map with string keys. JSON preserves its order; msgpack sorts the keys.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Map<'a, T>(pub Vec<(Text<'a>, T)>);

/// A message that cannot be decoded. No state changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("codec.decoder: field {field:?}: {reason}")]
pub struct DecodeError {
    /// The innermost invalid field, or empty for the message itself.
    pub field: &'static str,
    /// Why decoding failed.
    #[source]
    pub reason: DecodeErrorKind,
}

/// Why a field could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeErrorKind {
    /// The value is malformed or has the wrong type.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The list or map has too many entries.
    #[error("{0} entries, at most {MAX_ENTRIES} are allowed")]
    Entries(usize),
    /// The response has too many rows.
    #[error(transparent)]
    Rows(#[from] FragmentError),
}

impl<E: Into<DecodeErrorKind>> From<E> for DecodeError {
    fn from(reason: E) -> Self {
        Self { field: "", reason: reason.into() }
    }
}

/// Checks the length of a list or map of `T` against the limits, and returns it.
///
/// # Errors
/// The length exceeds the limit for one list of a request, or the remaining budget that all lists
/// of a response share. The budget is unchanged after an error.
pub fn check_length<T>(count: usize, reader: &mut Reader<'_>) -> Result<usize, DecodeErrorKind> {
    match &mut reader.entry_budget {
        // Without a budget this is a request, in which each list is limited separately.
        None if count > MAX_ENTRIES => return Err(DecodeErrorKind::Entries(count)),
        None => {}
        Some(remaining) => {
            // The budget is measured in units of weight: a record costs `ENTRY_WEIGHT`, and a
            // string costs 1. Any type that is larger than a string counts as a record.
            let is_record = size_of::<T>() > size_of::<String>();
            let weight = count.saturating_mul(if is_record { ENTRY_WEIGHT } else { 1 });
            *remaining = remaining.checked_sub(weight).ok_or(FragmentError)?;
        }
    }
    Ok(count)
}

/// Creates a reader for a server's response. Its lists may be longer than a request's, but they all
/// draw on one budget of entries.
pub(super) fn response_reader(response: &[u8]) -> Reader<'_> {
    let mut reader = Reader::new(response);
    reader.entry_budget = Some(MAX_WEIGHT);
    reader
}

/// Encodes one value.
pub fn encode(value: &impl Encode) -> Vec<u8> {
    let mut out = Vec::new();
    value.write(&mut Writer::old_dialect(&mut out));
    out
}

/// Decodes one value.
///
/// # Errors
/// [`DecodeError`] if the data is malformed, does not match `T` or exceeds a limit.
pub fn decode<'a, T: Decode<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    T::read(&mut Reader::new(bytes))
}

/// Decodes a server's whole response.
///
/// # Errors
/// [`DecodeError`] if the data is malformed, does not match `T` or exceeds a limit.
pub fn decode_response<'a, T: Decode<'a>>(response: &'a [u8]) -> Result<T, DecodeError> {
    T::read(&mut response_reader(response))
}

/// Returns a reader positioned at a field of a server's response. A missing field reads as nil.
///
/// # Errors
/// [`DecodeError`] if the response is not a map, or is malformed before the field.
pub fn response_field<'a>(response: &'a [u8], field: &str) -> Result<Reader<'a>, DecodeError> {
    let mut reader = response_reader(response);
    for _ in 0..reader.map()? {
        if reader.bytes()? == field.as_bytes() {
            return Ok(reader);
        }
        reader.skip()?;
    }
    // `0xc0` is msgpack's nil.
    Ok(Reader::new(&[0xc0]))
}

impl DecodeError {
    /// Attributes the error to `field`, unless it already names an inner one.
    #[must_use]
    pub fn at(mut self, field: &'static str) -> Self {
        if self.field.is_empty() {
            self.field = field;
        }
        self
    }
}

/// A type that can be decoded from msgpack. Nil decodes as the zero value.
pub trait Decode<'a>: Sized {
    /// Decodes one value.
    ///
    /// # Errors
    /// Fails if the value has the wrong type or is out of range.
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError>;
}

/// A type that can be encoded as msgpack.
pub trait Encode {
    /// Appends one value.
    fn write(&self, writer: &mut Writer<'_>);

    /// Returns whether this is the type's zero value. Strings and records override this, because
    /// comparing with a default calls `memcmp` for each string, which took a fifth of the time of
    /// encoding an instance.
    fn is_zero(&self) -> bool
    where
        Self: Default + PartialEq + Sized,
    {
        *self == Self::default()
    }
}

/// A record whose fields are encoded as map entries.
pub trait Fields<'a>: Default {
    /// Decodes the value of `key` if the record has such a field, and returns whether it does.
    ///
    /// # Errors
    /// [`DecodeError`].
    fn decode_field(&mut self, key: &[u8], reader: &mut Reader<'a>) -> Result<bool, DecodeError>;
    /// Appends the record's keys and values to `fields`.
    fn collect_fields<'s>(&'s self, fields: &mut Vec<(&'static str, &'s dyn Encode)>);
}

impl<'a> Decode<'a> for Text<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let bytes = reader.bytes()?;
        // Try strict validation first, because it is faster than the lossy conversion.
        match str::from_utf8(bytes) {
            Ok(text) => Ok(Self::Borrowed(text)),
            Err(_) => Ok(String::from_utf8_lossy(bytes)),
        }
    }
}

impl Encode for Text<'_> {
    fn is_zero(&self) -> bool {
        self.is_empty()
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.string(self);
    }
}

/// The reply of a method without a result: an empty map.
impl Decode<'_> for () {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(reader.skip()?)
    }
}

impl Encode for () {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.map(0);
    }
}

impl Decode<'_> for String {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Text::read(reader).map(Text::into_owned)
    }
}

impl Encode for String {
    fn is_zero(&self) -> bool {
        self.is_empty()
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.string(self);
    }
}

/// Raw bytes, which need not be UTF-8.
impl<'a> Decode<'a> for &'a [u8] {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(reader.bytes()?)
    }
}

impl Encode for &[u8] {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes(self);
    }
}

/// A KV value. It is encoded as nil if empty, and as base64 in JSON.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Blob<'a>(pub Cow<'a, [u8]>);

impl<'a> Decode<'a> for Blob<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(Self(reader.bytes()?.into()))
    }
}

impl Encode for Blob<'_> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes_or_nil(&self.0);
    }
}

/// An already encoded value: a reply that the caller decodes into rows that borrow from it.
#[derive(Debug)]
pub struct Encoded(pub Vec<u8>);

impl Encoded {
    /// Decodes the value with the limits of a server's response.
    ///
    /// # Errors
    /// [`DecodeError`] if the data is malformed, does not match `T` or exceeds a limit.
    pub fn decode<'a, T: Decode<'a>>(&'a self) -> Result<T, DecodeError> {
        decode_response(&self.0)
    }
}

impl Decode<'_> for Encoded {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self(reader.raw()?.to_vec()))
    }
}

impl Encode for Encoded {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.raw(&self.0);
    }
}

/// Implements `Decode` and `Encode` for types that `Reader` and `Writer` handle in methods of the
/// same name.
macro_rules! scalars {
    ($($($kind:ty),* => $method:ident;)*) => {$($(
        impl Decode<'_> for $kind {
            fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                Ok(reader.$method()?)
            }
        }

        impl Encode for $kind {
            fn write(&self, writer: &mut Writer<'_>) {
                writer.$method(*self);
            }
        }
    )*)*};
}

scalars! {
    u8, u16, u64 => unsigned;
    i64 => signed;
    bool => boolean;
    f64 => float;
}

impl<'a, T: Decode<'a>> Decode<'a> for Option<T> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        if reader.nil() {
            return Ok(None);
        }
        T::read(reader).map(Some)
    }
}

impl<T: Encode> Encode for Option<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        match self {
            Some(value) => value.write(writer),
            None => writer.nil(),
        }
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for Box<T> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        T::read(reader).map(Self::new)
    }
}

impl<T: Encode> Encode for Box<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        T::write(self, writer);
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for Vec<T> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let count = check_length::<T>(reader.array()?, reader)?;
        (0..count).map(|_| T::read(reader)).collect()
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(self.len());
        for value in self {
            value.write(writer);
        }
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for Map<'a, T> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let count = check_length::<T>(reader.map()?, reader)?;
        let mut pairs = Vec::new();
        for _ in 0..count {
            let key = Text::read(reader)?;
            let value = T::read(reader)?;
            pairs.push((key, value));
        }

        // Only readers of responses have a budget.
        let is_response = reader.entry_budget.is_some();
        // Go writes maps in random order, but equal responses must produce equal JSON.
        if is_response && !pairs.is_sorted_by_key(|(key, _)| key) {
            pairs.sort_by(|(one, _), (other, _)| one.cmp(other));
        }
        Ok(Self(pairs))
    }
}

impl<T: Encode> Encode for Map<'_, T> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.map(self.0.len());
        let write = |(key, value): &(Text<'_>, T)| {
            writer.string(key);
            value.write(writer);
        };
        // The catalog's maps are already sorted.
        if self.0.is_sorted_by_key(|(key, _)| key) {
            self.0.iter().for_each(write);
        } else {
            self.0.iter().sorted_by_key(|&(key, _)| key).for_each(write);
        }
    }
}

/// An opaque struct that is passed through unchanged. If all of its fields are zero, it is treated
/// as absent, because agents send unset structs in that form.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RawStruct<'a>(pub Raw<'a>);

impl<'a> Decode<'a> for RawStruct<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let value = Raw::read(reader)?;
        let is_zero = is_zero_value(&mut Reader::new(&value.0))?;
        Ok(Self(if is_zero { Raw::default() } else { value }))
    }
}

impl Encode for RawStruct<'_> {
    fn write(&self, writer: &mut Writer<'_>) {
        self.0.write(writer);
    }
}

/// Returns whether the next value is a Go zero value. A struct is zero if all of its fields are.
pub(super) fn is_zero_value(reader: &mut Reader<'_>) -> Result<bool, DecodeError> {
    // An empty map or list is neither a struct nor nil, so it takes the last arm and is not zero.
    Ok(match reader.remaining().first() {
        // `Raw` stores nil as no bytes.
        None => true,
        // The encodings of 0, the empty string, nil and false.
        Some(0x00 | 0xa0 | 0xc0 | 0xc2) => {
            reader.skip()?;
            true
        }
        // A map with fields: a Go struct.
        Some(0x81..=0x8f | 0xde | 0xdf) => {
            let mut is_zero = true;
            for _ in 0..reader.map()? {
                // Skip the field's name.
                reader.skip()?;
                // Do not stop early: the reader must consume the whole map.
                is_zero &= is_zero_value(reader)?;
            }
            is_zero
        }
        Some(_) => {
            reader.skip()?;
            false
        }
    })
}

/// An opaque value that is passed through unchanged. Nil is stored as no bytes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Raw<'a>(pub Cow<'a, [u8]>);

impl Raw<'_> {
    /// Returns whether the value is nil, an empty list or an empty map.
    pub fn is_empty(&self) -> bool {
        // `0x80` encodes the empty map, and `0x90` the empty list.
        matches!(*self.0, [] | [0x80 | 0x90])
    }
}

impl<'a> Decode<'a> for Raw<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        if reader.nil() {
            return Ok(Self::default());
        }
        Ok(Self(reader.raw()?.into()))
    }
}

impl Encode for Raw<'_> {
    fn write(&self, writer: &mut Writer<'_>) {
        match &*self.0 {
            [] => writer.nil(),
            value => writer.raw(value),
        }
    }
}
