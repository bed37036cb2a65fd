//! The `record!` macro, which defines a request or row once for both msgpack and JSON.

use herald_msgpack::{Reader, Writer};

use super::value::{DecodeError, Encode, Fields};

/// Initial capacity of the list in which [`write_fields`] sorts a record's fields.
const FIELDS_CAPACITY: usize = 24;

/// Defines one or more structs together with the wire names of their fields.
///
/// ```text
/// record! {
///     Example<'a> {
///         "Port" port: i64,
///         "Kind" kind: Text<'a> => omit_zero,
///         "Zone" zone: Text<'a> [rpc_omit_zero] => hidden,
///         flatten { options: QueryOptions<'a> }
///     }
/// }
/// ```
///
/// - JSON keys are in declaration order; msgpack keys are sorted, as Go writes them.
/// - `=> rule` names the function in [`super::json`] that serializes the field as JSON.
/// - `[rpc_omit_zero]` omits the field from msgpack when it is zero. It marks the fields that
///   Consul 1.8 does not have, and all passthrough fields (those that herald stores only to
///   return them).
/// - `flatten` embeds the fields of another record, as Go does. Such a record has no JSON form.
/// - `Example<'a>: Deserialize { … }` also reads the record from JSON, with the rules in
///   [`super::from_json`]. It marks the responses that the command line reads.
#[macro_export]
macro_rules! record {
    ($(
        $(#[$attribute:meta])*
        $name:ident $(<$life:lifetime>)? $(: $readable:ident)? {
            $($key:literal $field:ident: $kind:ty $([$marker:ident])? $(=> $rule:ident)?,)*
            $(flatten { $part:ident: $part_kind:ty })?
        }
    )+) => {$(
        $(#[$attribute])*
        #[derive(Clone, Debug, Default, PartialEq)]
        #[allow(unreachable_pub, reason = "only some records are used by other crates")]
        pub struct $name $(<$life>)? {
            $(#[doc = concat!("`", $key, "` on the wire.")] pub $field: $kind,)*
            $(#[doc = "Embedded fields."] pub $part: $part_kind,)?
        }

        const _: () = {
            use $crate::{Decode, DecodeError, Encode, Fields, record};
            use herald_msgpack::{Reader, Writer};

            impl<'a> Fields<'a> for $name $(<$life>)? {
                fn decode_field(&mut self, key: &[u8], from: &mut Reader<'a>) -> Result<bool, DecodeError> {
                    $(if key == $key.as_bytes() {
                        self.$field = Decode::read(from).map_err(|error| error.at($key))?;
                        return Ok(true);
                    })*
                    Ok(false $(|| self.$part.decode_field(key, from)?)?)
                }

                fn collect_fields<'s>(&'s self, fields: &mut Vec<(&'static str, &'s dyn Encode)>) {
                    $(if record!(@is_sent self.$field, $($marker)?) {
                        fields.push(($key, &self.$field));
                    })*
                    $(self.$part.collect_fields(fields);)?
                }
            }

            impl<'a> Decode<'a> for $name $(<$life>)? {
                fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
                    record::read_fields(reader)
                }
            }

            herald_document::if_test_support! {
                impl $(<$life>)? $crate::schema::Schema for $name $(<$life>)? {
                    fn schema(named: &mut $crate::schema::NamedSchemas) -> serde_json::Value {
                        use $crate::schema;
                        let fields: &[(_, _, schema::Describe)] =
                            &[$(($key, stringify!($($rule)?), <$kind>::schema)),*];
                        schema::record(stringify!($name), fields, named)
                    }
                }
            }

            record!(@write [$($part)?] $name [$($life)?] $($key $field [$($marker)?] [$($rule)?])*);
            record!(@read [$($readable)?] $name [$($life)?] $($key $field [$($rule)?])*);
        };
    )+};
    // Internal arm for a record with `flatten`: it has only a msgpack encoding.
    (@write [$part:ident] $name:ident [$($life:lifetime)?] $($fields:tt)*) => {
        impl $(<$life>)? Encode for $name $(<$life>)? {
            fn write(&self, writer: &mut Writer<'_>) {
                record::write_fields(self, writer);
            }
        }
    };
    // Internal arm for any other record: it has a msgpack encoding and a JSON form.
    (
        @write [] $name:ident [$($life:lifetime)?]
        $($key:literal $field:ident [$($marker:ident)?] [$($rule:ident)?])*
    ) => {
        impl $(<$life>)? Encode for $name $(<$life>)? {
            fn is_zero(&self) -> bool {
                true $(&& Encode::is_zero(&self.$field))*
            }

            fn write(&self, writer: &mut Writer<'_>) {
                const KEYS: &[&str] = &[$($key),*];
                // One local per field, named after it, says whether the field is sent.
                $(let $field = record!(@is_sent self.$field, $($marker)?);)*
                writer.map(0 $(+ usize::from($field))*);
                // Key order is computed at compile time, because this is the hot path of large
                // responses. Each pass of the loop writes the one field whose key has that rank.
                for position in 0..KEYS.len() {
                    $(if position == const { record::rank(KEYS, $key) } && $field {
                        writer.raw(const { &record::key::<{ $key.len() + 1 }>($key) });
                        Encode::write(&self.$field, writer);
                    } else)* {}
                }
            }
        }

        impl $(<$life>)? serde::Serialize for $name $(<$life>)? {
            fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeMap as _;
                let mut map = out.serialize_map(None)?;
                $(if let Some(shown) = record!(@shown self.$field, $($rule)?) {
                    map.serialize_entry($key, &shown)?;
                })*
                map.end()
            }
        }

        impl $(<$life>)? $crate::json::JsonRecord for $name $(<$life>)? {
            fn write_fields<W: $crate::json::FieldWriter>(&self, out: &mut W) -> Result<(), W::Error> {
                $(if let Some(shown) = record!(@shown self.$field, $($rule)?) {
                    out.field(concat!(",\"", $key, "\":"), &shown)?;
                })*
                Ok(())
            }
        }
    };
    // Internal arms for reading JSON, which only a record with `: Deserialize` does.
    (@read [] $($rest:tt)*) => {};
    (
        @read [Deserialize] $name:ident [$($life:lifetime)?]
        $($key:literal $field:ident [$($rule:ident)?])*
    ) => {
        impl $(<$life>)? $crate::from_json::JsonFields for $name $(<$life>)? {
            fn read_field<'de, M: serde::de::MapAccess<'de>>(&mut self, key: &str, map: &mut M) -> Result<bool, M::Error> {
                $(if key.eq_ignore_ascii_case($key) {
                    self.$field = record!(@next_value map, $($rule)?)?;
                    return Ok(true);
                })*
                Ok(false)
            }
        }

        impl<'de $(, $life)?> serde::Deserialize<'de> for $name $(<$life>)? {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                $crate::from_json::record(input)
            }
        }
    };
    // Internal arms for one field, each without and with a rule or marker: how to read its JSON
    // value, whether to send it in msgpack, and what to show in JSON.
    (@next_value $map:expr,) => { $crate::from_json::value($map) };
    (@next_value $map:expr, $rule:ident) => { $crate::from_json::$rule($map) };
    (@is_sent $value:expr,) => { true };
    (@is_sent $value:expr, rpc_omit_zero) => { !Encode::is_zero(&$value) };
    (@shown $value:expr,) => { Some(&$value) };
    (@shown $value:expr, $rule:ident) => { $crate::json::$rule(&$value) };
}

/// Decodes a map into a record, skipping unknown keys.
///
/// # Errors
/// [`DecodeError`].
pub fn read_fields<'a, T: Fields<'a>>(reader: &mut Reader<'a>) -> Result<T, DecodeError> {
    let mut fields = T::default();
    for _ in 0..reader.map()? {
        let key = reader.bytes()?;
        // Newer Consul releases add fields, so unknown keys are not an error.
        if !fields.decode_field(key, reader)? {
            reader.skip()?;
        }
    }
    Ok(fields)
}

/// Encodes a record that embeds others as one map with sorted keys.
pub fn write_fields<'a>(record: &impl Fields<'a>, writer: &mut Writer<'_>) {
    let mut fields = Vec::with_capacity(FIELDS_CAPACITY);
    record.collect_fields(&mut fields);
    fields.sort_unstable_by_key(|(key, _)| *key);
    writer.map(fields.len());
    write_pairs(&fields, writer);
}

/// Encodes keys and values without the map header.
pub fn write_pairs(fields: &[(&str, &dyn Encode)], writer: &mut Writer<'_>) {
    for (key, value) in fields {
        writer.string(key);
        value.write(writer);
    }
}

/// Counts the keys that sort before `key`.
pub const fn rank(keys: &[&str], key: &str) -> usize {
    // A `const fn` cannot use iterators.
    let mut count = 0;
    let mut position = 0;
    while position < keys.len() {
        if is_before(keys[position].as_bytes(), key.as_bytes()) {
            count += 1;
        }
        position += 1;
    }
    count
}

/// Compares two byte strings like `<`, which is not available in a `const fn`.
const fn is_before(left: &[u8], right: &[u8]) -> bool {
    let mut position = 0;
    while position < left.len() && position < right.len() {
        if left[position] != right[position] {
            return left[position] < right[position];
        }
        position += 1;
    }
    // One string is a prefix of the other.
    left.len() < right.len()
}

/// Encodes a key at compile time, so that writing it is a single fixed-size copy.
///
/// # Panics
/// If `key` has 32 bytes or more, or `BYTES` is not its length plus one.
pub const fn key<const BYTES: usize>(key: &str) -> [u8; BYTES] {
    assert!(key.len() < 32, "key is too long for a fixstr");
    // A fixstr starts with `0xa0 | length`; the other bytes are overwritten next.
    let marker = 0xa0 | key.len().to_le_bytes()[0];
    let mut encoded = [marker; BYTES];
    let (_, text) = encoded.split_at_mut(1);
    text.copy_from_slice(key.as_bytes());
    encoded
}
