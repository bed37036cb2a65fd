//! Rules for serializing record fields as JSON, and conversion of opaque values between msgpack and
//! JSON.
//!
//! Clients distinguish `null`, `[]`, `{}` and a missing key. A rule is a function that `record!`
//! applies to a field marked `=> rule`. It returns the value to serialize, or `None` to omit the
//! key.

use std::time::Duration;

use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::Value;

use herald_msgpack::{ReadError, Reader, Writer};
use herald_runtime::clock::Utc;
use herald_types::Timestamp;

use super::HealthCheck;
use super::value::{Blob, Encode, Map, Raw, RawStruct};

/// A record whose JSON keys are quoted at compile time. This is faster than serde, which checks
/// each key for characters to escape. That check takes half of the time for a row of small values.
pub trait JsonRecord {
    /// Passes the fields that are not omitted to `out`.
    ///
    /// # Errors
    /// Those of `out`.
    fn write_fields<W: FieldWriter>(&self, out: &mut W) -> Result<(), W::Error>;
}

/// Receives the fields of a [`JsonRecord`].
pub trait FieldWriter {
    /// A value cannot be written.
    type Error;

    /// Writes one field. `prefix` is a comma, the quoted key and a colon.
    ///
    /// # Errors
    /// `value` cannot be serialized.
    fn field(&mut self, prefix: &str, value: &impl Serialize) -> Result<(), Self::Error>;
}

/// Omits a field that only the agent RPC has.
pub fn hidden<T>(_: &T) -> Option<()> {
    None
}

/// Omits a zero value.
pub fn omit_zero<T: Encode + Default + PartialEq>(value: &T) -> Option<&T> {
    (!value.is_zero()).then_some(value)
}

/// Omits a map that is nil or empty.
pub fn omit_empty<'m, 'a, T>(map: &'m Option<Map<'a, T>>) -> Option<&'m Map<'a, T>> {
    map.as_ref().filter(|map| !map.0.is_empty())
}

/// Serializes a list that is nil as `[]`.
pub fn list<T>(list: &Option<Vec<T>>) -> Option<&[T]> {
    Some(list.as_deref().unwrap_or_default())
}

/// Serializes the check in the result of a transaction. Omits a missing check, and writes nil
/// `ServiceTags` as `null` rather than `[]`. Consul fills in the empty list only in the responses
/// of the catalog and health endpoints.
pub fn stored_check(check: &Option<Box<HealthCheck<'_>>>) -> Option<Value> {
    let check = check.as_deref()?;
    let mut json = serde_json::to_value(check).ok()?;
    if check.service_tags.is_none() {
        json["ServiceTags"] = Value::Null;
    }
    Some(json)
}

/// Formats nanoseconds like `1m30s`, and omits zero.
pub fn duration(nanoseconds: &i64) -> Option<String> {
    let nanoseconds = u64::try_from(*nanoseconds).ok()?;
    if nanoseconds == 0 {
        return None;
    }
    let duration = Duration::from_nanos(nanoseconds);
    Some(herald_types::duration::format(duration))
}

/// Like [`duration`], but writes zero as `0s`.
pub fn duration_or_zero(nanoseconds: &i64) -> Option<String> {
    duration(nanoseconds).or_else(|| Some("0s".to_owned()))
}

/// Writes the number of a member's status as its name.
pub fn member_status(number: &u8) -> Option<&'static str> {
    let status = herald_types::MemberStatus::from_repr(usize::from(*number))?;
    Some(status.into())
}

/// Formats Unix milliseconds as an RFC 3339 time, and omits zero.
pub fn time(milliseconds: &u64) -> Option<String> {
    Utc::from_timestamp(Timestamp(*milliseconds)).map(|time| time.to_string())
}

/// Serializes the fields of a mesh proxy that are set.
pub fn proxy(proxy: &(impl Encode + Serialize + Default + PartialEq)) -> Option<ProxyFields> {
    let value = omit_zero(proxy).and_then(|proxy| serde_json::to_value(proxy).ok());
    let mut others = match value.map(without_zeros) {
        Some(Value::Object(fields)) => fields,
        _ => serde_json::Map::new(),
    };
    let empty = || Value::Object(serde_json::Map::new());
    Some(ProxyFields {
        mode: others.remove("Mode").unwrap_or_else(|| "".into()),
        mesh_gateway: others.remove("MeshGateway").unwrap_or_else(empty),
        expose: others.remove("Expose").unwrap_or_else(empty),
        others,
    })
}

/// Serializes a mesh proxy only if at least one of its fields is set.
pub fn filled_proxy(
    fields: &(impl Encode + Serialize + Default + PartialEq),
) -> Option<ProxyFields> {
    let serialized = proxy(fields)?;
    // `()` is always zero, so it has the form of a proxy with no field set.
    let unset = proxy(&())?;
    if serialized == unset {
        return None;
    }
    Some(serialized)
}

/// A mesh proxy in JSON. Clients expect `MeshGateway` and `Expose` in every service.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ProxyFields {
    #[serde(flatten)]
    others: serde_json::Map<String, Value>,
    mode: Value,
    mesh_gateway: Value,
    expose: Value,
}

/// Removes zero-valued fields, as the HTTP API does. `Config` is opaque and left alone, since a
/// zero there may be meaningful.
fn without_zeros(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(without_zeros).collect(),
        Value::Object(fields) => {
            let mut remaining = serde_json::Map::new();
            for (name, field) in fields {
                let stripped = if name == "Config" { field } else { without_zeros(field) };
                // Test after recursing, so that an object with only zero fields is dropped too.
                if !is_zero_json(&stripped) {
                    remaining.insert(name, stripped);
                }
            }
            Value::Object(remaining)
        }
        scalar => scalar,
    }
}

fn is_zero_json(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_true) => !is_true,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

impl<T: Serialize> Serialize for Map<'_, T> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

/// The HTTP layer's JSON writer encodes bytes as base64.
impl Serialize for Blob<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        if self.0.is_empty() {
            return out.serialize_none();
        }
        out.serialize_bytes(&self.0)
    }
}

impl Serialize for Raw<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        if self.0.is_empty() {
            return out.serialize_none();
        }
        let value = read(&mut Reader::new(&self.0)).map_err(S::Error::custom)?;
        out.serialize_some(&value)
    }
}

impl Serialize for RawStruct<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(out)
    }
}

/// Decodes the next msgpack value as JSON. Invalid UTF-8 is replaced.
///
/// # Errors
/// [`ReadError`] for malformed input, or a number that JSON cannot represent.
pub fn read(reader: &mut Reader<'_>) -> Result<Value, ReadError> {
    // The first byte of a msgpack value gives its type.
    Ok(match reader.remaining().first() {
        // Nil.
        Some(0xc0) => {
            reader.skip()?;
            Value::Null
        }
        // False and true.
        Some(0xc2 | 0xc3) => reader.boolean()?.into(),
        // Floats.
        Some(0xca | 0xcb) => reader.float()?.into(),
        // Only uint64 can exceed `i64`; all other integers take the last arm.
        Some(0xcf) => reader.unsigned::<u64>()?.into(),
        // Strings and binary data.
        Some(0xa0..=0xbf | 0xd9..=0xdb | 0xc4..=0xc6) => read_text(reader)?.into(),
        // Arrays.
        Some(0x90..=0x9f | 0xdc | 0xdd) => {
            let mut items = Vec::new();
            for _ in 0..reader.array()? {
                items.push(read(reader)?);
            }
            Value::Array(items)
        }
        // Maps.
        Some(0x80..=0x8f | 0xde | 0xdf) => {
            let mut fields = serde_json::Map::new();
            for _ in 0..reader.map()? {
                let key = read_text(reader)?;
                fields.insert(key, read(reader)?);
            }
            Value::Object(fields)
        }
        _ => reader.signed::<i64>()?.into(),
    })
}

fn read_text(reader: &mut Reader<'_>) -> Result<String, ReadError> {
    Ok(String::from_utf8_lossy(reader.bytes()?).into_owned())
}

/// Appends `value` as msgpack.
pub fn write(value: &Value, writer: &mut Writer<'_>) {
    match value {
        Value::Null => writer.nil(),
        Value::Bool(value) => writer.boolean(*value),
        Value::Number(number) => {
            if let Some(integer) = number.as_i64() {
                writer.signed(integer);
            } else if let Some(integer) = number.as_u64() {
                writer.unsigned(integer);
            } else {
                writer.float(number.as_f64().unwrap_or_default());
            }
        }
        Value::String(text) => writer.string(text),
        Value::Array(items) => {
            writer.array(items.len());
            for item in items {
                write(item, writer);
            }
        }
        Value::Object(pairs) => {
            writer.map(pairs.len());
            for (key, value) in pairs {
                writer.string(key);
                write(value, writer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_value_type_round_trips() {
        let value = json!({
            "empty": [null, {}, [], ""], "numbers": [0, -1, 200, -40_000, u64::MAX, 0.5],
            "text": "ä", "truth": [true, false],
        });
        let mut bytes = Vec::new();
        write(&value, &mut Writer::old_dialect(&mut bytes));
        let mut reader = Reader::new(&bytes);
        assert_eq!(read(&mut reader), Ok(value));
        assert!(reader.remaining().is_empty());
    }

    #[test]
    fn truncated_input_is_an_error() {
        // No data, an array without its element, a map with an incomplete key, and an incomplete
        // integer.
        for bytes in [&[][..], &[0x91], &[0x81, 0xa1], &[0xcf, 1]] {
            assert!(read(&mut Reader::new(bytes)).is_err(), "{bytes:?}");
        }
    }
}
