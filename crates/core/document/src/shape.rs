//! Infers which fields and values a document reader (a function that parses a configuration file or
//! request body) accepts, for the reference documentation.
//!
//! A reader names the expected type when it rejects a value. The reader also looks up every field
//! that it knows in each object. Passing it a *probe document*, which has one wrong value,
//! therefore reveals the whole shape, by recursion into lists and objects.

use std::cell::RefCell;

use itertools::Itertools as _;
use serde_json::{Value as Json, json};

use super::keys::UNSUPPORTED;
use super::{Entry, Node, Problem};

/// The key that marks an object in a probe document. The reader's lookups in that object are
/// recorded.
const MARK: &str = "?";

thread_local! {
    /// The field names that the reader has looked up in the object marked with `MARK`.
    static REQUESTED: RefCell<Vec<&'static str>> = RefCell::default();
}

/// The values that a reader accepts at one position in a document.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// The reader accepts any value.
    Any,
    /// The reader rejects every value that would have an effect.
    Unsupported,
    /// A scalar, described as in the reader's error message: "a whole number from 1 to 10".
    Scalar(String),
    /// A list whose items have this shape.
    List(Box<Self>),
    /// An object with arbitrary keys.
    Map(Box<Self>),
    /// An object with known keys, each with its own shape.
    Object(Vec<(&'static str, Self)>),
}

/// A function that puts the given value at one fixed position in a document, runs the reader on
/// that document, and returns the error messages.
type Probe<'a> = &'a dyn Fn(Json) -> String;

impl Shape {
    /// Infers the shape of the documents that `read` accepts.
    pub fn infer<T>(read: impl Fn(Node) -> Result<T, Vec<Problem>>) -> Self {
        Self::infer_value(&|document| {
            let problems = match super::json::parse_body(document.to_string().as_bytes()) {
                Ok(node) => read(node).err().unwrap_or_default(),
                Err(problem) => vec![problem],
            };
            problems.iter().join("\n")
        })
    }

    fn infer_value(probe: Probe<'_>) -> Self {
        // A field rejects at least one of these two values, unless it accepts any value.
        // The error message says what the field expects instead.
        let errors = [json!(0.5), json!(true)].map(probe).join("\n");
        if errors.contains(UNSUPPORTED) {
            return Self::Unsupported;
        }
        match after(&errors, "expected ") {
            None => Self::Any,
            Some(kind) if kind.contains("object") => Self::infer_object(probe),
            Some(kind) if kind.starts_with("a list") => {
                Self::List(Self::infer_value(&|item| probe(json!([item]))).into())
            }
            // The allowed range appears only in the error for an out-of-range duration, so try
            // zero.
            Some(kind) if kind.starts_with("a duration such as") => {
                let error = probe(json!("0s"));
                match after(&error, "it must be ") {
                    Some(range) => Self::Scalar(format!("a duration, {range}")),
                    None => Self::Scalar("a duration".to_owned()),
                }
            }
            Some(kind) => Self::Scalar(kind.to_owned()),
        }
    }

    fn infer_object(probe: Probe<'_>) -> Self {
        // Only the side effect matters: the reader requests each of its fields from the marked
        // object.
        probe(json!({MARK: 0}));
        let names = REQUESTED.take();
        let infer_field = |name: &str| Self::infer_value(&|value| probe(json!({name: value})));
        // A reader that requests no field by name accepts arbitrary keys.
        if names.is_empty() {
            return Self::Map(infer_field("key").into());
        }
        let names = names.into_iter().unique();
        Self::Object(names.map(|name| (name, infer_field(name))).collect())
    }
}

/// Records that a reader requested `name`, if `entries` belong to the marked object.
pub(super) fn record_request(entries: &[Entry], name: &'static str) {
    if entries.iter().any(|entry| entry.key == MARK) {
        REQUESTED.with_borrow_mut(|requested| requested.push(name));
    }
}

/// Returns the part of an error message between `start` and the offending value.
fn after<'a>(errors: &'a str, start: &str) -> Option<&'a str> {
    let (_, rest) = errors.split_once(start)?;
    let line = rest.lines().next()?;
    // The value follows ", found" in an error for a file, and ", got" in one for a body.
    line.split(", found").next()?.split(", got").next()
}
