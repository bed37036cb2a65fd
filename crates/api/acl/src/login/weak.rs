//! Reads the values of an auth method's `Config`. They are weakly typed: Consul converts a value of
//! the wrong type where it can, and so does this module.

use herald_document::{Field, Value};

/// Reads a string. A number stands for its digits, and a boolean for `1` or `0`.
pub(super) fn string(field: &mut Field<'_>) -> Option<String> {
    match &field.node.value {
        Value::Number(number) => Some(number.to_string()),
        Value::Boolean(true) => Some("1".to_owned()),
        Value::Boolean(false) => Some("0".to_owned()),
        _ => field.get(),
    }
}

/// Reads a list. An empty object stands for an empty list, and any other value for a list of one.
pub(super) fn list<T>(
    field: &mut Field<'_>,
    mut read_item: impl FnMut(&mut Field<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    match &field.node.value {
        Value::List(_) => field.list(read_item),
        Value::Object(entries) if entries.is_empty() => Some(Vec::new()),
        _ => Some(vec![read_item(field)?]),
    }
}

/// Reads a map of strings. A list of maps, which is how HCL's blocks convert to JSON, is merged.
pub(super) fn map(field: &mut Field<'_>) -> Option<Vec<(String, String)>> {
    let maps = list(field, |element| element.map(string))?;
    Some(maps.concat())
}
