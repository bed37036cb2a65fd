//! Encodes consecutive values into a buffer.
//!
//! The first byte of a value, its marker, gives its type. The module `marker` names these bytes.

use std::net::IpAddr;

use super::marker::{
    ARRAY16, ARRAY32, BIN8, BIN16, BIN32, FALSE, FIXARRAY, FIXMAP, FIXSTR, FLOAT64, INT8, INT16,
    INT32, INT64, MAP16, MAP32, NIL, STR8, STR16, STR32, TRUE, UINT8, UINT16, UINT32, UINT64,
};

/// The msgpack dialect, which determines how strings and binary data are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// The original format, with one type for both strings and binary data. Used by gossip and the
    /// agent RPC.
    Old,
    /// Separate string and binary types. Used in event payloads.
    New,
}

/// Appends values to a buffer. The caller must write as many items as each map or array header
/// declares, and order map keys where the exact bytes matter.
#[derive(Debug)]
pub struct Writer<'b> {
    out: &'b mut Vec<u8>,
    dialect: Dialect,
}

impl<'b> Writer<'b> {
    /// Creates a writer for the old dialect, which has one type for strings and binary data.
    pub fn old_dialect(out: &'b mut Vec<u8>) -> Self {
        Self { out, dialect: Dialect::Old }
    }

    /// Creates a writer for the new dialect, which has separate types for strings and binary data.
    pub fn new(out: &'b mut Vec<u8>) -> Self {
        Self { out, dialect: Dialect::New }
    }

    /// Writes the header of a map with `pairs` pairs.
    pub fn map(&mut self, pairs: usize) {
        match u16::try_from(pairs) {
            Ok(pairs @ 0..=15) => self.out.push(FIXMAP | low_byte(pairs)),
            Ok(pairs) => self.write_marked(MAP16, &pairs.to_be_bytes()),
            Err(_) => self.write_marked(MAP32, &length(pairs).to_be_bytes()),
        }
    }

    /// Writes a map key. The value must follow.
    pub fn key(&mut self, key: &str) -> &mut Self {
        self.string(key);
        self
    }

    /// Writes the header of an array with `values` values.
    pub fn array(&mut self, values: usize) {
        match u16::try_from(values) {
            Ok(values @ 0..=15) => self.out.push(FIXARRAY | low_byte(values)),
            Ok(values) => self.write_marked(ARRAY16, &values.to_be_bytes()),
            Err(_) => self.write_marked(ARRAY32, &length(values).to_be_bytes()),
        }
    }

    /// Writes a string.
    pub fn string(&mut self, text: &str) {
        // The old dialect has no str8 type, and uses a 16-bit length from 32 bytes on.
        if self.dialect == Dialect::New
            && let Ok(count @ 32..) = u8::try_from(text.len())
        {
            self.write_marked(STR8, &[count]);
            self.out.extend_from_slice(text.as_bytes());
        } else {
            self.write_old_string(text.as_bytes());
        }
    }

    /// Writes binary data.
    pub fn bytes(&mut self, bytes: &[u8]) {
        if self.dialect == Dialect::Old {
            return self.write_old_string(bytes);
        }

        if let Ok(count) = u8::try_from(bytes.len()) {
            self.write_marked(BIN8, &[count]);
        } else if let Ok(count) = u16::try_from(bytes.len()) {
            self.write_marked(BIN16, &count.to_be_bytes());
        } else {
            self.write_marked(BIN32, &length(bytes.len()).to_be_bytes());
        }
        self.out.extend_from_slice(bytes);
    }

    /// Writes binary data, or nil if it is empty, as Go does.
    pub fn bytes_or_nil(&mut self, bytes: &[u8]) {
        match bytes {
            [] => self.nil(),
            _ => self.bytes(bytes),
        }
    }

    /// Like [`Writer::array`], but writes nil for an empty array, as Go does.
    pub fn array_or_nil(&mut self, values: usize) {
        match values {
            0 => self.nil(),
            _ => self.array(values),
        }
    }

    /// Writes an address as 4 or 16 bytes.
    pub fn ip(&mut self, address: IpAddr) {
        match address {
            IpAddr::V4(address) => self.bytes(&address.octets()),
            IpAddr::V6(address) => self.bytes(&address.octets()),
        }
    }

    /// Writes an unsigned integer in its shortest form.
    pub fn unsigned(&mut self, number: impl Into<u64>) {
        let number: u64 = number.into();
        // In big-endian order, a narrower integer is the last 1, 2 or 4 of these 8 bytes.
        let bytes = number.to_be_bytes();
        match number {
            0..=0x7f => self.out.push(bytes[7]),
            0x80..=0xff => self.write_marked(UINT8, &bytes[7..]),
            0x100..=0xffff => self.write_marked(UINT16, &bytes[6..]),
            0x1_0000..=0xffff_ffff => self.write_marked(UINT32, &bytes[4..]),
            _ => self.write_marked(UINT64, &bytes),
        }
    }

    /// Writes an integer in its shortest form. A non-negative one is written as unsigned.
    pub fn signed(&mut self, number: i64) {
        let bytes = number.to_be_bytes();
        match number {
            0.. => self.unsigned(number.unsigned_abs()),
            // A number from -32 to -1 is written as one byte, without a separate marker (negative
            // fixint).
            -0x20..=-1 => self.out.push(bytes[7]),
            -0x80..=-0x21 => self.write_marked(INT8, &bytes[7..]),
            -0x8000..=-0x81 => self.write_marked(INT16, &bytes[6..]),
            -0x8000_0000..=-0x8001 => self.write_marked(INT32, &bytes[4..]),
            _ => self.write_marked(INT64, &bytes),
        }
    }

    /// Writes a boolean.
    pub fn boolean(&mut self, value: bool) {
        self.out.push(if value { TRUE } else { FALSE });
    }

    /// Writes a 64-bit float.
    pub fn float(&mut self, number: f64) {
        self.write_marked(FLOAT64, &number.to_be_bytes());
    }

    /// Writes nil.
    pub fn nil(&mut self) {
        self.out.push(NIL);
    }

    /// Appends an already encoded value.
    #[inline]
    pub fn raw(&mut self, value: &[u8]) {
        self.out.extend_from_slice(value);
    }

    /// Writes the old dialect's single type for strings and binary data.
    fn write_old_string(&mut self, bytes: &[u8]) {
        match u16::try_from(bytes.len()) {
            Ok(count @ 0..=31) => self.out.push(FIXSTR | low_byte(count)),
            Ok(count) => self.write_marked(STR16, &count.to_be_bytes()),
            Err(_) => self.write_marked(STR32, &length(bytes.len()).to_be_bytes()),
        }
        self.out.extend_from_slice(bytes);
    }

    fn write_marked(&mut self, marker: u8, bytes: &[u8]) {
        self.out.push(marker);
        self.out.extend_from_slice(bytes);
    }
}

/// Returns the count as one byte, for a `fixmap`, `fixarray` or `fixstr` marker, which has at most
/// five bits for it.
fn low_byte(count: u16) -> u8 {
    count.to_be_bytes()[1]
}

/// Converts a length to the format's 32 bits; herald's values are far shorter.
fn length(count: usize) -> u32 {
    u32::try_from(count).expect("encoded values are shorter than 4 GiB")
}
