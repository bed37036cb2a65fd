//! Reads typed values out of configuration files, request bodies and the journal of `local`.
//!
//! - `tree` holds a document with the place of each value; `json` parses into it.
//! - `fields` takes values out of a tree, and notes each mistake as a [`Problem`].
//! - `values` reads the common types.
//! - `keys` lets each part declare its configuration keys on its own settings.
//! - `shape` and `page` exist only in tests, where they help to generate the references in `docs/`.
//!
//! **Invariant**: [`read`] gives a value only if the document had no mistake.

mod fields;
pub(crate) mod json;
pub(crate) mod keys;
mod problem;
mod tree;
mod values;

pub(crate) use fields::{Dialect, Field, Fields, FromField, LIST_LENGTH_MAX, read};
pub(crate) use keys::declare as keys;
pub use problem::Problem;
pub(crate) use problem::{cut, nearest, shown};
pub(crate) use tree::{DEPTH_MAX, Entry, Node, Place, Value};
pub(crate) use values::{
    domain, from_field, headers, name_servers, parse_domain, parse_name_server, parse_tsig_secret,
};

#[cfg(test)]
pub(crate) use fields::snake_case;

#[cfg(test)]
pub(crate) mod page;
#[cfg(test)]
pub(crate) mod shape;
#[cfg(test)]
mod tests;
