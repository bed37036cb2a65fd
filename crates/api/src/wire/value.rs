//! Values that stand in fields: how each kind is read and written.

use std::borrow::Cow;

use itertools::Itertools as _;

use herald_base::msgpack::{ReadError, Reader, Writer};
use herald_store::catalog::fragment::{ENTRY_WEIGHT, FragmentError, WEIGHT_MAX};

/// Entries of a list or map at most: some records are a hundred times as large in memory as their
/// shortest form on the wire.
const ENTRIES_MAX: usize = 4_096;

/// Text that may be anything that Go calls a string: octets that are no UTF-8 are replaced.
pub type Text<'a> = Cow<'a, str>;

/// A map from text. JSON keeps its order, msgpack sorts the keys.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Map<'a, T>(pub Vec<(Text<'a>, T)>);

/// A request that cannot be read. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("codec.decoder: field {field:?}: {reason}")]
pub struct DecodeError {
    /// The innermost field that is wrong; empty for the request itself.
    pub(crate) field: &'static str,
    /// What is wrong.
    #[source]
    pub(crate) reason: Mistake,
}

/// What is wrong with a field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mistake {
    /// It is not what it should be.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// It has too many entries.
    #[error("{count} entries, at most {ENTRIES_MAX} are read")]
    Entries {
        /// How many it has.
        count: usize,
    },
    /// There are too many rows.
    #[error(transparent)]
    Rows(#[from] FragmentError),
}

impl<E: Into<Mistake>> From<E> for DecodeError {
    fn from(reason: E) -> Self {
        Self {
            field: "",
            reason: reason.into(),
        }
    }
}

/// Passes the length of a list or map of `T`, unless it is too large.
pub fn bounded<T>(count: usize, reader: &mut Reader<'_>) -> Result<usize, Mistake> {
    match &mut reader.allowance {
        None if count > ENTRIES_MAX => return Err(Mistake::Entries { count }),
        None => {}
        Some(left) => {
            // A record weighs as an entry of a fragment does, and a text as one of its tags.
            let weight = if size_of::<T>() > size_of::<String>() {
                ENTRY_WEIGHT
            } else {
                1
            };
            *left = left
                .checked_sub(count.saturating_mul(weight))
                .ok_or(FragmentError)?;
        }
    }
    Ok(count)
}

/// Reads a server's answer. Its lists may be longer than those of a request, but are bounded together.
pub(super) fn answer_reader(answer: &[u8]) -> Reader<'_> {
    let mut reader = Reader::new(answer);
    reader.allowance = Some(WEIGHT_MAX);
    reader
}

/// Encodes one value.
pub fn encode(value: &impl Encode) -> Vec<u8> {
    let mut out = Vec::new();
    value.write(&mut Writer::old(&mut out));
    out
}

/// Decodes one value.
pub fn decode<'a, T: Decode<'a>>(octets: &'a [u8]) -> Result<T, DecodeError> {
    T::read(&mut Reader::new(octets))
}

/// Decodes a server's whole answer.
pub fn decode_answer<'a, T: Decode<'a>>(answer: &'a [u8]) -> Result<T, DecodeError> {
    T::read(&mut answer_reader(answer))
}

/// Finds a field in a server's answer. A missing field reads as nil.
pub fn answer_field<'a>(answer: &'a [u8], field: &str) -> Result<Reader<'a>, DecodeError> {
    let mut reader = answer_reader(answer);
    for _ in 0..reader.map()? {
        if reader.octets()? == field.as_bytes() {
            return Ok(reader);
        }
        reader.skip()?;
    }
    Ok(Reader::new(&[0xc0]))
}

impl DecodeError {
    /// Names the field, unless an inner one is named already.
    pub fn at(mut self, field: &'static str) -> Self {
        if self.field.is_empty() {
            self.field = field;
        }
        self
    }
}

/// What can be read from a field; nil is the zero of its type.
pub trait Decode<'a>: Sized {
    /// # Errors
    /// The value is of another kind, or out of range.
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError>;
}

/// What can be written to a field.
pub trait Encode {
    /// Appends one value.
    fn write(&self, writer: &mut Writer<'_>);
}

/// A structure whose fields stand in a map.
pub trait Fields<'a>: Default {
    /// Reads the value of `key` if it is one of its own; whether it was.
    ///
    /// # Errors
    /// [`DecodeError`].
    fn take(&mut self, key: &[u8], reader: &mut Reader<'a>) -> Result<bool, DecodeError>;
    /// Adds its fields.
    fn give<'s>(&'s self, fields: &mut Vec<(&'static str, &'s dyn Encode)>);
}

impl<'a> Decode<'a> for Text<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let octets = reader.octets()?;
        // The strict function is the faster one.
        Ok(str::from_utf8(octets).map_or_else(|_| String::from_utf8_lossy(octets), Self::from))
    }
}

impl Encode for Text<'_> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.text(self);
    }
}

/// The result of a method that has none: an empty map.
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
    fn write(&self, writer: &mut Writer<'_>) {
        writer.text(self);
    }
}

/// Octets that are no text, or whose text does not matter.
impl<'a> Decode<'a> for &'a [u8] {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(reader.octets()?)
    }
}

impl Encode for &[u8] {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.octets(self);
    }
}

/// The value of a key: nil if it is empty, and in JSON base64.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Blob<'a>(pub Cow<'a, [u8]>);

impl<'a> Decode<'a> for Blob<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(Self(reader.octets()?.into()))
    }
}

impl Encode for Blob<'_> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.octets_or_nil(&self.0);
    }
}

/// One value that is encoded already: a reply that a caller decodes into rows which borrow from it.
#[derive(Debug)]
pub struct Encoded(pub Vec<u8>);

impl Encoded {
    /// Decodes it within the bounds of a server's answer.
    pub fn decode<'a, T: Decode<'a>>(&'a self) -> Result<T, DecodeError> {
        decode_answer(&self.0)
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

macro_rules! unsigned {
    ($($kind:ty),*) => {$(
        impl Decode<'_> for $kind {
            fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                Ok(reader.unsigned()?)
            }
        }
        impl Encode for $kind {
            fn write(&self, writer: &mut Writer<'_>) {
                writer.unsigned(*self);
            }
        }
    )*};
}
unsigned!(u8, u16, u64);

impl Decode<'_> for i64 {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(reader.signed()?)
    }
}

impl Encode for i64 {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.signed(*self);
    }
}

impl Decode<'_> for bool {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(reader.boolean()?)
    }
}

impl Encode for bool {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.boolean(*self);
    }
}

impl Decode<'_> for f64 {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(reader.float()?)
    }
}

impl Encode for f64 {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.float(*self);
    }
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
        (0..bounded::<T>(reader.array()?, reader)?)
            .map(|_| T::read(reader))
            .collect()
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
        let pairs = (0..bounded::<T>(reader.map()?, reader)?)
            .map(|_| Ok((Text::read(reader)?, T::read(reader)?)));
        let mut pairs = pairs.collect::<Result<Vec<_>, DecodeError>>()?;
        if reader.allowance.is_some() {
            // Go writes maps in random order, but equal answers of a server must give equal JSON.
            pairs.sort_by(|(one, _), (other, _)| one.cmp(other));
        }
        Ok(Self(pairs))
    }
}

impl<T: Encode> Encode for Map<'_, T> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.map(self.0.len());
        let write = |(key, value): &(Text<'_>, T)| {
            writer.text(key);
            value.write(writer);
        };
        // The maps of the catalog are sorted already.
        if self.0.is_sorted_by_key(|(key, _)| key) {
            self.0.iter().for_each(write);
        } else {
            self.0.iter().sorted_by_key(|(key, _)| key).for_each(write);
        }
    }
}

/// A structure that is carried as it came, or nothing where all of its fields have their zero: agents
/// write those too.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Part<'a>(pub Raw<'a>);

impl<'a> Decode<'a> for Part<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let value = Raw::read(reader)?;
        let says_nothing = is_zero_value(&mut Reader::new(&value.0))?;
        Ok(Self(if says_nothing { Raw::default() } else { value }))
    }
}

impl Encode for Part<'_> {
    fn write(&self, writer: &mut Writer<'_>) {
        self.0.write(writer);
    }
}

/// Whether a value is the zero of some type in Go: of a structure, if all of its fields are.
pub(super) fn is_zero_value(reader: &mut Reader<'_>) -> Result<bool, DecodeError> {
    // An empty map or list is no structure, and not nil either.
    Ok(match reader.rest().first() {
        None => true,
        Some(0x00 | 0xa0 | 0xc0 | 0xc2) => {
            reader.skip()?;
            true
        }
        Some(0x81..=0x8f | 0xde | 0xdf) => {
            let mut is_zero = true;
            for _ in 0..reader.map()? {
                reader.skip()?;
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

/// A value that is carried as it came; nothing is nil.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Raw<'a>(pub Cow<'a, [u8]>);

impl Raw<'_> {
    /// Whether it is nil, an empty list or an empty map.
    pub(crate) fn is_empty(&self) -> bool {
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
