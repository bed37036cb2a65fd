//! Field types of the objects that need an encoding of their own.

use std::fmt;
use std::time::Duration;

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use serde::de::{Error as _, Unexpected};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use herald_document::from_field;
use herald_msgpack::{Reader, Writer};
use herald_runtime::clock::Utc;
use herald_types::Timestamp;
use herald_wire::{Decode, DecodeError, Encode, json};

/// Seconds from the year 1, where Go's times start, to 1970.
const GO_EPOCH_OFFSET: u64 = 62_135_596_800;
/// The offset that stands for UTC in the binary form of a Go time.
const GO_UTC: i16 = -1;
/// The first byte of the binary form of a Go time.
const GO_TIME_VERSION: u8 = 1;
const NANOS_PER_SECOND: u32 = 1_000_000_000;

// The positions of the fields in the binary form of a Go time, in bytes.
const SECONDS_START: usize = 1;
const NANOS_START: usize = 9;
const ZONE_START: usize = 13;

/// A time: RFC 3339 in JSON, and the binary form of Go's `time.Time` in the agent RPC. The default
/// value stands for Go's zero time.
///
/// Nanoseconds are retained, because Consul's servers require an update to repeat a token's expiry
/// exactly. The UTC offset is retained, because Terraform compares times as text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Time {
    since_epoch: Duration,
    /// The zone in which the time was written, in minutes east of UTC.
    offset_minutes: i16,
}

impl Time {
    /// Returns the time in whole milliseconds.
    pub fn timestamp(self) -> Timestamp {
        Timestamp(self.since_epoch.as_millis().try_into().unwrap_or(u64::MAX))
    }

    /// Returns whether both are the same instant, whatever their zones.
    pub(super) fn is_same_instant(self, other: Self) -> bool {
        self.since_epoch == other.since_epoch
    }

    fn parse(text: &str) -> Option<Self> {
        Some(Self { since_epoch: Utc::parse(text)?, offset_minutes: Utc::parse_offset(text)? })
    }
}

impl From<Timestamp> for Time {
    fn from(time: Timestamp) -> Self {
        Self { since_epoch: Duration::from_millis(time.0), offset_minutes: 0 }
    }
}

/// An opaque hash of an object's content, base64 in JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContentHash(pub Vec<u8>);

/// A value with any structure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnyValue(pub serde_json::Value);

/// The SHA-256 digest of a token's secret. It displays as hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Digest([u8; 32]);

impl Digest {
    /// Hashes a secret.
    pub fn of(secret: &str) -> Self {
        Self::of_bytes(secret.as_bytes())
    }

    /// Hashes any bytes.
    pub fn of_bytes(input: &[u8]) -> Self {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest(&SHA256, input).as_ref());
        Self(bytes)
    }

    /// Returns the 32 bytes of the hash.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, formatter)
    }
}

impl ContentHash {
    pub(super) fn of(content: &[u8]) -> Self {
        Self(digest(&SHA256, content).as_ref().to_vec())
    }
}

/// The layout is a version byte, seconds (8 bytes), nanoseconds (4) and the zone's offset in
/// minutes (2), all big endian.
impl Encode for Time {
    fn write(&self, writer: &mut Writer<'_>) {
        // The default value stands for Go's zero time, which is the year 1 and not 1970.
        let seconds = if self.since_epoch.is_zero() {
            0
        } else {
            self.since_epoch.as_secs() + GO_EPOCH_OFFSET
        };
        let offset = match self.offset_minutes {
            0 => GO_UTC,
            minutes => minutes,
        };

        let mut bytes = vec![GO_TIME_VERSION];
        bytes.extend(seconds.to_be_bytes());
        bytes.extend(self.since_epoch.subsec_nanos().to_be_bytes());
        bytes.extend(offset.to_be_bytes());
        writer.bytes(&bytes);
    }
}

impl Decode<'_> for Time {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let bytes = reader.bytes()?;
        let go_seconds = array_at(bytes, SECONDS_START).map_or(0, u64::from_be_bytes);
        let nanos = array_at(bytes, NANOS_START).map_or(0, u32::from_be_bytes);
        let offset = array_at(bytes, ZONE_START).map_or(GO_UTC, i16::from_be_bytes);

        // Any time before 1970 counts as the zero time.
        let Some(seconds) = go_seconds.checked_sub(GO_EPOCH_OFFSET) else {
            return Ok(Self::default());
        };
        Ok(Self {
            since_epoch: Duration::new(seconds, nanos % NANOS_PER_SECOND),
            offset_minutes: if offset == GO_UTC { 0 } else { offset },
        })
    }
}

/// Returns the `N` bytes at `start`, or `None` if `bytes` is too short.
fn array_at<const N: usize>(bytes: &[u8], start: usize) -> Option<[u8; N]> {
    bytes.get(start..)?.first_chunk::<N>().copied()
}

/// Formats as RFC 3339.
impl fmt::Display for Time {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.since_epoch {
            Duration::ZERO => formatter.write_str("0001-01-01T00:00:00Z"),
            time => formatter.write_str(&Utc::new(time).to_exact_string(self.offset_minutes)),
        }
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let text = String::deserialize(input)?;
        Self::parse(&text)
            .ok_or_else(|| D::Error::invalid_value(Unexpected::Str(&text), &"an RFC 3339 time"))
    }
}

impl Encode for ContentHash {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes_or_nil(&self.0);
    }
}

impl Decode<'_> for ContentHash {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self(reader.bytes()?.to_vec()))
    }
}

impl Serialize for ContentHash {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&data_encoding::BASE64.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for ContentHash {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let text = String::deserialize(input)?;
        data_encoding::BASE64.decode(text.as_bytes()).map(Self).map_err(D::Error::custom)
    }
}

impl Encode for AnyValue {
    fn write(&self, writer: &mut Writer<'_>) {
        json::write(&self.0, writer);
    }
}

impl Decode<'_> for AnyValue {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        // Skipping the value first enforces the limit on its depth.
        let raw = reader.raw()?;
        let value = json::read(&mut Reader::new(raw))?;
        Ok(Self(value))
    }
}

from_field! {
    // Go's zero time counts as absent.
    Time => |field| field.non_empty()?.parse("a string", |text| {
        Self::parse(text).ok_or("expected a time such as 2030-01-01T00:00:00Z")
    }).filter(|time| !time.since_epoch.is_zero()),
    AnyValue => |field| field.deserialize().map(Self),
}

herald_document::if_test_support! {
    const _: () = {
        use herald_wire::schema::{NamedSchemas, Schema};
        use serde_json::{Value, json};

        impl Schema for Time {
            fn schema(_: &mut NamedSchemas) -> Value {
                json!({"type": "string", "format": "date-time"})
            }
        }

        impl Schema for ContentHash {
            fn schema(_: &mut NamedSchemas) -> Value {
                json!({"type": "string", "contentEncoding": "base64"})
            }
        }

        impl Schema for AnyValue {
            fn schema(_: &mut NamedSchemas) -> Value {
                json!({})
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use herald_wire::{decode, encode};

    use super::*;

    #[test]
    fn times_match_those_recorded_from_consul() {
        let recorded = |hex: &str| encode(&&HEXLOWER.decode(hex.as_bytes()).unwrap()[..]);
        // The fields are the version (1 byte), seconds (8), nanoseconds (4) and the offset (2).
        assert_eq!(encode(&Time::default()), recorded("01000000000000000000000000ffff"));
        let time: Time = decode(&recorded("010000000ee294c033130c64bb0000")).unwrap();
        assert_eq!(time.since_epoch, Duration::new(0xe_e294_c033 - GO_EPOCH_OFFSET, 0x130c_64bb));
        assert_eq!(decode(&encode(&time)), Ok(time));
    }

    #[test]
    fn time_keeps_its_offset_in_both_encodings() {
        // The offsets are -1, which stands for UTC, and 120 and -210 minutes.
        for (text, offset_bytes) in [
            ("2040-01-01T00:00:00Z", [0xff, 0xff]),
            ("2040-01-01T00:00:10+02:00", [0, 120]),
            ("2040-01-01T00:00:00.25-03:30", [0xff, 0x2e]),
        ] {
            let encoded = encode(&Time::parse(text).unwrap());
            assert!(encoded.ends_with(&offset_bytes), "{text}");
            let time: Time = decode(&encoded).unwrap();
            assert_eq!(serde_json::json!(time), text);
        }
    }

    #[test]
    fn zero_time_is_the_year_one_in_both_encodings() {
        assert_eq!(serde_json::json!(Time::default()), "0001-01-01T00:00:00Z");
        assert_eq!(decode(&encode(&Time::default())), Ok(Time::default()));
    }

    #[test]
    fn time_and_hash_are_read_from_their_json() {
        for text in ["0001-01-01T00:00:00Z", "2040-01-01T00:00:00.123456789-03:30"] {
            let time: Time = serde_json::from_value(text.into()).unwrap();
            assert_eq!(time.to_string(), text);
        }
        let hash: ContentHash = serde_json::from_value("//4=".into()).unwrap();
        assert_eq!(hash.0, [0xff, 0xfe]);

        assert!(serde_json::from_value::<Time>("tomorrow".into()).is_err());
        assert!(serde_json::from_value::<ContentHash>("?".into()).is_err());
    }

    #[test]
    fn instant_is_independent_of_the_zone() {
        let zoned = Time::parse("1970-01-01T01:00:01.5+01:00").unwrap();
        assert_eq!(zoned.timestamp(), Timestamp(1_500));
        assert!(zoned.is_same_instant(Timestamp(1_500).into()));
        assert!(!zoned.is_same_instant(Timestamp(1_501).into()));
        assert_eq!(Time::parse("tomorrow"), None);
    }

    #[test]
    fn digest_is_sha_256() {
        // The example of FIPS 180-2, appendix B.1.
        let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Digest::of("abc").to_string(), expected);
        assert_eq!(HEXLOWER.encode(Digest::of("abc").as_bytes()), expected);
    }

    #[test]
    fn hash_is_bytes_in_the_rpc_and_base64_in_json() {
        let hash = ContentHash(vec![0xff, 0xfe]);
        assert_eq!(serde_json::json!(hash), "//4=");
        assert_eq!(decode(&encode(&hash)), Ok(hash));
    }

    #[test]
    fn any_value_survives_the_rpc_encoding() {
        let value = AnyValue(serde_json::json!({"a": [1, "b", true], "c": {"d": null}}));
        assert_eq!(decode(&encode(&value)), Ok(value));
    }
}
