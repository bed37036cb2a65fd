//! Converts single fields between their forms on the wire and in the catalog.

use std::str::FromStr;
use std::sync::Arc;

use herald_types::{Meta, Node as Model};

use crate::{Locality, Map, Text};

/// Formats an optional value, such as an ID, for a row. `None` becomes the empty string.
pub fn text_or_empty<'a>(value: Option<impl ToString>) -> Text<'a> {
    match value {
        Some(value) => value.to_string().into(),
        None => Text::default(),
    }
}

/// Converts metadata for a row; nil if it is empty.
pub fn meta_to_wire(meta: &Meta) -> Option<Map<'_, Text<'_>>> {
    let pairs = meta.iter().map(|(key, value)| (key.into(), value.into()));
    non_empty(pairs.collect()).map(Map)
}

/// Converts a node's tagged addresses for a row; nil if there are none.
pub(crate) fn tagged_addresses_to_wire(node: &Model) -> Option<Map<'_, Text<'_>>> {
    let pairs = node
        .tagged_addresses
        .iter()
        .map(|(name, address)| ((&**name).into(), address.to_string().into()));
    non_empty(pairs.collect()).map(Map)
}

/// Borrows a node's locality for a row.
pub(crate) fn locality_to_wire(node: &Model) -> Option<Locality<'_>> {
    let locality = node.locality.as_deref()?;
    Some(Locality { region: (&*locality.region).into(), zone: (&*locality.zone).into() })
}

/// Borrows tags for a row, in their registered order.
pub(crate) fn tags_to_wire(tags: &[Arc<str>]) -> Vec<Text<'_>> {
    tags.iter().map(|tag| (&**tag).into()).collect()
}

/// Turns an empty list into nil.
pub fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// Parses a request field in which the empty string means a missing value.
///
/// # Errors
/// The text is not empty and does not parse as `T`.
pub fn parse_non_empty<T: FromStr>(text: &str) -> Result<Option<T>, T::Err> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some)
}

/// Converts a row's tags for the catalog; nil becomes empty.
pub(crate) fn tags(list: Option<Vec<Text<'_>>>) -> Vec<Arc<str>> {
    list.into_iter().flatten().map(Arc::from).collect()
}

/// Converts a row's metadata for the catalog; nil becomes empty.
pub(crate) fn meta(map: Option<Map<'_, Text<'_>>>) -> Meta {
    Meta::from_pairs(pairs(map).map(|(key, value)| (key.into(), value.into())))
}

/// Iterates over the entries of a map that may be nil.
pub(crate) fn pairs<T>(map: Option<Map<'_, T>>) -> impl Iterator<Item = (Text<'_>, T)> {
    map.into_iter().flat_map(|map| map.0)
}
