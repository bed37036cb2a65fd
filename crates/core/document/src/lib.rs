//! Reads typed values out of configuration files, request bodies and the journal in which an agent
//! persists its registrations.
//!
//! - `tree` holds a document with the source location of each value; `json` parses into it, and
//!   so does the crate `herald-hcl`.
//! - `fields` takes values out of a tree and records each error as a [`Problem`] in a `report`.
//! - `dialect` lists the kinds of documents, which differ in what they accept.
//! - `values` reads the common types.
//! - `tolerant` deserializes the JSON of other programs, without a tree.
//! - `keys` lets each component declare configuration keys on its own settings struct.
//! - `shape` and `page` are compiled only for tests, where they help generate the reference
//!   documentation.
//!
//! **Invariant**: [`read`] returns a value only if the document has no errors.

mod case;
mod dialect;
mod fields;
pub mod json;
pub mod keys;
pub mod merge;
mod problem;
mod report;
pub mod tolerant;
mod tree;
mod values;

pub use case::snake_case;
pub use dialect::Dialect;
pub use fields::{Decoded, Field, Fields, FromField, MAX_LIST_LENGTH, read};
pub use problem::{Problem, closest_match, escape_truncated, quote_truncated};
pub use tree::{Entry, MAX_DEPTH, Node, SourceLocation, Value};
pub use values::{
    InvalidDomain, NameServerError, TsigSecretError, domain, headers, name_servers, parse_domain,
    parse_name_server, parse_tsig_secret,
};

#[cfg(any(test, feature = "test-support"))]
pub mod page;
#[cfg(any(test, feature = "test-support"))]
pub mod shape;
#[cfg(test)]
mod tests;
