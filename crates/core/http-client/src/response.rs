//! Reads the JSON of programs that are written in Go, which send `null` for an empty list or map.

use serde::{Deserialize, Deserializer};

/// Declares structs whose fields may each be missing or `null`, as `Name { "key" field: Type, }`.
#[macro_export]
macro_rules! responses {
    ($($(#[$doc:meta])* $name:ident { $($key:literal $field:ident: $kind:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
        #[serde(default)]
        pub(crate) struct $name {
            $(#[serde(rename = $key, deserialize_with = "herald_http_client::response::or_default")] pub(crate) $field: $kind,)*
        }
    )*};
}

/// Reads a value, with its default for `null`.
///
/// # Errors
/// The value has another type.
pub fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    input: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}
