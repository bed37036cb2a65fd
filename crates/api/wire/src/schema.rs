//! Generates JSON Schemas for the types declared with `record!`, for `docs/openapi.json`.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::value::{Blob, Map, Raw, RawStruct, Text};

/// The schemas of records by name, for other schemas to refer to.
pub type NamedSchemas = BTreeMap<&'static str, Json>;

/// A pointer to the [`Schema::schema`] of some type.
pub type Describe = fn(&mut NamedSchemas) -> Json;

/// A type that can be a field of a record.
pub trait Schema {
    /// Returns the type's schema, and adds the records that it contains to `named`.
    fn schema(named: &mut NamedSchemas) -> Json;
}

/// Adds the schema of a record to `named` and returns a reference to it. Each entry of `fields` has
/// the JSON key, the field's rule, and the function that describes the field's type. A rule is the
/// name of the function in [`super::json`] that serializes the field, or empty if there is none.
///
/// # Panics
/// If a field's rule has no schema.
pub fn record(
    name: &'static str,
    fields: &[(&str, &str, Describe)],
    named: &mut NamedSchemas,
) -> Json {
    let mut properties = json!({});
    let mut required = Vec::new();
    for &(key, rule, describe) in fields {
        properties[key] = match rule {
            "hidden" => continue,
            "" => describe(named),
            "list" | "omit_zero" | "omit_empty" => without_null(describe(named)),
            "duration" | "duration_or_zero" | "member_status" => String::schema(named),
            "time" => json!({"type": "string", "format": "date-time"}),
            "proxy" | "filled_proxy" | "stored_check" => json!({"type": "object"}),
            _ => panic!("the rule {rule} has no schema"),
        };
        // These rules, and a field without one, always write the key. The others may omit it.
        if matches!(rule, "" | "list" | "proxy" | "duration_or_zero") {
            required.push(key);
        }
    }
    let schema = json!({"type": "object", "properties": properties, "required": required});
    named.insert(name, schema);
    reference(name)
}

/// Returns a reference to a named schema.
pub fn reference(name: &str) -> Json {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

/// Describes a list of `item`.
pub fn list(item: &Json) -> Json {
    json!({"type": "array", "items": item})
}

/// Describes an object with arbitrary keys.
pub fn map(value: &Json) -> Json {
    json!({"type": "object", "additionalProperties": value})
}

/// Allows `null` in addition to `value`.
pub fn optional(value: &Json) -> Json {
    json!({"anyOf": [value, {"type": "null"}]})
}

/// Undoes `optional`. Returns any other schema unchanged.
fn without_null(schema: Json) -> Json {
    schema.pointer("/anyOf/0").cloned().unwrap_or(schema)
}

macro_rules! scalars {
    ($($($kind:ty),* => $schema:tt;)*) => {$($(
        impl Schema for $kind {
            fn schema(_: &mut NamedSchemas) -> Json {
                json!($schema)
            }
        }
    )*)*};
}

scalars! {
    String, Text<'_>, &[u8] => {"type": "string"};
    u8, u16, u64, i64 => {"type": "integer"};
    Blob<'_> => {"type": ["string", "null"], "contentEncoding": "base64"};
    f64 => {"type": "number"};
    bool => {"type": "boolean"};
    Raw<'_>, RawStruct<'_> => {};
}

impl<T: Schema> Schema for Option<T> {
    fn schema(named: &mut NamedSchemas) -> Json {
        optional(&T::schema(named))
    }
}

impl<T: Schema> Schema for Box<T> {
    fn schema(named: &mut NamedSchemas) -> Json {
        T::schema(named)
    }
}

impl<T: Schema> Schema for Vec<T> {
    fn schema(named: &mut NamedSchemas) -> Json {
        list(&T::schema(named))
    }
}

impl<T: Schema> Schema for Map<'_, T> {
    fn schema(named: &mut NamedSchemas) -> Json {
        map(&T::schema(named))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_required_only_if_zero_is_written() {
        let describe: Describe = <i64 as Schema>::schema;
        let fields = [("Omitted", "duration", describe), ("Written", "duration_or_zero", describe)];
        let mut named = NamedSchemas::new();

        record("Timers", &fields, &mut named);

        assert_eq!(named["Timers"]["required"], json!(["Written"]));
    }
}
