//! Reads the JSON of programs that are written in Go, which send `null` for an empty list or map.

use serde::{Deserialize, Deserializer};

/// Reads a value, with its default for `null`. For `#[serde(deserialize_with)]`, along with
/// `#[serde(default)]` if the field may also be missing.
///
/// # Errors
/// The value has another type.
pub fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    input: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}
